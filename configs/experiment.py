"""The file of an experiment: arms and seeds on top of one base, and the manifest by which all of them are measured."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, ValidationError, model_validator

from quorum.configs.load import find_file, load_config, preset_names, read_tree
from quorum.configs.other_names import own_name
from quorum.configs.problems import check_plugin, describe
from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import EvalTemperature, NonNegativeInt, Plugin, PositiveFloat, PositiveInt, Section
from quorum.errors import ConfigError
from quorum.registry import Registry

EXPERIMENT_DIR = Path(__file__).parent / "experiments"
_ARM = re.compile(r"[a-z0-9][a-z0-9_-]*")
BASE = "base"
"""What the model that all arms begin with is called in tables."""
_OWNED = {
    "run.dir": "--out DIRECTORY",
    "run.seed": "`first_seed` and `seeds` of the experiment's file, or --seeds N",
    "evaluation.": "the section `evaluation` of the experiment's file",
}
"""Fields that the experiment sets, and how: an override of one arm would measure it by another rule."""


class BaseSection(Section):
    """What all arms have in common, the base model above all. A plain name is taken as its preset."""

    preset: str
    """Preset name or YAML file."""
    overrides: tuple[str, ...] = ()
    """`section.field=value`, as on the command line."""

    @model_validator(mode="before")
    @classmethod
    def _accept_name(cls, given: Any) -> Any:
        return {"preset": given} if isinstance(given, str) else given


class DistillSection(Section):
    """Offline training on groups that the frozen base drew, as many as the other arms draw: see `quorum distill`."""

    method: Literal["sft", "dpo", "scpo"]
    """How."""
    learning_rate: PositiveFloat = 1e-5
    """Constant."""


class ArmSection(Section):
    """In what one arm differs. A plain list, or a single word, is taken as its overrides."""

    preset: str | None = None
    """Preset or YAML file of its own, such as another task; None takes the base's."""
    overrides: tuple[str, ...] = ()
    """`section.field=value`, after the base's."""
    distill: DistillSection | None = None
    """Learn so, instead of by reinforcement learning."""

    @model_validator(mode="before")
    @classmethod
    def _accept_words(cls, given: Any) -> Any:
        words = [given] if isinstance(given, str) else given
        return {"overrides": words} if isinstance(words, list | tuple) else words


class ManifestSection(Section):
    """How every arm is measured: the same data, temperatures, completions and seeds for all of them."""

    data: tuple[DataSource, ...] = ()
    """Evaluation sets with reference answers; empty takes the base's."""
    completions: PositiveInt = 16
    """n of avg@n and maj@n."""
    temperatures: Annotated[tuple[EvalTemperature, ...], Field(min_length=1)] = (1.0,)
    """The first is used while training too; the final models are measured at the others afterwards. 0 is greedy."""
    every_steps: NonNegativeInt = 0
    """Evaluate every N steps; 0 only before the first and after the last step."""
    on_warning: bool = False
    """As of a run's `evaluation`."""


class ExperimentConfig(Section):
    """A comparison."""

    title: str
    """Of figure and table."""
    source: str = ""
    """What it repeats, such as a figure of a paper."""
    base: BaseSection
    """Of all arms."""
    arms: Annotated[dict[str, ArmSection], Field(min_length=1)]
    """Each arm by its name."""
    seeds: PositiveInt = 1
    """Runs of each arm, with run.seed `first_seed`, `first_seed` + 1, ..."""
    first_seed: NonNegativeInt = 0
    """For a comparison on seeds that an earlier one has not had."""
    evaluation: ManifestSection = ManifestSection()
    """How every arm is measured."""
    figures: dict[str, Plugin] = {}
    """Numbers that it decides, by name: a function of `orchestration.experiments.figures` and its options."""

    @model_validator(mode="after")
    def _check_arms(self) -> ExperimentConfig:
        problems = [
            f"arms: {name!r} names a directory: use small letters, digits, - and _"
            for name in self.arms
            if not _ARM.fullmatch(name)
        ]
        if BASE in self.arms:
            problems.append(f"arms: {BASE!r} is what the untrained model is called in tables: take another name")
        lists = {"base.overrides": self.base.overrides}
        lists |= {f"arms.{name}": arm.overrides for name, arm in self.arms.items()}
        for place, words in lists.items():
            problems += [
                f"{place}: {word!r}: it is the same for all arms, and set by {how}"
                for word in words
                if (how := _owner(word))
            ]
        if len(self.evaluation.temperatures) > 1 and any(arm.preset for arm in self.arms.values()):
            problems.append(
                "evaluation.temperatures: final models are measured beside the one base of all arms, and some have a "
                "preset of their own; give one temperature"
            )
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

    @property
    def run_seeds(self) -> range:
        """run.seed of each of an arm's runs."""
        return range(self.first_seed, self.first_seed + self.seeds)

    @property
    def needs_models(self) -> bool:
        """Whether its results take more than the runs' curves: offline learning, or further temperatures."""
        return len(self.evaluation.temperatures) > 1 or any(arm.distill for arm in self.arms.values())

    def preset_of(self, arm: str) -> str:
        """What an arm's overrides are laid over."""
        return self.arms[arm].preset or self.base.preset

    def overrides_of(self, arm: str, seed: int, run_dir: Path) -> list[str]:
        """All words of one run on top of the preset, in the order in which they apply."""
        manifest = self.evaluation
        words = [f"run.dir={json.dumps(str(run_dir))}", f"run.seed={seed}"]
        if manifest.data:
            sources = [source.model_dump(mode="json", exclude_defaults=True) for source in manifest.data]
            words.append(f"evaluation.data={json.dumps(sources)}")
        words += [
            f"evaluation.completions_per_prompt={manifest.completions}",
            f"evaluation.temperature={manifest.temperatures[0]:g}",
            f"evaluation.every_steps={manifest.every_steps}",
            f"evaluation.on_warning={str(manifest.on_warning).lower()}",
        ]
        words += ["run.mode=rollout_only"] if self.arms[arm].distill else []
        return [*self.base.overrides, *self.arms[arm].overrides, *words]

    def config_of(
        self, arm: str, seed: int, run_dir: Path, registries: Mapping[str, Registry] | None = None
    ) -> RunConfig:
        """The configuration of one run, its plug-ins checked as `load_config` does. Raises ConfigError with the arm
        named."""
        try:
            return load_config(self.preset_of(arm), self.overrides_of(arm, seed, run_dir), registries=registries)
        except ConfigError as error:
            raise ConfigError([f"arm {arm}: {problem}" for problem in error.problems]) from error


def experiment_names() -> list[str]:
    """Names of the shipped experiments, sorted."""
    return preset_names(EXPERIMENT_DIR)


def load_experiment(
    source: str | Path, figures: Registry, *, overrides: Sequence[str] = (), seeds: int | None = None
) -> tuple[str, ExperimentConfig]:
    """(name, experiment) of a shipped one or a YAML file, all of it checked but the runs' own configurations.

    `overrides` are those of every arm, after the base's; none may be of a field that an arm sets itself. `seeds` are
    runs of each arm, instead of the file's. Raises ConfigError with every problem found.
    """
    path = find_file(source, EXPERIMENT_DIR, "experiment")
    tree, malformed = read_tree(path)
    if malformed:
        raise ConfigError(malformed)
    try:
        found = ExperimentConfig.model_validate(tree)
        base = {"preset": found.base.preset, "overrides": [*found.base.overrides, *overrides]}
        changed = tree | {"base": base} | ({} if seeds is None else {"seeds": seeds})
        found = ExperimentConfig.model_validate(changed)
    except ValidationError as error:
        raise ConfigError([f"{path}: {line}" for line in describe(error, root=ExperimentConfig)]) from error
    problems = [line for name, one in found.figures.items() for line in check_plugin(one, figures, f"figures.{name}")]
    problems += [line for word in overrides for line in _hidden(word, found.arms)]
    if problems:
        raise ConfigError([f"{path}: {problem}" for problem in problems])
    return path.stem, found


def _hidden(word: str, arms: Mapping[str, ArmSection]) -> list[str]:
    """Why an override of all arms would not reach some of them."""
    field = _field(word)
    own = [name for name, arm in arms.items() if any(_field(other) == field for other in arm.overrides)]
    if not own:
        return []
    return [f"{word!r}: {field} is what {', '.join(own)} set{'s' * (len(own) == 1)}; change it in a copy of the file"]


def _field(word: str) -> str:
    return own_name(word.partition("=")[0].strip())


def _owner(word: str) -> str:
    field = _field(word)
    return next((how for name, how in _OWNED.items() if field == name.rstrip(".") or field.startswith(name)), "")
