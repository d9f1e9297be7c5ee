"""Derives a group's step in the schedule of ground-truth labels from its ID, so that no timing can change it."""

from __future__ import annotations

from typing import NamedTuple


class LabelSchedule(NamedTuple):
    """Counts one step for every `prompts_per_step` groups, from the point at which the batch last changed its size."""

    prompts_per_step: int
    first_group_id: int = 0
    first_step: int = 0

    def step_of(self, group_id: int) -> int:
        return self.first_step + (group_id - self.first_group_id) // self.prompts_per_step

    def resized(self, prompts_per_step: int, group_id: int) -> LabelSchedule:
        """Return the schedule that continues from the group `group_id` with another batch size.

        Example:
            >>> LabelSchedule(8).resized(2, 40).step_of(44)
            7
        """
        if prompts_per_step == self.prompts_per_step:
            return self
        return LabelSchedule(prompts_per_step, group_id, self.step_of(group_id))
