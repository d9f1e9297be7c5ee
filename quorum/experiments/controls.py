"""Compares a training configuration with its base model and with two controls that ignore the vote.

The format-only control rewards every completion that contains an answer. The random control rewards completions by
chance. This module describes the three configurations as an ordinary experiment, and judges its finished runs.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from quorum.configs.experiment import BASE, BaseSection, ExperimentConfig
from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
from quorum.data.ground_truth.references import References, load_references
from quorum.orchestration.monitoring.audit.audit_scores import PromptScore, read_scored
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.orchestration.records.jsonl import Row
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.setup.evaluation_data import with_evaluated_splits

from ..analysis.evaluation import (
    CONTROLS,
    NO_SIGNAL,
    NO_SIGNAL_ADVICE,
    TRUNCATION_ADVICE,
    Evaluation,
    EvaluationPair,
    Measure,
    lacks_signal,
    read_evaluation,
    wrong_labels_caveat,
)
from ..analysis.run_questions import evaluated_questions
from ..errors import ConfigError, DataError
from ..registry import built_in_name
from ..stats import format_difference
from ..utils.terminal import format_table
from .comparison import MIN_SEEDS, Comparison, RunScores, compare_runs
from .runner import ArmRun

# ---- The experiment

VOTE = "vote"
"""The name of the arm that trains with the user's unchanged configuration."""

EXPORT_LAST = "checkpoint.export=last"
"""The arms are compared by their last weights, so Quorum must not choose to stop or select."""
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
    if built_in_name("rule", rule := config.voting.rule.name) in CONTROLS.values():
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
    resets.append(EXPORT_LAST)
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
    words = [*overrides, "run.copy_to="]
    if "export" not in config.checkpoint.model_fields_set:
        words.append(EXPORT_LAST)
    base = BaseSection(preset=source, overrides=tuple(words))
    return experiment.model_copy(update={"base": base})


def required_references(config: RunConfig) -> References:
    """Load the ground-truth answers of the evaluation prompts, which are needed to judge the runs.

    Raises:
        DataError: there are no evaluation prompts, or none of them has a ground-truth answer.
    """
    config = with_evaluated_splits(config)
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


_BASELINES = {BASE: "the base model", "format-only": "the format-only control", "random": "the random control"}
_OF_MODELS = {
    "helped": "{} beat the base model's greedy decoding and both controls",
    "harmed": "{} did worse than the base model with greedy decoding",
    "undecided": "{} showed no clear lead",
}
"""The verdicts for too few seeds. They describe only the trained models and make no claim about the vote."""
_COLUMNS: dict[str, Measure] = {"greedy": "greedy", "sampled": "average", "answered": "answered"}


@dataclass(frozen=True, slots=True)
class ControlsResult:
    """The held-out scores of the base model, the user's configuration and the two controls."""

    scores: Mapping[str, Mapping[int, Evaluation]]
    """The evaluations by arm and seed, all on the same prompts. The arm `base` is the model before training."""
    measure: str = "accuracy"
    """The kind of score: "accuracy", or "similarity" to the ground truth if answers are free text."""
    notes: Sequence[str] = ()
    """Remarks that limit what the results mean, such as a run that was stopped early."""
    has_signal: bool = True
    """Whether any step of any run with the user's configuration had a gradient."""

    @property
    def num_prompts(self) -> int:
        """The number of held-out prompts that were scored in every run."""
        return min(len(one.sources) for one in self.scores[VOTE].values())

    def lead_over(self, baseline: str) -> Comparison:
        """Compare the greedy scores of the user's configuration with those of the arm named `baseline`."""
        found = compare_runs(self._greedy_scores(VOTE), self._greedy_scores(baseline))
        assert found is not None
        return found

    def _greedy_scores(self, arm: str) -> list[RunScores]:
        return [RunScores(one.values["greedy"], one.sources, one.questions) for one in self.scores[arm].values()]

    def _truncation_caveat(self) -> str:
        """Return a clause for the verdict if the gain over the base model mostly comes from truncation, or ""."""
        before = _mean_over_seeds([*self.scores[BASE].values()])
        after = _mean_over_seeds([*self.scores[VOTE].values()])
        return EvaluationPair(before, after).truncation_caveat()

    @property
    def verdict(self) -> Literal["helped", "harmed", "undecided"]:
        """The conclusion: "helped" needs a lead over all three baselines, and "harmed" a loss to the base model."""
        if all(self.lead_over(arm).outcome == "better" for arm in _BASELINES):
            return "helped"
        return "harmed" if self.lead_over(BASE).outcome == "worse" else "undecided"

    def text(self) -> str:
        """Format the table of all models, the three comparisons and the verdict for the terminal."""
        lines = [f"Results on {self.num_prompts:,} held-out prompts with ground truth:", self._table(), *self.notes]
        lines += ["", f"Greedy {self.measure} of your configuration ({VOTE}), compared with:"]
        for arm, name in _BASELINES.items():
            lead = self.lead_over(arm)
            ahead = f"seeds ahead: {sum(value > 0 for value in _by_seed(lead))} of {len(lead.means)}"
            lines.append(f"  {name:24} {lead.outcome:9}  {format_difference(lead.difference)}, {ahead}")
        lines.append(f"The intervals cover {lead.coverage(VOTE, arm)}.")
        return "\n".join([*lines, "", self._verdict_text()])

    def figures(self) -> dict[str, object]:
        """Return the verdict, the comparisons and each model's scores by seed, for the RESULT line."""
        leads = {f"over_{arm.replace('-', '_')}": self.lead_over(arm) for arm in _BASELINES}
        return {
            "verdict": self.verdict,
            "scope": self.lead_over(BASE).scope,
            "measure": self.measure,
            "num_prompts": self.num_prompts,
            "seeds": list(self.scores[VOTE]),
            **{
                name: {"outcome": lead.outcome, "difference": lead.difference, "by_seed": _by_seed(lead)}
                for name, lead in leads.items()
            },
            "models": {arm: self._columns(arm) for arm in self.scores},
        }

    def _columns(self, arm: str) -> dict[str, list[float]]:
        """Return the greedy scores, sampled scores and answered fractions of an arm, each as a list over the seeds."""
        runs = self.scores[arm].values()
        found = {name: [run.mean(measure) or 0.0 for run in runs] for name, measure in _COLUMNS.items()}
        return found | {"sampled": []} if any(run.is_greedy for run in runs) else found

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
            first, rest = "the vote helped", "It beat the base model's greedy decoding and both controls."
        elif self.verdict == "harmed":
            first, rest = "training did harm", "The base model with greedy decoding is better than the trained model."
        else:
            *others, last = (name for name, lead in leads.items() if lead.outcome != "better")
            unbeaten = f"{', '.join(others)} or {last}" if others else last
            first, rest = "there is no evidence that the vote helped", f"It did not clearly beat {unbeaten}."
        over_base = leads[_BASELINES[BASE]]
        if over_base.scope == "models":
            subject = "this model" if len(over_base.means) == 1 else "these models"
            first = _OF_MODELS[self.verdict].format(subject)
            rest = rest.replace("It ", f"{subject.capitalize()} ", 1) if self.verdict == "undecided" else ""
        if not self.has_signal:
            first, rest = f"{first}, and {NO_SIGNAL}", f"{rest} {NO_SIGNAL_ADVICE}"
        elif caveat := self._truncation_caveat():
            first += f", {'but' if self.verdict == 'helped' else 'and'} {caveat}"
            rest += f" {TRUNCATION_ADVICE}"
        text, changes = f"Verdict: {first}. {rest.strip()}".strip(), _by_seed(over_base)
        if over_base.scope == "models":
            text += f" Other seeds can differ. For a verdict about the vote, repeat this with --seeds {MIN_SEEDS}."
        if min(changes) < 0 < max(changes):
            return (
                f"{text} Depending on the seed, training changed greedy {self.measure} by {100 * min(changes):+.1f} to "
                f"{100 * max(changes):+.1f} points."
            )
        return text


def compare(config: RunConfig, runs: Sequence[ArmRun], references: References) -> ControlsResult:
    """Grade the first and last evaluations of the experiment's finished runs against ground truth.

    All completions are graded with the user's configuration, `config`. The runs' own scores are not used, because a
    control has another `voting.rule`, and the rule decides whether answers are graded as free text.

    Raises:
        DataError: a run lacks a greedy evaluation, or no prompt has usable ground truth.
    """
    is_text = answer_kind(config.voting) is AnswerKind.TEXT
    readers, notes = {run.name: RunReader(run.path) for run in runs}, []
    graded: list[tuple[str, ArmRun, int, dict[str, Row]]] = []
    if others := [name for name in _OTHER_SIGNALS if name in reset_settings(config)]:
        notes.append(
            f"Your configuration also sets {' and '.join(others)}, which the controls do not use. The verdict cannot "
            "separate that effect from the vote's."
        )
    with Grader(config.voting, run=config) as grader:
        for run in runs:
            reader = readers[run.name]
            last = max(reader.evaluation_files, default=0)
            if last < reader.config.run.num_steps:
                cause = "The time limit" if reader.info.get("reached_hours") else "The collapse guard"
                notes.append(f"{cause} stopped {run.name}. Its last evaluation was after {last} steps.")
            for arm, step in {run.arm: last, **({BASE: 0} if run.arm == VOTE else {})}.items():
                graded.append((arm, run, step, _grade(readers[run.name], step, references, grader, is_text=is_text)))
    common = set.intersection(*(set(rows) for *_, rows in graded))
    if not common:
        raise DataError(
            "No evaluation prompt has usable ground truth in all runs. Check that prompts and answers use the same IDs "
            "(columns.id), and that each record, class name or SQL query is valid."
        )
    scores: dict[str, dict[int, Evaluation]] = {arm: {} for arm in (BASE, VOTE, *CONTROLS)}
    for arm, run, step, rows in graded:
        evaluation = read_evaluation(readers[run.name], step, {name: rows[name] for name in sorted(common)})
        scores[arm][run.seed] = replace(evaluation, questions=evaluated_questions(readers[run.name], step))
    idle = [run for run in runs if run.arm == VOTE and lacks_signal(readers[run.name])]
    caveats = {run.name: wrong_labels_caveat(readers[run.name]) for run in runs if run.arm == VOTE}
    notes = [*(f"Warning: in {name}, {caveat}." for name, caveat in caveats.items() if caveat), *notes]
    notes += [f"In {run.name}, {NO_SIGNAL}." for run in idle]
    return ControlsResult(scores, "similarity" if is_text else "accuracy", notes, len(idle) < len(scores[VOTE]))


def _grade(run: RunReader, step: int, references: References, grader: Grader, *, is_text: bool) -> dict[str, Row]:
    """Grade one evaluation, and return its scores by prompt ID with the fields of `audit/prompts.jsonl`."""

    def value(score: PromptScore) -> float:
        return score.similarity if is_text and score.similarity is not None else score.accuracy

    if (file := run.greedy_files().get(step)) is None:
        raise DataError(
            f"The first or last evaluation of {run.path} has no greedy completions. Move that directory away and run "
            "the command again."
        )
    main, scores = run.evaluation_files[step], read_scored(file.path, references, grader)
    greedy = {score.prompt_id: value(score) for score in scores}
    return {
        score.prompt_id: {
            "data_source": score.data_source,
            "average_accuracy": value(score),
            "is_correct": score.majority_correct,
            "majority_accuracy": score.majority_accuracy,
            "greedy_correct": greedy[score.prompt_id],
        }
        for score in (scores if main == file else read_scored(main.path, references, grader))
        if score.prompt_id in greedy
    }


def _by_seed(lead: Comparison) -> list[float]:
    """Return the difference between the two arms' runs of each seed."""
    return [round(ours - theirs, 12) for ours, theirs in zip(lead.means, lead.baseline_means, strict=True)]


def _mean_over_seeds(runs: Sequence[Evaluation]) -> Evaluation:
    """Average each prompt's greedy score and truncation over several evaluations on the same prompts."""
    mean = Evaluation(runs[0].step, sources=runs[0].sources, questions=runs[0].questions)
    for name in mean.sources:
        mean.values["greedy"][name] = statistics.fmean(run.values["greedy"][name] for run in runs)
        mean.truncated["greedy"][name] = statistics.fmean(run.truncated["greedy"].get(name, 0) for run in runs)
    return mean
