"""Computes the metrics of a step that uses reward functions or a verifier."""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import compress
from statistics import fmean

from quorum.configs.reward_sections import TOTAL, VOTE
from quorum.types import ScoreReceipt, Tally
from quorum.voting.rewards.reward_calls import LABEL_ADVICE, format_label, is_extra

_LOG = logging.getLogger(__name__)
MIN_VALUES = 16
"""The fewest completions that a reward function must score in one step before it is checked for constant output."""
VOTE_REWARD, TOTAL_REWARD = "vote/reward_mean", f"reward/{TOTAL}_mean"


def reward_labels(names: Collection[str]) -> dict[str, str]:
    """Return {metric: label} for the rewards among the metrics `names`: first the total, and then each term.

    Example:
        >>> list(reward_labels(["vote/reward_mean", "reward/short_mean", "reward/total_mean"]).values())
        ['reward', 'reward/vote', 'reward/short']
    """
    terms = [name for name in sorted(names) if re.fullmatch(r"reward/\w+_mean", name)]
    labels = {TOTAL_REWARD: "reward", VOTE_REWARD: f"reward/{VOTE}" if TOTAL_REWARD in names else "reward"}
    labels |= {name: name.removesuffix("_mean") for name in terms if name != TOTAL_REWARD}
    return {name: label for name, label in labels.items() if name in names}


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
            samples[VOTE_REWARD] += receipt.vote_rewards
            samples[TOTAL_REWARD] += compress(receipt.rewards, receipt.trained)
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
        which it scores at least `MIN_VALUES` completions. A function that takes the label is reported only if it
        rewards nothing in a unanimous step, because `LabelCheck` covers groups with winners and losers.
        """
        samples: defaultdict[str, list[float | None]] = defaultdict(list)
        labels: dict[str, str | None] = {}
        for tally in tallies:
            for term in (term for term in tally.terms if term.name not in self._checked and not is_extra(term.name)):
                samples[term.name] += term.values
                labels[term.name] = term.label
                if term.label is not None and (len(set(tally.cluster)) > 1 or (term.values[0] or 0) > 0):
                    self._checked.add(term.name)
        for name, values in samples.items():
            if len(values) < MIN_VALUES or name in self._checked:
                continue
            self._checked.add(name)
            if len(set(values)) == 1:
                advice = (
                    "If that is unexpected, check its arguments. In a run with a chat template, a TRL function "
                    "receives each completion as a list of messages, unless you set its `format` to text. To pass the "
                    "pseudo-label in **kwargs, set its `needs_label` to the key."
                    if labels[name] is None
                    else f"One of the labels was {format_label(labels[name])}. {LABEL_ADVICE}"
                )
                _LOG.warning(
                    f"The function behind reward/{name}_mean returned {values[0]} for all {len(values)} completions of "
                    f"a step, so it did not distinguish between them. {advice}"
                )
