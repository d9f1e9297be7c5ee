"""Sends training prompts to the samplers and hands their finished completions to the training loop."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from quorum.configs.schema import RunConfig
from quorum.data.prompts.order import PromptOrder
from quorum.errors import RolloutError, StageError, VotingError
from quorum.types import GroupKey, GroupRequest, Role
from quorum.voting.rewards.subset import vote_only_indices

from ...cluster.resources import Teacher
from ...records.log_client import RecoveredGroup
from ...setup.sampling import train_sampling
from ..weight_sync import Weights
from .buffer import Buffer
from .group_state import Group
from .rollout_manager import RolloutManager


@dataclass
class PromptScheduler:
    """Starts generation for new training prompts and collects the completions of each step.

    A prompt starts whenever the buffer, which limits how far generation runs ahead of training, has space. Space
    becomes free when a step finishes or a prompt is dropped.
    """

    config: RunConfig
    rollout: RolloutManager
    order: PromptOrder
    weights: Weights
    branch: int
    buffer: Buffer
    recovered: Mapping[GroupKey, RecoveredGroup | None]
    """Saved completions that are used instead of generating new ones.

    They come from before a restart, or from another run in `train_only` mode. None marks a prompt that was dropped.
    """
    teacher: Teacher | None = None
    first_group_id: int = 0
    """The group that gets the first prompt of `order`. It is above 0 in a fork that has taken other prompts."""
    # A voting error that occurred during a learner update. The next `next_groups` call raises it.
    _failure: VotingError | None = None

    @property
    def is_async(self) -> bool:
        """Whether completions for later steps are generated while the learner updates the policy."""
        return self.buffer.max_off_policy_steps > 0

    def admit(self, step: int) -> None:
        """Start generating for as many new prompts as the buffer has space for. `step` counts the completed steps."""
        free = self.buffer.num_free(self.config.run.num_steps - step)
        ahead = len(self.buffer.in_flight)
        requests = [request for _ in range(max(0, free)) for request in self._admit_next_group(step)]
        # Log each group under the last step that may take it, because a resume searches from its own step onwards.
        label = step + self.buffer.max_off_policy_steps
        self.rollout.submit(requests, label, self.recovered, self._oldest_versions(requests, ahead))

    def next_groups(self, count: int, step: int) -> list[Group]:
        """Wait until `count` prompts for `step` have their completions, and return one group of completions per prompt.

        The call first starts as many new prompts as the buffer allows. Before it returns, it starts counting the votes.

        Returns:
            The groups in ID order. A group has no completions if it was skipped, or dropped after repeated failures.

        Raises:
            RolloutError, StorageError, VotingError: see `RolloutManager.wait`.
        """
        if self._failure is not None:
            raise self._failure
        began = time.monotonic()
        self.admit(step)
        self.rollout.host_seconds += time.monotonic() - began
        self.rollout.wait(lambda: self.buffer.pending_groups(count, step))
        groups = self.buffer.take(count, step, self.weights.version)
        for group in groups:
            if group.age > self.buffer.max_off_policy_steps and self.config.run.mode != "train_only":
                raise StageError(
                    f"Group {group.key.group_id} has tokens that are {group.age} policy versions old, which exceeds "
                    f"rollout.max_off_policy_steps={self.buffer.max_off_policy_steps}. This is a bug in Quorum. Please "
                    "report it."
                )
        self.rollout.prepare_votes([group for group in groups if group.is_generated])
        return groups

    def teacher_groups(self, groups: Iterable[Group]) -> list[Group]:
        """Return the teacher model's completions for the prompts in `groups`. Prompts without any are skipped."""
        judges = (self.buffer.groups.get(group.key._replace(role=Role.TEACHER)) for group in groups)
        return [group for group in judges if group is not None and group.is_generated]

    def poll_during_update(self, seconds: float) -> None:
        """Collect finished completions from the samplers while the learner is updating. Wait for at most `seconds`.

        Sampler and voting errors are deferred to the next `next_groups` call, so that they do not interrupt the update.
        """
        if self._failure is not None:
            return
        try:
            self.rollout.poll(seconds)
        except RolloutError:  # The pool raises this error again at the next poll.
            return
        except VotingError as error:
            self._failure = error

    def _oldest_versions(self, requests: list[GroupRequest], ahead: int) -> dict[GroupKey, int]:
        """Return, for each request, the oldest version of the weights whose saved completions may be reused.

        Older completions would exceed `rollout.max_off_policy_steps` when they are trained on. `ahead` is the number of
        prompts queued for training before these requests. In `train_only` mode there is no limit, and the result is
        empty.
        """
        if self.config.run.mode == "train_only":
            return {}
        keys = [request.key for request in requests if request.key.role is Role.TRAIN]
        bound = self.buffer.max_off_policy_steps
        per_step = self.buffer.prompts_per_step
        return {key: self.weights.version + (ahead + i) // per_step - bound for i, key in enumerate(keys)}

    def _admit_next_group(self, step: int) -> list[GroupRequest]:
        """Reserve a buffer slot for the next prompt and return the generation requests for that prompt.

        The first request is for the policy. A second request is for the teacher model, if one labels the prompt.
        """
        group = self.buffer.admit(self.branch, step)
        key = group.key
        position = key.group_id - self.first_group_id
        prompt = self.order.prompt_at(position if position >= 0 else key.group_id)  # A rollback can precede the fork.
        own = self.rollout.request(key, prompt, train_sampling(self.config), self.weights.version)
        if self.config.rollout.stop_decided:
            vote_only = vote_only_indices(key.group_id, own.sampling.num_completions, self.config.voting.train)
            own = replace(own, vote_only=vote_only, voter=self.rollout.voter())
        own = self.rollout.adaptive.plan(group, own)
        requests = [own]
        if self.teacher is not None and own.indices != () and (asked := self.teacher.prompt_for(prompt)) is not None:
            judge = key._replace(role=Role.TEACHER)
            held = self.weights.syncs[1].version if len(self.weights.syncs) > 1 else 0
            requests.append(self.rollout.request(judge, asked, self.teacher.sampling, held))
        return [replace(request, allows_newer=self.is_async) for request in requests]
