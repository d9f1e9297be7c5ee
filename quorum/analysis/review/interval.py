"""Estimates a change in accuracy, with a confidence interval, from a judged sample of the answers that changed.

The change in accuracy is the product of two unknown values:

- the fraction of prompts on which the two models give different answers, and
- the net gain on those prompts, which is the fraction that became right minus the fraction that became wrong.

The first value is estimated from all held-out prompts, and the second from the judged ones. Each value has a score
statistic: Wilson's for the fraction, and Tango's for the net gain. The interval contains the product of every pair of
values whose squared statistics add up to at most the squared normal quantile. Unlike the Wald interval and the
bootstrap, this interval does not shrink to a point when all judged prompts have the same outcome.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import NormalDist, fmean
from typing import NamedTuple

import numpy as np

Outcome = tuple[bool | None, bool | None]
"""Whether the base model's answer and the trained model's answer to one prompt are correct. None means unknown."""
_NET_GAINS = np.arange(-1000, 1001) / 1000
"""The candidate values of the net gain."""


class Change(NamedTuple):
    """A change in accuracy and the bounds of its confidence interval. A value of 0.1 means 10 percentage points."""

    value: float
    low: float
    high: float


def estimate_change(
    num_prompts: int, num_different: int, outcomes: Sequence[Outcome], confidence: float = 0.95
) -> Change:
    """Estimate the trained model's accuracy minus the base model's, on new prompts like the held-out ones.

    An answer of unknown correctness counts against the trained model in the lower bound, and for it in the upper bound.
    The interval is therefore valid even if the judge skipped mostly the prompts that became wrong, or stopped early
    after a run of gains. The point estimate uses the prompts with a known outcome.

    Args:
        num_prompts: the number of held-out prompts.
        num_different: the number of those prompts on which the two models give different answers.
        outcomes: the judgements for a random sample of the prompts with different answers.
        confidence: the intended probability that the interval contains the true change.

    Example:
        >>> [round(value, 2) for value in estimate_change(200, 50, [(False, True)] * 50)]
        [0.25, 0.19, 0.31]
    """
    worst = [int(after is True) - int(before is not False) for before, after in outcomes]
    best = [int(after is not False) - int(before is True) for before, after in outcomes]
    quantile = NormalDist().inv_cdf((1 + confidence) / 2)
    known = [low for low, high in zip(worst, best, strict=True) if low == high]
    # A prompt with only one judged answer still limits the possible net gain.
    net_gain = min(max(fmean(known or [0]), fmean(worst or [0])), fmean(best or [0]))
    return Change(
        value=net_gain * num_different / num_prompts,
        low=_lower_bound(num_prompts, num_different, worst, quantile),
        high=-_lower_bound(num_prompts, num_different, [-gain for gain in best], quantile),
    )


def _lower_bound(num_prompts: int, num_different: int, gains: Sequence[int], quantile: float) -> float:
    """Return the smallest change in accuracy that is consistent with the observed counts.

    `gains` has one entry per judged prompt: 1 if it became right, -1 if it became wrong, and 0 otherwise. `quantile` is
    the standard normal quantile of the confidence level, such as 1.96.
    """
    net_gains = np.append(_NET_GAINS, sum(gains) / max(1, len(gains)))
    unused = quantile**2 - _tango_statistic(gains.count(1), gains.count(-1), len(gains), net_gains)
    net_gains, unused = net_gains[unused >= 0], unused[unused >= 0]
    # The part of the squared quantile that a net gain leaves unused sets the Wilson interval of the changed fraction.
    center = (num_different + unused / 2) / (num_prompts + unused)
    radius = np.sqrt(unused * (num_different * (1 - num_different / num_prompts) + unused / 4)) / (num_prompts + unused)
    return float(np.min(net_gains * center - np.abs(net_gains) * radius))


def _tango_statistic(wins: int, losses: int, total: int, net_gains: np.ndarray) -> np.ndarray:
    """Return Tango's squared score statistic for each candidate value of P(win) - P(loss) in `net_gains`.

    `wins` and `losses` are counts among `total` paired trials. The statistic has a continuity correction of half a
    count. Without that correction, four wins in four trials would be significant at the 95% level.
    """
    if not total:
        return np.zeros_like(net_gains)
    spread = net_gains * (1 - net_gains)
    linear = (2 * total - wins + losses) * net_gains - wins - losses
    # This is the maximum-likelihood estimate of P(loss), given the candidate value.
    loss_rate = (np.sqrt(np.maximum(linear**2 + 8 * total * losses * spread, 0)) - linear) / (4 * total)
    distance = np.maximum(np.abs(wins - losses - total * net_gains) - 0.5, 0)
    return distance**2 / np.maximum(total * (2 * loss_rate + spread), 1e-12)
