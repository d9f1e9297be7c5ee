"""Schedules training prompts for generation and hands finished groups to the training loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace

from quorum.configs.schema import RunConfig
from quorum.data.prompts import PromptOrder
from quorum.errors import RolloutError, StageError, VotingError
from quorum.orchestration.cluster.plan import Teacher
from quorum.orchestration.driver.buffer import Buffer
from quorum.orchestration.driver.rollout_manager import RolloutManager
from quorum.orchestration.driver.sampling import train_sampling
from quorum.orchestration.driver.weight_sync import Weights
from quorum.orchestration.records.group_state import Group
from quorum.orchestration.records.log_client import RecoveredGroup
from quorum.types import (
    GroupKey,
    GroupRequest,
    Receipt,
    Role,
)
from quorum.voting.subset import vote_only_indices


@dataclass
class PromptScheduler:
    """Admits training groups, and hands a step's over when they are there.

    consumes: prompts by admission number, room in the buffer.  waits for: the groups that the next step takes.
    unblocked by: samplers; weight sync, which makes room.  produces: finished groups with their tallies under way.
    """

    config: RunConfig
    rollout: RolloutManager
    order: PromptOrder
    weights: Weights
    branch: int
    buffer: Buffer
    recovered: Mapping[GroupKey, RecoveredGroup | None]
    """Groups an earlier incarnation finished; all of them, in a run without samplers."""
    teacher: Teacher | None = None
    _failure: VotingError | None = None
    """Of what went on beside an update."""

    @property
    def is_async(self) -> bool:
        """Whether groups of later steps are drawn while the learner works."""
        return self.buffer.max_off_policy_steps > 0

    def admit(self, step: int) -> None:
        """Start as many groups as the buffer has room for after `step` steps."""
        free, ahead = self.buffer.num_free(self.config.run.num_steps - step), len(self.buffer.in_flight)
        requests = [request for _ in range(max(0, free)) for request in self._admit_next_group(step)]
        # Whichever step takes a group, it is not a later one than the log is told: a resume looks from its step on.
        label = step + self.buffer.max_off_policy_steps
        self.rollout.submit(requests, label, self.recovered, self._oldest_versions(requests, ahead))
        for group in (self.buffer.groups[request.key] for request in requests):
            if group.receipt is not None:  # it was recovered: the older its tokens, the sooner comes its turn
                group.admitted_at -= self._staleness(group.receipt)

    def next_groups(self, count: int, step: int, show_progress: Callable[[int], None]) -> list[Group]:
        """Schedule new groups, wait for the step's next `count` groups and make sure that their tallies have started.

        `show_progress` is called with the number of groups that are still pending.

        Returns:
            The groups in ID order. Each is finished, or was dropped after repeated failures.

        Raises:
            RolloutError, StorageError, VotingError: see `RolloutManager.wait`.
        """
        if self._failure is not None:
            raise self._failure
        self.admit(step)
        self.rollout.wait(lambda: self.buffer.pending_groups(count, step), show_progress)
        groups = self.buffer.take(count, step)
        for group in groups:
            if group.receipt is not None:
                group.age = self._staleness(group.receipt)
                self._check_staleness(group)
        self.rollout.prepare_votes([group for group in groups if not group.is_quarantined])
        return groups

    def teacher_groups(self, groups: Iterable[Group]) -> list[Group]:
        """Those of a teacher by which a step's groups were judged."""
        judges = (self.buffer.groups.get(group.key._replace(role=Role.TEACHER)) for group in groups)
        return [group for group in judges if group is not None and group.is_drawn]

    def poll_during_update(self, seconds: float) -> None:
        """Move rollout on while somebody else is waited for. What has failed there is told of at the next wait."""
        if self._failure is not None:
            return
        try:
            self.rollout.pump(seconds)
        except RolloutError:  # the pool says it again
            return
        except VotingError as error:
            self._failure = error

    def _oldest_versions(self, requests: list[GroupRequest], ahead: int) -> dict[GroupKey, int]:
        """Oldest version that the tokens of each group may have, by the step that has to take it; `ahead` groups come
        before the first. A run that only learns takes what there is."""
        if self.config.run.mode == "train_only":
            return {}
        keys = [request.key for request in requests if request.key.role is Role.TRAIN]
        bound, per_step = self.buffer.max_off_policy_steps, self.buffer.prompts_per_step
        return {key: self.weights.version + (ahead + i) // per_step - bound for i, key in enumerate(keys)}

    def _admit_next_group(self, step: int) -> list[GroupRequest]:
        """For the next group, and for its teacher's."""
        key = self.buffer.admit(self.branch, step).key
        prompt = self.order.prompt_at(key.group_id)
        own = self.rollout.request(key, prompt, train_sampling(self.config), self.weights.version)
        if self.config.rollout.stop_decided:
            vote_only = vote_only_indices(key.group_id, own.sampling.num_completions, self.config.voting.train)
            own = replace(own, vote_only=vote_only, voter=self.rollout.voter())
        requests = [own]
        if self.teacher is not None and (asked := self.teacher.prompt_for(prompt)) is not None:
            judge = key._replace(role=Role.TEACHER)
            held = self.weights.syncs[1].version if len(self.weights.syncs) > 1 else 0
            requests.append(self.rollout.request(judge, asked, self.teacher.sampling, held))
        return [replace(request, allows_newer=self.is_async) for request in requests]

    def _staleness(self, receipt: Receipt) -> int:
        """Versions that its oldest token is behind the policy."""
        return max(0, self.weights.version - min(receipt.versions, default=self.weights.version))

    def _check_staleness(self, group: Group) -> None:
        if group.age > self.buffer.max_off_policy_steps and self.config.run.mode != "train_only":
            raise StageError(
                f"group {group.key.group_id} has tokens {group.age} versions old, rollout.max_off_policy_steps is "
                f"{self.buffer.max_off_policy_steps}: the buffer's bound was broken; report this"
            )
