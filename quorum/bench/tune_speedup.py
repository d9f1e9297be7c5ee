"""Compares the speed of two configurations, allowing for timing noise and for differences in their completions."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from operator import itemgetter
from statistics import fmean, variance

from ..stats import Interval, t_quantile

Timing = Mapping[str, float]
"""The mean times and amounts of work of a run's measured steps, by metric name."""

STEP, GENERATED, UPDATES = "time/step_seconds", "rollout/num_generated_tokens", "learn/num_updates"
_COMPUTED = "computed_tokens"
_WORK = {
    "time/rollout_seconds": (GENERATED, "rollout/completion_tokens_max", "rollout/num_groups"),
    "time/learn_seconds": (_COMPUTED, UPDATES),
    "time/sync_seconds": (UPDATES,),
}
"""The amounts of work with which each phase's time grows, starting with the main one."""


def timing_of(rows: Sequence[Mapping[str, float]]) -> Timing:
    """Average the metrics of the measured steps, and count the tokens that the learner did not skip."""
    computed = [row.get("learn/num_tokens", 0.0) * (1 - row.get("learn/skipped_token_share", 0.0)) for row in rows]
    return {**mean_timing(rows), _COMPUTED: fmean(computed)}


def mean_timing(timings: Sequence[Timing]) -> Timing:
    """Average each metric. A missing value counts as zero."""
    names = {name for one in timings for name in one}
    return {name: fmean(one.get(name, 0.0) for one in timings) for name in names}


def seconds_for(timing: Timing, work: Timing, pick: Callable[[list[float]], float] = itemgetter(0)) -> float:
    """Estimate the step time that the run of `timing` would have had with the completions of the run `work`.

    Rounding can change a sampled token, so even runs with the same seed can differ in work. Each phase is scaled by
    the ratio of its main amount of work. With `min` or `max` as `pick`, it is scaled by the most extreme ratio instead.
    """
    seconds = timing[STEP]
    for phase, amounts in _WORK.items():
        ratios = [work.get(name, 0.0) / timing[name] if timing.get(name) else 1.0 for name in amounts]
        seconds += timing[phase] * (pick(ratios) - 1)
    return seconds


def speedup_interval(before: Sequence[Timing], after: Sequence[Timing]) -> Interval:
    """Return the speedup on equal work with its 95% interval, from equally many runs of each side, at least two.

    Each run is one observation of a t-test on the logarithm of the step time. Steps are not independent observations,
    because they share their processes and the machine's load. Repeated runs can also repeat a lucky set of completions,
    so the interval is widened by all that the difference in work could explain.
    """
    work, tuned = mean_timing(before), mean_timing(after)
    old, new = ([math.log(seconds_for(one, work)) for one in side] for side in (before, after))
    speedup = math.exp(fmean(old) - fmean(new))
    noise = math.exp(t_quantile(2 * len(old) - 2) * math.sqrt((variance(old) + variance(new)) / len(old)))
    seconds = seconds_for(tuned, work)
    worst, best = seconds / seconds_for(tuned, work, max), seconds / seconds_for(tuned, work, min)
    return Interval(speedup, speedup * worst / noise, speedup * best * noise)
