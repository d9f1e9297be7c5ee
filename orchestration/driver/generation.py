"""Groups from their request to their tally: which start, how far ahead of the learner, and the way of each through
samplers, durable log and voters, until a step takes it.

`PromptScheduler` asks for training groups as `Buffer` has room, and hands a step's over. `RolloutManager` has them drawn, written
and tallied, and an evaluation's too. `VoteScheduler` knows what a tally waits for.
"""

from __future__ import annotations

import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from quorum.configs.schema import EvaluationSection, RunConfig
from quorum.data.prompts import PromptOrder
from quorum.data.references import Dispenser
from quorum.errors import QuorumError, RolloutError, StageError, VotingError, listed, storage_error
from quorum.orchestration.cluster.fleet import drafts
from quorum.orchestration.cluster.plan import Teacher
from quorum.orchestration.cluster.stack import Stack
from quorum.orchestration.driver.labels import needs_scores
from quorum.orchestration.driver.weight_sync import Weights
from quorum.orchestration.records.group_state import Group, Groups, GroupState
from quorum.orchestration.records.log_client import AppendLane, DurableLog, RecoveredGroup, is_lost
from quorum.rollout.inbox import Inbox
from quorum.rollout.pool import FinishedGroup
from quorum.types import (
    GroupKey,
    GroupRequest,
    Prompt,
    Receipt,
    RevealedLabel,
    Role,
    SamplingSettings,
    Tally,
    group_seed,
)
from quorum.voting.service import VotingService
from quorum.voting.sources import make_source
from quorum.voting.subset import vote_only_indices

_LOG = logging.getLogger(__name__)

# ---- Which groups start, and which a step takes.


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

    def next_groups(self, count: int, step: int, on_finished: Callable[[int], None]) -> list[Group]:
        """Groups for a step that lacks `count`, in group order: finished, or given up. `on_finished` is called with the
        number of those that are still owed.

        Raises:
            RolloutError, StorageError, VotingError: see `RolloutManager.wait`.
        """
        if self._failure is not None:
            raise self._failure
        self.admit(step)
        self.rollout.wait(lambda: self.buffer.pending_groups(count, step), on_finished)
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


# ---- A group's way: drawn, durable, tallied.

POLL_SECONDS = 0.5
"""How often a wait looks whether a signal has come."""
SHARED_POLL_SECONDS = 0.05
"""Instead of POLL_SECONDS while there are several things to wait for: two pools, or groups on their way to disk."""
STALL_SECONDS = 60.0
"""Without a finished group for so long the samplers' activity are told."""


class RolloutManager:
    """Brings groups from request to durable, tallied group, as they finish, whoever waits for them.

    consumes: group requests.  waits for: finished groups and their place in the durable log.  unblocked by: samplers
    and the log's writer.  produces: receipts, group references and tally tickets, by group.
    """

    def __init__(
        self,
        config: RunConfig,
        stack: Stack,
        log: DurableLog,
        check_signals: Callable[[], None],
        dispenser: Dispenser | None = None,
        *,
        returned: Callable[[GroupKey, Receipt], None] | None = None,
        beside: Callable[[], None] = lambda: None,
    ) -> None:
        """Bind the parts.

        Args:
            check_signals: raises when a signal has come.
            dispenser: of labels that the configuration reveals.
            returned: told of every group that a sampler returned, when the driver learns of it.
            beside: the driver's other business, done whenever this waits.
        """
        self._config, self._stack, self._log = config, stack, log
        self._check_signals, self._returned, self._beside = check_signals, returned, beside
        self.groups = Groups()
        self._votes = VoteScheduler(config, stack.voting, dispenser, self.groups)
        self._drafts = DraftCache(is_enabled=drafts(config, stack.plan))
        self._inbox = Inbox()
        self._log_queue = AppendLane(
            log.writer,
            self._inbox,
            self._on_log_write,
            folder=config.run_path / "groups",
            limit_seconds=config.deadlines.save_seconds,
            keeps=config.cluster.address != "local",
        )
        self._last_finished = self._last_stall_log = time.monotonic()
        self._scoring_seconds = 0.0
        self._retries_lost_groups = True
        """Whether a group that was lost is given to a sampler again."""

    def request(self, key: GroupKey, prompt: Prompt, sampling: SamplingSettings, version: int) -> GroupRequest:
        """The request of one group: its seed depends on the run's seed and the group's identity alone."""
        seed = group_seed(self._config.run.seed, key)
        return GroupRequest(key=key, prompt=prompt, sampling=sampling, seed=seed, required_version=version)

    def voter(self) -> Any:
        """A replica to ask whether a vote is decided; None when none is ready."""
        return self._stack.voting.any_replica()

    def submit(
        self,
        requests: Sequence[GroupRequest],
        step: int,
        recovered: Mapping[GroupKey, RecoveredGroup | None] | None = None,
        oldest: Mapping[GroupKey, int] | None = None,
    ) -> None:
        """Have groups drawn. Those that are recovered are there on return, with their receipts.

        Args:
            requests: in group order, a teacher's among them.
            step: written with each group into the log.
            recovered: groups finished by an earlier incarnation: not generated again; None for those it gave up.
            oldest: oldest policy version that a recovered group may have tokens of; older ones are drawn anew. Groups
                that are not named may be of any age.

        Raises:
            StorageError: a recovered group could not be read.
            StageError: nothing generates, and all groups that are stored are used up.
        """
        there: dict[GroupKey, RecoveredGroup] = {}
        dropped: list[GroupKey] = []
        drawn: dict[Role, list[GroupRequest]] = {}
        if self.num_on_the_way == 0:
            self._last_finished = self._last_stall_log = time.monotonic()
        for request in requests:
            group = self.groups.add(request.key)
            group.request, group.log_step = request, step
            if recovered is None or request.key not in recovered:
                drawn.setdefault(request.key.role, []).append(request)
            elif (found := recovered[request.key]) is not None:
                there[request.key] = found
            else:
                dropped.append(request.key)
        for role, fresh in drawn.items():
            self._submit_to_pool(role, map(self._drafts.with_past, fresh))
        for key in dropped:
            self.groups.finish(key, is_quarantined=True)
        self._restore_recovered(there, oldest or {})

    def run(
        self,
        requests: Sequence[GroupRequest],
        step: int,
        recovered: Mapping[GroupKey, RecoveredGroup | None] | None = None,
        on_finished: Callable[[int], None] = lambda done: None,
    ) -> list[Group]:
        """Draw groups and wait until they and their tallies are durable; those that were given up are left out.

        See `submit`, `wait` and `tallies`; `on_finished` is called with the number of groups finished so far.
        """
        groups = [self.groups.add(request.key) for request in requests]
        self.submit(requests, step, recovered)
        self.wait(
            lambda: [group.key for group in groups if group.state is GroupState.ASKED],
            lambda num_pending: on_finished(len(groups) - num_pending),
        )
        finished = [group for group in groups if not group.is_quarantined]
        self.prepare_votes(finished)
        self.groups.forget([group.key for group in groups])
        self.collect_tallies(finished, step)
        self._log.settle()
        return finished

    def wait(
        self, owed: Callable[[], Sequence[GroupKey]], told: Callable[[int], None] = lambda num_pending: None
    ) -> None:
        """Move everything on until nothing is owed; what is, is named when nothing finishes for long. `told` is called
        whenever less is owed.

        Raises:
            RolloutError: too few samplers are left.
            StorageError: the durable log could not be written, or was not within deadlines.save_seconds.
            VotingError: voting failed; see VotingService.fetch.
        """
        num_pending = -1
        while True:
            missing = owed()
            if len(missing) != num_pending:
                num_pending = len(missing)
                told(num_pending)
            if not missing:
                return
            self.pump(POLL_SECONDS)
            if time.monotonic() - max(self._last_finished, self._last_stall_log) > STALL_SECONDS:
                self._log_stall(missing)
            self._check_signals()

    def _log_stall(self, missing: Sequence[GroupKey]) -> None:
        self._last_stall_log = time.monotonic()
        ids = listed([f"{key.role.value} {key.group_id}" for key in missing])
        activity = [line for pool in self._stack.pools for line in pool.describe()]
        if self._log_queue:
            activity.insert(0, f"{len(self._log_queue)} came back and are not in the durable log yet")
        since = self._last_stall_log - self._last_finished
        _LOG.info(f"no group finished for {since:.0f} s; owed are {ids}; {'; '.join(activity)}")

    def pump(self, seconds: float) -> None:
        """Move everything on, for `seconds` at most or until groups finish. Raises what `wait` raises."""
        busy = [pool for pool in self._stack.pools if pool.num_unfinished]
        is_alone = len(busy) == 1 and not self._log_queue
        share = seconds if is_alone else min(seconds, SHARED_POLL_SECONDS)
        for pool in self._stack.pools:
            for done in pool.pump(share if pool in busy else 0.0):
                self._queue_for_log(done)
        self._inbox.take_in(0.0 if busy or not self._log_queue else min(seconds, POLL_SECONDS))
        self._log_queue.check()
        self._stack.voting.pump()
        self._beside()

    @property
    def num_on_the_way(self) -> int:
        """Groups that are not finished."""
        return len(self._log_queue) + sum(pool.num_unfinished for pool in self._stack.pools)

    def prepare_votes(self, groups: Sequence[Group]) -> None:
        """See that every finished group has its tally under way: nobody more is waited for.

        Raises:
            LearnerError: the learner could not score them for the vote.
        """
        unscored = sorted(filter(self._votes.lacks_scores, groups), key=lambda group: group.key)
        if unscored:
            assert self._stack.learner is not None
            began = time.monotonic()
            scores = self._stack.learner.score([group.ref for group in unscored])
            self._scoring_seconds += time.monotonic() - began
            for group, one in zip(unscored, scores, strict=True):
                group.scores = one
        for group in unscored:
            self._votes.add(group)
        self._votes.close(groups)

    def take_scoring_seconds(self) -> float:
        """Seconds since the last call in which the learner scored groups for the vote."""
        seconds, self._scoring_seconds = self._scoring_seconds, 0.0
        return seconds

    def collect_tallies(self, groups: Sequence[Group], step: int) -> list[Tally]:
        """Tallies of a batch's groups, in the order given; durable once the log has settled.

        Raises:
            VotingError: a replica failed or was late.
        """
        fresh = []
        for group in groups:
            if not isinstance(group.tally, Tally):
                group.tally = self._stack.voting.fetch(group.tally)
                fresh.append((group.key, group.tally))
        if fresh:
            self._log.append_tallies(fresh, step)
        return [group.tally for group in groups]

    def flush_finished_groups(self) -> None:
        """Have finished groups written, those too that samplers ended meanwhile, before the run ends or the ranks start
        again. Waits for deadlines.save_seconds at most, and raises nothing: something else has failed."""
        deadline = time.monotonic() + self._config.deadlines.save_seconds
        self._retries_lost_groups = False  # the pools are given up; who goes on asks for every group that the log lacks
        with suppress(QuorumError):
            for done in [done for pool in self._stack.pools for done in pool.take_finished()]:
                self._queue_for_log(done)
            while self._log_queue and time.monotonic() < deadline:
                self._inbox.take_in(POLL_SECONDS)
                self._log_queue.check()

    def _submit_to_pool(self, role: Role, requests: Iterable[GroupRequest]) -> None:
        if not self._stack.pools:
            raise StageError(
                f"the groups of data.groups={self._config.data.groups} are used up: voting.batch.max_rounds draws "
                "others for those it drops; lower run.num_steps or set voting.batch.max_rounds=1"
            )
        self._stack.pool_of(role).submit(*requests)

    def _queue_for_log(self, done: FinishedGroup) -> None:
        """A sampler returned a group, or the pool gave it up."""
        group = self.groups[done.request.key]
        self._last_finished = time.monotonic()
        if done.receipt is None:
            self.groups.finish(group.key, is_quarantined=True)
            return
        if self._returned is not None:
            self._returned(group.key, done.receipt)
        group.request, group.receipt, group.ref = done.request, done.receipt, done.group_ref
        self._log_queue.add(group)

    def _on_log_write(self, group: Group, error: BaseException | None) -> None:
        if error is None:
            self._finish_and_start_vote(group)
        elif is_lost(error):
            group.receipt = None
            _LOG.info(f"group {group.key.group_id} was lost with its node before it was on disk; it is drawn again")
            if self._retries_lost_groups and group.request is not None:
                self._submit_to_pool(group.key.role, [group.request])
        else:
            raise storage_error(error, "append to the durable log") from error

    def _finish_and_start_vote(self, group: Group) -> None:
        """A group is durable: its tally starts."""
        self.groups.finish(group.key)
        self._drafts.add(group)
        self._votes.add(group)

    def _restore_recovered(self, recovered: Mapping[GroupKey, RecoveredGroup], oldest: Mapping[GroupKey, int]) -> None:
        """Groups of the log as if a sampler had just returned them; what was tallied once is not tallied again."""
        what = "come back from the durable log"
        receipts = self._log.values([group.receipt for group in recovered.values()], what)
        tallies = self._log.values([group.tally for group in recovered.values()], what)
        for (key, found), receipt, tally in zip(recovered.items(), receipts, tallies, strict=True):
            group = self.groups[key]
            if group.request is not None and min(receipt.versions, default=0) < oldest.get(key, 0):
                self._submit_to_pool(key.role, [group.request])
                continue
            group.receipt, group.ref, group.tally = receipt, found.group, tally
            self._finish_and_start_vote(group)


MAX_DRAFT_TOKENS = 1 << 24
"""Of all groups that are kept, prompts included: 0.2 GB in the object store."""


class DraftCache:
    """References to the newest group of each prompt, from whose answers samplers draft the next ones; those that were
    asked longest ago go first. The driver reads no token of them."""

    def __init__(self, *, is_enabled: bool) -> None:
        """Args: is_enabled: whether samplers draft; otherwise nothing is kept."""
        self._is_enabled = is_enabled
        self._drafts: OrderedDict[str, tuple[Any, int]] = OrderedDict()
        """By prompt id the group, and its tokens."""
        self._num_tokens = 0

    def add(self, group: Group) -> None:
        """Keep a group that was drawn."""
        if not self._is_enabled or group.key.role is Role.TEACHER or group.receipt is None:
            return
        self._forget(group.prompt.prompt_id)
        num_tokens = group.receipt.num_prompt_tokens + group.receipt.num_tokens
        self._drafts[group.prompt.prompt_id] = group.ref, num_tokens
        self._num_tokens += num_tokens
        while self._num_tokens > MAX_DRAFT_TOKENS:
            self._forget(next(iter(self._drafts)))

    def _forget(self, prompt_id: str) -> None:
        _, num_tokens = self._drafts.pop(prompt_id, (None, 0))
        self._num_tokens -= num_tokens

    def with_past(self, request: GroupRequest) -> GroupRequest:
        """The request with the group to draft from, if there is one."""
        ref, _ = self._drafts.get(request.prompt.prompt_id, (None, 0))
        return request if ref is None or request.key.role is Role.TEACHER else replace(request, past=(ref,))


class VoteScheduler:
    """Starts the tally of each group once everything that it needs is there.

    `voting.sources` says who votes; here the jurors are found: a revealed label, the group of the other view, a
    teacher's.

    consumes: finished groups.  waits for: a group's jurors.  unblocked by: the last of them.  produces: tickets.
    """

    def __init__(self, config: RunConfig, voting: VotingService, dispenser: Dispenser | None, groups: Groups) -> None:
        """Args: groups: the driver's; each gets the ticket for its tally there."""
        self._config, self._voting, self._dispenser, self._groups = config, voting, dispenser, groups
        self._source, _ = make_source(config.voting.labels)
        self._needs_scores = needs_scores(config)

    def lacks_scores(self, group: Group) -> bool:
        """Whether the learner has to score a group before it is tallied."""
        is_voted_on = self._needs_scores and group.key.role is Role.TRAIN
        return is_voted_on and group.tally is None and group.scores is None

    def add(self, group: Group) -> None:
        """A group is finished, or scored: start its tally unless it was tallied before, and those that waited for
        it."""
        supply = self._source.supply if group.key.role in (Role.TRAIN, Role.TEACHER) else "none"
        if supply == "views":
            other = group.key._replace(group_id=group.key.group_id ^ 1)
            self._start_with_external_votes(group.key, other)
            self._start_with_external_votes(other, group.key)
        elif supply == "teacher":
            key = group.key._replace(role=Role.TRAIN)
            self._start_with_external_votes(key, key._replace(role=Role.TEACHER))
        elif group.tally is None and not self.lacks_scores(group):
            label = self._reveal_label(group) if supply == "revealed" else None
            self._start(group, label.provenance if label else "", revealed=(label,) if label else ())

    def _reveal_label(self, group: Group) -> RevealedLabel | None:
        """By the group's number, never by when it is tallied: a resumed run reveals the same."""
        step = group.key.group_id // self._config.rollout.prompts_per_step
        return None if self._dispenser is None else self._dispenser.reveal(group.prompt.prompt_id, step)

    def close(self, groups: Iterable[Group]) -> None:
        """No juror comes any more for these groups: those that still wait for one are tallied without."""
        for group in groups:
            if group.key.role is not Role.TEACHER and group.tally is None:
                self._start(group)

    def _start_with_external_votes(self, key: GroupKey, jury: GroupKey) -> None:
        group, judge = self._groups.get(key), self._groups.get(jury)
        if group is None or judge is None or group.tally is not None:
            return
        if all(one.is_drawn and not self.lacks_scores(one) for one in (group, judge)):
            self._start(group, self._config.voting.labels.name, jury_refs=(judge.ref,))

    def _start(self, group: Group, provenance: str = "", **jury: Any) -> None:
        """Ask for a group's tally, by a jury of this provenance if there is one."""
        group.tally = self._voting.tally(
            group.ref,
            group.prompt.extractor,
            what=f"the tally of group {group.key.group_id}",
            provenance=provenance,
            scores=group.scores,
            **jury,
        )


# ---- How completions are drawn


def train_sampling(config: RunConfig) -> SamplingSettings:
    """How training groups are drawn."""
    section = config.rollout
    return SamplingSettings(
        num_completions=section.completions_per_prompt,
        temperature=section.temperature,
        top_p=section.top_p,
        max_completion_tokens=section.max_completion_tokens,
        stop=section.stop,
    )


def evaluation_sampling(
    section: EvaluationSection, max_completion_tokens: int, stop: tuple[str, ...] = ()
) -> SamplingSettings:
    """How evaluation completions are drawn: n of them, or a single one when greedy, as all would be equal."""
    is_greedy = section.temperature == 0
    return SamplingSettings(
        num_completions=1 if is_greedy else section.completions_per_prompt,
        temperature=section.temperature,
        top_p=1.0 if is_greedy else section.top_p,
        max_completion_tokens=max_completion_tokens,
        stop=stop,
    )


def train_key(branch: int, group_id: int) -> GroupKey:
    return GroupKey(branch, Role.TRAIN, group_id)
