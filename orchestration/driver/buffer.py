"""The buffer of training groups, which enforces the staleness bound."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from quorum.orchestration.records.group_state import Group, Groups, GroupState
from quorum.types import (
    GroupKey,
    Role,
)


@dataclass
class Buffer:
    """Admission and batch formation: it alone owns the staleness bound.

    In the strict schedule a step's groups start when it does; with max_off_policy_steps as soon as there is room, while
    the learner still works on earlier ones. At most (max_off_policy_steps + 1) * prompts_per_step groups are in flight.
    Another may start when the version trained on one is published, or when one is dropped. In the order of admission a
    group then has its turn within max_off_policy_steps steps, whatever comes between, and nothing is drawn in vain to
    keep the bound.

    Where later groups may overtake, a step takes those that finished first, except that it waits for as many of the old
    ones as the steps to come could no longer take in time. With all slots in use that is every one of them: fewer are
    used, one less for each group that may be carried over.
    """

    prompts_per_step: int
    max_off_policy_steps: int = 0
    num_carried: int = 0
    """Groups that later ones may overtake; 0 takes all in the order of admission."""
    next_group_id: int = 0
    """Lowest id that is not ended; survives resume."""
    ended_ahead: frozenset[int] = frozenset()
    """Ids above it that are ended; they are not admitted again."""
    groups: Groups = field(default_factory=Groups)
    """The run's own have a place here, in order of admission, until they are released."""
    _ended: set[int] = field(default_factory=set)

    @property
    def _held(self) -> Mapping[GroupKey, Group]:
        return self.groups.of(Role.TRAIN)

    @property
    def capacity(self) -> int:
        return (self.max_off_policy_steps + 1) * self.prompts_per_step - self.num_carried

    def num_free(self, steps_left: int) -> int:
        """Groups that may start now; towards the end of a run no more than its last steps can take."""
        return min(self.capacity, steps_left * self.prompts_per_step) - len(self._held)

    @property
    def first_unended(self) -> int:
        """Lowest id that is not ended: where a resume goes on."""
        first = min((key.group_id for key in self._held), default=self.next_group_id)
        while first in self.ended_ahead:
            first += 1
        return first

    @property
    def ended_beyond(self) -> tuple[int, ...]:
        """Ids above `first_unended` that are ended."""
        first = self.first_unended
        return tuple(sorted(group_id for group_id in self._ended | self.ended_ahead if group_id > first))

    def admit(self, branch: int, step: int) -> Group:
        """Make room for the next group, after `step` steps. Ids are admitted in order and each once."""
        assert len(self._held) < self.capacity, "admission beyond the staleness bound"
        while self.next_group_id in self.ended_ahead:
            self._ended.add(self.next_group_id)
            self.next_group_id += 1
        group = self.groups.add(GroupKey(branch, Role.TRAIN, self.next_group_id))
        group.admitted_at = step
        self.next_group_id += 1
        return group

    def pending_groups(self, count: int, step: int) -> list[GroupKey]:
        """Groups that a step which needs `count` more still has to wait for; empty when it can take them."""
        if not self.num_carried:
            return [group.key for group in self.in_flight[:count] if group.place is None]
        chosen, late = self._choose(count, step)
        if not late and len(chosen) < min(count, len(self.in_flight)):
            late = [group for group in self.in_flight if group.place is None]
        return [group.key for group in late]

    def take(self, count: int, step: int) -> list[Group]:
        """The step's next groups, in group order, every one of them finished or given up: `count` at most, fewer where
        no more are in flight."""
        assert not (late := self.pending_groups(count, step)), f"groups {late} taken before they were finished"
        taken = self._choose(count, step)[0] if self.num_carried else self.in_flight[:count]
        for group in taken:
            if group.state is GroupState.FINISHED:
                group.state = GroupState.TAKEN
        return sorted(taken, key=lambda group: group.key)

    def _choose(self, count: int, step: int) -> tuple[list[Group], list[Group]]:
        """Finished groups for this step, first those that the steps to come could not take in time; and those of these
        that are not finished."""
        bound, per_step = self.max_off_policy_steps, self.prompts_per_step
        finished = sorted(
            (group for group in self.in_flight if group.place is not None), key=lambda group: group.place or 0
        )
        chosen: list[Group] = []
        for last in range(step, step + bound + 1):  # the last step that may take groups admitted up to last - bound
            old = [group for group in self.in_flight if group.admitted_at + bound <= last]
            missing = len(old) - (last - step) * per_step - sum(group.admitted_at + bound <= last for group in chosen)
            there = [group for group in finished if group.admitted_at + bound <= last and group not in chosen]
            if missing > len(there):
                return chosen, [group for group in old if group.place is None]
            chosen += there[: max(0, missing)]
        chosen += [group for group in finished if group not in chosen][: max(0, count - len(chosen))]
        return chosen, []

    def release(self, keys: Sequence[GroupKey]) -> None:
        """Groups were trained on and published, or dropped: others may start."""
        self.groups.forget(keys)
        self._ended |= {key.group_id for key in keys}
        first = self.first_unended
        self._ended = {group_id for group_id in self._ended if group_id > first}

    @property
    def in_flight(self) -> list[Group]:
        """Groups that no step has taken."""
        return [group for group in self._held.values() if group.state is not GroupState.TAKEN]
