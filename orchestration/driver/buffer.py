"""The buffer of training groups. A group is one prompt with the completions sampled for it.

The buffer limits staleness: the number of steps between starting to generate a group and training on it.
"""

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
    """Decides when each training group may start generating and which step trains on it.

    The buffer has (max_off_policy_steps + 1) * prompts_per_step slots. A group needs a free slot to start generating.
    It holds the slot until it is dropped, or until the samplers have the weights that were trained on it.

    - In synchronous training, the slots hold exactly one step's groups.
    - In asynchronous training (`max_off_policy_steps` > 0), later groups are generated while the learner trains on
      earlier ones. Steps take groups in the order in which they started, so every group is used within
      `max_off_policy_steps` steps. No other class enforces this staleness bound.
    - With `num_carried` > 0, a step takes the groups that finished first and defers slow groups to later steps. The
      buffer leaves `num_carried` slots unused, so that those later steps have room for the deferred groups. A step
      still waits for a slow group if deferring it would exceed the staleness bound.
    """

    prompts_per_step: int
    max_off_policy_steps: int = 0
    num_carried: int = 0
    """How many slow groups may be deferred to a later step. With 0, steps take groups in starting order."""
    next_group_id: int = 0
    """The ID of the next group to start. A resumed run begins at the lowest ID not yet trained on or dropped."""
    ended_ahead: frozenset[int] = frozenset()
    """IDs above `next_group_id` whose groups were trained on or dropped before a resume. The buffer skips them."""
    groups: Groups = field(default_factory=Groups)
    """The driver's table of active groups. A training group stays in the table until its slot is freed."""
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
        """The IDs of groups that were trained on or dropped out of order, while a lower ID is still outstanding.

        A checkpoint stores these IDs so that a resumed run does not repeat the groups.
        """
        first = self.first_unended
        return tuple(sorted(group_id for group_id in self._ended | self.ended_ahead if group_id > first))

    def admit(self, branch: int, step: int) -> Group:
        """Reserve a slot for the next training group and return the group's record.

        `branch` is the number of rollbacks so far, and `step` is the number of completed steps.
        """
        assert len(self._held) < self.capacity, "Admitting another group would exceed the staleness bound."
        while self.next_group_id in self.ended_ahead:
            self._ended.add(self.next_group_id)
            self.next_group_id += 1
        group = self.groups.add(GroupKey(branch, Role.TRAIN, self.next_group_id))
        group.admitted_at = step
        self.next_group_id += 1
        return group

    def pending_groups(self, count: int, step: int) -> list[GroupKey]:
        """Return the unfinished groups that `step` must wait for before it can take `count` groups.

        An empty list means that the step does not have to wait.
        """
        if not self.num_carried:
            return [group.key for group in self.in_flight[:count] if group.place is None]
        chosen, late = self._choose(count, step)
        if not late and len(chosen) < min(count, len(self.in_flight)):
            late = [group for group in self.in_flight if group.place is None]
        return [group.key for group in late]

    def take(self, count: int, step: int) -> list[Group]:
        """Assign up to `count` groups to the step and return them in ID order.

        Call this only when `pending_groups` returns an empty list. The result can include groups without completions,
        which were dropped after repeated sampler failures.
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
        """Free the buffer slots of these groups, so that new groups can start.

        Call this for a dropped group at once. For a trained group, call it after the new weights have been synced.
        """
        self.groups.forget(keys)
        self._ended |= {key.group_id for key in keys}
        first = self.first_unended
        self._ended = {group_id for group_id in self._ended if group_id > first}

    @property
    def in_flight(self) -> list[Group]:
        """The groups that hold a slot but are not yet assigned to a step, whether or not they have finished."""
        return [group for group in self._held.values() if group.state is not GroupState.TAKEN]
