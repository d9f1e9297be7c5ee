"""Compares a training configuration with its base model and with two controls that ignore the vote.

The format-only control rewards every completion that contains an answer. The random control rewards completions by
chance. This module describes the three configurations as an ordinary experiment, and judges its finished runs.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from quorum.configs.experiment import BASE, BaseSection, ExperimentConfig
from quorum.configs.schema import RunConfig
from quorum.data.answer_kinds import AnswerKind, answer_kind
from quorum.data.references import References, load_references
from quorum.orchestration.monitoring.audit.audit_scores import Interval, PromptScore, read_scored
from quorum.orchestration.monitoring.audit.grader import Grader

from ..analysis.paired import format_difference, paired_difference, source_mean
from ..analysis.report.run_view import RunView
from ..analysis.report.verdict import CONTROLS
from ..errors import ConfigError, DataError
from ..terminal import format_table
from .runner import ArmRun

# ---- The experiment

VOTE = "vote"
"""The name of the arm that trains with the user's unchanged configuration."""

_KEPT_VOTING = ("extractor", "truncated", "equivalence", "columns", "train", "service", "alarms")
"""The `voting` settings that a control keeps, because they do not decide which completions are reinforced.

A control resets every other `voting` setting to its default, including any setting that is added later.
"""
_ALSO_RESET = (
    "voting.train.choose",
    "voting.train.entropy_iqr",
    "rollout.adaptive",
    "guard.on_warning",
    "guard.on_alarm",
)
"""Further settings through which the vote or the model's confidence could influence a control's training."""
_OTHER_SIGNALS = ("voting.labels", "voting.rewards", "voting.verifier")
"""The settings through which training can learn from something other than the model's own vote."""


def reset_settings(config: RunConfig) -> dict[str, Any]:
    """Return the settings of `config` that a control must reset, as {dotted name: default value as JSON data}.

    These settings let the vote, a label or a reward function influence training. `voting.rule` is not listed, because
    each control has its own rule.
    """
    names = [f"voting.{name}" for name in type(config.voting).model_fields if name not in (*_KEPT_VOTING, "rule")]
    given = config.model_dump(mode="json")
    default = RunConfig.model_construct(run=config.run, model=config.model, data=config.data).model_dump(mode="json")
    pairs = {name: (_setting(given, name), _setting(default, name)) for name in (*names, *_ALSO_RESET)}
    return {name: reset for name, (value, reset) in pairs.items() if value != reset}


def _setting(tree: Any, name: str) -> Any:
    for key in name.split("."):
        tree = tree[key]
    return tree


def controls_experiment(source: str, overrides: Sequence[str], config: RunConfig, seeds: int) -> ExperimentConfig:
    """Build the experiment that trains a configuration and its two controls, with the configuration's own evaluation.

    Args:
        source: the user's preset name or YAML file.
        overrides: the user's overrides, each as `section.field=value`.
        config: the result of loading `source` with `overrides`.
        seeds: the number of runs per arm. Their seeds count up from `run.seed`.

    Raises:
        ConfigError: the configuration does not train, is itself a control, or turns greedy evaluation off.
    """
    if config.run.mode != "train":
        raise ConfigError(f"quorum controls needs run.mode=train, got run.mode={config.run.mode}. Set run.mode=train.")
    if (rule := config.voting.rule.name) in CONTROLS.values():
        raise ConfigError(
            f"quorum controls compares a vote with the controls, but voting.rule={rule} is itself a control. Set "
            "voting.rule to the rule that you want to test, such as majority."
        )
    section = config.evaluation
    if section.greedy == "never" and section.temperature:
        raise ConfigError(
            "quorum controls compares greedy accuracies, but evaluation.greedy is never. Set "
            "evaluation.greedy=first_and_last."
        )
    resets = [f"{name}={json.dumps(value)}" for name, value in reset_settings(config).items()]
    # A format-only control has nothing left to learn once every completion has an answer, which is not an error.
    resets.append(f"run.max_empty_steps={config.run.num_steps + 1}")
    experiment = ExperimentConfig.model_validate(
        {
            "title": f"{source} and its format-only and random controls",
            "base": source,
            "arms": {VOTE: [], **{arm: [f"voting.rule={rule}", *resets] for arm, rule in CONTROLS.items()}},
            "seeds": seeds,
            "first_seed": config.run.seed,
            "evaluation": {
                "completions": section.completions_per_prompt,
                "temperatures": [section.temperature],
                "every_steps": section.every_steps,
                "on_warning": section.on_warning,
            },
        }
    )
    # The overrides are added after validation, because an experiment file may not override evaluation settings. Uploads
    # are turned off, because all runs would write to one URL.
    base = BaseSection(preset=source, overrides=(*overrides, "run.copy_to="))
    return experiment.model_copy(update={"base": base})


def required_references(config: RunConfig) -> References:
    """Load the ground-truth answers of the evaluation prompts, which are needed to judge the runs.

    Raises:
        DataError: there are no evaluation prompts, or none of them has a ground-truth answer.
    """
    references = load_references(config.evaluation.data, config.voting)
    if not len(references):
        paths = ", ".join(source.path for source in config.evaluation.data)
        problem = f"no row of {paths} has one" if paths else "evaluation.data is empty"
        raise DataError(
            f"quorum controls needs held-out prompts with ground-truth answers, but {problem}. Set evaluation.data to "
            "a file with answers for at least a few dozen prompts. Without answers, run `quorum train`, and then "
            "judge the result with `quorum review RUN`."
        )
    return references


# ---- The scores of the finished runs


@dataclass(frozen=True, slots=True)
class ModelScores:
    """The scores of one model on the held-out prompts that have ground truth."""

    greedy: Mapping[str, float]
    """The score of the greedy completion for each prompt ID. It is 0 or 1, or a similarity if answers are free text."""
    sampled: float | None
    """The mean score of the sampled completions, or None if the evaluation was greedy only."""
    answered: float
    """The fraction of completions with an extractable answer. Sampled completions are counted, if there are any."""


Outcome = Literal["better", "worse", "undecided"]
_BASELINES = {BASE: "the base model", "format-only": "the format-only control", "random": "the random control"}


@dataclass(frozen=True, slots=True)
class Lead:
    """How far the greedy score of the user's configuration is above that of one baseline."""

    mean: Interval
    """The mean difference over all seeds, with a paired 95% interval over the prompts."""
    by_seed: Sequence[float]

    @property
    def outcome(self) -> Outcome:
        """The conclusion. It is "undecided" if the interval includes 0 or if any seed disagrees with the mean."""
        if self.mean.low > 0 and min(self.by_seed) > 0:
            return "better"
        return "worse" if self.mean.high < 0 and max(self.by_seed) < 0 else "undecided"


@dataclass(frozen=True, slots=True)
class Comparison:
    """The held-out scores of the base model, the user's configuration and the two controls."""

    scores: Mapping[str, Mapping[int, ModelScores]]
    """The scores by arm and seed. The arm `base` is the model before training."""
    sources: Mapping[str, str]
    """The data source of each scored prompt, by prompt ID."""
    measure: str = "accuracy"
    """The kind of score: "accuracy", or "similarity" to the ground truth if answers are free text."""
    notes: Sequence[str] = ()
    """Remarks that limit what the results mean, such as a run that was stopped early."""

    def lead_over(self, baseline: str) -> Lead:
        """Compare the greedy scores of the user's configuration with those of the arm named `baseline`."""
        ours, theirs = ([self._by_prompt(one) for one in self.scores[arm].values()] for arm in (VOTE, baseline))
        sources = list(self.sources.values())
        our_means, their_means = ([*map(statistics.fmean, zip(*runs, strict=True))] for runs in (ours, theirs))
        by_seed = [paired_difference(one, other, sources).value for one, other in zip(ours, theirs, strict=True)]
        return Lead(paired_difference(our_means, their_means, sources), by_seed)

    @property
    def verdict(self) -> Literal["helped", "harmed", "undecided"]:
        """The conclusion: "helped" needs a lead over all three baselines, and "harmed" a loss to the base model."""
        if all(self.lead_over(arm).outcome == "better" for arm in _BASELINES):
            return "helped"
        return "harmed" if self.lead_over(BASE).outcome == "worse" else "undecided"

    def text(self) -> str:
        """Format the table of all models, the three comparisons and the verdict for the terminal."""
        lines = [f"Results on {len(self.sources):,} held-out prompts with ground truth:", self._table(), *self.notes]
        lines += ["", f"Greedy {self.measure} of your configuration ({VOTE}), compared with:"]
        for arm, name in _BASELINES.items():
            lead = self.lead_over(arm)
            ahead = f"seeds ahead: {sum(value > 0 for value in lead.by_seed)} of {len(lead.by_seed)}"
            lines.append(f"  {name:24} {lead.outcome:9}  {format_difference(lead.mean)}, {ahead}")
        lines.append(
            'The intervals cover the choice of prompts, not the variation between seeds. "Better" and "worse" '
            "therefore also require that all seeds agree."
        )
        return "\n".join([*lines, "", self._verdict_text()])

    def figures(self) -> dict[str, object]:
        """Return the verdict, the comparisons and each model's scores by seed, for the RESULT line."""
        leads = {f"over_{arm.replace('-', '_')}": self.lead_over(arm) for arm in _BASELINES}
        return {
            "verdict": self.verdict,
            "measure": self.measure,
            "num_prompts": len(self.sources),
            "seeds": list(self.scores[VOTE]),
            **{
                name: {"outcome": lead.outcome, "difference": lead.mean, "by_seed": lead.by_seed}
                for name, lead in leads.items()
            },
            "models": {arm: self._columns(arm) for arm in self.scores},
        }

    def _by_prompt(self, scores: ModelScores) -> list[float]:
        return [scores.greedy[prompt_id] for prompt_id in self.sources]

    def _columns(self, arm: str) -> dict[str, list[float]]:
        """Return the greedy scores, sampled scores and answered fractions of an arm, each as a list over the seeds."""
        runs, sources = self.scores[arm].values(), list(self.sources.values())
        return {
            "greedy": [source_mean(self._by_prompt(run), sources) for run in runs],
            "sampled": [run.sampled for run in runs if run.sampled is not None],
            "answered": [run.answered for run in runs],
        }

    def _table(self) -> str:
        names = {"greedy": f"greedy {self.measure}", "sampled": f"sampled {self.measure}", "answered": "answered"}
        shown = [column for column, values in self._columns(VOTE).items() if values]
        rows = [["model", "seed", *(names[column] for column in shown)]]
        for arm, seeds in self.scores.items():
            columns = [self._columns(arm)[column] for column in shown]
            rows += [[arm, str(seed), *(f"{one[at]:.1%}" for one in columns)] for at, seed in enumerate(seeds)]
            if len(seeds) > 1:
                rows.append([arm, "mean", *(f"{statistics.fmean(one):.1%}" for one in columns)])
        return format_table(rows, of_numbers=True)

    def _verdict_text(self) -> str:
        leads = {name: self.lead_over(arm) for arm, name in _BASELINES.items()}
        if self.verdict == "helped":
            text = "Verdict: the vote helped. It beat the base model's greedy decoding and both controls."
        elif self.verdict == "harmed":
            text = "Verdict: training did harm. The base model with greedy decoding is better than the trained model."
        else:
            *others, last = (name for name, lead in leads.items() if lead.outcome != "better")
            unbeaten = f"{', '.join(others)} or {last}" if others else last
            text = f"Verdict: there is no evidence that the vote helped. It did not clearly beat {unbeaten}."
        changes = leads[_BASELINES[BASE]].by_seed
        if len(changes) == 1:
            return f"{text} This result is from one seed, and other seeds can differ. Repeat it with --seeds 3."
        if min(changes) < 0 < max(changes):
            return (
                f"{text} Depending on the seed, training changed greedy {self.measure} by {100 * min(changes):+.1f} to "
                f"{100 * max(changes):+.1f} points."
            )
        return text


def compare(config: RunConfig, runs: Sequence[ArmRun], references: References) -> Comparison:
    """Grade the first and last evaluations of the experiment's finished runs against ground truth.

    All completions are graded with the user's configuration, `config`. The runs' own scores are not used, because a
    control has another `voting.rule`, and the rule decides whether answers are graded as free text.

    Raises:
        DataError: a run lacks a greedy evaluation, or no prompt has usable ground truth.
    """
    is_text = answer_kind(config.voting) is AnswerKind.TEXT
    scores: dict[str, dict[int, ModelScores]] = {arm: {} for arm in (BASE, VOTE, *CONTROLS)}
    sources: dict[str, str] = {}
    notes = []
    if others := [name for name in _OTHER_SIGNALS if name in reset_settings(config)]:
        notes.append(
            f"Your configuration also sets {' and '.join(others)}, which the controls do not use. The verdict cannot "
            "separate that effect from the vote's."
        )
    with Grader(config.voting, run=config) as grader:
        for run in runs:
            view = RunView(run.path)
            main, greedy = view.evaluation_files, view.greedy_files()
            if not {0, last := max(main, default=0)} <= greedy.keys():
                raise DataError(
                    f"The first or last evaluation of {run.path} has no greedy completions. Remove that directory and "
                    "run the command again."
                )
            if last < config.run.num_steps:
                notes.append(f"The collapse guard stopped {run.name}. Its last evaluation was after {last} steps.")
            for arm, step in {run.arm: last, **({BASE: 0} if run.arm == VOTE else {})}.items():
                graded = read_scored(greedy[step].path, references, grader)
                sampled = None if greedy[step] == main[step] else read_scored(main[step].path, references, grader)
                if not graded:
                    raise DataError(
                        f"No evaluation prompt of {run.path} has usable ground truth. Check that prompts and answers "
                        "use the same IDs (columns.id), and that each record, class name or SQL query is valid."
                    )
                scores[arm][run.seed] = _model_scores(graded, sampled, is_text=is_text)
                sources |= {score.prompt_id: score.data_source for score in graded}
    models = [model for by_seed in scores.values() for model in by_seed.values()]
    common = {name: source for name, source in sources.items() if all(name in model.greedy for model in models)}
    return Comparison(scores, common, "similarity" if is_text else "accuracy", notes)


def _model_scores(
    greedy: Sequence[PromptScore], sampled: Sequence[PromptScore] | None, *, is_text: bool
) -> ModelScores:
    def value(score: PromptScore) -> float:
        return score.similarity if is_text and score.similarity is not None else score.accuracy

    counted = sampled or greedy
    mean = source_mean([*map(value, counted)], [score.data_source for score in counted])
    unanswered = sum(score.num_abstained for score in counted) / sum(len(score.correct) for score in counted)
    return ModelScores({score.prompt_id: value(score) for score in greedy}, mean if sampled else None, 1 - unanswered)
