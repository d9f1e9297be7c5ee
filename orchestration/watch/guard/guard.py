"""The guard: detectors over a run's metrics, and what they say together, as one score and one alarm in words.

It sees no reference answer, and remembers nothing that the metrics do not hold: given the same rows again, it is where
it was. A resume and a rollback rebuild it so, and `quorum guard --replay` judges it so on any run.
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
from quorum.orchestration.records.jsonl import current_rows, is_evaluation, needs_reference, place_of, stream_rows
from quorum.orchestration.records.run_dir import incomparable
from quorum.orchestration.records.run_reader import METRICS_FILE
from quorum.orchestration.watch.metrics import METRICS, check_names, format_value
from quorum.registry import Entry, Options, Registry

# ---- Detectors. Each is a pure function of the rows it was given, in order.

TO_SIGMA = 1.4826
"""The median of a normal distribution's absolute deviations times this is its standard deviation."""
Row = Mapping[str, float | None]


@dataclass(frozen=True, slots=True)
class Reading:
    """What a detector makes of a row."""

    level: float
    """In [0, 1]: how much of the way to its threshold; 1 trips it."""
    reason: str
    """In words and numbers, for the alarm."""
    onset: int
    """Last step at which what it watches looked healthy."""
    metric: str
    """What it watches."""


class Detector(Protocol):
    """Watches one thing. Holds what it remembers; rebuilt by giving it the same rows again."""

    def update(self, row: Row, step: int) -> Reading | None:
        """Take a row in. None abstains: the row lacks the metric, or there is too little history."""
        ...


class DetectorOptions(Options):
    """What every detector's options have."""

    weight: Annotated[float, Field(gt=0, le=1)] = 0.5
    """Added to the guard's score while it is tripped: 1 raises the alarm alone, 0.5 needs another one."""
    persist: Annotated[int, Field(ge=1)] = 1
    """Readings in a row that must be beyond the threshold."""


class LossOptions(DetectorOptions):
    """Options of a loss against the best so far."""

    metric: str
    """Its name; the higher the better."""
    loss: Annotated[float, Field(gt=0, le=1)]
    """Share of the best that must be lost."""
    min_drop: Annotated[float, Field(ge=0)] = 0.02
    """Loss that counts at all, in the metric's unit."""


class PeakLossOptions(LossOptions):
    """Options of a loss of single values."""

    smooth: Annotated[int, Field(ge=1)] = 1
    """Values that a reading is the median of."""
    unless_best: str | None = None
    """Metric, the higher the better, that excuses a loss while it is at its own best."""
    noise: str | None = None
    """Metric of its standard deviation. A loss must be two and a half times that of a difference too."""


@dataclass(slots=True)
class PeakLoss:
    """Trips when a metric has lost a share of its own best: what sees a slow decline.

    The best is one that was held for `persist` readings, so that a lucky one is no peak. Nor is the anchor's
    comparison with itself: where it has few completions, any other draw of the same policy is far below that.
    """

    options: PeakLossOptions
    _recent: deque[float] = field(init=False)
    _last: deque[float] = field(init=False)
    _peak: float = -1.0
    _peak_step: int = 0
    _excuse: float = -math.inf
    """The best of `unless_best` so far."""

    def __post_init__(self) -> None:
        self._recent, self._last = deque(maxlen=self.options.smooth), deque(maxlen=self.options.persist)

    def update(self, row: Row, step: int) -> Reading | None:
        options = self.options
        value = row.get(options.metric)
        if value is None:
            return None
        excuse = None if options.unless_best is None else row.get(options.unless_best)
        is_excused = excuse is not None and excuse >= self._excuse
        self._excuse = max(self._excuse, -math.inf if excuse is None else excuse)
        self._recent.append(value)
        if len(self._recent) < options.smooth:
            return None
        self._last.append(statistics.median(self._recent))
        held = _held(self._last)
        if held >= self._peak:
            self._peak, self._peak_step = held, step
        drop = self._peak - max(self._last) if len(self._last) == options.persist and not is_excused else 0.0
        noise = (row.get(options.noise or "") or 0.0) * math.sqrt(2.0)
        level = _level(drop, max(options.loss * self._peak, options.min_drop, 2.5 * noise))
        return _against_best(level, options.metric, self._last[-1], self._peak, self._peak_step)


class DeclineOptions(LossOptions):
    """Options of a loss of means that is more than noise."""

    noise: str
    """Metric of that one's standard deviation, from one draw of the same policy to the next; missing from a row: 0."""
    sigmas: Annotated[float, Field(ge=0)] = 5.0
    """Standard deviations of the difference between two means that must be lost. The best of a hundred values is above
    their mean by two and a half of their own."""
    window: Annotated[int, Field(ge=1)] = 5
    """Most values that are averaged."""


@dataclass(slots=True)
class Decline:
    """Trips when a metric's last values are below its best ones by a share of them, and by more than noise explains.

    The mean of the last value, the last two and so on is compared with the best mean of as many earlier ones: a single
    value shows a fall, several show what noise would hide in one.
    """

    options: DeclineOptions
    _values: deque[tuple[float, int]] = field(init=False)
    """The newest, each with its step."""
    _best: dict[int, tuple[float, int]] = field(default_factory=dict)
    """By number of values: their best mean, and the last of their steps."""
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
            drop = best - max(now, value)  # one value at its best again ends a decline, whatever the mean still holds
            found.append((_level(drop, max(options.loss * best, options.min_drop, noise)), now, best, at))
        level, now, best, at = max(found, key=lambda one: one[0])
        self._last.append(level)
        return _against_best(_held(self._last), options.metric, now, best, at)


class DriftOptions(DetectorOptions):
    """Options of a departure from the run's own past."""

    metric: str
    """Its name."""
    direction: Literal["up", "down", "both"] = "up"
    """Which way is bad."""
    factor: Annotated[float, Field(ge=1)] = 1.0
    """Times the baseline, or below it divided by this, before it counts."""
    change: Annotated[float, Field(ge=0)] = 0.0
    """Difference from the baseline before it counts, in the metric's unit."""
    sigmas: Annotated[float, Field(ge=0)] = 6.0
    """Difference in robust standard deviations from one value to the next. All three must be passed."""
    baseline: Literal["first", "past"] = "past"
    """first: the run's first `window` values; past: its last `window` ones, so that a slow trend is no drift and a
    new level that lasts is one no longer."""
    window: Annotated[int, Field(ge=2)] = 50
    """Values of the baseline."""
    min_history: Annotated[int, Field(ge=2)] = 50
    """Values before it reads at all."""


@dataclass(slots=True)
class Drift:
    """Trips when a metric leaves the median of the run's own past by more than its noise and a least effect."""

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
        when = f"over the first {len(self._past)}" if options.baseline == "first" else f"over {len(self._past)} before"
        level = min(1.0, max(0.0, _held(self._last)))
        return Reading(level, f"{options.metric} is {now}, {usual} {when}", self._onset, options.metric)

    def _departure(self, value: float, middle: float) -> float:
        """Distance from the baseline over what trips; below 1 is healthy."""
        options = self.options
        steps = [abs(after - before) for before, after in pairwise(self._past)]  # which a trend leaves small
        noise = TO_SIGMA * statistics.median(steps) / math.sqrt(2.0)
        least = max(options.change, options.sigmas * noise, 1e-12)
        up = (value - middle) / max(least, (options.factor - 1.0) * middle)
        down = (middle - value) / max(least, (1.0 - 1.0 / options.factor) * middle)
        return {"up": up, "down": down, "both": max(up, down)}[options.direction]


class ScissorsOptions(DetectorOptions):
    """Options of agreement that rises while something else gets worse."""

    agreement: str
    """Metric of how much completions agree with each other."""
    gain: Annotated[float, Field(gt=0)] = 0.05
    """Rise of the agreement since the other was at its best, in shares."""
    metric: str
    """What gets worse meanwhile."""
    worse: Literal["up", "down"] = "down"
    """Which way that is."""
    change: Annotated[float, Field(gt=0)]
    """Share of its best value by which it got worse."""
    smooth: Annotated[int, Field(ge=1)] = 1
    """Values that a reading is the median of."""
    min_history: Annotated[int, Field(ge=0)] = 0
    """Readings before a best value counts: training's first steps are a regime of their own."""


@dataclass(slots=True)
class Scissors:
    """Trips when completions agree more and more while what they agree on gets worse.

    Agreement that rises is what training is for; entropy that rises, or an anchor that is left, may be exploration.
    Both at once mean that agreement is had more cheaply than by being right (arXiv 2505.21444, section 4).
    """

    options: ScissorsOptions
    _metric: deque[float] = field(init=False)
    _agreement: deque[float] = field(init=False)
    _last: deque[float] = field(init=False)
    _best: tuple[float, float, int] | None = None
    """The metric at its best, the agreement then, and the step."""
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
            f"since step {at} {options.agreement} went from {shown[0]} to {shown[1]} "
            f"while {options.metric} went from {then_now[0]} to {then_now[1]}"
        )
        return Reading(_held(self._last), reason, at, options.metric)


def _level(amount: float, threshold: float) -> float:
    """`amount` over `threshold` in [0, 1]."""
    return min(1.0, max(0.0, amount / threshold)) if threshold > 0 else float(amount > 0)


def _held(last: deque[float]) -> float:
    """What each of the last readings reached; 0 before there are as many as must persist."""
    return min(last) if len(last) == last.maxlen else 0.0


def _against_best(level: float, metric: str, now: float, best: float, at: int) -> Reading:
    """A reading of a metric that was at its best after `at` steps."""
    shown = [format_value(metric, x) for x in (now, best)]
    return Reading(level, f"{metric} is {shown[0]}, {shown[1]} after {at} steps", at, metric)


# ---- The detectors by name, with the thresholds they ship with. docs/guard.md says what each sees.


def _ships(detector: type[Detector], options: type[DetectorOptions], metric: str, **defaults: Any) -> Entry[Any]:
    """A detector of a metric, whose options have these defaults and keep their types, bounds and descriptions."""
    known = options.model_fields
    fields: Any = {
        name: (known[name].rebuild_annotation(), Field(value, description=known[name].description))
        for name, value in {"metric": metric, **defaults}.items()
    }
    return Entry(detector, create_model(options.__name__, __base__=options, **fields))


_FIRST: dict[str, Any] = {"baseline": "first", "window": 30, "min_history": 5}
_AT_ONCE: dict[str, Any] = {"baseline": "first", "window": 2, "min_history": 2, "sigmas": 0.0}
DETECTORS: Registry = {
    # The policy against the frozen anchor, on the evaluation prompts: what sees a slow decline.
    "health": _ships(Decline, DeclineOptions, "eval/health", noise="eval/health_noise", loss=0.05, weight=1.0),
    "support": _ships(
        PeakLoss,
        PeakLossOptions,
        "eval/supported_share",
        loss=0.05,
        weight=1.0,
        persist=2,
        unless_best="eval/health",
        noise="eval/supported_noise",
    ),
    # The same of training's own prompts once they come back, at every step.
    "vote_support": _ships(
        Decline,
        DeclineOptions,
        "vote/supported_share",
        noise="vote/supported_noise",
        loss=0.1,
        sigmas=2.0,
        window=10,
        weight=1.0,
    ),
    "teacher_scissors": _ships(
        Scissors, ScissorsOptions, "vote/teacher_agreement", agreement="vote/agreement_mean", change=0.1, smooth=10
    ),
    # One answer for different prompts.
    "modal_answer": _ships(Drift, DriftOptions, "vote/modal_answer_share", change=0.2, persist=2, weight=1.0, **_FIRST),
    "probe_modal_answer": _ships(Drift, DriftOptions, "eval/modal_answer_share", change=0.2, weight=1.0, **_AT_ONCE),
    "distinct_answers": _ships(
        Drift, DriftOptions, "vote/distinct_answers", direction="down", factor=2.0, persist=2, **_FIRST
    ),
    # The learner's numbers against the run's own past.
    "entropy": _ships(Drift, DriftOptions, "learn/entropy_mean", factor=1.5, persist=3),
    "entropy_scissors": _ships(
        Scissors,
        ScissorsOptions,
        "learn/entropy_mean",
        worse="up",
        agreement="vote/reward_mean",
        change=0.4,
        smooth=15,
        min_history=50,
    ),
    "kl": _ships(Drift, DriftOptions, "learn/kl_mean", factor=2.0, change=0.03, persist=3),
    "reward": _ships(Drift, DriftOptions, "vote/reward_mean", change=0.15, persist=3),
    # Labels, lengths, abstentions.
    "label_flips": _ships(Drift, DriftOptions, "vote/label_flip_share", change=0.2, persist=3),
    "probe_flips": _ships(Drift, DriftOptions, "eval/label_flip_share", change=0.15, sigmas=3.0, min_history=3),
    "length": _ships(Drift, DriftOptions, "rollout/completion_tokens_mean", direction="both", factor=1.5, persist=3),
    "abstention": _ships(Drift, DriftOptions, "vote/abstain_share", change=0.2, persist=3, **_FIRST),
    # The same question, asked otherwise.
    "consistency": _ships(PeakLoss, PeakLossOptions, "eval/consistency_share", loss=0.15),
    "view_agreement": _ships(PeakLoss, PeakLossOptions, "vote/view_agreement", loss=0.15, smooth=10),
}
"""Each target is called with its options (`DetectorOptions`) and gives a Detector."""


def make_detectors(plugins: Sequence[Plugin]) -> Mapping[str, tuple[Detector, float]]:
    """Fresh detectors by name, each with its weight.

    Args:
        plugins: of the configuration; none: all of them, as they ship.

    Raises:
        ConfigError: unknown name, wrong options, a metric that is not registered or that needs reference answers.
    """
    made: dict[str, tuple[Detector, float]] = {}
    for plugin in plugins or tuple(Plugin(name=name) for name in DETECTORS):
        if plugin.name not in DETECTORS:
            raise ConfigError(
                f"guard.detectors: no detector is called {plugin.name!r}; there are {', '.join(DETECTORS)}"
            )
        entry = DETECTORS[plugin.name]
        try:
            options = entry.options.model_validate(plugin.options)
            assert isinstance(options, DetectorOptions)
            named = [getattr(options, field, None) for field in ("metric", "agreement", "noise", "unless_best")]
            names = [name for name in named if name is not None]
            check_names(names)
        except ValueError as error:
            raise ConfigError(f"guard.detectors {plugin.name}: {error}") from error
        if labelled := [name for name in names if needs_reference(name)]:
            raise ConfigError(
                f"guard.detectors {plugin.name}: {labelled[0]} needs reference answers, the guard has none"
            )
        made[plugin.name] = (entry.target(options), options.weight)
    return made


# ---- What they say together

REARMED_BELOW = 0.5
"""Score below which an alarm is over and the next one can be raised."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The guard's view after a row."""

    step: int
    score: float
    """In [0, 1]: weights of the tripped detectors, one per metric; below that, how near the nearest is to tripping."""
    tripped: Mapping[str, Reading] = field(default_factory=dict)
    """By detector, the newest reading of those that are tripped, the heaviest first."""
    is_alarmed: bool = False
    is_new: bool = False
    """Whether the alarm was raised by this row."""
    newest: int = 0
    """Number of the last row that had a reading of what is tripped, or else of what is nearest to it."""

    @property
    def reason(self) -> str:
        """What is tripped, in words."""
        return "; ".join(f"{reading.reason} ({name})" for name, reading in self.tripped.items())

    @property
    def healthy_until(self) -> int:
        """Steps done when what is tripped now last looked healthy; the row's own step when nothing is."""
        return min((reading.onset for reading in self.tripped.values()), default=self.step)


class Guard:
    """Takes a run's rows in, one after the other."""

    def __init__(self, detectors: Sequence[Plugin] = (), alarm_at: float = 1.0) -> None:
        """Begin without a past.

        Args:
            detectors: of the configuration; none: all, as they ship.
            alarm_at: score that raises the alarm, in (0, 1].

        Raises:
            ConfigError: see `make_detectors`.
        """
        self._detectors = make_detectors(detectors)
        self._alarm_at = alarm_at
        self._readings: dict[str, tuple[Reading, int]] = {}
        """The newest of each detector that has read anything, with the number of its row."""
        self._num_rows = 0
        self._is_alarmed = False

    def update(self, row: Row, step: int) -> Verdict:
        """Take one row in.

        Args:
            row: metrics by registered name; those that need references are not looked at.
            step: of the row.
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
        for name, reading in tripped.items():  # two readings of one number are not two witnesses
            by_metric[reading.metric] = max(weights[name], by_metric.get(reading.metric, 0.0))
        near = {name: weights[name] * level for name, level in self.levels().items()}
        score = min(1.0, max(sum(by_metric.values()), *near.values(), 0.0))
        was_alarmed = self._is_alarmed
        self._is_alarmed = score >= (min(REARMED_BELOW, self._alarm_at) if was_alarmed else self._alarm_at)
        speaking = tripped or ([max(near, key=near.__getitem__)] if near else [])
        newest = max((self._readings[name][1] for name in speaking), default=0)
        return Verdict(step, score, tripped, self._is_alarmed, self._is_alarmed and not was_alarmed, newest)

    def abstained(self) -> tuple[str, ...]:
        """Detectors that have read nothing yet: their metrics were missing, or too few."""
        return tuple(name for name in self._detectors if name not in self._readings)

    def levels(self) -> dict[str, float]:
        """Level of every detector that has read anything, by name."""
        return {name: reading.level for name, (reading, _) in self._readings.items()}


# ---- The rows of a run as the guard takes them in

Rows = list[tuple[int, dict[str, float]]]
"""(step, metrics) in the order in which they are given to the guard."""
HEALTH = "eval/health"


def rows_of_run(path: Path, branch: int | None = None, names: Sequence[str] | None = None) -> Rows:
    """Current rows of a run's metrics.jsonl, in step order and within a step as they were written; without evaluations
    on other prompts or with other settings than the newest, which nothing can be compared with.

    Args:
        path: run directory; one without the file has no rows.
        branch: the newest to read; None reads all.
        names: metrics to read; None: all.
    """
    rows = [
        row if names is None else place_of(row) | {name: row[name] for name in names if name in row}
        for row in stream_rows(path / METRICS_FILE)
        if branch is None or row.get("branch", 0) <= branch
    ]
    left_out = incomparable(path)
    return in_order([row for row in rows if row.get("incarnation", 0) not in left_out or not is_evaluation(row)])


def in_order(rows: Sequence[Mapping[str, Any]]) -> Rows:
    """The rows that count, as numbers."""
    return [(step, _numbers(row)) for step, found in current_rows(rows).items() for row in found]


def _numbers(row: Mapping[str, Any]) -> dict[str, float]:
    numbers = {name: float(row[name]) for name in METRICS.keys() & row.keys() if row[name] is not None}
    return {name: value for name, value in numbers.items() if math.isfinite(value)}


def health_of_run(path: Path, branch: int | None = None) -> dict[int, float]:
    """eval/health by the steps done before each evaluation; arguments as of `rows_of_run`."""
    return {step: row[HEALTH] for step, row in rows_of_run(path, branch, (HEALTH,)) if HEALTH in row}


def pick(run: Path) -> list[tuple[int, float]]:
    """Evaluated steps of a run with their eval/health, the best first; the earlier one wins a tie.

    Raises:
        DataError: no evaluation of it has one.
    """
    found = health_of_run(run)
    if not found:
        raise DataError(f"no evaluation of {run} has eval/health: set evaluation.data and evaluation.every_steps")
    return sorted(found.items(), key=lambda item: (-item[1], item[0]))
