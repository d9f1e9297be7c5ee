"""Lists the tokens that the ranks run the policy on in a step, from which the driver computes the MFU."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from quorum.types import ComputedTokens

from .batching import RankBatchPlan
from .micro_batches import MicroBatch


def tokens_of(micro_batches: Iterable[MicroBatch]) -> ComputedTokens:
    """Return the tokens of these micro-batches. A shared prompt counts once in each micro-batch that holds it."""
    ranges: list[tuple[int, int]] = []
    num_scored = 0
    for rows in micro_batches:
        one_per_group = {row.group: row for row in rows if row.is_shared}
        segments = {segment for row in one_per_group.values() for segment in row.prompt_segments}
        ranges += [(segment.start, segment.end) for segment in segments]
        ranges += [(row.prompt_tokens if row.is_shared else 0, row.num_tokens) for row in rows]
        num_scored += sum(row.completion_tokens for row in rows)
    return ComputedTokens(tuple(ranges), num_scored)


def computed_work(plans: Sequence[RankBatchPlan]) -> tuple[ComputedTokens, ComputedTokens]:
    """Return the tokens of one epoch that get a backward pass, and those that get only a forward pass.

    `plans` holds one plan for each data-parallel rank.
    """
    shares = [share for plan in plans for share in plan.updates]
    trained = (rows for share in shares for rows in share.micro_batches[share.num_without_gradient :])
    measured = (rows for share in shares for rows in share.micro_batches[: share.num_without_gradient])
    return tokens_of(trained), tokens_of(measured)
