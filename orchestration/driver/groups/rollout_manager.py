"""Generates completions, saves them to disk and starts counting their votes.

The unit of work is a group: one prompt with its completions. This module takes it from `ADMITTED` to `READY` or
`EMPTY` in the state diagram of ARCHITECTURE.md.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.data.ground_truth.references import Dispenser
from quorum.errors import QuorumError, StageError, join_names, storage_error
from quorum.rollout.pool import FinishedGroup
from quorum.types import EndState, GroupKey, GroupRequest, Prompt, Role, SamplingSettings, Tally, group_seed
from quorum.utils.inbox import Inbox

from ...cluster.actors import RunActors
from ...monitoring.trace import Tracer
from ...records.log_client import GroupWriteQueue, RecoveredGroup, WriteAheadLog, is_lost
from ...setup.sampling import for_prompt
from ..weight_sync import Weights
from .adaptive import AdaptiveSampling
from .generation_task import GenerationTask
from .group_state import Group, Groups, GroupState
from .label_schedule import LabelSchedule
from .vote_scheduler import VoteScheduler

_LOG = logging.getLogger(__name__)

POLL_SECONDS = 0.5
"""The seconds between checks for a stop signal while the driver waits for completions."""
SHARED_POLL_SECONDS = 0.05
"""The shorter poll interval, used when the driver waits on several sampler pools or also on a disk write."""
WAVE_POLL_SECONDS = 0.005
"""The poll interval while a first wave of adaptive sampling awaits its decision, which a second wave may depend on."""
COUNT_SECONDS = 0.5
"""The shortest interval between two counts of the generated completions and tokens."""
STALL_SECONDS = 60.0
"""If no token is generated for this many seconds, the driver logs what each sampler is doing."""


class RolloutManager:
    """Has the samplers generate completions, saves them to disk and starts counting their votes.

    It serves both training and evaluation. Work advances only while the driver calls `poll` or `wait`. The manager
    holds metadata and Ray references, but never reads the tokens.
    """

    def __init__(
        self,
        config: RunConfig,
        actors: RunActors,
        log: WriteAheadLog,
        check_signals: Callable[[], None],
        dispenser: Dispenser | None = None,
        weights: Weights | None = None,
        tracer: Tracer | None = None,
        adaptive: AdaptiveSampling | None = None,
        schedule: LabelSchedule | None = None,
    ) -> None:
        """Create a manager for the run's actors and write-ahead log.

        Args:
            check_signals: raises if a stop signal has arrived. It is called during waits.
            dispenser: provides the ground-truth or table labels that the configuration allows in training.
            weights: polled by `poll`, so that new samplers receive weights and scaling requests are handled.
            tracer: records the arrival of each group from its sampler.
            adaptive: decides how many completions each training prompt gets.
            schedule: gives the step for which `dispenser` is asked.
        """
        self._config = config
        self._actors = actors
        self._log = log
        self._check_signals = check_signals
        self._weights = weights
        self._tracer = tracer
        self.groups = Groups()
        self.adaptive = adaptive or AdaptiveSampling(config)
        for pool in actors.pools:  # The pools outlive the log, which each restart replaces.
            pool.join = log.join
        self._votes = VoteScheduler(config, actors.voting, dispenser, self.groups, schedule)
        self._inbox = Inbox()
        self._log_queue = GroupWriteQueue(
            log.writer,
            self._inbox,
            self._on_log_write,
            folder=config.run_path / "groups",
            limit_seconds=config.deadlines.save_seconds,
            keeps=config.cluster.address != "local",
        )
        self._last_stall_log = time.monotonic()
        self._scoring_seconds = 0.0
        self.host_seconds = 0.0
        """The time that a step has spent on dispatch, and on saving groups after their generation had ended."""
        # Whether to generate a group again if its node fails before the group is written to the log.
        self._retries_lost_groups = True

    def request(self, key: GroupKey, prompt: Prompt, sampling: SamplingSettings, version: int) -> GroupRequest:
        """Build the request for one prompt's completions. The sampler must hold policy `version` to serve it.

        The random seed depends only on the run's seed and on `key`.
        """
        seed = group_seed(self._config.run.seed, key)
        sampling = for_prompt(sampling, prompt, self._config)
        return GroupRequest(key=key, prompt=prompt, sampling=sampling, seed=seed, required_version=version)

    def voter(self) -> Any:
        """Return the Ray handle of any running voting worker, or None if none is ready.

        A sampler asks this worker whether a prompt's majority is already certain, so that it can stop generating early.
        """
        return self._actors.voting.any_replica()

    def submit(
        self,
        requests: Sequence[GroupRequest],
        step: int,
        recovered: Mapping[GroupKey, RecoveredGroup | None] | None = None,
        oldest: Mapping[GroupKey, int] | None = None,
    ) -> None:
        """Send generation requests to the samplers without waiting, or load their results if they are already saved.

        Each request is for one group, that is, one prompt's completions. A request with empty `indices` is skipped.

        Args:
            requests: the requests in group order, including those for a teacher.
            step: the step number under which the groups are written to the log.
            recovered: groups that were stored before a restart. None marks a group that was dropped.
            oldest: the oldest policy version that each recovered group may contain. Staler groups are generated again.
                Groups without an entry have no limit.

        Raises:
            StorageError: a recovered group could not be read.
            StageError: the run has no samplers and has used all stored groups.
        """
        there: dict[GroupKey, RecoveredGroup] = {}
        dropped: list[GroupKey] = []
        drawn: dict[Role, list[GroupRequest]] = {}
        for request in requests:
            self.groups.add(request.key).submit(request, step)
            if request.indices == ():
                self.groups.finish(request.key, EndState.SKIPPED)
            elif recovered is None or request.key not in recovered:
                drawn.setdefault(request.key.role, []).append(request)
            elif (found := recovered[request.key]) is not None:
                there[request.key] = found
            else:
                dropped.append(request.key)
        for role, fresh in drawn.items():
            self._submit_to_pool(role, fresh)
        for key in dropped:  # Finish these only now, so that their step waits for their teacher groups.
            self.groups.finish(key, EndState.QUARANTINED)
        self._restore_recovered(there, oldest or {})

    def run(
        self,
        requests: Sequence[GroupRequest],
        step: int,
        recovered: Mapping[GroupKey, RecoveredGroup | None] | None = None,
    ) -> list[Group]:
        """Generate completions for `requests`, count their votes and wait until both are saved to disk.

        `submit` explains `step` and `recovered`. Return one group per request, unless the samplers repeatedly failed on
        it. Raise the same errors as `wait`.
        """
        groups = [self.groups.add(request.key) for request in requests]
        self.submit(requests, step, recovered)
        self.wait(lambda: [group.key for group in groups if group.state < GroupState.READY])
        finished = [group for group in groups if group.is_generated]
        self.prepare_votes(finished)
        self.groups.forget([group.key for group in groups])
        for role in dict.fromkeys(group.key.role for group in finished):  # Each role has its own log file.
            self.collect_tallies([group for group in finished if group.key.role is role], step)
        self._log.flush()
        return finished

    def wait(self, list_pending: Callable[[], Sequence[GroupKey]]) -> None:
        """Keep generation running until `list_pending`, which lists the unfinished prompts, returns an empty list.

        If no token is generated for a long time, the samplers' status is logged.

        Raises:
            RolloutError: too few samplers are left.
            StorageError: a write to the log failed or took longer than deadlines.save_seconds.
            VotingError: voting failed. See `VotingService.fetch`.
        """
        missing = list_pending()
        requests = [request for key in missing if (request := self.groups[key].request) is not None]
        with GenerationTask(requests, self._actors.pools) as task:
            while missing:
                began = time.monotonic()
                is_generating = any(pool.num_unfinished for pool in self._actors.pools)
                self.poll(POLL_SECONDS)
                self._check_signals()
                missing = list_pending()
                now = time.monotonic()
                self.host_seconds += 0.0 if is_generating else now - began
                if now - task.refreshed_at >= COUNT_SECONDS:
                    task.refresh(set(missing))
                if missing and now - max(task.last_token_at, self._last_stall_log) > STALL_SECONDS:
                    self._log_stall(missing, now - task.last_token_at)

    def _log_stall(self, missing: Sequence[GroupKey], seconds: float) -> None:
        self._last_stall_log = time.monotonic()
        ids = join_names([f"{key.role.value} {key.group_id}" for key in missing])
        activity = [line for pool in self._actors.pools for line in pool.describe()]
        if self._log_queue:
            activity.insert(0, f"{len(self._log_queue)} generated groups are waiting to be written to the log")
        _LOG.info(f"No new token for {seconds:.0f} s. Pending groups: {ids}. Status: {'; '.join(activity)}")

    def poll(self, seconds: float) -> None:
        """Handle any new results from the samplers, the disk writer, the voting workers and weight transfers.

        The call waits up to `seconds` for a prompt to finish generating. It raises the same errors as `wait`.
        """
        busy = [pool for pool in self._actors.pools if pool.num_unfinished]
        is_alone = len(busy) == 1 and not self._log_queue
        share = seconds if is_alone else min(seconds, SHARED_POLL_SECONDS)
        is_deciding = self.adaptive.is_deciding
        if is_deciding or (self._log_queue and self._config.rollout.adaptive):
            seconds = share = min(seconds, WAVE_POLL_SECONDS)
        for pool in self._actors.pools:
            for done in pool.poll(share if pool in busy else 0.0):
                self._queue_for_log(done)
        self._inbox.process_replies(0.0 if busy or not (self._log_queue or is_deciding) else min(seconds, POLL_SECONDS))
        self._log_queue.check()
        self._actors.voting.poll()
        for group, is_final in self.adaptive.decide_first_waves(self._votes, self._actors.voting):
            if is_final:
                self._finish_and_start_vote(group)
            elif group.request is not None:
                self._actors.pool_of(Role.TRAIN).submit_rest(FinishedGroup(group.request, group.receipt, group.ref))
                group.resubmit()
        if self._weights is not None:
            self._weights.poll_membership()

    @property
    def num_on_the_way(self) -> int:
        """The number of prompts whose completions are queued, being generated or being saved to disk."""
        return len(self._log_queue) + self.adaptive.num_held + sum(pool.num_unfinished for pool in self._actors.pools)

    def prepare_votes(self, groups: Sequence[Group]) -> None:
        """Start counting the votes in each prompt's completions, unless counting has already begun.

        If the vote rule needs each completion's entropy or self-certainty, the learner computes those values first. If
        a vote should include answers from a teacher model or a paraphrased prompt and they are missing, it goes ahead
        without them.

        Raises:
            LearnerError: the learner could not score the groups.
        """
        unscored = sorted(filter(self._votes.lacks_scores, groups), key=lambda group: group.key)
        if unscored:
            assert self._actors.learner is not None
            began = time.monotonic()
            scores = self._actors.learner.score([group.ref for group in unscored])
            self._scoring_seconds += time.monotonic() - began
            for group, one in zip(unscored, scores, strict=True):
                group.set_scores(one)
        for group in unscored:
            self._votes.add(group)
        self._votes.close(groups)

    def take_scoring_seconds(self) -> float:
        """Return the seconds that the learner spent on the vote's confidence scores since the previous call."""
        seconds = self._scoring_seconds
        self._scoring_seconds = 0.0
        return seconds

    def collect_tallies(self, groups: Sequence[Group], step: int) -> list[Tally]:
        """Wait for the vote counts of each prompt's completions, and return them in the order of `groups`.

        New counts are also queued for saving under `step`. They are on disk only after the write-ahead log is flushed.

        Raises:
            VotingError: a voting worker failed or timed out.
        """
        if fresh := [group for group in groups if group.tally is None]:
            for group in fresh:
                group.finish_tally(self._actors.voting.fetch(group.tally_future))
            self._log.append_tallies([(group.key, group.collected_tally) for group in fresh], step)
        return [group.collected_tally for group in groups]

    def flush_finished_groups(self) -> None:
        """Save all finished completions to disk before the run ends or the learner restarts.

        The call waits for at most deadlines.save_seconds. It suppresses any `QuorumError`, which would otherwise hide
        the failure that interrupted training.
        """
        deadline = time.monotonic() + self._config.deadlines.save_seconds
        self._retries_lost_groups = False  # The next attempt requests every group that is missing from the log.
        with suppress(QuorumError):
            for done in [done for pool in self._actors.pools for done in pool.take_finished()]:
                self._queue_for_log(done)
            while self._log_queue and time.monotonic() < deadline:
                self._inbox.process_replies(POLL_SECONDS)
                self._log_queue.check()

    def _submit_to_pool(self, role: Role, requests: Iterable[GroupRequest]) -> None:
        if not self._actors.pools:
            raise StageError(
                f"The saved completions in data.groups={self._config.data.groups} ran out before the last step. "
                "With voting.batch.max_rounds above 1, a step uses extra prompts to replace those that filters drop. "
                "Lower run.num_steps or set voting.batch.max_rounds=1."
            )
        self._actors.pool_of(role).submit(*map(self._with_reader, requests))

    def _with_reader(self, request: GroupRequest) -> GroupRequest:
        if request.key.role is Role.TEACHER:
            return request
        reader = self._actors.voting.reader_for(request.key.group_id, request.prompt.extractor)
        return request if reader is None else replace(request, reader=reader)

    def _queue_for_log(self, done: FinishedGroup) -> None:
        """Queue a prompt's completions for saving to disk. If the samplers failed to generate them, drop the prompt."""
        group = self.groups[done.request.key]
        if done.receipt is None:
            self.groups.finish(group.key, EndState.QUARANTINED)
            return
        if self._tracer is not None:
            self._tracer.note_receipt(group.key, done.receipt)
        group.receive(done.request, done.receipt, done.group_ref)
        self._log_queue.add(group)

    def _on_log_write(self, key: GroupKey, ref: Any, error: BaseException | None) -> None:
        """Handle the result of saving a prompt's completions to disk. `error` is None on success.

        After a successful write, the vote starts. If the node that held the completions has failed, they are generated
        again. Any other error is raised as a `StorageError`.
        """
        group = self.groups[key]
        if error is None:
            group.store(ref)
            self._on_stored(group)
        elif is_lost(error):
            group.resubmit()
            _LOG.info(
                f"A node failed before the completions of one prompt (group {group.key.group_id}) were saved. "
                "They will be generated again."
            )
            if self._retries_lost_groups and group.request is not None:
                self._submit_to_pool(group.key.role, [group.request])
        else:
            raise storage_error(error, "append to the durable log") from error

    def _on_stored(self, group: Group) -> None:
        """Start the vote on a prompt's saved completions, unless they are a first wave that needs a decision first."""
        if not self.adaptive.hold_first_wave(group):
            self._finish_and_start_vote(group)

    def _finish_and_start_vote(self, group: Group) -> None:
        """Mark a prompt's saved completions as finished, and schedule the counting of their votes."""
        self.groups.finish(group.key)
        self._votes.add(group)

    def _restore_recovered(self, recovered: Mapping[GroupKey, RecoveredGroup], oldest: Mapping[GroupKey, int]) -> None:
        """Load the completions and vote counts that were saved before a restart.

        `oldest` gives the oldest acceptable policy version for each prompt. Older completions are generated again.
        """
        what = "load recovered groups from the log"
        receipts = self._log.values([group.receipt for group in recovered.values()], what)
        tallies = self._log.values([group.tally for group in recovered.values()], what)
        for (key, found), receipt, tally in zip(recovered.items(), receipts, tallies, strict=True):
            group = self.groups[key]
            if group.request is not None and min(receipt.versions, default=0) < oldest.get(key, 0):
                self._submit_to_pool(key.role, [group.request])
                continue
            group.restore(receipt, found.group, tally)
            self._on_stored(group)
