"""The metric curves of an experiment's runs, and the summary metrics ("figures") computed from them.

An arm is one training configuration, which is run once per seed.

`FIGURES` lists the summary metrics that an experiment file can ask for. Each is a pure function that takes the runs of
all arms and returns a number. It returns None if the number is undefined, for example because a run is missing.
Accuracies are fractions, so 0.1 is ten percentage points.

A run has collapsed once its accuracy falls to 90% of its best value so far, for example from 0.60 to 0.54. The accuracy
must still be that low at the next evaluation, if there is one.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from quorum.configs.schema import GuardSection, Plugin
from quorum.configs.sections import PositiveInt
from quorum.configs.validation import check_plugin
from quorum.orchestration.guard.guard import DETECTORS, HEALTH, make_detectors
from quorum.orchestration.guard.replay import Replay, replay_run, replay_series
from quorum.orchestration.monitoring.metrics import METRICS, check_names
from quorum.orchestration.records.guard_record import GuardRecord
from quorum.orchestration.records.jsonl import stream_rows
from quorum.orchestration.records.run_reader import METRICS_FILE, RunReader

from ..analysis.evaluation import (
    NO_SIGNAL,
    Evaluation,
    compare_evaluations,
    has_earlier_tie_rule,
    lacks_signal,
    read_evaluation,
    wrong_labels_caveat,
)
from ..analysis.grading import Grading, describe_extractors
from ..analysis.rescoring import RescoredRun
from ..analysis.run_questions import evaluated_questions
from ..errors import ConfigError
from ..registry import Entry, Options, Registry
from ..stats import format_difference
from .comparison import Comparison, RunScores, compare_runs
from .costs import COST_METRICS, Cost, CostCurve, cost_curve, cost_ratio

# ---- The per-step measurements of finished and unfinished runs.

TIMES = ("time/step_seconds", "time/evaluation_seconds")


@dataclass(frozen=True, slots=True)
class RunCurves:
    """The metric curves and metadata of one run: one arm (configuration) of an experiment, trained with one seed."""

    arm: str
    seed: int
    series: Mapping[str, Mapping[int, float]]
    """The run's metrics, as {metric name: {step: value}}.

    An evaluation is listed under the number of training steps that were completed before it.
    """
    evaluations: Mapping[int, Mapping[str, Any]] = field(default_factory=dict)
    """The run's evaluation scores against ground truth, by step. Each value is a row of `audit/eval.jsonl`."""
    guard: Replay | None = None
    """The steps at which the collapse detectors fire on this run's metrics, and the step of the actual collapse."""
    model: str = ""
    """Path of the base model."""
    interventions: tuple[str, ...] = ()
    """The collapse guard's actions during the run, such as "rollback after 20" for a rollback at step 20."""
    last_scores: Mapping[str, float] = field(default_factory=dict)
    """Fraction of correct completions for each prompt ID in the last evaluation."""
    best_scores: Mapping[str, float] = field(default_factory=dict)
    """Fraction of correct completions for each prompt ID in the evaluation with the highest accuracy."""
    seconds: float = 0.0
    """Total time of all training steps and the evaluations before them, including repeats after a restart."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The settings that determine the run's results, keyed by dotted name."""
    commit: str = ""
    machine: str = ""
    prompt_sources: Mapping[str, str] = field(default_factory=dict)
    """The evaluation set of each prompt ID in the last evaluation."""
    questions: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    """Maps a prompt ID to a key that all copies of its question share."""
    caveat: str = ""
    """A clause that says if most labels were wrong, no step had a signal, or the gain comes from truncation."""
    run_id: str = ""
    """The ID of this run, if other runs start from its model."""
    parent_id: str = ""
    """The ID of the run whose model this run started from, if there is one."""
    last_greedy_scores: Mapping[str, float] = field(default_factory=dict)
    """Whether the greedy answer is correct, as 1 or 0, for each prompt ID in the last evaluation."""
    counts_ties_as_wrong: bool = False
    """Whether an earlier release scored the run, whose maj@n gave no credit for a tied vote."""
    extractors: str = ""
    """A description of the extractors that read the scored answers, or "" if they are unknown."""

    def with_last(self, last: Evaluation) -> RunCurves:
        """Return a copy of these curves whose scores per prompt are those of the evaluation `last`."""
        scored = replace(self, last_scores=last.values["average"], last_greedy_scores=last.values["greedy"])
        return replace(scored, prompt_sources=last.sources, questions=last.questions)

    def ending(self, step: int, row: Mapping[str, Any]) -> RunCurves:
        """Return a copy of these curves with a final evaluation added. `row` holds its scores at `step`."""
        measured = {name: float(value) for name, value in row.items() if name in METRICS and value is not None}
        # Unless `row` has a greedy accuracy, the last one in these curves would be mistaken for the final model's.
        kept = {name: values for name, values in self.series.items() if name != GREEDY or name in measured}
        series = {name: {**kept.get(name, {}), step: value} for name, value in measured.items()}
        ended = replace(self, series={**kept, **series}, evaluations={**self.evaluations, step: row})
        return replace(ended, last_scores={}, last_greedy_scores={}, best_scores={}, caveat="")

    def first_and_last(self, metric: str) -> tuple[float, float] | None:
        """Return a metric's first and last values, or None if it has fewer than two."""
        values = self.series.get(metric, {})
        return None if len(values) < 2 else (values[min(values)], values[max(values)])


def arm_curve(runs: Sequence[RunCurves], metric: str) -> dict[int, list[float]]:
    """Return a metric's value in each run, by step. Only the steps at which every run measured it are included."""
    series = [run.series.get(metric, {}) for run in runs]
    common = set.intersection(*map(set, series)) if series else set()
    return {step: [one[step] for one in series] for step in sorted(common)}


def read_run(arm: str, seed: int, path: Path, *, grading: Grading | None = None) -> RunCurves:
    """Load the metric curves, evaluations and guard results that a run has recorded so far.

    With `grading`, the evaluations are graded again in memory.
    """
    run = RescoredRun(path, grading) if grading else RunReader(path)
    series = {name: run.series(name) for name in METRICS if name in run.metrics.column_names}
    scored = {row["step"]: row for row in run.evaluations}
    done = [f"{action} after {row.step}" for row in GuardRecord(path).standing for action in row.actions]
    ends = (min(scored), max(scored)) if len(scored) > 1 else None  # The curves ignore any selection.
    guard, compared = replay_run(path), compare_evaluations(run, ends)
    last = compared.last if compared else read_evaluation(run, max(scored, default=0))
    best = read_evaluation(run, guard.peak_step or 0)
    seconds = sum(row.get(name) or 0.0 for row in stream_rows(path / METRICS_FILE) for name in TIMES)
    no_gain = NO_SIGNAL if lacks_signal(run) else compared.truncation_caveat() if compared else ""
    found = RunCurves(
        arm,
        seed,
        series,
        scored,
        guard,
        run.config.model.path,
        tuple(done),
        best_scores=best.values["average"],
        seconds=seconds,
        caveat=", and ".join(filter(None, [wrong_labels_caveat(run), no_gain])),
        counts_ties_as_wrong=has_earlier_tie_rule(run),
        extractors=describe_extractors(grading.applied_to(run.config) if grading else run.config),
    )
    return found.with_last(replace(last, questions=evaluated_questions(run, last.step)))


Runs = Mapping[str, Sequence[RunCurves]]
# ---- Summary metrics

ACCURACY = "eval/average_accuracy"
GREEDY = "eval/greedy_accuracy"


def _registered(name: str) -> str:
    check_names([name])
    return name


_Listed = BeforeValidator(lambda names: (names,) if isinstance(names, str) else names)
Names = Annotated[tuple[str, ...], Field(min_length=1), _Listed]
"""The type of an option that names one or more of an experiment's configurations (arms).

The option accepts a single name or a list. The runs of all the named configurations are treated as one set.
"""
Metric = Annotated[str, AfterValidator(_registered)]
"""The type of an option that names a metric, such as "eval/average_accuracy". Unknown names are rejected."""


class RunOptions(Options):
    arm: Annotated[tuple[str, ...], _Listed] = ()
    """The arms (configurations of the experiment) whose runs are included. If empty, all arms are included."""


class ArmOptions(RunOptions):
    metric: Metric = ACCURACY


class KeptOptions(ArmOptions):
    worst: bool = False
    """Whether to report the worst run instead of the mean over runs.

    Each run is scored by the metric's final value divided by its peak value.
    """


class ShareOptions(ArmOptions):
    of: Names


class LeadOptions(RunOptions):
    of: Names
    """The baseline arms. The one with the highest accuracy is used."""
    source: str = ""
    """The name of one evaluation set, as in the report. If empty, all sets count equally."""
    lower_bound: bool = False
    """Whether to return the lower end of the 95% interval, which covers the prompts and the seeds."""


class PickOptions(ArmOptions):
    by: Metric = HEALTH
    """The metric that serves as a label-free estimate of accuracy. It is judged against the option `metric`."""


class AlarmOptions(RunOptions):
    detectors: tuple[Plugin, ...] = ()
    """The detectors to evaluate, in the format of `guard.detectors`. If empty, each run's own detectors are used."""
    health: Metric = HEALTH
    """The metric that the collapse detectors watch. The default is the label-free accuracy estimate, `eval/health`.

    Set it to the true accuracy to see how the detectors would perform with a perfect estimate.
    """

    @model_validator(mode="after")
    def _check(self) -> AlarmOptions:
        if self.health != HEALTH and not self.detectors:
            raise ValueError(
                "The option `health` has no effect, because it applies only to the collapse detectors in the option "
                "`detectors`, which is empty. List at least one detector, or remove `health`."
            )
        for index, plugin in enumerate(self.detectors):
            if problems := check_plugin(plugin, DETECTORS, f"detectors.{index}"):
                raise ValueError("\n".join(problems))
        try:
            make_detectors(self.detectors)
        except ConfigError as error:
            raise ValueError(str(error).removeprefix("guard.")) from error
        return self


class LongerOptions(RunOptions):
    than: Names
    """The arms (configurations of the experiment) that serve as the baseline of the comparison."""


class CheaperOptions(LongerOptions):
    cost: Cost
    """The cost that is compared, which is either the generated tokens or the seconds spent in training steps."""


class PredictsOptions(RunOptions):
    by: Metric
    """The metric to test as a predictor of the gain in accuracy."""
    minus: Metric | None = None
    """An optional metric to subtract from the predictor metric (`by`). The difference is then the predictor."""
    after: PositiveInt | None = None
    """The training step at which the gain in accuracy is predicted, or None to predict it before training.

    With a step, the predictor is how much the metric `by` has changed up to that step. It is compared with the accuracy
    gained afterwards.

    With None, the predictor is the initial value of that metric. It is compared with the gain over the whole run.
    """

    @model_validator(mode="after")
    def _check(self) -> PredictsOptions:
        if self.minus is not None and self.after is not None:
            raise ValueError("The options `minus` and `after` of `predicts` cannot be combined. Remove one of them.")
        return self


def _first_and_last_values(runs: Sequence[RunCurves], metric: str) -> list[tuple[float, float]]:
    ends = [both for run in runs if (both := run.first_and_last(metric)) is not None]
    return ends if len(ends) == len(runs) else []


def gains(runs: Sequence[RunCurves], metric: str = ACCURACY) -> list[float]:
    """Return how much a metric changed in each run, from its first value to its last.

    The list is empty if any run has fewer than two values.
    """
    return [last - first for first, last in _first_and_last_values(runs, metric)]


def gain(runs: Runs, options: ArmOptions) -> float | None:
    """Return the change in a metric from before training to the end, averaged over the selected runs."""
    return _mean(gains(_runs_of_arms(runs, options.arm), options.metric))


def share_of(runs: Runs, options: ShareOptions) -> float | None:
    """Return how much one configuration improved a metric, as a fraction of how much a baseline improved it.

    `options.arm` names the configuration and `options.of` names the baseline. Both gains are means over runs. The
    result is None if the baseline did not improve.
    """
    one, other = (_mean(gains(_runs_of_arms(runs, arm), options.metric)) for arm in (options.arm, options.of))
    return None if one is None or other is None or other <= 0 else one / other


def final(runs: Runs, options: ArmOptions) -> float | None:
    """Return a metric's last value averaged over the selected runs, or None if any run has fewer than two values."""
    return _mean([last for _, last in _first_and_last_values(_runs_of_arms(runs, options.arm), options.metric)])


def ahead_of(runs: Runs, options: ShareOptions) -> float | None:
    """Return by how much one configuration ends above a baseline in a metric, averaged over runs.

    `options.arm` names the configuration, and `options.of` names the baseline.
    """
    one, other = (final(runs, ArmOptions(arm=arm, metric=options.metric)) for arm in (options.arm, options.of))
    return None if one is None or other is None else one - other


def lead_over_best(runs: Runs, options: LeadOptions) -> float | None:
    """Return by how much an arm's final accuracy exceeds that of the best baseline arm.

    A baseline may be an untrained model (`run.mode=rollout_only`). The result is None if a run has no scores for
    `options.source`. The lower bound uses the prompts that the two arms share, and is None if there are none.
    """
    own, *others = (_runs_of_arms(runs, names) for names in (options.arm, *([name] for name in options.of)))
    means = [_final_accuracy(arm, options.source) for arm in (own, *others)]
    known = [mean for mean in means if mean is not None]
    if len(known) < len(means):
        return None
    own_mean, *other_means = known
    if not options.lower_bound:
        return own_mean - max(other_means)
    best = others[other_means.index(max(other_means))]
    found = compare_final(own, best, ACCURACY, options.source)
    return None if found is None else found.difference.low


def compare_final(
    runs: Sequence[RunCurves], baseline: Sequence[RunCurves], metric: str, source: str = ""
) -> Comparison | None:
    """Compare the last evaluations of two arms by `ACCURACY` or `GREEDY`, on one evaluation set or on all."""
    ours = [_final_scores(run, metric, source) for run in runs]
    theirs = [_final_scores(run, metric, source) for run in baseline]
    return compare_runs(ours, theirs)


def _final_scores(run: RunCurves, metric: str, source: str) -> RunScores:
    scores = {ACCURACY: run.last_scores, GREEDY: run.last_greedy_scores}.get(metric, {})
    kept = {name: score for name, score in scores.items() if source in ("", run.prompt_sources.get(name))}
    return RunScores(kept, run.prompt_sources, run.questions)


def _final_accuracy(runs: Sequence[RunCurves], source: str) -> float | None:
    """Return an arm's mean accuracy on the prompts that all its runs share."""
    found = compare_final(runs, runs, ACCURACY, source)
    return None if found is None else statistics.fmean(found.means)


def final_over_peak(runs: Runs, options: KeptOptions) -> float | None:
    """Return a metric's final value divided by its peak value, averaged over the selected runs.

    With `options.worst`, the result is the lowest ratio of any run instead of the average.

    A result of 1 means no decline. The result is None if any run has fewer than two values or no positive value.
    """
    series = [run.series.get(options.metric, {}) for run in _runs_of_arms(runs, options.arm)]
    if not series or any(len(values) < 2 or max(values.values()) <= 0 for values in series):
        return None
    kept = [values[max(values)] / max(values.values()) for values in series]
    return min(kept) if options.worst else _mean(kept)


def lost_from_peak(runs: Runs, options: ArmOptions) -> float | None:
    """Return a metric's peak value minus its final value, averaged over the selected runs."""
    series = [run.series.get(options.metric, {}) for run in _runs_of_arms(runs, options.arm)]
    return _mean([max(values.values()) - values[max(values)] for values in series]) if all(series) else None


def pick_gap(runs: Runs, options: PickOptions) -> float | None:
    """Return how much accuracy is lost by choosing a checkpoint without labels, averaged over the selected runs.

    The chosen checkpoint has the highest label-free estimate (`options.by`), and ties go to the earliest. The loss is
    the best checkpoint's true score (`options.metric`) minus the chosen checkpoint's. A result of 0 means that the
    estimate chose the best checkpoint.
    """
    gaps = []
    for run in _runs_of_arms(runs, options.arm):
        values, chooser = run.series.get(options.metric, {}), run.series.get(options.by, {})
        both = sorted(values.keys() & chooser.keys())
        if not both:
            return None
        chosen = max(both, key=lambda step: (chooser[step], -step))
        gaps.append(max(values[step] for step in both) - values[chosen])
    return _mean(gaps)


def collapsed(runs: Runs, options: RunOptions) -> float | None:
    """Return the number of runs that collapsed, meaning that accuracy fell to 90% of its best value so far."""
    return float(sum(one.lost_step is not None for one in _replays(runs, options)))


def early_alarms(runs: Runs, options: AlarmOptions) -> float | None:
    """Return the fraction of collapsed runs in which the collapse guard raised its alarm before the collapse.

    The result is None if no run collapsed. It is also None if the guard changed any run, for example by a rollback.
    """
    found = _uninterrupted_replays(runs, options)
    leads = [one.lead(one.alarm_step) for one in found or () if one.lost_step is not None]
    return _mean([float(lead is not None and lead > 0) for lead in leads])


def false_alarms(runs: Runs, options: AlarmOptions) -> float | None:
    """Return the number of runs in which the collapse guard raised an alarm although accuracy never collapsed.

    The result is None if the guard changed any run, for example by a rollback, since that may have prevented a
    collapse.
    """
    found = _uninterrupted_replays(runs, options)
    return None if found is None else float(sum(one.is_false_alarm is True for one in found))


def healthy_steps(runs: Runs, options: RunOptions) -> float | None:
    """Return the total number of training steps in the runs that did not collapse."""
    return float(sum(one.num_steps for one in _replays(runs, options) if one.lost_step is None))


def false_alarm_rate(runs: Runs, options: AlarmOptions) -> float | None:
    """Return the collapse guard's false alarms per 1,000 training steps, over the runs that did not collapse.

    The result is None if there are no such steps, or if the guard changed any run, for example by a rollback.
    """
    alarms, steps = false_alarms(runs, options), healthy_steps(runs, options)
    return None if alarms is None or not steps else 1000 * alarms / steps


def estimate_error(runs: Runs, options: PickOptions) -> float | None:
    """Return the mean absolute error of a label-free accuracy estimate, over all evaluations.

    `options.by` names the estimate, and `options.metric` names the true value.
    """
    pairs = [
        (run.series.get(options.by, {}), run.series.get(options.metric, {})) for run in _runs_of_arms(runs, options.arm)
    ]
    return _mean([abs(said[step] - true[step]) for said, true in pairs for step in said.keys() & true.keys()])


def alarm_lead(runs: Runs, options: AlarmOptions) -> float | None:
    """Return how many steps before a collapse the guard raised its alarm, on average.

    Only runs with both an alarm and a collapse count. The result is None if the guard changed any run, for example by a
    rollback.
    """
    leads = [one.lead(one.alarm_step) for one in _uninterrupted_replays(runs, options) or ()]
    return _mean([lead for lead in leads if lead is not None])


def times_as_long(runs: Runs, options: LongerOptions) -> float | None:
    """Return how many times longer one configuration trains without collapsing than a baseline does.

    `options.arm` names the configuration, and `options.than` names the baseline. The result is the ratio of their mean
    numbers of steps until collapse. A run that never collapses counts with all its steps.
    """
    one, other = (
        _mean([_steps_until_collapse(run) for run in _runs_of_arms(runs, arms)]) for arms in (options.arm, options.than)
    )
    return None if one is None or not other else one / other


def mean_cost_curve(runs: Sequence[RunCurves], cost: Cost) -> CostCurve:
    """Return the accuracy against the total cost of training, with both averaged over `runs`."""
    curves = (arm_curve(runs, metric) for metric in (ACCURACY, COST_METRICS[cost]))
    return cost_curve(*({step: statistics.fmean(values) for step, values in curve.items()} for curve in curves))


def times_as_cheap(runs: Runs, options: CheaperOptions) -> float | None:
    """Return how many times fewer tokens or seconds one configuration needs to reach a baseline's final accuracy.

    `options.arm` names the configuration, and `options.than` names the baseline. The result is None if the baseline
    did not improve, or if the configuration never reaches that accuracy.
    """
    curve = mean_cost_curve(_runs_of_arms(runs, options.arm), options.cost)
    baseline = mean_cost_curve(_runs_of_arms(runs, options.than), options.cost)
    return cost_ratio(curve, baseline)


def predicts(runs: Runs, options: PredictsOptions) -> float | None:
    """Measure how well an early metric (`options.by`) predicts which configurations gain the most accuracy.

    The result is Spearman's rank correlation across the arms (configurations) of the experiment. It is None with fewer
    than three arms, with missing values or with constant values.

    Interpret the result with care. A model with a low initial accuracy has more room to gain. Any metric that tracks
    the initial accuracy can therefore appear to predict the gain. As a control, also compute the result with `by:
    eval/average_accuracy`.
    """
    arms = [_runs_of_arms(runs, [arm]) for arm in options.arm or runs]
    pairs = [[pair for run in arm if (pair := _early_and_late(run, options)) is not None] for arm in arms]
    if len(arms) < 3 or any(not found or len(found) < len(arm) for found, arm in zip(pairs, arms, strict=True)):
        return None
    early, late = ([round(math.fsum(pair[i] for pair in found) / len(found), 9) for found in pairs] for i in (0, 1))
    return rank_correlation(early, late)


def rank_correlation(ones: Sequence[float], others: Sequence[float]) -> float | None:
    """Return Spearman's rank correlation, giving ties their average rank, or None if either sequence is constant.

    Example:
        >>> rank_correlation([1, 2, 3], [10, 30, 20])
        0.5
    """
    if len(set(ones)) < 2 or len(set(others)) < 2:
        return None
    return statistics.correlation(_ranks(ones), _ranks(others))


FIGURES: Registry = {
    "gain": Entry(gain, ArmOptions),
    "share_of": Entry(share_of, ShareOptions),
    "final": Entry(final, ArmOptions),
    "ahead_of": Entry(ahead_of, ShareOptions),
    "lead_over_best": Entry(lead_over_best, LeadOptions),
    "final_over_peak": Entry(final_over_peak, KeptOptions),
    "lost_from_peak": Entry(lost_from_peak, ArmOptions),
    "pick_gap": Entry(pick_gap, PickOptions),
    "collapsed": Entry(collapsed, RunOptions),
    "early_alarms": Entry(early_alarms, AlarmOptions),
    "alarm_lead": Entry(alarm_lead, AlarmOptions),
    "false_alarms": Entry(false_alarms, AlarmOptions),
    "healthy_steps": Entry(healthy_steps, RunOptions),
    "false_alarm_rate": Entry(false_alarm_rate, AlarmOptions),
    "estimate_error": Entry(estimate_error, PickOptions),
    "times_as_long": Entry(times_as_long, LongerOptions),
    "times_as_cheap": Entry(times_as_cheap, CheaperOptions),
    "predicts": Entry(predicts, PredictsOptions),
}
"""The functions that compute summary metrics, keyed by the name used in experiment files."""


def decide(figures: Mapping[str, Plugin], runs: Runs, missing: Collection[str] = ()) -> dict[str, float | None]:
    """Compute the summary metrics that an experiment file lists in `figures`, and return their values by name.

    `missing` names the configurations whose runs are not available. A metric that needs one of them is None.
    """
    decided = {}
    for name, plugin in figures.items():
        entry = FIGURES[plugin.name]
        options: Any = entry.options(**plugin.options)
        needed = {arm for field in ("arm", "of", "than") for arm in getattr(options, field, ())}
        is_there = needed.isdisjoint(missing) if options.arm else not missing
        decided[name] = entry.target(runs, options) if is_there else None
    return decided


_IN_POINTS = ("gain", "ahead_of", "lead_over_best", "lost_from_peak", "pick_gap", "estimate_error")


def in_points(figure: Plugin, value: float, runs: Runs) -> str:
    """Format a summary metric in points if it is a difference of fractions, with its interval if it has one."""
    options: Any = FIGURES[figure.name].options(**figure.options)
    metric = getattr(options, "metric", ACCURACY)
    if figure.name not in _IN_POINTS or metric not in METRICS or METRICS[metric].unit != "share":
        return ""
    if figure.name == "ahead_of":
        found = compare_final(_runs_of_arms(runs, options.arm), _runs_of_arms(runs, options.of), metric)
        if found is not None and math.isclose(found.difference.value, value, abs_tol=1e-9):
            return format_difference(found.difference)
    return f"{100 * value:+.1f} points"


def _runs_of_arms(runs: Runs, arms: Sequence[str]) -> list[RunCurves]:
    return [run for arm in arms or runs for run in runs.get(arm, ())]


def _steps_until_collapse(run: RunCurves) -> float:
    if run.guard is None:
        return 0.0
    return run.guard.num_steps if run.guard.lost_step is None else run.guard.lost_step


def _replays(runs: Runs, options: RunOptions) -> list[Replay]:
    return [run.guard for run in _runs_of_arms(runs, options.arm) if run.guard is not None]


def _uninterrupted_replays(runs: Runs, options: AlarmOptions) -> list[Replay] | None:
    """Return when the collapse detectors fire in each selected run.

    Return None if the collapse guard changed any of these runs, for example by a rollback.
    """
    named = _runs_of_arms(runs, options.arm)
    if any(run.interventions for run in named):
        return None
    if not options.detectors:
        return _replays(runs, options)
    guard = GuardSection(detectors=options.detectors)
    return [replay_series({**run.series, HEALTH: run.series.get(options.health, {})}, guard) for run in named]


def _early_and_late(run: RunCurves, options: PredictsOptions) -> tuple[float, float] | None:
    """Return (a metric measured early in the run, the accuracy gained afterwards), or None if either is missing."""
    accuracy, values = run.series.get(ACCURACY, {}), run.series.get(options.by, {})
    others = {0: 0.0} if options.minus is None else run.series.get(options.minus, {})
    begin = options.after or 0
    if 0 not in values or 0 not in others or begin not in values or begin not in accuracy or max(accuracy) == begin:
        return None
    early = values[begin] - values[0] if begin else values[0] - others[0]
    return early, accuracy[max(accuracy)] - accuracy[begin]


def _ranks(values: Sequence[float]) -> list[float]:
    """Rank the values for Spearman's correlation, giving tied values their average rank.

    Each rank r is returned as 2 * r - 1. This scaling does not change the correlation.
    """
    return [sum(other < value for other in values) + sum(other <= value for other in values) for value in values]


def _mean(values: Sequence[float]) -> float | None:
    return math.fsum(values) / len(values) if values else None
