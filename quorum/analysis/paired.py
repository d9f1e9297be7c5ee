"""Confidence intervals for the difference between two sets of scores on the same prompts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from quorum.orchestration.monitoring.audit.audit_scores import Interval

_Z_95 = 1.96


def source_mean(scores: Sequence[float], sources: Sequence[str]) -> float:
    """Average one score per prompt so that each data source has equal weight, as in the `eval/*` accuracies.

    `sources[i]` names the data source of the prompt whose score is `scores[i]`.

    Example:
        >>> source_mean([1, 1, 1, 0], ["a", "a", "a", "b"])
        0.5
    """
    return round(float(_weights(sources) @ scores), 12) + 0.0  # Rounding keeps an exact tie at 0.


def paired_difference(scores: Sequence[float], baseline: Sequence[float], sources: Sequence[str]) -> Interval:
    """Return the mean of `scores` minus the mean of `baseline`, with a 95% confidence interval.

    The three sequences have one entry per prompt, in the same order. Scores are between 0 and 1. `sources` names each
    prompt's data source, and each source has equal weight.

    The interval is a normal approximation with two added prompts, whose differences are +1 and -1. Without them, a few
    prompts with equal differences would give an interval of zero width. For right-or-wrong scores from one source, this
    is the Bonett-Price interval for paired proportions.
    """
    differences = [one - other for one, other in zip(scores, baseline, strict=True)]
    weights = _weights(sources)
    padded, weights = np.append(differences, [1.0, -1.0]), np.append(weights, [weights @ weights] * 2)
    weights /= weights.sum()
    center = weights @ padded
    margin = _Z_95 * np.linalg.norm(weights * (padded - center))
    low, high = np.clip([center - margin, center + margin], -1, 1).tolist()
    return Interval(source_mean(differences, sources), low, high)


def format_difference(difference: Interval) -> str:
    """Format a difference between two fractions in percentage points, with its confidence interval.

    Example:
        >>> format_difference(Interval(0.125, -0.02, 0.27))
        '+12.5 points (95% interval: -2.0 to +27.0)'
    """
    value, low, high = (f"{100 * one:+.1f}" for one in difference)
    return f"{value} points (95% interval: {low} to {high})"


def _weights(sources: Sequence[str]) -> np.ndarray:
    sizes = Counter(sources)
    return np.array([1 / (len(sizes) * sizes[name]) for name in sources])
