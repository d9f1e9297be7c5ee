"""The collapse guard: detectors that watch a run's metrics, combined into one score and one alarm.

The guard never sees ground truth, and its state depends only on the metric rows that it has received. After a resume or
a rollback, the state is therefore restored by feeding the guard the same rows again. For the same reason, `quorum guard
--replay` can test the guard on any saved run.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, Protocol

from pydantic import Field, create_model

from quorum.configs.schema import Plugin
from quorum.errors import ConfigError, DataError
from quorum.migration import migrated_metrics
from quorum.registry import Entry, Options, Registry, declare_built_ins

from ..monitoring.metrics import METRICS, check_names, format_value
from ..records.evaluation_identity import attempts_with_other_passes, incomparable_attempts
from ..records.jsonl import current_rows, is_evaluation, needs_reference, stream_rows, supersession_fields
from ..records.rollbacks import Rollbacks
from ..records.run_end import final_step
from ..records.run_reader import METRICS_FILE

# ---- Detectors. The output of each depends only on the sequence of rows that it has received.

TO_SIGMA = 1.4826
"""Multiplying the median absolute deviation of normally distributed values by this gives their standard deviation."""
Row = Mapping[str, float | None]


@dataclass(frozen=True, slots=True)
class Reading:
    """A detector's assessment of one row of metrics."""

    level: float
    """How close the detector is to reporting a collapse, from 0 (no sign) to 1 (its threshold is reached)."""
    reason: str
    """An explanation with the relevant values, for the alarm message."""
    onset: int
    """The last step at which the metric looked healthy."""
    metric: str
    """The name of the metric that the detector watches."""


class Detector(Protocol):
    """Watches metrics for one sign of collapse. Replaying the same rows must reproduce the same state."""

    def update(self, row: Row, step: int) -> Reading | None:
        """Assess the next row of metrics. Return None if it lacks the watched metric or too few rows have been seen."""
        ...


class DetectorOptions(Options):
    """Options that all detectors share."""

    weight: Annotated[float, Field(gt=0, le=1)] = 0.5
    """Amount that this detector adds to the guard's collapse score (0 to 1) while it is tripped.

    By default, the guard raises its alarm when the score reaches 1.
    """
    persist: Annotated[int, Field(ge=1)] = 1
    """Number of consecutive measurements that must exceed the threshold before the detector trips."""


class LossOptions(DetectorOptions):
    """Options of detectors that watch for a drop from a metric's best value so far."""

    metric: str
    """Name of the metric to watch. Higher values must be better."""
    loss: Annotated[float, Field(gt=0, le=1)]
    """Drop that trips the detector, as a fraction of the best value."""
    min_drop: Annotated[float, Field(ge=0)] = 0.02
    """Smallest drop that can trip the detector, in the metric's unit."""


class PeakLossOptions(LossOptions):
    """Options of the collapse detector that watches for a metric falling from its peak."""

    smooth: Annotated[int, Field(ge=1)] = 1
    """Number of recent values whose median is used as the current value."""
    unless_best: str | None = None
    """Name of a second metric, where higher is better.

    While that second metric is at its best value so far, a drop in the watched metric is ignored.
    """
    noise: str | None = None
    """Name of a second metric that reports the sampling noise (standard deviation) of the watched metric.

    If set, a drop trips the detector only if noise cannot explain it. The drop must reach 2.5 * sqrt(2) times the
    noise, which is 2.5 standard deviations of the difference between two measurements.
    """


@dataclass(slots=True)
class PeakLoss:
    """Signals a collapse when a metric has fallen by a given fraction from its peak, which catches slow declines.

    A peak counts only if it lasted for `options.persist` consecutive measurements. This ignores short spikes, such as
    the inflated first value of a metric that compares each evaluation with the first one.
    """

    options: PeakLossOptions
    _recent: deque[float] = field(init=False)
    _last: deque[float] = field(init=False)
    _peak: float = -1.0
    _peak_step: int = 0
    _best_override: float = -math.inf

    def __post_init__(self) -> None:
        self._recent, self._last = deque(maxlen=self.options.smooth), deque(maxlen=self.options.persist)

    def update(self, row: Row, step: int) -> Reading | None:
        options = self.options
        value = row.get(options.metric)
        if value is None:
            return None
        override = None if options.unless_best is None else row.get(options.unless_best)
        is_overridden = override is not None and override >= self._best_override
        self._best_override = max(self._best_override, -math.inf if override is None else override)
        self._recent.append(value)
        if len(self._recent) < options.smooth:
            return None
        self._last.append(statistics.median(self._recent))
        held = _sustained_minimum(self._last)
        if held >= self._peak:
            self._peak, self._peak_step = held, step
        drop = self._peak - max(self._last) if len(self._last) == options.persist and not is_overridden else 0.0
        noise = (row.get(options.noise or "") or 0.0) * math.sqrt(2.0)
        level = _level(drop, max(options.loss * self._peak, options.min_drop, 2.5 * noise))
        return _reading_against_best(level, options.metric, self._last[-1], self._peak, self._peak_step)


class DeclineOptions(LossOptions):
    """Options of the collapse detector that watches for a metric declining by more than its noise."""

    noise: str
    """Name of a second metric that reports the sampling noise (standard deviation) of the watched metric.

    If a row of metrics lacks it, the noise is taken to be 0.
    """
    sigmas: Annotated[float, Field(ge=0)] = 5.0
    """Smallest drop that trips the detector, in standard deviations of the drop's sampling noise.

    The drop is the metric's best earlier mean minus its recent mean. The default is high because the best mean is
    partly luck: the best of 100 noisy values already lies about 2.5 standard deviations above their average.
    """
    window: Annotated[int, Field(ge=1)] = 5
    """Largest number of recent values that are averaged before they are compared with earlier values."""


@dataclass(slots=True)
class Decline:
    """Signals a collapse when a metric has fallen from its best level by a given fraction and by more than its noise.

    For each n up to `window`, the mean of the last n values is compared with the best earlier mean of n values. A small
    n catches a sharp fall, and a larger n catches a decline that noise hides in single values.
    """

    options: DeclineOptions
    # The most recent (value, step) pairs.
    _values: deque[tuple[float, int]] = field(init=False)
    # Maps each window size to the best mean over such a window and the last step of that window.
    _best: dict[int, tuple[float, int]] = field(default_factory=dict)
    _last: deque[float] = field(init=False)

    def __post_init__(self) -> None:
        self._values, self._last = deque(maxlen=2 * self.options.window), deque(maxlen=self.options.persist)

    def update(self, row: Row, step: int) -> Reading | None:
        options, value = self.options, row.get(self.options.metric)
        if value is None:
            return None
        self._values.append((value, step))
        values = [value for value, _ in self._values]
        found = [(0.0, value, value, step)]
        for count in range(1, len(values) // 2 + 1):
            now, earlier = statistics.fmean(values[-count:]), statistics.fmean(values[-2 * count : -count])
            before = earlier, self._values[-count - 1][1]
            best, at = self._best[count] = max(self._best.get(count, before), before)
            noise = options.sigmas * (row.get(options.noise) or 0.0) * math.sqrt(2 / count)
            # If the latest value has recovered, the decline is over, even while the mean is still low.
            drop = best - max(now, value)
            found.append((_level(drop, max(options.loss * best, options.min_drop, noise)), now, best, at))
        level, now, best, at = max(found, key=lambda one: one[0])
        self._last.append(level)
        return _reading_against_best(_sustained_minimum(self._last), options.metric, now, best, at)


class DriftOptions(DetectorOptions):
    """Options of the collapse detector that watches for a metric moving away from its earlier median."""

    metric: str
    """Name of the metric to watch."""
    direction: Literal["up", "down", "both"] = "up"
    """Direction of change that indicates a problem."""
    factor: Annotated[float, Field(ge=1)] = 1.0
    """Factor by which the metric must rise above, or fall below, its baseline (the median of earlier values)."""
    change: Annotated[float, Field(ge=0)] = 0.0
    """Required absolute difference from the baseline (the median of earlier values), in the metric's unit."""
    sigmas: Annotated[float, Field(ge=0)] = 6.0
    """Required difference from the baseline (the median of earlier values), in standard deviations of the noise.

    The noise is estimated from the differences between consecutive values. The detector trips only if the thresholds
    `factor`, `change` and `sigmas` are all reached.
    """
    baseline: Literal["first", "past"] = "past"
    """Which earlier values form the baseline. The metric is compared with their median.

    `first` uses the run's first `window` values. `past` uses the latest `window` values. With `past`, the baseline
    follows the metric, so a slow trend does not trip the detector.
    """
    window: Annotated[int, Field(ge=2)] = 50
    """Number of earlier values whose median is the baseline for comparison."""
    min_history: Annotated[int, Field(ge=2)] = 50
    """Number of values needed before the detector starts to report. It is capped at `window`."""


@dataclass(slots=True)
class Drift:
    """Signals a collapse when a metric moves away from the median of its earlier values.

    The change must exceed both the metric's noise and a configured minimum size.
    """

    options: DriftOptions
    _past: deque[float] = field(init=False)
    _last: deque[float] = field(init=False)
    _onset: int = 0

    def __post_init__(self) -> None:
        self._past, self._last = deque(maxlen=self.options.window), deque(maxlen=self.options.persist)

    def update(self, row: Row, step: int) -> Reading | None:
        options = self.options
        value = row.get(options.metric)
        if value is None:
            return None
        if len(self._past) < min(options.min_history, options.window):
            self._past.append(value)
            self._onset = step
            return None
        middle = statistics.median(self._past)
        self._last.append(self._departure(value, middle))
        if options.baseline == "past" or len(self._past) < options.window:
            self._past.append(value)
        if self._last[-1] < 0.5:
            self._onset = step
        now, usual = (format_value(options.metric, x) for x in (value, middle))
        when = f"of the {'first' if options.baseline == 'first' else 'last'} {len(self._past)} values"
        level = min(1.0, max(0.0, _sustained_minimum(self._last)))
        return Reading(
            level, f"{options.metric} is {now}, while the median {when} is {usual}", self._onset, options.metric
        )

    def _departure(self, value: float, middle: float) -> float:
        """Return how far `value` is from `middle`, the median of earlier values, as a multiple of the threshold."""
        options = self.options
        # Consecutive differences estimate the noise without being inflated by a trend.
        steps = [abs(after - before) for before, after in pairwise(self._past)]
        noise = TO_SIGMA * statistics.median(steps) / math.sqrt(2.0)
        least = max(options.change, options.sigmas * noise, 1e-12)
        up = (value - middle) / max(least, (options.factor - 1.0) * middle)
        down = (middle - value) / max(least, (1.0 - 1.0 / options.factor) * middle)
        return {"up": up, "down": down, "both": max(up, down)}[options.direction]


class ScissorsOptions(DetectorOptions):
    """Options of the collapse detector that watches for agreement rising while another metric gets worse."""

    agreement: str
    """Name of the metric that measures how much the completions agree with each other."""
    gain: Annotated[float, Field(gt=0)] = 0.05
    """Required absolute rise in agreement since the watched metric was at its best."""
    metric: str
    """Name of the metric that gets worse while agreement rises."""
    worse: Literal["up", "down"] = "down"
    """Direction in which the watched metric gets worse."""
    change: Annotated[float, Field(gt=0)]
    """Required worsening of the watched metric, as a fraction of its best value."""
    smooth: Annotated[int, Field(ge=1)] = 1
    """Number of recent values whose median is used as the current value."""
    min_history: Annotated[int, Field(ge=0)] = 0
    """Number of initial values to skip, because metrics behave differently in the first steps of training."""


@dataclass(slots=True)
class Scissors:
    """Signals a collapse when agreement between completions rises while a second metric gets worse.

    Neither change is a problem alone: training is meant to raise agreement, and rising entropy or a move away from the
    base model may be exploration. Together they suggest that the policy has found an easier way to agree than answering
    correctly (arXiv 2505.21444, section 4).
    """

    options: ScissorsOptions
    _metric: deque[float] = field(init=False)
    _agreement: deque[float] = field(init=False)
    _last: deque[float] = field(init=False)
    # The metric's best value, the agreement at that time, and the step.
    _best: tuple[float, float, int] | None = None
    _num_readings: int = 0

    def __post_init__(self) -> None:
        self._metric, self._agreement = (deque(maxlen=self.options.smooth) for _ in range(2))
        self._last = deque(maxlen=self.options.persist)

    def update(self, row: Row, step: int) -> Reading | None:
        options = self.options
        value, agreement = row.get(options.metric), row.get(options.agreement)
        if value is None or agreement is None:
            return None
        self._metric.append(value)
        self._agreement.append(agreement)
        self._num_readings += 1
        if len(self._metric) < options.smooth or self._num_readings <= options.min_history:
            return None
        now, agreed = statistics.median(self._metric), statistics.median(self._agreement)
        sign = 1.0 if options.worse == "up" else -1.0
        if self._best is None or sign * (now - self._best[0]) <= 0:
            self._best = (now, agreed, step)
        best, agreed_then, at = self._best
        lost, gained = sign * (now - best), agreed - agreed_then
        self._last.append(min(_level(lost, options.change * abs(best)), _level(gained, options.gain)))
        shown = [format_value(options.agreement, x) for x in (agreed_then, agreed)]
        then_now = [format_value(options.metric, x) for x in (best, now)]
        reason = (
            f"since step {at}, {options.agreement} went from {shown[0]} to {shown[1]} "
            f"while {options.metric} went from {then_now[0]} to {then_now[1]}"
        )
        return Reading(_sustained_minimum(self._last), reason, at, options.metric)


def _level(amount: float, threshold: float) -> float:
    """Return `amount / threshold`, clamped to [0, 1]."""
    return min(1.0, max(0.0, amount / threshold)) if threshold > 0 else float(amount > 0)


def _sustained_minimum(last: deque[float]) -> float:
    """Return the minimum of the recent values in `last`, or 0 if the deque is not full yet."""
    return min(last) if len(last) == last.maxlen else 0.0


def _reading_against_best(level: float, metric: str, now: float, best: float, at: int) -> Reading:
    """Build a detector's result, with a message that compares `metric` `now` with its `best` value at step `at`.

    `level` says how close the detector is to its threshold, from 0 to 1.
    """
    shown = [format_value(metric, x) for x in (now, best)]
    return Reading(level, f"{metric} is {shown[0]}, compared with its best of {shown[1]} after step {at}", at, metric)


# ---- The built-in detectors and their default thresholds (see docs/explanation/collapse-detection.md).


def _detector_entry(
    detector: type[Detector], options: type[DetectorOptions], metric: str, **defaults: Any
) -> Entry[Any]:
    """Build a registry entry for a detector on `metric`, with new defaults for some of its options.

    The options keep their types, bounds and descriptions.
    """
    known = options.model_fields
    fields: Any = {
        name: (known[name].rebuild_annotation(), Field(value, description=known[name].description))
        for name, value in {"metric": metric, **defaults}.items()
    }
    return Entry(detector, create_model(options.__name__, __base__=options, **fields))


_EARLY_BASELINE: dict[str, Any] = {"baseline": "first", "window": 30, "min_history": 5}
_TWO_VALUE_BASELINE: dict[str, Any] = {"baseline": "first", "window": 2, "min_history": 2, "sigmas": 0.0}
DETECTORS: Registry = {
    # Compare the policy with the baseline evaluation on held-out prompts. These detectors catch slow declines.
    "health": _detector_entry(Decline, DeclineOptions, "eval/health", noise="eval/health_noise", loss=0.05, weight=1.0),
    "support": _detector_entry(
        PeakLoss,
        PeakLossOptions,
        "eval/supported_share",
        loss=0.05,
        weight=1.0,
        persist=2,
        unless_best="eval/health",
        noise="eval/supported_noise",
    ),
    # Make the same comparison at every step, on training prompts that have occurred before.
    "vote_support": _detector_entry(
        Decline,
        DeclineOptions,
        "vote/supported_share",
        noise="vote/supported_noise",
        loss=0.1,
        sigmas=2.0,
        window=10,
        weight=1.0,
    ),
    "teacher_scissors": _detector_entry(
        Scissors, ScissorsOptions, "vote/teacher_agreement", agreement="vote/agreement_mean", change=0.1, smooth=10
    ),
    # Detect a policy that gives the same answer to different prompts.
    "modal_answer": _detector_entry(
        Drift, DriftOptions, "vote/modal_answer_share", change=0.2, persist=2, weight=1.0, **_EARLY_BASELINE
    ),
    "probe_modal_answer": _detector_entry(
        Drift, DriftOptions, "eval/modal_answer_share", change=0.2, weight=1.0, **_TWO_VALUE_BASELINE
    ),
    "class_distribution": _detector_entry(
        PeakLoss, PeakLossOptions, "eval/class_overlap", noise="eval/class_overlap_noise", loss=0.2, weight=1.0
    ),
    "diversity": _detector_entry(
        PeakLoss, PeakLossOptions, "eval/diversity", noise="eval/diversity_noise", loss=0.15, weight=1.0
    ),
    "distinct_answers": _detector_entry(
        Drift, DriftOptions, "vote/distinct_answers", direction="down", factor=2.0, persist=2, **_EARLY_BASELINE
    ),
    # Compare the training statistics with their earlier values.
    "entropy": _detector_entry(Drift, DriftOptions, "learn/entropy_mean", factor=1.5, persist=3),
    "entropy_scissors": _detector_entry(
        Scissors,
        ScissorsOptions,
        "learn/entropy_mean",
        worse="up",
        agreement="vote/reward_mean",
        change=0.4,
        smooth=15,
        min_history=50,
    ),
    "kl": _detector_entry(Drift, DriftOptions, "learn/kl_mean", factor=2.0, change=0.03, persist=3),
    "reward": _detector_entry(Drift, DriftOptions, "vote/reward_mean", change=0.15, persist=3),
    # Watch label stability, completion length and abstentions.
    "label_flips": _detector_entry(Drift, DriftOptions, "vote/label_flip_share", change=0.2, persist=3),
    "probe_flips": _detector_entry(
        Drift, DriftOptions, "eval/label_flip_share", change=0.15, sigmas=3.0, min_history=3
    ),
    "length": _detector_entry(
        Drift, DriftOptions, "rollout/completion_tokens_mean", direction="both", factor=1.5, persist=3
    ),
    "abstention": _detector_entry(Drift, DriftOptions, "vote/abstain_share", change=0.2, persist=3, **_EARLY_BASELINE),
    # Check whether the answer holds at another temperature or for a paraphrased prompt.
    "consistency": _detector_entry(PeakLoss, PeakLossOptions, "eval/consistency_share", loss=0.15),
    "view_agreement": _detector_entry(PeakLoss, PeakLossOptions, "vote/view_agreement", loss=0.15, smooth=10),
}
"""The built-in collapse detectors, keyed by the names that `guard.detectors` accepts.

Each entry holds the class of a detector's options, and a callable that creates the detector from those options.
"""
declare_built_ins("detector", DETECTORS)


def make_detectors(plugins: Sequence[Plugin]) -> Mapping[str, tuple[Detector, float]]:
    """Create the configured detectors and return a mapping from name to (detector, weight).

    A detector's weight is the amount that it adds to the collapse score while it is tripped.

    Args:
        plugins: the entries of `guard.detectors`. If empty, all registered detectors are created with their defaults.

    Raises:
        ConfigError: a detector is unknown, its options are invalid, or its metric is unregistered or needs ground
            truth.
    """
    made: dict[str, tuple[Detector, float]] = {}
    for plugin in plugins or tuple(Plugin(name=name) for name in DETECTORS):
        if plugin.name not in DETECTORS:
            raise ConfigError(
                f"guard.detectors: unknown detector {plugin.name!r}. Choose from: {', '.join(DETECTORS)}."
            )
        entry = DETECTORS[plugin.name]
        try:
            options = entry.options.model_validate(plugin.options)
            assert isinstance(options, DetectorOptions)
            named = [getattr(options, field, None) for field in ("metric", "agreement", "noise", "unless_best")]
            names = [name for name in named if name is not None]
            check_names(names)
        except ValueError as error:
            raise ConfigError(f"guard.detectors: invalid options for {plugin.name}: {error}") from error
        if labelled := [name for name in names if needs_reference(name)]:
            raise ConfigError(
                f"guard.detectors: {plugin.name} cannot watch {labelled[0]}, because that metric needs reference "
                "answers (ground truth). Choose a label-free metric."
            )
        made[plugin.name] = (entry.target(options), options.weight)
    return made


# ---- Combining the detectors

REARMED_BELOW = 0.5
"""An alarm ends when the collapse score falls below this value, or below the alarm threshold if that is lower.

A new alarm can be raised only after the previous one has ended.
"""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The guard's combined assessment after one row of metrics."""

    step: int
    score: float
    """The collapse score, from 0 (no sign of collapse) to 1.

    Each detector has a configured weight. The score is the larger of these two values, capped at 1:

    - The sum of the weights of the tripped detectors. Detectors that watch the same metric count once, with the
      largest of their weights.
    - The highest partial score of a single detector, which is its weight times its closeness to tripping (0 to 1).
    """
    tripped: Mapping[str, Reading] = field(default_factory=dict)
    """The latest result of each detector that has reached its threshold, by name, with the highest weight first."""
    is_alarmed: bool = False
    is_new: bool = False
    """Whether the alarm started with the latest row of metrics, rather than earlier."""
    newest: int = 0
    """The position (from 1) of the latest metrics row that the collapse score is based on.

    Callers use it to avoid reacting twice to the same measurement. Only rows read by a detector at its threshold count.
    If there is no such detector, the rows read by the highest-scoring detector count.
    """

    @property
    def reason(self) -> str:
        """A message that explains the finding of each detector that has reached its threshold."""
        return "; ".join(f"{reading.reason} ({name})" for name, reading in self.tripped.items())

    @property
    def healthy_until(self) -> int:
        """The last step before any of the current signs of collapse began, or the current step if there are none."""
        return min((reading.onset for reading in self.tripped.values()), default=self.step)


class Guard:
    """Feeds a run's metric rows to the collapse detectors and combines their readings into a score and an alarm."""

    def __init__(self, detectors: Sequence[Plugin] = (), alarm_at: float = 1.0) -> None:
        """Create a guard with an empty history.

        Args:
            detectors: the entries of `guard.detectors`. If empty, all detectors are used with their defaults.
            alarm_at: the score that raises the alarm, in (0, 1].

        Raises:
            ConfigError: a detector is misconfigured; see `make_detectors`.
        """
        self._detectors = make_detectors(detectors)
        self._alarm_at = alarm_at
        # Detector name -> (its latest reading, the number of the row that the reading came from).
        self._readings: dict[str, tuple[Reading, int]] = {}
        self._num_rows = 0
        self._is_alarmed = False

    def update(self, row: Row, step: int) -> Verdict:
        """Process the next row of metrics and return the guard's assessment.

        Args:
            row: metric values by name. Metrics that need ground truth and non-finite values are ignored.
            step: the step that the row belongs to.
        """
        seen = {
            name: value
            for name, value in row.items()
            if value is not None and math.isfinite(value) and not needs_reference(name)
        }
        self._num_rows += 1
        for name, (detector, _) in self._detectors.items():
            if (reading := detector.update(seen, step)) is not None:
                self._readings[name] = reading, self._num_rows
        weights = {name: weight for name, (_, weight) in self._detectors.items()}
        names = [name for name, level in self.levels().items() if level >= 1.0]
        tripped = {name: self._readings[name][0] for name in sorted(names, key=lambda name: (-weights[name], name))}
        by_metric: dict[str, float] = {}
        for name, reading in tripped.items():  # Two detectors on the same metric are not independent evidence.
            by_metric[reading.metric] = max(weights[name], by_metric.get(reading.metric, 0.0))
        near = self.partial_scores()
        score = min(1.0, max(sum(by_metric.values()), *near.values(), 0.0))
        was_alarmed = self._is_alarmed
        self._is_alarmed = score >= (min(REARMED_BELOW, self._alarm_at) if was_alarmed else self._alarm_at)
        deciding = tripped or ([max(near, key=near.__getitem__)] if near else [])
        newest = max((self._readings[name][1] for name in deciding), default=0)
        return Verdict(step, score, tripped, self._is_alarmed, self._is_alarmed and not was_alarmed, newest)

    def abstained(self) -> tuple[str, ...]:
        """Return the names of the detectors that do not yet have enough values of their metric to judge it."""
        return tuple(name for name in self._detectors if name not in self._readings)

    def levels(self) -> dict[str, float]:
        """Return how close each detector is to tripping, from 0 to 1, by name. Detectors without data are omitted."""
        return {name: reading.level for name, (reading, _) in self._readings.items()}

    def partial_scores(self) -> dict[str, float]:
        """Return each detector's weight times its closeness to tripping, by name."""
        return {name: self._detectors[name][1] * level for name, level in self.levels().items()}


# ---- Reading a run's metrics as input for the guard

Rows = list[tuple[int, dict[str, float]]]
"""(step, metrics) pairs in the order in which the guard processes them."""
HEALTH = "eval/health"


def rows_of_run(
    path: Path, branch: int | None = None, names: Sequence[str] | None = None, graded: range | None = None
) -> Rows:
    """Read a run's metrics.jsonl in step order, without the rows that a restart or rollback made obsolete.

    Rows of the same step keep their order. An evaluation is skipped if it used other prompts or settings than the
    latest evaluation, because the two are not comparable.

    Args:
        path: the run directory. If it has no metrics.jsonl, the result is empty.
        branch: read the run as it was after this many rollbacks. For example, 0 ignores everything from the first
            rollback on. None reads the whole run.
        names: the metrics to read. None reads all metrics.
        graded: the attempts whose evaluations count. None takes those that have graded answers as the run does now.
    """
    rollbacks = Rollbacks(path, final_step(path) if branch is None else None)
    rows = [
        row if names is None else supersession_fields(row) | {name: row[name] for name in names if name in row}
        for row in migrated_metrics(stream_rows(path / METRICS_FILE))
        if rollbacks.keep_row(row, despite_rollbacks=branch is not None)
        if branch is None or row.get("branch", 0) <= branch
    ]
    left_out = incomparable_attempts(path)
    if graded is not None:
        attempts = {row.get("incarnation", 0) for row in rows}
        left_out = attempts_with_other_passes(path).union(one for one in attempts if one not in graded)
    return in_order([row for row in rows if row.get("incarnation", 0) not in left_out or not is_evaluation(row)])


def in_order(rows: Sequence[Mapping[str, Any]]) -> Rows:
    """Convert raw rows of metrics.jsonl to (step, metrics) pairs, sorted by step.

    Rows that a restart or rollback made obsolete are dropped. Only finite values of registered metrics are kept.
    """
    return [(step, _finite_metrics(row)) for step, found in current_rows(rows).items() for row in found]


def _finite_metrics(row: Mapping[str, Any]) -> dict[str, float]:
    numbers = {name: float(row[name]) for name in METRICS.keys() & row.keys() if row[name] is not None}
    return {name: value for name, value in numbers.items() if math.isfinite(value)}


def health_of_run(path: Path, branch: int | None = None) -> dict[int, float]:
    """Return a run's label-free accuracy estimates (eval/health) by step.

    If `branch` is given, the run is read as it was after that many rollbacks.
    """
    return {step: row[HEALTH] for step, row in rows_of_run(path, branch, (HEALTH,)) if HEALTH in row}


def pick(run: Path) -> list[tuple[int, float]]:
    """Rank a run's evaluations by eval/health, the accuracy estimated without labels.

    Return (step, eval/health) pairs, best first. The earlier step wins a tie.

    Raises:
        DataError: no evaluation of the run has eval/health.
    """
    found = health_of_run(run)
    if not found:
        raise DataError(
            f"Cannot rank the steps of {run}, because it has no eval/health values (accuracy estimated without "
            "labels). The estimate needs evaluations that sample several answers per prompt. To get it, train with "
            "evaluation.data, evaluation.every_steps and checkpoint.keep_best set."
        )
    return sorted(found.items(), key=lambda item: (-item[1], item[0]))
