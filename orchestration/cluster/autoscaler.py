"""The policy of `rollout.autoscale`, which keeps the fewest samplers that give nearly the shortest step."""

from __future__ import annotations

import math
from collections import deque

from quorum.configs.rollout_sections import AutoscaleSection

from .forecast import Forecaster, StepLoad

ADD_ABOVE, REMOVE_BELOW = 0.45, 0.40
"""The thresholds on a step's avoidable time, as fractions of `target_wait_ratio`. The gap prevents oscillation."""
SURPLUS, REMOVE_SURPLUS_BELOW = 1.3, 0.44
"""A higher threshold for removal applies if the run has `SURPLUS` times as many samplers as that threshold needs."""


class Autoscaler:
    """Chooses the number of samplers by comparing its predicted step time with that of `max_samplers` samplers.

    A waiting learner alone is no reason to add samplers, because it may be waiting for one long completion.
    """

    def __init__(self, section: AutoscaleSection, forecaster: Forecaster) -> None:
        """Create the policy. The caller records each step in `forecaster` before it calls `observe`."""
        self._section, self._forecaster = section, forecaster
        # The recent steps, and the number of samplers with which all of them ran.
        self._recent: deque[StepLoad] = deque(maxlen=section.interval_steps)
        self._measured = 0
        self._assumes_scaling = True
        self.reason = ""
        """The reason for the latest change, for the log."""

    def observe(self, load: StepLoad, *, num_wanted: int, num_ready: int) -> int:
        """Return the number of samplers to use after the step `load`.

        A decision needs `interval_steps` steps in which all `num_wanted` samplers were ready. The result differs from
        `num_wanted` by at most `step_samplers`, unless `num_wanted` is outside the allowed range.
        """
        section = self._section
        if num_wanted != self._measured:
            self._recent.clear()
            self._measured = num_wanted
        if num_ready != num_wanted:
            return num_wanted
        self._recent.append(load)
        if (allowed := min(max(num_wanted, section.min_samplers), section.max_samplers)) != num_wanted:
            self.reason = "the limits of rollout.autoscale"
            return allowed
        if len(self._recent) < section.interval_steps or not self._forecaster.has_data:
            return num_wanted
        return self._decide(num_wanted)

    def _decide(self, count: int) -> int:
        section, ratio = self._section, self._section.target_wait_ratio
        more = min(count + section.step_samplers, section.max_samplers)
        waited = sum(load.wait_seconds for load in self._recent) / sum(load.seconds for load in self._recent)
        if more > count and waited > ADD_ABOVE * ratio and self._excess(count) > ADD_ABOVE * ratio:
            return more
        for fewer in range(max(count - section.step_samplers, section.min_samplers), count):
            if self._excess(fewer) < REMOVE_BELOW * ratio:
                return fewer
        needed = max(math.ceil(count / SURPLUS), section.min_samplers)
        if needed < count and max(self._excess(count - 1), self._excess(needed)) < REMOVE_SURPLUS_BELOW * ratio:
            return count - 1
        # Completions of equal length reveal the cost of a pass only when the number of samplers changes. The policy
        # first tries more samplers. If that is impossible or reveals nothing, it tries fewer.
        self._assumes_scaling = self._forecaster.fit(count) is not None or waited <= ratio
        return count

    def _excess(self, count: int) -> float:
        """Predict by what fraction a step with `count` samplers is longer than one with the most, and set `reason`."""
        fitted, most = self._forecaster.fit(count), self._section.max_samplers
        forecast = self._forecaster.forecast(fitted or self._forecaster.assume(scales=self._assumes_scaling))
        seconds, best = forecast.seconds(count), forecast.seconds(most)
        self.reason = f"a step is predicted to take {seconds:,.2f} s with {count} and {best:,.2f} s with {most}"
        if fitted is None:
            self.reason = "to measure the effect on the step time"
        return seconds / best - 1
