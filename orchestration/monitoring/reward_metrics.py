"""Computes the metrics of a step that uses reward functions or a verifier."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import compress
from statistics import fmean

from quorum.configs.reward_sections import TOTAL
from quorum.types import ScoreReceipt, Tally

_LOG = logging.getLogger(__name__)
MIN_VALUES = 16
"""The number of values that a reward function must return in one step before equal values cause a warning."""


def with_reward_terms(
    values: Mapping[str, float], tallies: Sequence[Tally], receipts: Sequence[ScoreReceipt]
) -> dict[str, float]:
    """Return the vote metrics `values` together with the mean of each reward term, as `reward/NAME_mean`.

    The metric `vote/reward_mean` is restricted to the rewards of the vote rule. The collapse guard reads that metric as
    a measure of agreement, so other terms must not move it.

    Args:
        values: The metrics that `vote_metrics` computed for the step.
        tallies: The values of the reward functions for every group of the step, including dropped groups.
        receipts: The rewards of each group that was not dropped.
    """
    samples: defaultdict[str, list[float]] = defaultdict(list)
    for term in (term for tally in tallies for term in tally.terms):
        samples[f"reward/{term.name}_mean"] += [value for value in term.values if value is not None]
    for receipt in receipts:
        if receipt.vote_rewards is not None:
            samples["vote/reward_mean"] += receipt.vote_rewards
            samples[f"reward/{TOTAL}_mean"] += compress(receipt.rewards, receipt.trained)
    others = {name: value for name, value in values.items() if name not in samples}
    return others | {name: fmean(numbers) for name, numbers in samples.items() if numbers}


class ConstantTermWarning:
    """Warns about a reward function that gives all completions of a step the same value.

    A function that treats chat messages as strings, for example by calling `len`, does so without raising an error.
    """

    def __init__(self) -> None:
        self._checked: set[str] = set()

    def check(self, tallies: Sequence[Tally]) -> None:
        """Check the functions' values in one step. Each function is checked only once, when it has enough values."""
        samples: defaultdict[str, list[float | None]] = defaultdict(list)
        for term in (term for tally in tallies for term in tally.terms if term.name not in self._checked):
            samples[term.name] += term.values
        for name, values in samples.items():
            if len(values) < MIN_VALUES:
                continue
            self._checked.add(name)
            if len(set(values)) == 1:
                _LOG.warning(
                    f"The function behind reward/{name}_mean returned {values[0]} for all {len(values)} completions of "
                    "a step, so it did not distinguish between them. If that is unexpected, check its arguments. In a "
                    "run with a chat template, a TRL function receives each completion as a list of messages, unless "
                    "you set its `format` to text."
                )
