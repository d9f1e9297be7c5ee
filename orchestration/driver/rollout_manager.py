"""Moves groups through the samplers, the write-ahead log and the voting workers."""

from __future__ import annotations

import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.data.references import Dispenser
from quorum.errors import QuorumError, StageError, listed, storage_error
from quorum.orchestration.cluster.fleet import drafts
from quorum.orchestration.cluster.stack import Stack
from quorum.orchestration.driver.vote_scheduler import VoteScheduler
from quorum.orchestration.driver.weight_sync import Weights
from quorum.orchestration.records.group_state import Group, Groups, GroupState
from quorum.orchestration.records.log_client import AppendLane, DurableLog, RecoveredGroup, is_lost
from quorum.orchestration.watch.trace import Tracer
from quorum.rollout.inbox import Inbox
from quorum.rollout.pool import FinishedGroup
from quorum.types import (
    GroupKey,
    GroupRequest,
    Prompt,
    Role,
    SamplingSettings,
    Tally,
    group_seed,
)

_LOG = logging.getLogger(__name__)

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
        weights: Weights | None = None,
        tracer: Tracer | None = None,
    ) -> None:
        """Bind the parts.

        Args:
            check_signals: raises when a signal has come.
            dispenser: of labels that the configuration reveals.
            returned: told of every group that a sampler returned, when the driver learns of it.
            beside: the driver's other business, done whenever this waits.
        """
        self._config, self._stack, self._log = config, stack, log
        self._check_signals, self._weights, self._tracer = check_signals, weights, tracer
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
        show_progress: Callable[[int], None] = lambda done: None,
    ) -> list[Group]:
        """Draw groups and wait until they and their tallies are durable; those that were given up are left out.

        See `submit`, `wait` and `tallies`; `show_progress` is called with the number of groups finished so far.
        """
        groups = [self.groups.add(request.key) for request in requests]
        self.submit(requests, step, recovered)
        self.wait(
            lambda: [group.key for group in groups if group.state is GroupState.ASKED],
            lambda num_pending: show_progress(len(groups) - num_pending),
        )
        finished = [group for group in groups if not group.is_quarantined]
        self.prepare_votes(finished)
        self.groups.forget([group.key for group in groups])
        self.collect_tallies(finished, step)
        self._log.settle()
        return finished

    def wait(
        self,
        list_pending: Callable[[], Sequence[GroupKey]],
        show_progress: Callable[[int], None] = lambda num_pending: None,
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
            missing = list_pending()
            if len(missing) != num_pending:
                num_pending = len(missing)
                show_progress(num_pending)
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
        if self._weights is not None:
            self._weights.attend()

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
            if group.tally is None:
                group.tally = self._stack.voting.fetch(group.tally_future)
                group.tally_future = None
                fresh.append((group.key, group.tally))
        if fresh:
            self._log.append_tallies(fresh, step)
        return [group.collected_tally for group in groups]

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
        if self._tracer is not None:
            self._tracer.note_receipt(group.key, done.receipt)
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
