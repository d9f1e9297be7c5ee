"""Compares how many tokens or seconds two ways of training need to reach the same accuracy."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Literal

Cost = Literal["tokens", "seconds"]
COST_METRICS: Mapping[Cost, str] = {"tokens": "rollout/num_generated_tokens", "seconds": "time/step_seconds"}
"""The metric that holds each kind of cost for one training step. Neither metric includes evaluations."""
CostCurve = Sequence[tuple[float, float]]
"""One pair (total cost of training so far, accuracy) for each evaluation, in step order."""


def cost_curve(accuracy: Mapping[int, float], costs: Mapping[int, float]) -> CostCurve:
    """Pair each evaluation's accuracy with the total cost of the training steps before it.

    `accuracy` is keyed by the number of completed steps. `costs` is keyed by step, starting at 0. The curve is empty if
    the cost of a step is missing.

    Example:
        >>> cost_curve({0: 0.4, 2: 0.7}, {0: 10.0, 1: 5.0})
        [(0.0, 0.4), (15.0, 0.7)]
    """
    if not costs.keys() >= set(range(max(accuracy, default=0))):
        return []
    return [(math.fsum(costs[step] for step in range(done)), accuracy[done]) for done in sorted(accuracy)]


def cost_ratio(curve: CostCurve, baseline: CostCurve) -> float | None:
    """Return the cost at which `baseline` reaches its final accuracy, divided by the cost at which `curve` does.

    Both costs count only until the accuracy is first reached, so a baseline gets the ratio 1 against itself. The result
    is None if either curve starts at or above that accuracy, or if `curve` never reaches it.

    Example:
        >>> cost_ratio([(0, 0.25), (10, 0.75)], [(0, 0.25), (20, 0.5), (40, 0.5)])
        4.0
    """
    if not baseline:
        return None
    own, other = (_cost_to_reach(one, baseline[-1][1]) for one in (curve, baseline))
    return other / own if own and other else None


def _cost_to_reach(curve: CostCurve, target: float) -> float | None:
    """Return the cost at which the accuracy first rises to `target`, interpolated linearly between two evaluations."""
    # Rounding makes equal accuracies compare as equal, even if they are means of different numbers.
    gaps = [(cost, round(target - accuracy, 9)) for cost, accuracy in curve]
    for (cost, gap), (next_cost, next_gap) in pairwise(gaps):
        if gap <= 0:
            return None
        if next_gap <= 0:
            return cost + (next_cost - cost) * gap / (gap - next_gap)
    return None
