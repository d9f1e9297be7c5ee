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
"""The fewest completions that a reward function must score in one step before it is checked for constant output."""


def with_reward_terms(
    values: Mapping[str, float], tallies: Sequence[Tally], receipts: Sequence[ScoreReceipt]
) -> dict[str, float]:
    """Return a step's metrics with the mean of each reward term added, as `reward/NAME_mean`.

    `vote/reward_mean` is recomputed from the vote's rewards alone, without other terms, because the collapse guard uses
    it to measure agreement.

    Args:
        values: The metrics that `vote_metrics` computed for the step.
        tallies: Each prompt's vote counts and reward function values, including prompts that were dropped.
        receipts: The rewards of each prompt that was not dropped.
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

    This usually reveals a bug that raises no error. For example, `len` of a chat counts messages, not characters.
    """

    def __init__(self) -> None:
        self._checked: set[str] = set()

    def check(self, tallies: Sequence[Tally]) -> None:
        """Log a warning for each reward function that gave all completions of a step the same value.

        `tallies` holds the functions' values for each prompt. A function is checked only once, in the first step in
        which it scores at least `MIN_VALUES` completions.
        """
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
