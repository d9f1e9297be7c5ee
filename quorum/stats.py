"""The confidence intervals that Quorum reports: over prompts, over seeds, and from a judged sample of prompts.

No interval has zero width, even if all observations are equal. A score is between 0 and 1 and belongs to one prompt.
`sources` names the data source of each score. All data sources have equal weight, except for the `omitted_sources`.
`questions` identifies the question of each score. Copies of a question are averaged and count as one observation. If
`questions` is empty, all questions differ.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from statistics import NormalDist, fmean, stdev
from typing import NamedTuple

import numpy as np

_Z_95 = 1.96
_MIN_STRATUM = 10
"""The fewest prompts from which a data source always counts in a mean, and the spread within it is estimated."""
_LASTING_PADDING = 0.6
"""The fraction of the added prompts' variance that no number of samples removes.

It is fitted with `scripts/benchmarks/verdict_power.py`, so that intervals cover a gain from only a few prompts.
"""


class Interval(NamedTuple):
    """An estimate and the bounds of its confidence interval. For an accuracy, 0.1 means 10 percentage points."""

    value: float
    low: float
    high: float

    @property
    def direction(self) -> int:
        """1 if the whole interval is above zero, -1 if it is below zero, and 0 if it includes zero."""
        return (self.low > 0) - (self.high < 0)


def selected_interval(difference: Interval, num_candidates: int) -> Interval:
    """Widen a normal 95% interval so that it holds for whichever of `num_candidates` differences was selected.

    This is Bonferroni's correction.

    Example:
        >>> [round(value, 3) for value in selected_interval(Interval(0.05, 0.01, 0.09), 10)]
        [0.05, -0.007, 0.107]
    """
    if num_candidates <= 1:
        return difference
    extra = (NormalDist().inv_cdf(1 - 0.025 / num_candidates) / _Z_95 - 1) * (difference.high - difference.low) / 2
    return Interval(difference.value, max(-1.0, difference.low - extra), min(1.0, difference.high + extra))


def format_difference(difference: Interval) -> str:
    """Format a difference between two fractions in percentage points, with its confidence interval.

    Example:
        >>> format_difference(Interval(0.125, -0.02, 0.27))
        '+12.5 points (95% interval: -2.0 to +27.0)'
    """
    value, low, high = (f"{100 * one:+.1f}" for one in difference)
    return f"{value} points (95% interval: {low} to {high})"


def source_mean(scores: Sequence[float], sources: Sequence[str], questions: Sequence[str] = ()) -> float:
    """Average the scores with equal weight for each data source.

    Example:
        >>> source_mean([1, 1, 1, 0], ["a", "a", "a", "b"])
        0.5
    """
    return round(float(_weights(sources, questions) @ scores), 12) + 0.0  # Rounding keeps an exact tie at 0.


def omitted_sources(sources: Sequence[str], questions: Sequence[str] = ()) -> list[str]:
    """Return the data sources that have no weight in a mean, because their noise would dominate it.

    These are the sources with fewer than 10 questions, if the other sources together have more questions than they do.

    Example:
        >>> omitted_sources(["a"] * 10 + ["b"] * 8), omitted_sources(["a"] * 10 + ["b", "c"] * 8)
        (['b'], [])
    """
    if not sources:
        return []
    _, _, sizes = _strata(sources, questions)
    return [str(name) for name in np.unique(sources)[~_are_counted(sizes)]]


def fraction_standard_error(count: int, of: int) -> float:
    """Return the standard error of the fraction `count / of`.

    One success and one failure are added (Laplace smoothing), so that a small sample with a fraction of 0 or 1 does not
    get a standard error of 0.

    Example:
        >>> round(fraction_standard_error(8, 8), 2)
        0.11
    """
    likely = (count + 1) / (of + 2)
    return math.sqrt(likely * (1 - likely) / of)


def mean_interval(scores: Sequence[float], sources: Sequence[str], questions: Sequence[str] = ()) -> Interval:
    """Return the mean score with a 95% interval, from a normal approximation with four added prompts.

    Two added prompts score 0, and two score 1. For right-or-wrong scores from one source, this is the Agresti-Coull
    interval.

    Example:
        >>> [round(value, 2) for value in mean_interval([0] * 30, ["a"] * 30)]
        [0.0, 0.0, 0.14]
    """
    shares, index, sizes = _strata(sources, questions)
    means = np.bincount(index, shares * scores) / sizes
    mean = float(means[_are_counted(sizes)].mean())
    # The sources are fixed, so the differences between their means are not sampling noise.
    aligned = scores - np.where(sizes >= _MIN_STRATUM, means - mean, 0)[index]
    return _padded_interval(mean, aligned, sources, questions, [0, 0, 1, 1], lowest=0)


def paired_difference(
    scores: Sequence[float],
    baseline: Sequence[float],
    sources: Sequence[str],
    questions: Sequence[str] = (),
    num_samples: int = 1,
    num_candidates: int = 1,
) -> Interval:
    """Return the mean of `scores` minus the mean of `baseline` on the same prompts, with a 95% interval.

    The interval is a normal approximation with two added prompts, whose differences are +1 and -1. For right-or-wrong
    scores from one source, this is the Bonett-Price interval for paired proportions.

    Args:
        num_samples: the number of completions whose mean each score is. The added variance shrinks with it, down to an
            allowance for rare prompts that change completely and that the sample may lack.
        num_candidates: the number of models from which `scores` was selected. The allowance does not grow with it,
            because all candidates lack the same prompts.
    """
    differences = [one - other for one, other in zip(scores, baseline, strict=True)]
    mean = source_mean(differences, sources, questions)
    added = 1 / math.sqrt(num_samples)
    padded = _padded_interval(mean, np.array(differences), sources, questions, [-added, added], lowest=-1)
    _, low, high = selected_interval(padded, num_candidates)
    weights = _weights(sources, questions)
    num_prompts = 1 / float(weights @ weights)
    allowance = _Z_95 * math.sqrt(2 * _LASTING_PADDING * (1 - 1 / num_samples)) / (num_prompts + 2)
    margin = (high - low) / 2
    extra = math.hypot(margin, allowance) - margin
    return Interval(mean, min(mean, max(-1.0, low - extra)), max(mean, min(1.0, high + extra)))


def _padded_interval(
    mean: float,
    values: np.ndarray,
    sources: Sequence[str],
    questions: Sequence[str],
    added: Sequence[float],
    lowest: float,
) -> Interval:
    """Return a normal interval for `mean`, as if there were further prompts with the extreme values in `added`."""
    weights = _weights(sources, questions)
    if len(set(questions)) < len(questions):  # Copies are not independent, even in different sources.
        index = np.unique(questions, return_inverse=True)[1]
        totals = np.bincount(index, weights)
        values, weights = np.bincount(index, weights * values) / np.where(totals > 0, totals, 1), totals
    weights = np.append(weights, [weights @ weights] * len(added))
    weights /= weights.sum()
    center = weights @ np.append(np.full(len(values), mean), added)
    margin = _Z_95 * np.linalg.norm(weights * (np.append(values, added) - center))
    low, high = np.clip([center - margin, center + margin], lowest, 1).tolist()
    return Interval(mean, low, high)


def _weights(sources: Sequence[str], questions: Sequence[str]) -> np.ndarray:
    shares, index, sizes = _strata(sources, questions)
    counted = _are_counted(sizes)
    return np.asarray(shares * counted[index] / (counted.sum() * sizes[index]))


def _are_counted(sizes: np.ndarray) -> np.ndarray:
    """Return whether each source has weight in a mean. `sizes` holds their numbers of questions."""
    is_large = sizes >= _MIN_STRATUM
    return np.asarray(is_large | (sizes[is_large].sum() <= sizes[~is_large].sum()))


def _strata(sources: Sequence[str], questions: Sequence[str]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return (each score's share of its question, each score's source number, each source's number of questions)."""
    keys = list(zip(sources, questions or range(len(sources)), strict=True))
    copies, index = Counter(keys), np.unique(sources, return_inverse=True)[1]
    shares = np.array([1 / copies[key] for key in keys])
    return shares, index, np.bincount(index, shares).round()


# The 97.5% quantiles of Student's t distribution for 1 to 30 degrees of freedom.
_T = (
    *(12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228),
    *(2.201, 2.179, 2.160, 2.145, 2.131, 2.120, 2.110, 2.101, 2.093, 2.086),
    *(2.080, 2.074, 2.069, 2.064, 2.060, 2.056, 2.052, 2.048, 2.045, 2.042),
)


def t_quantile(degrees: float) -> float:
    """Return the 97.5% quantile of Student's t distribution, using Fisher's expansion above 30 degrees of freedom.

    Between two whole numbers, the quantile's logarithm is interpolated in 1 / `degrees`.

    Example:
        >>> t_quantile(2), round(t_quantile(60), 3)
        (4.303, 2.0)
    """
    if degrees < 1:
        raise ValueError(f"The degrees of freedom must be at least 1, got {degrees}.")
    whole = math.floor(degrees)
    if whole < len(_T):
        position = (degrees - whole) * (whole + 1) / degrees
        return float(_T[whole - 1] * (_T[whole] / _T[whole - 1]) ** position)
    z = NormalDist().inv_cdf(0.975)
    return z + (z**3 + z) / (4 * degrees) + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * degrees**2)


def seed_interval(values: Sequence[float]) -> Interval | None:
    """Return the mean of one value per seed with its 95% t-interval.

    The result is None for one seed or for equal values, which do not show how much seeds can differ.
    """
    if len(values) < 2 or (deviation := stdev(values)) < 1e-12:
        return None
    mean, half = fmean(values), t_quantile(len(values) - 1) * deviation / math.sqrt(len(values))
    return Interval(mean, mean - half, mean + half)


def difference_over_seeds(
    scores: Sequence[Sequence[float]],
    baseline: Sequence[Sequence[float]],
    sources: Sequence[str],
    questions: Sequence[str] = (),
    num_samples: int = 1,
) -> Interval:
    """Return the difference between two sets of runs, with a 95% interval that covers both prompts and seeds.

    `scores` and `baseline` have one row per run and one column per prompt. The variance between runs is added to that
    of the paired difference over prompts. The noise of single answers is part of both, and counts once. The interval
    is a t-interval with Satterthwaite's degrees of freedom. If both sides have equally many runs, it takes the harmonic
    mean of those and the pooled ones. A side with one run adds no variation between seeds.
    """
    sides = [np.array(scores, dtype=float), np.array(baseline, dtype=float)]
    ours, theirs = (side.mean(axis=0).tolist() for side in sides)
    paired = paired_difference(ours, theirs, sources, questions, num_samples)
    weights = _weights(sources, questions)
    repeated = [side for side in sides if len(side) > 1]
    variances = [float(np.var(side @ weights, ddof=1)) / len(side) for side in repeated]
    if sum(variances) < 1e-18:
        return paired
    noise = sum(_answer_noise(side, weights) for side in repeated)
    of_seeds = max(0.0, sum(variances) - noise)
    of_prompts = ((paired.high - paired.low) / (2 * _Z_95)) ** 2
    uncertainty = sum(one**2 / (len(side) - 1) for one, side in zip(variances, repeated, strict=True))
    if len(sides[0]) == len(sides[1]):
        # With few runs, chance alone makes the two variances differ, which costs Satterthwaite's estimate its power.
        pooled = sum(variances) ** 2 / (2 * len(sides[0]) - 2)
        uncertainty = (uncertainty + pooled) / 2
    quantile = t_quantile(max(1.0, (of_prompts + of_seeds) ** 2 / uncertainty))
    low = paired.value - quantile * math.sqrt(((paired.value - paired.low) / _Z_95) ** 2 + of_seeds)
    high = paired.value + quantile * math.sqrt(((paired.high - paired.value) / _Z_95) ** 2 + of_seeds)
    return Interval(paired.value, max(-1.0, low), min(1.0, high))


def _answer_noise(runs: np.ndarray, weights: np.ndarray) -> float:
    """Return the variance of the mean of `runs` that neither a run's level nor a prompt's difficulty explains."""
    residuals = runs - (runs @ weights)[:, None]
    return float(residuals.var(axis=0, ddof=1) @ weights**2) / len(runs)


Outcome = tuple[bool | None, bool | None]
"""Whether the base model's answer and the trained model's answer to one prompt are correct. None means unknown."""
_NET_GAINS = np.arange(-1000, 1001) / 1000
"""The candidate values of the net gain in `estimate_change`."""


def estimate_change(
    num_prompts: int, num_different: int, outcomes: Sequence[Outcome], confidence: float = 0.95
) -> Interval:
    """Estimate the trained model's accuracy minus the base model's, on new prompts like the held-out ones.

    The change is the product of two unknown values. The first is the fraction of prompts on which the two models give
    different answers. The second is the net gain on those prompts, which is the fraction that became right minus the
    fraction that became wrong. Each value has a score statistic: Wilson's for the fraction, and Tango's for the net
    gain. The interval contains the product of every pair of values whose squared statistics add up to at most the
    squared normal quantile.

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
    return Interval(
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
    return np.asarray(distance**2 / np.maximum(total * (2 * loss_rate + spread), 1e-12))
