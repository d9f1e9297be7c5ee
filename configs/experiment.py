"""Schema and loader for experiment files, which compare variants (arms) of one base configuration over seeds."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, ValidationError, model_validator

from quorum.errors import ConfigError
from quorum.registry import Registry
from quorum.utils.trees import flattened

from .aliases import canonical_name
from .load import find_file, load_config, preset_names, read_tree, refuse_secret_overrides
from .schema import DataSource, RunConfig
from .secrets import refuse_secrets
from .sections import (
    EvalTemperature,
    NonNegativeInt,
    Plugin,
    PositiveFloat,
    PositiveInt,
    Section,
    StepInterval,
)
from .validation import check_plugin, describe

EXPERIMENT_DIR = Path(__file__).parent / "experiments"
_ARM = re.compile(r"[a-z0-9][a-z0-9_-]*")
BASE = "base"
"""The name under which an experiment's result tables list the untrained model."""
NO_EVALUATION = "evaluation.data=[]"
# Arms may not override these settings. Each value tells the user where to set the setting instead.
_OWNED = {
    "run.dir": "--out DIRECTORY",
    "run.seed": "`first_seed` and `seeds` of the experiment's file, or --seeds N",
    "evaluation.": "the section `evaluation` of the experiment's file",
}


class BaseSection(Section):
    """The training configuration that all arms (the variants being compared) share, including the base model.

    In the experiment file, `base: NAME` is short for `base: {preset: NAME}`.
    """

    preset: str | None = None
    """Name of a preset, or path of a YAML file. Without one, the overrides apply to the defaults."""
    overrides: tuple[str, ...] = ()
    """Overrides in the form `section.field=value`, as on the command line."""

    @model_validator(mode="before")
    @classmethod
    def _accept_name(cls, given: Any) -> Any:
        return {"preset": given} if isinstance(given, str) else given


class DistillSection(Section):
    """Settings for a variant of an experiment that trains offline, as `quorum distill` does.

    The frozen base model generates the training data. For a fair comparison, it answers as many prompts as the variants
    that use reinforcement learning do.
    """

    method: Literal["sft", "dpo", "scpo"]
    """The offline objective: supervised fine-tuning, DPO, or self-consistency preference optimization (`scpo`)."""
    learning_rate: PositiveFloat = 1e-5
    """Constant learning rate."""


class ArmSection(Section):
    """One of the variants that an experiment compares, which is called an arm.

    An arm is the base configuration plus some overrides. The experiment file may give just the overrides, as a list or
    a single string.
    """

    preset: str | None = None
    """Preset or YAML file that this variant starts from. None uses the experiment's `base.preset`."""
    overrides: tuple[str, ...] = ()
    """Overrides in the form `section.field=value`, applied after the base overrides."""
    distill: DistillSection | None = None
    """Settings for training this variant offline, as `quorum distill` does. None uses reinforcement learning."""
    seeds: PositiveInt | None = None
    """Number of runs of this variant. None uses the experiment's `seeds`. The option `--seeds` replaces both."""
    starts_from: str | None = None
    """Name of an earlier arm whose exported model this arm trains further. Each run takes the model with its own seed,
    or with the first seed if that arm has fewer runs.
    """
    evaluate: bool = True
    """Whether this arm is evaluated. Turn it off for an arm that only prepares a model for other arms."""

    @model_validator(mode="before")
    @classmethod
    def _accept_words(cls, given: Any) -> Any:
        words = [given] if isinstance(given, str) else given
        return {"overrides": words} if isinstance(words, list | tuple) else words


class ManifestSection(Section):
    """Evaluation settings, which are the same for every arm (variant) of the experiment."""

    data: tuple[DataSource, ...] = ()
    """Evaluation sets with ground-truth answers. If empty, the base configuration's `evaluation.data` is used."""
    completions: PositiveInt = 16
    """Number of completions per prompt, which is the n in avg@n and maj@n."""
    temperatures: Annotated[tuple[EvalTemperature, ...], Field(min_length=1)] = (1.0,)
    """Sampling temperatures for evaluation, where 0 is greedy decoding. Evaluations during training use the first
    temperature. The other temperatures are used only to evaluate the final models.
    """
    every_steps: StepInterval = 0
    """Evaluate every N steps. 0 evaluates only before the first step and after the last."""
    on_warning: bool = False
    """Whether each run also evaluates when the collapse guard warns. This sets `evaluation.on_warning`."""

    @property
    def is_greedy(self) -> bool:
        """Whether all evaluations use greedy decoding, which gives one completion per prompt."""
        return not any(self.temperatures)


class ExperimentConfig(Section):
    """An experiment that compares several training configurations (arms) under the same evaluation."""

    title: str
    """Title of the result plot and table."""
    source: str = ""
    """The published result that the experiment reproduces, such as a figure in a paper."""
    base: BaseSection
    """The configuration that all arms (the variants being compared) share."""
    arms: Annotated[dict[str, ArmSection], Field(min_length=1)]
    """The variants to compare, keyed by name."""
    seeds: PositiveInt = 1
    """Number of runs per arm (variant), each with a different `run.seed`. The seeds count up from `first_seed`."""
    first_seed: NonNegativeInt = 0
    """Seed of the first run of each arm (variant). Raise it to repeat an experiment with fresh seeds."""
    evaluation: ManifestSection = ManifestSection()
    """Evaluation settings for all arms (the variants being compared)."""
    figures: dict[str, Plugin] = {}
    """Summary metrics to compute from the finished runs, keyed by the name to report them under. Each value names a
    function in `quorum.experiments.figures` and gives its options.
    """

    @model_validator(mode="after")
    def _check_arms(self) -> ExperimentConfig:
        problems = [
            (f"arms: the name {name!r} is used as a directory; use only lowercase letters, digits, - and _")
            for name in self.arms
            if not _ARM.fullmatch(name)
        ]
        if BASE in self.arms:
            problems.append(
                f"arms: the name {BASE!r} is reserved for the untrained model in tables; choose another name"
            )
        shared = self.base.overrides
        if not self.evaluation.data:  # The evaluation sets then come from the base configuration.
            shared = tuple(word for word in shared if not _field(word).startswith("evaluation.data"))
        lists = {"base.overrides": shared}
        lists |= {f"arms.{name}": arm.overrides for name, arm in self.arms.items()}
        for place, words in lists.items():
            problems += [
                f"{place}: {word!r} cannot be overridden here, because the experiment sets it for all arms; use {how}"
                for word in words
                if (how := _controlled_by(word))
            ]
        if len(self.evaluation.temperatures) > 1 and any(arm.preset for arm in self.arms.values()):
            problems.append(
                "evaluation.temperatures: several temperatures require all arms to share the base preset, but some "
                "arms set another; give one temperature"
            )
        problems += self._stage_problems()
        for name, figure in self.figures.items():
            values = [value for key, value in figure.options.items() if key in ("arm", "of", "than")]
            named = [arm for value in values for arm in (value if isinstance(value, list | tuple) else [value])]
            problems += [
                f"figures.{name}: there is no arm {arm!r} (arms: {', '.join(self.arms)})"
                for arm in named
                if not isinstance(arm, str) or arm not in self.arms
            ]
        if problems:
            raise ValueError("\n".join(problems))
        return self

    def _stage_problems(self) -> Iterator[str]:
        for index, (name, arm) in enumerate(self.arms.items()):
            if arm.distill and not arm.evaluate:
                yield f"arms.{name}: an arm with `distill` is always evaluated; remove `evaluate: false`"
            if arm.starts_from is None:
                continue
            place = f"arms.{name}.starts_from"
            if arm.starts_from not in list(self.arms)[:index]:
                yield f"{place}: there is no arm {arm.starts_from!r} above this one; correct the name or the order"
            elif self.arms[arm.starts_from].distill:
                yield f"{place}: {arm.starts_from!r} trains offline, after all other runs; name another arm"
            if "model.path" in map(_field, arm.overrides):
                yield f"{place}: the arm also sets model.path; remove one of the two"

    @property
    def run_seeds(self) -> range:
        """The `run.seed` values with which any arm (variant) of the experiment is run."""
        return max(map(self.seeds_of, self.arms), key=len)

    def seeds_of(self, arm: str) -> range:
        """Return the `run.seed` values of the variant named `arm`."""
        return range(self.first_seed, self.first_seed + (self.arms[arm].seeds or self.seeds))

    def parent_dir(self, arm: str, seed: int, root: Path) -> Path | None:
        """Return the directory of the run whose model a run starts from, or None if it starts from the base model."""
        if (parent := self.arms[arm].starts_from) is None:
            return None
        return arm_dir(root, parent, seed if seed in self.seeds_of(parent) else self.first_seed)

    @property
    def needs_models(self) -> bool:
        """Whether the experiment must evaluate the saved models after training to get its results.

        This is true if a variant trains offline, or if `evaluation.temperatures` lists several temperatures. Otherwise,
        the metrics that the runs log are enough.
        """
        return len(self.evaluation.temperatures) > 1 or any(arm.distill for arm in self.arms.values())

    def preset_of(self, arm: str) -> str | None:
        """Return the preset or YAML file that the variant named `arm` starts from, which defaults to `base.preset`."""
        return self.arms[arm].preset or self.base.preset

    def overrides_of(self, arm: str, seed: int, run_dir: Path) -> list[str]:
        """Return the `section.field=value` overrides for one run of the variant named `arm`, in the order of use."""
        manifest = self.evaluation
        words = [f"run.dir={json.dumps(str(run_dir))}", f"run.seed={seed}"]
        if manifest.data:
            sources = [source.model_dump(mode="json", exclude_unset=True) for source in manifest.data]
            words.append(f"evaluation.data={json.dumps(sources)}")
        words += [
            f"evaluation.completions_per_prompt={manifest.completions}",
            f"evaluation.temperature={manifest.temperatures[0]:g}",
            f"evaluation.every_steps={manifest.every_steps}",
            f"evaluation.on_warning={str(manifest.on_warning).lower()}",
        ]
        words += ["run.mode=rollout_only"] if self.arms[arm].distill else []
        words += [] if self.arms[arm].evaluate else [NO_EVALUATION]
        if parent := self.parent_dir(arm, seed, run_dir.parent.parent):
            words.append(f"model.path={json.dumps(str(parent / 'model'))}")
        return [*self.base.overrides, *self.arms[arm].overrides, *words]

    def config_of(
        self, arm: str, seed: int, run_dir: Path, registries: Mapping[str, Registry] | None = None
    ) -> RunConfig:
        """Load the configuration for running one arm (variant) with one seed.

        Raises ConfigError if the configuration is invalid. The messages start with the arm's name.
        """
        try:
            return load_config(self.preset_of(arm), self.overrides_of(arm, seed, run_dir), registries=registries)
        except ConfigError as error:
            raise ConfigError([f"arm {arm}: {problem}" for problem in error.problems]) from error


def arm_dir(root: Path, arm: str, seed: int) -> Path:
    """Return the directory of one run of the experiment that is stored in `root`."""
    return root / arm / f"seed-{seed}"


def experiment_names() -> list[str]:
    """Return the sorted names of the built-in experiments."""
    return preset_names(EXPERIMENT_DIR)


def load_experiment(
    source: str | Path, figures: Registry, *, overrides: Sequence[str] = (), seeds: int | None = None
) -> tuple[str, ExperimentConfig]:
    """Load and validate a built-in experiment or a YAML file, and return (name, experiment).

    The configurations of the individual runs are not validated here.

    Args:
        source: Name of a built-in experiment, or path of a YAML file.
        figures: Registry of the available summary metrics.
        overrides: Applied to every arm after the base overrides. They may not change a setting that an arm sets.
        seeds: Number of runs per arm, replacing the values in the file.

    Raises:
        ConfigError: The experiment is invalid. The error lists all problems found.
    """
    path = find_file(source, EXPERIMENT_DIR, "experiment")
    tree, malformed = read_tree(path)
    if malformed:
        raise ConfigError(malformed)
    in_file = [value for name, value in flattened(tree) if "overrides" in name.split(".") and isinstance(value, str)]
    refuse_secret_overrides([*in_file, *overrides])
    refuse_secrets(tree)
    try:
        found = ExperimentConfig.model_validate(tree)
        base = {"preset": found.base.preset, "overrides": [*found.base.overrides, *overrides]}
        changed = tree | {"base": base}
        if seeds is not None:
            arms = {name: arm.model_copy(update={"seeds": None}) for name, arm in found.arms.items()}
            changed |= {"seeds": seeds, "arms": arms}
        found = ExperimentConfig.model_validate(changed)
    except ValidationError as error:
        raise ConfigError([f"{path}: {line}" for line in describe(error, root=ExperimentConfig)]) from error
    problems = [line for name, one in found.figures.items() for line in check_plugin(one, figures, f"figures.{name}")]
    problems += [line for word in overrides for line in _check_global_override(word, found.arms)]
    if problems:
        raise ConfigError([f"{path}: {problem}" for problem in problems])
    return path.stem, found


def _check_global_override(word: str, arms: Mapping[str, ArmSection]) -> list[str]:
    """Return an error message, in a list, if a variant in `arms` changes the same setting as the override `word`.

    `word` has the form `section.field=value` and applies to the whole experiment. The list is empty if there is no
    conflict.
    """
    field = _field(word)
    own = [name for name, arm in arms.items() if any(_field(other) == field for other in arm.overrides)]
    if not own:
        return []
    return [f"{word!r}: {field} is already set by these arms: {', '.join(own)}; change it in a copy of the file"]


def _field(word: str) -> str:
    return canonical_name(word.partition("=")[0].strip())


def _controlled_by(word: str) -> str:
    field = _field(word)
    return next((how for name, how in _OWNED.items() if field == name.rstrip(".") or field.startswith(name)), "")
