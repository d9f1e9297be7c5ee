"""Computes the metrics of a step that uses reward functions or a verifier."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import compress
from statistics import fmean

from quorum.configs.reward_sections import TOTAL
from quorum.types import ScoreReceipt, Tally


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
