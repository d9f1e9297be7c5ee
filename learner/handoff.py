"""Hands a step's plans and tokens to the ranks, at a cost that does not grow with ranks times completions."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from quorum.types import TrainingBatch
from quorum.types.group_tokens import TokenSelection

from .batching import RankBatchPlan, StepFactors, StepTable, UpdateShare
from .micro_batches import MicroBatch

MAX_RANKS_PER_GROUP = 3
"""If a group would go to more ranks than this on average, each rank gets only the tokens that it needs.

A plan that shares prompts sends a group to about two ranks. Whole groups are then faster, because one process selects
the tokens of all ranks, which takes 0.6 ms per group.
"""

SelectTokens = Callable[[Sequence[TokenSelection], Sequence[Any]], Sequence[Any]]
"""Given each rank's selection and the references to all groups, returns a reference to each rank's `GroupTokens`."""


@dataclass(frozen=True, slots=True)
class CommonPlan:
    """The parts that the plans of all ranks have in common. The driver serializes them once."""

    step: int
    table: StepTable
    num_epochs: int
    factors: StepFactors
    positions: tuple[tuple[int, ...], ...]
    """`UpdateShare.positions` for each update."""
    kl_rows: tuple[MicroBatch, ...]
    """`KLSample.rows` for each update."""


class OwnPlan(NamedTuple):
    """The rest of one rank's plan."""

    updates: tuple[UpdateShare, ...]
    groups: Any
    """The value of `RankBatchPlan.groups`."""

    def joined_with(self, common: CommonPlan) -> RankBatchPlan:
        parts = zip(self.updates, common.positions, common.kl_rows, strict=True)
        updates = tuple(_with_common_parts(*one) for one in parts)
        return RankBatchPlan(common.step, common.table, updates, common.num_epochs, common.factors, self.groups)


def split_plans(
    plans: Sequence[RankBatchPlan], batch: TrainingBatch, factors: StepFactors, select_tokens: SelectTokens | None
) -> tuple[CommonPlan, list[OwnPlan]]:
    """Separate the common parts from the ranks' plans, and add the references to each rank's tokens."""
    first = plans[0]
    positions = tuple(share.positions for share in first.updates)
    kl_rows = tuple(share.kl_sample.rows for share in first.updates)
    common = CommonPlan(first.step, first.table, first.num_epochs, factors, positions, kl_rows)
    references = _references([needed_completions(plan) for plan in plans], batch, select_tokens)
    own_plans = []
    for plan, groups in zip(plans, references, strict=True):
        updates = tuple(_with_common_parts(share, (), ()) for share in plan.updates)
        own_plans.append(OwnPlan(updates, groups))
    return common, own_plans


def needed_completions(plan: RankBatchPlan) -> TokenSelection:
    """Return the completions whose tokens the rank reads."""
    needed: dict[int, set[int]] = {}
    for share in plan.updates:
        for micro_batch in (*share.micro_batches, *share.kl_sample.micro_batches):
            for row in micro_batch:
                needed.setdefault(row.group, set()).update((row.completion, *row.copies))
    return needed


def fetch_groups(plan: RankBatchPlan, seconds: float) -> Mapping[int, Any]:
    """Fetch a rank's tokens, by the position of their group in the batch."""
    import ray

    if not isinstance(plan.groups, Mapping):
        selected: Mapping[int, Any] = ray.get(plan.groups, timeout=seconds)
        return selected
    groups = ray.get(list(plan.groups.values()), timeout=seconds)
    return dict(zip(plan.groups, groups, strict=True))


def _with_common_parts(share: UpdateShare, positions: tuple[int, ...], kl_rows: MicroBatch) -> UpdateShare:
    return replace(share, positions=positions, kl_sample=share.kl_sample._replace(rows=kl_rows))


def _references(
    selections: Sequence[TokenSelection], batch: TrainingBatch, select_tokens: SelectTokens | None
) -> Sequence[Any]:
    import ray

    refs = [group if isinstance(group, ray.ObjectRef) else ray.put(group) for group in batch.groups]
    needed_groups = {position for selection in selections for position in selection}
    is_scattered = sum(map(len, selections)) > MAX_RANKS_PER_GROUP * len(needed_groups)
    if select_tokens is not None and is_scattered:
        return select_tokens(selections, refs)
    return [{position: refs[position] for position in sorted(selection)} for selection in selections]
