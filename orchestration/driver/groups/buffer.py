"""The buffer of training groups. A group is one prompt with the completions sampled for it.

The buffer limits staleness: the number of steps between starting to generate a group and training on it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from quorum.types import GroupKey, Role

from .group_state import Group, Groups, GroupState


@dataclass
class Buffer:
    """Limits how far generation runs ahead of training, and assigns the generated prompts to training steps.

    The buffer has (max_off_policy_steps + 1) * prompts_per_step slots. A group needs a free slot to start generating.
    It holds the slot until it is dropped, or until the learner has trained on it and the samplers have the new weights.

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
    """How many prompts with slow completions may be deferred to a later step.

    With 0, steps take prompts in the order in which their generation started.
    """
    next_group_id: int = 0
    """The ID of the next group (one prompt's completions) to generate.

    A resumed run begins at the lowest ID that has been neither trained on nor dropped.
    """
    ended_ahead: frozenset[int] = frozenset()
    """The IDs to skip after a resume, because the run has already trained on or dropped their completions.

    IDs below `next_group_id` are skipped anyway, so only higher IDs are listed.
    """
    groups: Groups = field(default_factory=Groups)
    """The progress of each prompt that is being generated, voted on or trained on.

    A training prompt is removed when `release` frees its place in the buffer.
    """
    _ended: set[int] = field(default_factory=set)

    @property
    def _held(self) -> Mapping[GroupKey, Group]:
        return self.groups.of(Role.TRAIN)

    @property
    def capacity(self) -> int:
        return (self.max_off_policy_steps + 1) * self.prompts_per_step - self.num_carried

    def num_free(self, steps_left: int) -> int:
        """Return how many more prompts may start generating now.

        The result is limited by the free space in the buffer, and by what the run's last `steps_left` steps can train
        on.
        """
        return min(self.capacity, steps_left * self.prompts_per_step) - len(self._held)

    @property
    def first_unended(self) -> int:
        """The ID of the oldest group (one prompt's completions) that still needs training. A resume starts there."""
        first = min((key.group_id for key in self._held), default=self.next_group_id)
        while first in self.ended_ahead:
            first += 1
        return first

    @property
    def ended_beyond(self) -> tuple[int, ...]:
        """The IDs of groups (one prompt's completions each) that were trained on or dropped ahead of their turn.

        For example, if groups 0, 1 and 3 are done but group 2 is not, the result is `(3,)`. A checkpoint stores these
        IDs so that a resumed run does not repeat the groups.
        """
        first = self.first_unended
        return tuple(sorted(group_id for group_id in self._ended | self.ended_ahead if group_id > first))

    def admit(self, branch: int, step: int) -> Group:
        """Reserve space for the next training prompt, and return a new record that tracks its completions.

        `branch` is the number of rollbacks so far, and `step` is the number of completed steps.
        """
        assert len(self._held) < self.capacity, "Admitting another group would exceed the staleness bound."
        while self.next_group_id in self.ended_ahead:
            self._ended.add(self.next_group_id)
            self.next_group_id += 1
        group = self.groups.add(GroupKey(branch, Role.TRAIN, self.next_group_id), step)
        self.next_group_id += 1
        return group

    def pending_groups(self, count: int, step: int) -> list[GroupKey]:
        """Return the keys of the prompts that must finish generating before `step` can take `count` prompts.

        An empty list means that the step does not have to wait.
        """
        if not self.num_carried:
            return [group.key for group in self.in_flight[:count] if group.place is None]
        chosen, late = self._choose(count, step)
        if not late and len(chosen) < min(count, len(self.in_flight)):
            late = [group for group in self.in_flight if group.place is None]
        return [group.key for group in late]

    def take(self, count: int, step: int, version: int = 0) -> list[Group]:
        """Assign up to `count` groups (one prompt's completions each) to `step`, and return them in ID order.

        Call this only when `pending_groups` returns an empty list. Staleness is measured from the policy `version`.
        """
        assert not (late := self.pending_groups(count, step)), f"Groups {late} have not finished yet."
        taken = self._choose(count, step)[0] if self.num_carried else self.in_flight[:count]
        for group in taken:
            group.take(version)
        return sorted(taken, key=lambda group: group.key)

    def _choose(self, count: int, step: int) -> tuple[list[Group], list[Group]]:
        """Choose up to `count` prompts with finished completions for `step` to train on.

        Prompts that would be too stale for a later step are chosen first.

        Returns:
            (the chosen prompts, the unfinished prompts that `step` must wait for because they cannot be deferred).
        """
        bound = self.max_off_policy_steps
        per_step = self.prompts_per_step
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
        """Remove the given prompts from the buffer, so that new prompts can start generating.

        Call this immediately for a dropped prompt. For a prompt that was trained on, call it after the samplers have
        received the new weights.
        """
        self.groups.forget(keys)
        self._ended |= {key.group_id for key in keys}
        first = self.first_unended
        self._ended = {group_id for group_id in self._ended if group_id > first}

    @property
    def in_flight(self) -> list[Group]:
        """The prompts in the buffer that no step has taken yet, whether or not their completions are finished."""
        taken = GroupState.TAKEN
        return [group for group in self._held.values() if group.state < taken]
