"""What an experiment's runs measured, with means over seeds, and the numbers that it decides.

A number is a pure function of the runs' curves, named in the experiment's file: an entry's target is called with
({arm: runs}, options) and returns it, or None where it is not defined, since a run is missing, or the arm that is the
measure gained nothing. Accuracies are shares: 0.1 is ten points.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from quorum.configs.problems import check_plugin
from quorum.configs.schema import GuardSection, Plugin
from quorum.configs.sections import PositiveInt
from quorum.errors import ConfigError
from quorum.orchestration.records.guard_record import GuardRecord
from quorum.orchestration.records.jsonl import stream_rows
from quorum.orchestration.records.run_reader import METRICS_FILE, RunReader
from quorum.orchestration.watch.audit.transitions import prompt_rows
from quorum.orchestration.watch.guard.guard import DETECTORS, HEALTH, make_detectors
from quorum.orchestration.watch.guard.replay import Replay, replay_run, replay_series
from quorum.orchestration.watch.metrics import METRICS, check_names
from quorum.registry import Entry, Options, Registry
from quorum.types import Role

# ---- What runs measured, per step; finished and unfinished ones.

_T = (
    *(12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228),
    *(2.201, 2.179, 2.160, 2.145, 2.131, 2.120, 2.110, 2.101, 2.093, 2.086),
    *(2.080, 2.074, 2.069, 2.064, 2.060, 2.056, 2.052, 2.048, 2.045, 2.042),
)
"""97.5% points of Student's t for 1 to 30 degrees of freedom."""
_Z = 1.959964
TIMES = ("time/step_seconds", "time/evaluation_seconds")


class Band(NamedTuple):
    """A mean over seeds and its 95% t-interval."""

    mean: float
    low: float | None
    """None with one seed: nothing is known of the spread then."""
    high: float | None


@dataclass(frozen=True, slots=True)
class RunCurves:
    """One run."""

    arm: str
    seed: int
    series: Mapping[str, Mapping[int, float]]
    """Step -> value, by metric; an evaluation's step is the number of steps done before it."""
    evaluations: Mapping[int, Mapping[str, Any]] = field(default_factory=dict)
    """Rows of `audit/eval.jsonl` with scores, by step."""
    guard: Replay | None = None
    """What the guard made of it, and when its accuracy was lost."""
    model: str = ""
    """Path of the base model."""
    interventions: tuple[str, ...] = ()
    """What the guard did, as in "rollback after 20"."""
    last_scores: Mapping[str, float] = field(default_factory=dict)
    """Share of right completions by prompt id, in the last evaluation."""
    best_scores: Mapping[str, float] = field(default_factory=dict)
    """The same of the best one."""
    seconds: float = 0.0
    """Of all its steps and the evaluations between them, also of those that were made again."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """That its results follow from, by dotted name."""
    commit: str = ""
    machine: str = ""

    def ending(self, step: int, row: Mapping[str, Any]) -> RunCurves:
        """With another evaluation, a row of `audit/eval.jsonl`, as its last."""
        measured = {name: float(value) for name, value in row.items() if name in METRICS and value is not None}
        series = {name: {**self.series.get(name, {}), step: value} for name, value in measured.items()}
        evaluations = {**self.evaluations, step: row}
        return replace(self, series={**self.series, **series}, evaluations=evaluations, last_scores={}, best_scores={})

    def first_and_last(self, metric: str) -> tuple[float, float] | None:
        """Values at the first and the last step that has one; None with fewer than two."""
        values = self.series.get(metric, {})
        return None if len(values) < 2 else (values[min(values)], values[max(values)])


def t_quantile(degrees: int) -> float:
    """97.5% point of Student's t; beyond 30 degrees of freedom by Fisher's expansion.

    Example:
        >>> t_quantile(2), round(t_quantile(60), 3)
        (4.303, 2.0)
    """
    if degrees < 1:
        raise ValueError(f"{degrees} degrees of freedom: want at least 1")
    if degrees <= len(_T):
        return _T[degrees - 1]
    return _Z + (_Z**3 + _Z) / (4 * degrees) + (5 * _Z**5 + 16 * _Z**3 + 3 * _Z) / (96 * degrees**2)


def band(values: Sequence[float]) -> Band:
    """Mean of one value per seed with its 95% t-interval: mean +- t * s / sqrt(n). Raises ValueError without values.

    Example:
        >>> band([1.0])
        Band(mean=1.0, low=None, high=None)
    """
    count = len(values)
    if not count:
        raise ValueError("a band over no seeds")
    mean = math.fsum(values) / count
    if count == 1:
        return Band(mean, None, None)
    deviation = math.sqrt(math.fsum((value - mean) ** 2 for value in values) / (count - 1))
    half = t_quantile(count - 1) * deviation / math.sqrt(count)
    return Band(mean, mean - half, mean + half)


def arm_curve(runs: Sequence[RunCurves], metric: str) -> dict[int, Band]:
    """Per step that every one of an arm's runs has measured, so that all means are over the same seeds."""
    series = [run.series.get(metric, {}) for run in runs]
    common = set.intersection(*map(set, series)) if series else set()
    return {step: band([one[step] for one in series]) for step in sorted(common)}


def read_run(arm: str, seed: int, path: Path) -> RunCurves:
    """Everything a run has measured so far."""
    run = RunReader(path)
    series = {name: run.series(name) for name in METRICS if name in run.metrics.column_names}
    scored = {row["step"]: row for row in run.evaluations}
    done = [f"{action} after {row.step}" for row in GuardRecord(path).standing for action in row.actions]
    guard, by_prompt = replay_run(path), prompt_rows(path, Role.EVAL)
    last, best = (
        {name: row["average_accuracy"] for name, row in by_prompt.get(step or 0, {}).items()}
        for step in (max(by_prompt, default=0), guard.peak_step)
    )
    seconds = sum(row.get(name) or 0.0 for row in stream_rows(path / METRICS_FILE) for name in TIMES)
    return RunCurves(arm, seed, series, scored, guard, run.config.model.path, tuple(done), last, best, seconds)


Runs = Mapping[str, Sequence[RunCurves]]
# ---- The numbers

ACCURACY = "eval/average_accuracy"


def _registered(name: str) -> str:
    check_names([name])
    return name


_Listed = BeforeValidator(lambda names: (names,) if isinstance(names, str) else names)
Names = Annotated[tuple[str, ...], Field(min_length=1), _Listed]
"""Arms, of which a single one may stand without a list: their runs count alike."""
Metric = Annotated[str, AfterValidator(_registered)]
"""Registered in `orchestration.watch.metrics`."""


class RunOptions(Options):
    arm: Annotated[tuple[str, ...], _Listed] = ()
    """None named: all."""


class ArmOptions(RunOptions):
    metric: Metric = ACCURACY


class KeptOptions(ArmOptions):
    worst: bool = False
    """Of the run that kept least, instead of the mean over all."""


class ShareOptions(ArmOptions):
    of: Names


class PickOptions(ArmOptions):
    by: Metric = HEALTH
    """Metric that stands in for it, and needs no reference answer."""


class AlarmOptions(RunOptions):
    detectors: tuple[Plugin, ...] = ()
    """Judge a guard of these, as in `guard.detectors`, instead of each run's own."""
    health: Metric = HEALTH
    """What they are shown as `eval/health`. The true accuracy tells what a perfect estimate would achieve."""

    @model_validator(mode="after")
    def _check(self) -> AlarmOptions:
        if self.health != HEALTH and not self.detectors:
            raise ValueError("`health` is shown to `detectors`: name some")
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
    """Arms to compare with."""


class PredictsOptions(RunOptions):
    by: Metric
    """Metric that is to predict it."""
    minus: Metric | None = None
    """Metric to take from it."""
    after: PositiveInt | None = None
    """Predict the rest of the gain from what `by` gained in so many steps; None takes its value before the first."""

    @model_validator(mode="after")
    def _check(self) -> PredictsOptions:
        if self.minus is not None and self.after is not None:
            raise ValueError("give `minus` or `after`, not both")
        return self


def _ends(runs: Sequence[RunCurves], metric: str) -> list[tuple[float, float]]:
    """First and last value of each run; empty unless all have both."""
    ends = [both for run in runs if (both := run.first_and_last(metric)) is not None]
    return ends if len(ends) == len(runs) else []


def gains(runs: Sequence[RunCurves], metric: str = ACCURACY) -> list[float]:
    """Last minus first value of each run; empty unless all have both."""
    return [last - first for first, last in _ends(runs, metric)]


def gain(runs: Runs, options: ArmOptions) -> float | None:
    """What an arm gained from before the first to after the last step, mean over seeds."""
    return _mean(gains(_of(runs, options.arm), options.metric))


def share_of(runs: Runs, options: ShareOptions) -> float | None:
    """An arm's mean gain over another's; None unless the other gained something."""
    one, other = (_mean(gains(_of(runs, arm), options.metric)) for arm in (options.arm, options.of))
    return None if one is None or other is None or other <= 0 else one / other


def final(runs: Runs, options: ArmOptions) -> float | None:
    """An arm's last value, mean over seeds; None where a run has fewer than two."""
    return _mean([last for _, last in _ends(_of(runs, options.arm), options.metric)])


def ahead_of(runs: Runs, options: ShareOptions) -> float | None:
    """An arm's last value minus another's, means over seeds."""
    one, other = (final(runs, ArmOptions(arm=arm, metric=options.metric)) for arm in (options.arm, options.of))
    return None if one is None or other is None else one - other


def final_over_peak(runs: Runs, options: KeptOptions) -> float | None:
    """What runs keep of their best value in the end: 1 without a fall. None where a run has fewer than two values."""
    series = [run.series.get(options.metric, {}) for run in _of(runs, options.arm)]
    if not series or any(len(values) < 2 or max(values.values()) <= 0 for values in series):
        return None
    kept = [values[max(values)] / max(values.values()) for values in series]
    return min(kept) if options.worst else _mean(kept)


def lost_from_peak(runs: Runs, options: ArmOptions) -> float | None:
    """Best value of each seed minus its last one, mean over seeds."""
    series = [run.series.get(options.metric, {}) for run in _of(runs, options.arm)]
    return _mean([max(values.values()) - values[max(values)] for values in series]) if all(series) else None


def pick_gap(runs: Runs, options: PickOptions) -> float | None:
    """Best value of an arm minus that of the evaluation which another metric chooses, mean over seeds. 0: it chose the
    best; of equal choices the first counts."""
    gaps = []
    for run in _of(runs, options.arm):
        values, chooser = run.series.get(options.metric, {}), run.series.get(options.by, {})
        both = sorted(values.keys() & chooser.keys())
        if not both:
            return None
        chosen = max(both, key=lambda step: (chooser[step], -step))
        gaps.append(max(values[step] for step in both) - values[chosen])
    return _mean(gaps)


def collapsed(runs: Runs, options: RunOptions) -> float | None:
    """Number of runs whose accuracy lost a tenth."""
    return float(sum(one.lost_step is not None for one in _replays(runs, options)))


def early_alarms(runs: Runs, options: AlarmOptions) -> float | None:
    """Share of the collapsing runs in which the guard's alarm came before accuracy had lost a tenth; None
    where none collapsed, or the guard did something about one."""
    found = _undisturbed(runs, options)
    leads = [one.lead(one.alarm_step) for one in found or () if one.lost_step is not None]
    return _mean([float(lead is not None and lead > 0) for lead in leads])


def false_alarms(runs: Runs, options: AlarmOptions) -> float | None:
    """Number of runs in which the guard raised an alarm though accuracy never lost a tenth; None where the
    guard did something about one: what would have become of it is not known."""
    found = _undisturbed(runs, options)
    return None if found is None else float(sum(one.is_false_alarm is True for one in found))


def healthy_steps(runs: Runs, options: RunOptions) -> float | None:
    """Steps of the runs that never lost a tenth of their accuracy, all together."""
    return float(sum(one.num_steps for one in _replays(runs, options) if one.lost_step is None))


def false_alarm_rate(runs: Runs, options: AlarmOptions) -> float | None:
    """`false_alarms` per thousand `healthy_steps`; None without either."""
    alarms, steps = false_alarms(runs, options), healthy_steps(runs, options)
    return None if alarms is None or not steps else 1000 * alarms / steps


def estimate_error(runs: Runs, options: PickOptions) -> float | None:
    """How far `by` is from the metric that it estimates, either way: mean over all evaluations of all runs."""
    pairs = [(run.series.get(options.by, {}), run.series.get(options.metric, {})) for run in _of(runs, options.arm)]
    return _mean([abs(said[step] - true[step]) for said, true in pairs for step in said.keys() & true.keys()])


def alarm_lead(runs: Runs, options: AlarmOptions) -> float | None:
    """Steps from the guard's alarm until accuracy had lost a tenth, mean over the collapsing runs that had one; None
    where the guard did something about one."""
    leads = [one.lead(one.alarm_step) for one in _undisturbed(runs, options) or ()]
    return _mean([lead for lead in leads if lead is not None])


def times_as_long(runs: Runs, options: LongerOptions) -> float | None:
    """How many times as long as others runs last: until a tenth of the accuracy is lost, or to their end. Means over
    seeds."""
    one, other = (_mean([_lasted(run) for run in _of(runs, arms)]) for arms in (options.arm, options.than))
    return None if one is None or not other else one / other


def predicts(runs: Runs, options: PredictsOptions) -> float | None:
    """Spearman's rank correlation, over arms, of something known early with the gain in accuracy: 1 sorts them alike.

    A low accuracy before training leaves more to gain, so whatever goes with it correlates too: compare with `by:
    eval/average_accuracy`. None with fewer than three arms, with a value missing, or where all are alike.
    """
    arms = [_of(runs, [arm]) for arm in options.arm or runs]
    pairs = [[pair for run in arm if (pair := _early_and_late(run, options)) is not None] for arm in arms]
    if len(arms) < 3 or any(not found or len(found) < len(arm) for found, arm in zip(pairs, arms, strict=True)):
        return None
    early, late = ([round(math.fsum(pair[i] for pair in found) / len(found), 9) for found in pairs] for i in (0, 1))
    return rank_correlation(early, late)


def rank_correlation(ones: Sequence[float], others: Sequence[float]) -> float | None:
    """Spearman's: 1 where both sort alike, ties shared. None where all of one are equal.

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
    "predicts": Entry(predicts, PredictsOptions),
}
"""Figure functions by name."""


def decide(figures: Mapping[str, Plugin], runs: Runs, missing: Collection[str] = ()) -> dict[str, float | None]:
    """Every figure of an experiment, by its name; None for those of arms that are `missing`, in whole or in part."""
    decided = {}
    for name, plugin in figures.items():
        entry = FIGURES[plugin.name]
        options: Any = entry.options(**plugin.options)
        needed = {arm for field in ("arm", "of", "than") for arm in getattr(options, field, ())}
        is_there = needed.isdisjoint(missing) if options.arm else not missing
        decided[name] = entry.target(runs, options) if is_there else None
    return decided


def _of(runs: Runs, arms: Sequence[str]) -> list[RunCurves]:
    return [run for arm in arms or runs for run in runs.get(arm, ())]


def _lasted(run: RunCurves) -> float:
    if run.guard is None:
        return 0.0
    return run.guard.num_steps if run.guard.lost_step is None else run.guard.lost_step


def _replays(runs: Runs, options: RunOptions) -> list[Replay]:
    return [run.guard for run in _of(runs, options.arm) if run.guard is not None]


def _undisturbed(runs: Runs, options: AlarmOptions) -> list[Replay] | None:
    """None where the guard did something about a run."""
    named = _of(runs, options.arm)
    if any(run.interventions for run in named):
        return None
    if not options.detectors:
        return _replays(runs, options)
    guard = GuardSection(detectors=options.detectors)
    return [replay_series({**run.series, HEALTH: run.series.get(options.health, {})}, guard) for run in named]


def _early_and_late(run: RunCurves, options: PredictsOptions) -> tuple[float, float] | None:
    """What `predicts` knows of a run, and what it is to predict."""
    accuracy, values = run.series.get(ACCURACY, {}), run.series.get(options.by, {})
    others = {0: 0.0} if options.minus is None else run.series.get(options.minus, {})
    begin = options.after or 0
    if 0 not in values or 0 not in others or begin not in values or begin not in accuracy or max(accuracy) == begin:
        return None
    early = values[begin] - values[0] if begin else values[0] - others[0]
    return early, accuracy[max(accuracy)] - accuracy[begin]


def _ranks(values: Sequence[float]) -> list[float]:
    """Twice the rank of each value, less one; equal ones share theirs."""
    return [sum(other < value for other in values) + sum(other <= value for other in values) for value in values]


def _mean(values: Sequence[float]) -> float | None:
    return math.fsum(values) / len(values) if values else None
