"""Fits the cost model to a live run, and predicts whether other numbers of samplers would change its step time."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean

import numpy as np

from quorum.configs.schema import RolloutSection
from quorum.rollout.cost import DecodeCost, Floats, RequestTiming, RolloutModel, sample_steps

MIN_GAIN = 0.05
"""Advice counts a change as helpful only if a step takes more than this fraction longer without it."""
HISTORY_STEPS = 256
"""The number of recent steps whose request timings are kept."""
MIN_CONTRAST = 1.2
"""The ratio of the largest to the smallest measured batch size that is needed to separate the two costs of a pass."""
PRECISION = 0.005
"""A fit takes in no further data once the error of its per-completion cost is below this fraction of a pass."""
MIN_POINTS = 6
"""The number of measurements from which the error of a fit can be estimated."""
OUTLIER_FACTOR = 5.0
"""A fit ignores a measurement whose error is more than this many times the median error."""


@dataclass(frozen=True, slots=True)
class Forecast:
    """Predicts the step time of a run from the cost of its rollouts and the times of its other phases."""

    model: RolloutModel
    learn_seconds: float | Sequence[float]
    """The time of a step outside rollout and weight sync, or that time for each step of `model.lengths`."""
    sync_seconds: float

    def seconds(self, num_samplers: int) -> float:
        """Return the mean step time with `num_samplers` samplers."""
        return self.model.step_seconds(num_samplers, self.learn_seconds) + self.sync_seconds

    def enough_samplers(self) -> int:
        """Return the fewest samplers whose step time is within `MIN_GAIN` of that of unlimited samplers."""
        most = self.model.max_busy_samplers
        limit = (1 + MIN_GAIN) * self.seconds(most)
        return 1 + bisect_left(range(1, most), True, key=lambda count: self.seconds(count) <= limit)

    def advice(self, num_samplers: int, *, on_gpus: bool, can_add_ranks: bool = True) -> str | None:
        """Say why more than `num_samplers` samplers cannot help and which settings can. Return None if they help."""
        model, seconds = self.model, self.seconds(num_samplers)
        if seconds > (1 + MIN_GAIN) * self.seconds(2 * num_samplers):
            return None
        found = f"More samplers cannot help much: doubling them from {num_samplers} would gain under {MIN_GAIN:.0%}."
        learn = float(np.mean(self.learn_seconds))
        if seconds <= (1 + 2 * MIN_GAIN) * (learn + self.sync_seconds):
            more_ranks = "Raise learner.num_ranks." if can_add_ranks else "More learner ranks would need more GPUs."
            fix = more_ranks if learn >= self.sync_seconds else "Raise rollout.prompts_per_step."
            return f"{found} The update and the weight sync take nearly the whole step. {fix}"
        spread = replace(self, model=replace(model, split_groups="spread"))
        if seconds > (1 + MIN_GAIN) * spread.seconds(2 * num_samplers):
            found += " Set rollout.dispatch.split_groups=spread, so that all samplers share the work evenly."
            found += " This has no effect with rollout.stop_decided."
        if seconds > (1 + MIN_GAIN) * self.seconds(model.max_busy_samplers):
            found += (
                f" It would take {self.enough_samplers()} samplers to come within {MIN_GAIN:.0%} of the shortest step."
            )
        if not model.cost.pass_seconds:
            return f"{found} A higher rollout.prompts_per_step would give more samplers work."
        fix = " To wait less for it, raise rollout.tensor_parallel_size." if on_gpus else ""
        return (
            f"{found} A step's longest completion ({model.longest_tokens:,.0f} tokens) alone takes "
            f"{model.tail_seconds:,.1f} s.{fix}"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class StepLoad:
    """The work and the measured times of one training step."""

    lengths: Sequence[Sequence[int]]
    """The completion lengths of each of the step's prompts."""
    timings: Sequence[RequestTiming]
    """The requests that finished during the step. In asynchronous training, some belong to later steps."""
    seconds: float
    wait_seconds: float
    """The time for which the learner waited for rollouts."""
    sync_seconds: float
    prompt_tokens: float = 1.0
    """The mean length of the step's prompts."""


class Forecaster:
    """Keeps the measurements of a run's recent steps, and fits the cost model to them."""

    def __init__(self, section: RolloutSection) -> None:
        self._section = section
        kept = sample_steps(section.prompts_per_step * section.completions_per_prompt)
        self._steps: deque[tuple[Floats, float, float]] = deque(maxlen=kept)
        # Each step adds a point for its short requests and then one for its long requests.
        # A point is (number of samplers, mean batch size, seconds per pass, requests per pass).
        self._points: deque[tuple[int, float, float, float]] = deque(maxlen=2 * HISTORY_STEPS)
        self._num_recorded, self._prompt_tokens = 0, 1.0
        self._fits: dict[int, DecodeCost | None] = {}

    @property
    def has_data(self) -> bool:
        return bool(self._points and self._steps)

    def record(self, load: StepLoad, num_samplers: int) -> None:
        """Add a finished step. The second step replaces the first, whose times include the warm-up."""
        if not any(load.lengths) or self._section.tools:  # Waiting for a tool would be mistaken for decoding.
            return
        self._num_recorded += 1
        self._prompt_tokens = load.prompt_tokens
        self._fits.clear()
        if self._num_recorded == 2 and load.timings:
            self._points.clear()
            self._steps.clear()
        lengths = np.zeros((len(load.lengths), self._section.completions_per_prompt))
        for row, group in zip(lengths, load.lengths, strict=True):
            row[: len(group)] = group[: len(row)]
        self._steps.append((lengths, max(0.0, load.seconds - load.wait_seconds - load.sync_seconds), load.sync_seconds))
        # Short requests end while the batch is still full, so the two halves see different batch sizes.
        ordered = sorted(load.timings, key=lambda timing: timing.passes)
        for half in filter(None, (ordered[: len(ordered) // 2] or ordered, ordered[len(ordered) // 2 :])):
            passes, tokens, seconds = map(sum, zip(*half, strict=True))
            self._points.append((num_samplers, tokens / passes, seconds / passes, len(half) / passes))

    def fit(self, num_samplers: int) -> DecodeCost | None:
        """Fit the cost of a pass for `num_samplers` or more samplers. Return None if the batch size hardly varied.

        An engine's cost is only roughly linear in its batch size. Steps with fewer samplers, whose batches were larger,
        are therefore used only as far as noise requires, and only while they agree with the other steps.
        """
        if num_samplers not in self._fits:
            self._fits[num_samplers] = self._fit(num_samplers)
        return self._fits[num_samplers]

    def _fit(self, num_samplers: int) -> DecodeCost | None:
        points, least, error = np.array(self._points).reshape(-1, 4), float(num_samplers), np.inf
        cost: DecodeCost | None = None
        while True:
            _, sizes, seconds, requests = points[points[:, 0] >= least].T
            if len(sizes) and sizes.max() >= MIN_CONTRAST * sizes.min():
                if (of_long := _fit_long_requests(sizes[1::2], seconds[1::2])) is not None:
                    return of_long
                wider, wider_error = _fit_line(sizes, _without_latency(sizes, seconds, requests))
                if cost is not None and abs(wider.token_seconds - cost.token_seconds) > 2 * error:
                    return cost
                cost, error = wider, wider_error
                if error * sizes.mean() < PRECISION * seconds.mean():
                    return cost
            if len(sizes) == len(points):
                return cost
            least = min(least // MIN_CONTRAST, points[points[:, 0] < least, 0].max())

    def assume(self, *, scales: bool) -> DecodeCost:
        """Return a cost that explains the latest step, assuming that more samplers divide all or none of its time."""
        _, size, seconds, _ = self._points[-1]
        return DecodeCost(0.0, seconds / size) if scales else DecodeCost(seconds, 0.0)

    def forecast(self, cost: DecodeCost) -> Forecast:
        """Return the forecast for steps like the recent ones, on engines with the speed `cost`."""
        section, (steps, learn, sync) = self._section, zip(*self._steps, strict=True)
        lengths = np.zeros((len(steps), max(map(len, steps)), section.completions_per_prompt))
        for padded, step in zip(lengths, steps, strict=True):
            padded[: len(step)] = step
        return Forecast(rollout_model(section, cost, lengths, self._prompt_tokens), learn, fmean(sync))


def rollout_model(
    section: RolloutSection, cost: DecodeCost, lengths: Floats, prompt_tokens: float = 1.0
) -> RolloutModel:
    """Return the cost model for a run's dispatch settings and staleness."""
    most = max(section.dispatch.max_completions_per_sampler, section.completions_per_prompt)
    cost = replace(cost, max_running=min(cost.max_running, most))
    split = section.dispatch.split_groups
    if split == "spread" and section.stop_decided:  # The pool keeps such groups on one sampler.
        split = "never"
    return RolloutModel(cost, lengths, split, section.max_off_policy_steps, prompt_tokens)


def _fit_long_requests(sizes: Floats, seconds: Floats) -> DecodeCost | None:
    """Return the fit to the long requests alone if it is precise. They end a step, and prefill distorts them least."""
    if sizes.max() < MIN_CONTRAST**2 * sizes.min():
        return None
    cost, error = _fit_line(sizes, seconds)
    return cost if error * sizes.mean() < PRECISION * seconds.mean() else None


def _without_latency(sizes: Floats, seconds: Floats, requests: Floats) -> Floats:
    """Correct the seconds per pass for each request's fixed latency, such as prefill, if the data clearly show one.

    That latency weighs most in short requests, which also see the largest batches. It would inflate the fitted slope.
    """
    design = np.column_stack([np.ones_like(sizes), sizes, requests])
    (_, _, latency), squares, _, _ = np.linalg.lstsq(design, seconds, rcond=1e-9)
    if len(sizes) < MIN_POINTS or not len(squares):
        return seconds
    error = np.sqrt(squares[0] / (len(sizes) - 3) * (np.linalg.pinv(design)[2] ** 2).sum())
    corrected: Floats = seconds - max(0.0, latency - error) * (requests - requests.min())
    return corrected if corrected.min() > 0 else seconds


def _fit_line(sizes: Floats, seconds: Floats) -> tuple[DecodeCost, float]:
    """Fit the seconds of a pass to its batch size. Also return the slope's standard error."""
    errors = np.abs(seconds - np.polyval(np.polyfit(sizes, seconds, 1), sizes))
    kept = errors <= OUTLIER_FACTOR * np.median(errors)
    if sizes[kept].max() >= MIN_CONTRAST * sizes[kept].min():
        sizes, seconds = sizes[kept], seconds[kept]
    size, mean = float(sizes.mean()), float(seconds.mean())
    slope = float(np.clip(np.polyfit(sizes, seconds, 1)[0], 0.0, mean / size))
    error = (
        np.std(seconds - slope * sizes) / np.std(sizes) / np.sqrt(len(sizes)) if len(sizes) >= MIN_POINTS else np.inf
    )
    return DecodeCost(max(0.0, mean - slope * size), slope), float(error)
