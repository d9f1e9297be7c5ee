"""The buffer of training groups, which enforces the staleness bound."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from quorum.types import (
    GroupKey,
    Role,
)

from ..records.group_state import Group, Groups, GroupState


@dataclass
class Buffer:
    """Decides when training groups may start and which step trains on them. It alone enforces the staleness bound.

    In synchronous training, a step's groups start when the step does. In asynchronous training (`max_off_policy_steps`
    > 0), a group starts as soon as a slot is free, while the learner still works on earlier groups. There are
    (max_off_policy_steps + 1) * prompts_per_step slots. A slot is freed when its group is dropped, or when the weights
    trained on the group have been synced. Steps take groups in the order of admission, so every group is used within
    `max_off_policy_steps` steps and none has to be discarded as stale.

    With `num_carried` > 0, a step takes the groups that finished first and defers slow ones to later steps. It still
    waits for any old group that later steps could not take within the bound. If all slots were in use, that would apply
    to every old group. The buffer therefore leaves `num_carried` slots unused.
    """

    prompts_per_step: int
    max_off_policy_steps: int = 0
    num_carried: int = 0
    """Number of slow groups that later groups may overtake. With 0, groups are taken in the order of admission."""
    next_group_id: int = 0
    """The ID of the next group to admit. A resumed run sets it to the checkpoint's `first_unended`."""
    ended_ahead: frozenset[int] = frozenset()
    """Higher IDs that were already trained on or dropped before a resume. They are not admitted again."""
    groups: Groups = field(default_factory=Groups)
    """The driver's group table. Training groups stay in it, in the order of admission, until they are released."""
    _ended: set[int] = field(default_factory=set)

    @property
    def _held(self) -> Mapping[GroupKey, Group]:
        return self.groups.of(Role.TRAIN)

    @property
    def capacity(self) -> int:
        return (self.max_off_policy_steps + 1) * self.prompts_per_step - self.num_carried

    def num_free(self, steps_left: int) -> int:
        """Return how many groups may start now, without exceeding what the remaining steps can train on."""
        return min(self.capacity, steps_left * self.prompts_per_step) - len(self._held)

    @property
    def first_unended(self) -> int:
        """The lowest group ID that has been neither trained on nor dropped. A resumed run continues from this ID."""
        first = min((key.group_id for key in self._held), default=self.next_group_id)
        while first in self.ended_ahead:
            first += 1
        return first

    @property
    def ended_beyond(self) -> tuple[int, ...]:
        """The group IDs above `first_unended` that have already been trained on or dropped."""
        first = self.first_unended
        return tuple(sorted(group_id for group_id in self._ended | self.ended_ahead if group_id > first))

    def admit(self, branch: int, step: int) -> Group:
        """Reserve a slot for the next group ID and return its record. `step` is the number of completed steps."""
        assert len(self._held) < self.capacity, "Admitting another group would exceed the staleness bound."
        while self.next_group_id in self.ended_ahead:
            self._ended.add(self.next_group_id)
            self.next_group_id += 1
        group = self.groups.add(GroupKey(branch, Role.TRAIN, self.next_group_id))
        group.admitted_at = step
        self.next_group_id += 1
        return group

    def pending_groups(self, count: int, step: int) -> list[GroupKey]:
        """Return the groups that must finish before `step` can take `count` more. Empty means that it need not wait."""
        if not self.num_carried:
            return [group.key for group in self.in_flight[:count] if group.place is None]
        chosen, late = self._choose(count, step)
        if not late and len(chosen) < min(count, len(self.in_flight)):
            late = [group for group in self.in_flight if group.place is None]
        return [group.key for group in late]

    def take(self, count: int, step: int) -> list[Group]:
        """Assign up to `count` groups to the step and return them in ID order.

        Each group is finished or was dropped after repeated failures. Call this only when `pending_groups` is empty.
        """
        assert not (late := self.pending_groups(count, step)), f"Groups {late} have not finished yet."
        taken = self._choose(count, step)[0] if self.num_carried else self.in_flight[:count]
        for group in taken:
            if group.state is GroupState.FINISHED:
                group.state = GroupState.TAKEN
        return sorted(taken, key=lambda group: group.key)

    def _choose(self, count: int, step: int) -> tuple[list[Group], list[Group]]:
        """Choose finished groups for this step, starting with those that would be too stale for later steps.

        Returns:
            The chosen groups, and the unfinished groups that the step must wait for to keep the staleness bound.
        """
        bound, per_step = self.max_off_policy_steps, self.prompts_per_step
        finished = sorted(
            (group for group in self.in_flight if group.place is not None), key=lambda group: group.place or 0
        )
        chosen: list[Group] = []
        for last in range(step, step + bound + 1):  # Groups admitted by step `last - bound` are due by step `last`.
            old = [group for group in self.in_flight if group.admitted_at + bound <= last]
            missing = len(old) - (last - step) * per_step - sum(group.admitted_at + bound <= last for group in chosen)
            there = [group for group in finished if group.admitted_at + bound <= last and group not in chosen]
            if missing > len(there):
                return chosen, [group for group in old if group.place is None]
            chosen += there[: max(0, missing)]
        chosen += [group for group in finished if group not in chosen][: max(0, count - len(chosen))]
        return chosen, []

    def release(self, keys: Sequence[GroupKey]) -> None:
        """Free the slots of groups that were dropped, or that were trained on and whose weights have been synced."""
        self.groups.forget(keys)
        self._ended |= {key.group_id for key in keys}
        first = self.first_unended
        self._ended = {group_id for group_id in self._ended if group_id > first}

    @property
    def in_flight(self) -> list[Group]:
        """The admitted groups that no step has taken yet."""
        return [group for group in self._held.values() if group.state is not GroupState.TAKEN]
