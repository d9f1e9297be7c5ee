"""Confidence intervals for the difference between two sets of scores on the same prompts."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from quorum.orchestration.monitoring.audit.audit_scores import Interval

_Z = 1.959964


def source_mean(scores: Sequence[float], sources: Sequence[str]) -> float:
    """Average one score per prompt so that each data source has equal weight, as in the `eval/*` accuracies.

    `sources[i]` names the data source of the prompt whose score is `scores[i]`.

    Example:
        >>> source_mean([1, 1, 1, 0], ["a", "a", "a", "b"])
        0.5
    """
    return round(math.fsum(_weighted(scores, sources)) / len(scores), 12)  # Rounding keeps an exact tie at 0.


def paired_difference(scores: Sequence[float], baseline: Sequence[float], sources: Sequence[str]) -> Interval:
    """Return the mean of `scores` minus the mean of `baseline`, with a 95% confidence interval.

    The three sequences have one entry per prompt, in the same order. Scores are between 0 and 1. `sources` names each
    prompt's data source, and each source has equal weight.

    The interval is Agresti and Min's adjusted Wald interval, which adds half a win, half a loss and one tie to the
    observed differences. A bootstrap interval would be too narrow for a few dozen prompts. For example, it would have
    zero width if the two scores were equal on every prompt.
    """
    differences = [one - other for one, other in zip(scores, baseline, strict=True)]
    weighted, count = _weighted(differences, sources), len(differences) + 2
    center = math.fsum(weighted) / count
    variance = (math.fsum(value**2 for value in weighted) + 1) / count - center**2
    half, mean = _Z * math.sqrt(variance / count), source_mean(differences, sources)
    return Interval(mean, max(-1.0, min(mean, center - half)), min(1.0, max(mean, center + half)))


def format_difference(difference: Interval) -> str:
    """Format a difference between two fractions in percentage points, with its confidence interval.

    Example:
        >>> format_difference(Interval(0.125, -0.02, 0.27))
        '+12.5 points (95% interval: -2.0 to +27.0)'
    """
    value, low, high = (f"{100 * one:+.1f}" for one in difference)
    return f"{value} points (95% interval: {low} to {high})"


def _weighted(scores: Sequence[float], sources: Sequence[str]) -> list[float]:
    sizes = Counter(sources)
    return [score * len(scores) / (len(sizes) * sizes[name]) for score, name in zip(scores, sources, strict=True)]
