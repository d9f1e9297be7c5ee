"""Distributes generation requests to the samplers, and retries the requests that fail.

Each request asks for a group, which is the set of completions for one prompt.

If a sampler crashes, hangs or leaves, another sampler generates its groups from the same seeds.

A group can itself be the cause of crashes. If several samplers fail while generating the same group, that group is
retried on a sampler that generates nothing else. If it keeps crashing those samplers too, the group is dropped.

A group can be split across samplers, and `SamplerPool.join` then merges its parts.
"""

from __future__ import annotations

import heapq
import logging
import math
import pickle
import time
from bisect import insort
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count, pairwise
from typing import Any, Literal

from quorum.configs.rollout_sections import RolloutSection
from quorum.configs.schema import DeadlineSection
from quorum.errors import (
    RolloutError,
    StaleSamplerError,
    first_line,
    join_names,
    kind_of,
    reason,
    translate,
)
from quorum.types import GroupRequest, RolloutMetadata
from quorum.utils.inbox import Inbox

from .cache_monitor import CacheMonitor
from .cost import spread_parts
from .engine import NO_VERSION
from .handle import ALIVE, MEAN_WEIGHT, SamplerHandle, SamplerState, Work, mean_length
from .packed_request import packed_request
from .supervisor import POLL_SECONDS, Placements, SamplerSupervisor

_LOG = logging.getLogger(__name__)
# Timeout for fetching a result with `ray.get` after `ray.wait` has already waited for that result.
_FETCH_SECONDS = 0.1
KILLED_ENGINE_SECONDS = 5.0
"""How long to wait after killing a sampler, so that its GPU memory is free before the learner uses the same GPU."""
SUSPECT_LOSSES = 2
"""After a request has been running in this many sampler failures, it is retried on an otherwise idle sampler.

Running the request alone shows whether it causes the failures. One failure is not enough evidence, because another
request on the same sampler may have caused it.
"""
QUARANTINING_LOSSES = 2
"""A request is dropped after it has crashed or hung this many samplers that were running nothing else.

There is one exception. If at least as many samplers failed without this request in the last hour, it may not be the
cause. It is then retried until it reaches MOST_LOSSES_ALONE.
"""
MOST_LOSSES_ALONE = 6
"""A request is always dropped after it has crashed or hung this many samplers that were running nothing else.

This limit applies even if samplers often fail for unrelated reasons.
"""
MAX_REFUSALS = 2
"""A generation request is dropped after samplers have rejected it with an error this many times."""
MAX_PART_SHARE = 0.25
"""A second wave of adaptive sampling is split if it exceeds this fraction of a sampler's mean remaining work."""
# The states of samplers that can take work now or will be able to soon.
_STAYING = (SamplerState.STARTING, *ALIVE)


@dataclass(frozen=True, slots=True)
class FinishedGroup:
    """The result of a request to generate a group, which is the set of completions for one prompt.

    `receipt` holds the completions' metadata. It is None if the request was dropped after repeated failures.
    """

    request: GroupRequest
    receipt: RolloutMetadata | None
    group_ref: Any = None
    """The Ray object reference to the generated completions (a `RolloutGroup`). The driver never fetches them."""


class Backlog:
    """A priority queue of generation requests that are waiting for a sampler.

    Requests for older policy versions come first. Within a version, the first waves of adaptive sampling come first.
    The other requests then keep the samplers busy while the first waves' answers are counted. A request that is retried
    keeps its original position.
    """

    def __init__(self, order: Literal["admitted", "longest_first"]) -> None:
        self._is_longest_first = order == "longest_first"
        self._heap: list[tuple[tuple[float, ...], Work]] = []
        self._numbers = count()
        # The mean completion length in tokens of each prompt's latest group, by prompt ID.
        self._lengths: dict[str, float] = {}
        self._mean: float | None = None

    def __len__(self) -> int:
        return len(self._heap)

    def add(self, request: GroupRequest) -> None:
        """Queue a new request, and estimate how many tokens it will take so that the pool can balance its load."""
        self.put(self.new_work(request))

    def new_work(self, request: GroupRequest) -> Work:
        """Create the queue entry for a request, without queuing it."""
        most = request.sampling.max_completion_tokens
        length = min(most, self._lengths.get(request.prompt.prompt_id, self._mean or most))
        expected = len(request.prompt.token_ids) + len(request.drawn) * length
        is_first_wave = request.indices is not None and 0 in request.indices
        place = -expected if self._is_longest_first else 0.0
        return Work(request, (request.required_version, not is_first_wave, place, next(self._numbers)), expected)

    def put(self, work: Work) -> None:
        """Queue `work` at the position `work.order`. Use this for retries and for the parts of a split request."""
        heapq.heappush(self._heap, (work.order, work))

    def first(self) -> Work:
        return self._heap[0][1]

    def pop(self) -> Work:
        return heapq.heappop(self._heap)[1]

    def waiting(self) -> list[int]:
        """Return the group IDs of the queued requests, in no particular order."""
        return [work.group_id for _, work in self._heap]

    def clear(self) -> None:
        self._heap.clear()

    def learn(self, request: GroupRequest, receipt: RolloutMetadata) -> None:
        """Update the expected length of future completions from `receipt`, the metadata of a finished request."""
        length = mean_length(receipt)
        self._mean = length if self._mean is None else (1 - MEAN_WEIGHT) * self._mean + MEAN_WEIGHT * length
        if self._is_longest_first:
            self._lengths[request.prompt.prompt_id] = length


class SamplerPool:
    """Distributes generation requests across the samplers (rollout workers) and collects the results.

    Each request asks for a group, which is the set of completions for one prompt. Queue requests with `submit`, then
    call `poll` to receive finished groups. A group's tokens do not depend on which sampler generates it or on how often
    it is retried.

    Call all methods from one thread. A slow sampler does not block dispatch to the others.
    """

    def __init__(
        self, placements: Placements, section: RolloutSection, deadlines: DeadlineSection, namespace: str | None = None
    ) -> None:
        """Create a pool without samplers. Use `start` to create a running one.

        Actors are registered under their sampler ID in the Ray `namespace`. If that is None, they are anonymous.
        """
        self._deadlines, self._most = deadlines, section.dispatch.max_completions_per_sampler
        self._splits_groups = section.dispatch.split_groups == "tail"
        self._spreads_groups = section.dispatch.split_groups == "spread"
        self._inbox = Inbox()
        self.supervisor = SamplerSupervisor(placements, section, deadlines, namespace, self._inbox, self._requeue_all)
        self._backlog = Backlog(section.dispatch.order)
        self.join: Callable[[Sequence[tuple[RolloutMetadata, Any]]], tuple[Any, Any]] | None = None
        """Merges a group's parts, as `WriteAheadLog.join` does. No group is split until this is set."""
        self._joining: set[Work] = set()
        # The parts that wait to be retried together, for each split group that has lost a sampler.
        self._held_parts: dict[Work, list[Work]] = {}
        self._num_calls = count()
        self._finished: list[FinishedGroup] = []
        self._waits_since = time.monotonic()
        self.cache = CacheMonitor()
        self.num_requeued = 0
        """The total number of times that a generation request was queued for a retry."""
        self.is_asleep = False
        """Whether colocated engines have freed their GPU memory for the learner."""
        # References to the samplers' latest `abandon` calls.
        self._abandoning: list[Any] = []
        self._num_cancelled = self._num_killed_before = 0

    @classmethod
    def start(
        cls,
        placements: Placements,
        *,
        num_samplers: int,
        section: RolloutSection,
        deadlines: DeadlineSection,
        namespace: str | None = None,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> SamplerPool:
        """Start `num_samplers` samplers in parallel and wait until all are ready, or until `is_cancelled()` is true.

        Raises:
            ResourceError: a sampler could not be scheduled or its engine did not start. All samplers are then killed.
        """
        pool = cls(placements, section, deadlines, namespace)
        try:
            for _ in range(num_samplers):
                pool.supervisor.add()
            pool.supervisor.await_started(is_cancelled)
        except BaseException:
            pool.supervisor.kill()
            raise
        return pool

    @property
    def samplers(self) -> list[SamplerHandle]:
        """The samplers in the pool, including those that are still starting or are about to be removed."""
        return self.supervisor.samplers

    @property
    def alive(self) -> list[SamplerHandle]:
        """The samplers that have started and are not leaving the pool."""
        return self.supervisor.in_state(*ALIVE)

    @property
    def num_ready(self) -> int:
        return len(self.supervisor.in_state(SamplerState.READY))

    @property
    def num_unfinished(self) -> int:
        return len(self._backlog) + len(self._joining) + sum(len(sampler.calls) for sampler in self.samplers)

    def submit(self, *requests: GroupRequest) -> None:
        """Queue generation requests. Each goes to the least loaded sampler as soon as one has capacity.

        Submit all of a training step's requests in one call. Otherwise the pool may spread the first few requests over
        all idle samplers, and leave none idle for the rest.
        """
        if self._spreads_groups and self.join is not None:
            self._queue_spread(requests)
        else:
            for request in requests:
                self._backlog.add(request)
        self._dispatch()

    def _queue_spread(self, requests: Sequence[GroupRequest]) -> None:
        """Queue the requests in parts, so that every sampler gets an equal share of their completions."""
        num_samplers = len(self.alive)
        for work in map(self._backlog.new_work, requests):
            num_parts = parts_for_spread(work, len(requests), num_samplers)
            for number, part in enumerate(parts_of(work, num_parts) if num_parts > 1 else [work]):
                part.order = (*work.order, -part.num_completions, number)  # Larger parts go to less loaded samplers.
                self._backlog.put(part)

    def submit_rest(self, first: FinishedGroup) -> None:
        """Queue the completions that the partial group `first` lacks. `poll` later returns the complete group."""
        assert first.receipt is not None
        whole = self._backlog.new_work(replace(first.request, indices=None))
        whole.parts, whole.num_parts_left = [(first.receipt, first.group_ref)], 1
        rest = tuple(index for index in whole.request.drawn if index not in first.request.drawn)
        part = self._backlog.new_work(replace(first.request, indices=rest))
        part.whole, part.max_parts = whole, len(rest) // len(first.request.drawn)
        self._backlog.put(part)
        self._dispatch()

    def poll(self, seconds: float) -> list[FinishedGroup]:
        """Send queued requests to samplers, check the samplers' health, and wait up to `seconds` for results.

        Returns:
            The finished groups (one prompt's completions each), in no particular order.

        Raises:
            RolloutError: fewer than rollout.min_samplers are left and no replacements are expected.
        """
        deadline = time.monotonic() + seconds
        self._inbox.process_replies(0.0)  # Process waiting replies first, so that no healthy sampler appears silent.
        while True:
            self.supervisor.check_health()
            self._dispatch()
            if self._finished:
                return self.take_finished()
            if self.supervisor.failure is not None:
                raise self.supervisor.failure
            left = deadline - time.monotonic()
            self._inbox.process_replies(max(0.0, min(left, POLL_SECONDS)))
            if left <= 0 and not self._finished:
                return []

    def take_finished(self) -> list[FinishedGroup]:
        """Return the results of the requests that have finished since the last call, without waiting."""
        self._inbox.process_replies(0.0)
        finished, self._finished = self._finished, []
        return finished

    def resize(self, num_samplers: int) -> None:
        """Grow or shrink the pool to `num_samplers`, without waiting.

        A sampler that is being removed finishes its running requests, or they are retried on another sampler.

        Raises:
            ResourceError: the pool cannot add another sampler.
        """
        while self.supervisor.num_wanted < num_samplers:
            self.supervisor.add()
        for sampler in self.supervisor.remove(self.supervisor.num_wanted - num_samplers):
            self._retire_if_idle(sampler)

    def retire_leaving(self) -> None:
        """Stop the samplers that are marked for removal now, and requeue their unfinished requests.

        Call this before a weight sync, because those samplers do not receive the new weights.
        """
        for sampler in self.supervisor.in_state(SamplerState.DRAINING):
            self.supervisor.retire(sampler)

    def mark_ready(self, sampler: SamplerHandle, version: int) -> None:
        """Record that a weight sync has given the sampler policy `version`, so that it can be sent requests."""
        sampler.version, sampler.failed_transfers = version, 0
        sampler.record_progress()
        if sampler.state is SamplerState.STALE:
            sampler.enter(SamplerState.READY)

    def mark_stale(self, sampler: SamplerHandle) -> None:
        """Record that a sampler's weights are unknown or outdated. It gets no work until the next weight sync."""
        sampler.version = NO_VERSION
        if sampler.state in ALIVE:
            sampler.enter(SamplerState.STALE)

    def finish_starting(self, check: Callable[[], None] = lambda: None) -> None:
        """Wait until no sampler is still starting. `check` is called regularly, and may raise to end the wait.

        When samplers share GPUs with the learner, call this before the learner uses the GPUs. A starting engine
        measures the free GPU memory, and cannot release its own memory until it has started.
        """
        while self.supervisor.num_starting and self.supervisor.failure is None:
            check()
            self.supervisor.check_health()
            self._inbox.process_replies(POLL_SECONDS)

    def cancel_starts(self) -> None:
        """Terminate the samplers that are still starting, so that a stopping run need not wait for them."""
        for sampler in self.supervisor.in_state(SamplerState.STARTING):
            self.supervisor.retire(sampler)
            self._num_cancelled += 1

    def sleep(self, check: Callable[[], None] = lambda: None) -> None:
        """Make the samplers free their GPU memory for the learner, which shares their GPUs.

        All requests must have finished or been abandoned. The method first waits for samplers that are still starting.
        During that wait it regularly calls `check`, which may raise to end the wait.

        To generate again, the samplers need `wake_up` and then a weight transfer.
        """
        import ray

        if self.is_asleep:
            return
        self.finish_starting(check)
        if self._abandoning:
            ray.wait(self._abandoning, num_returns=len(self._abandoning), timeout=self._deadlines.sync_seconds)
        self.is_asleep = True
        self._call_alive("sleep")
        num_killed = self.supervisor.num_lost + self._num_cancelled
        if num_killed > self._num_killed_before:
            self._num_killed_before = num_killed
            time.sleep(KILLED_ENGINE_SECONDS)

    def sleep_after_start(self) -> None:
        """Put newly started engines to sleep. Raise RolloutError if that fails because of their device."""
        usual = self.supervisor.escalates
        self.supervisor.escalates = lambda error: error.kind.is_device_failure  # A replacement would fail too.
        self.sleep()
        self.supervisor.escalates = usual
        if self.supervisor.failure is not None:
            raise self.supervisor.failure

    def wake_up(self) -> None:
        """Make sleeping engines allocate the memory for their weights again. They still need a weight transfer."""
        self.is_asleep = False
        self._call_alive("wake")

    def wake_caches(self) -> None:
        """Make woken engines allocate their KV cache, once the weight transfer has freed its buffers."""
        self._call_alive("wake_cache")

    def _call_alive(self, method: Literal["sleep", "wake", "wake_cache"]) -> None:
        """Call `method` on every started sampler, and replace the samplers that fail or time out.

        After `sleep` or `wake`, a sampler has no valid weights until the next weight transfer.
        """
        import ray

        calls = {sampler: getattr(sampler.actor, method).remote() for sampler in self.alive}
        if calls:
            ray.wait(list(calls.values()), num_returns=len(calls), timeout=self._deadlines.sync_seconds)
        for sampler, ref in calls.items():
            try:
                ray.get(ref, timeout=_FETCH_SECONDS)
            except (ray.exceptions.RayError, TimeoutError) as exc:
                why = f"its colocated engine failed to {method.removesuffix('_cache')}: {reason(exc)}"
                self.supervisor.handle_failure(sampler, why, kind_of(exc))
            else:
                if method != "wake_cache":
                    self.mark_stale(sampler)

    def abandon(self) -> None:
        """Discard all queued and running requests. Ask the samplers to abort, without waiting for them."""
        self._abandoning = [sampler.actor.abandon.remote() for sampler in self.samplers if sampler.info is not None]
        for sampler in self.samplers:
            sampler.take_all()
        self._forget()

    def profile(self, folder: str | None) -> None:
        """Start PyTorch profiles that the samplers will write to `folder`, or finish them if `folder` is None."""
        import ray

        try:
            ray.get([one.actor.profile.remote(folder) for one in self.alive], timeout=self._deadlines.sync_seconds)
        except (ray.exceptions.RayError, TimeoutError) as exc:
            _LOG.warning(f"A sampler's profile may be missing: {reason(exc)}")
        self.supervisor.reset_health_timers()  # Writing a profile blocks an engine.

    def take_idle_share(self) -> float:
        """Return the fraction of sampler time that was idle since the last call, and reset the counters."""
        now = time.monotonic()
        total, self._waits_since = (now - self._waits_since) * max(1, len(self.alive)), now
        busy = 0.0
        for sampler in self.samplers:
            sampler.count_busy()
            busy, sampler.busy_seconds = busy + sampler.busy_seconds, 0.0
        return min(1.0, max(0.0, 1 - busy / total)) if total > 0 else 0.0

    def describe(self) -> list[str]:
        """Return one status line per sampler, plus a line that lists the queued requests if there are any."""
        waiting = self._backlog.waiting()
        lines = [sampler.describe() for sampler in self.samplers]
        return lines + ([f"waiting for a sampler: groups {', '.join(map(str, waiting))}"] if waiting else [])

    def stop(self, timeout: float) -> None:
        """Stop all engines, waiting up to `timeout` seconds, then kill the actors. Repeated calls are safe."""
        import ray

        stops = [sampler.actor.stop.remote() for sampler in self.samplers if sampler.info is not None]
        if stops:
            ray.wait(stops, num_returns=len(stops), timeout=timeout)
        self._forget()
        self.supervisor.kill()

    def _forget(self) -> None:
        self._backlog.clear()
        self._joining.clear()
        self._held_parts.clear()
        self._finished.clear()

    # ---- Dispatch and retries

    def _dispatch(self) -> None:
        """Send queued requests to the least loaded samplers, until no sampler has capacity for the next request."""
        if not self._backlog:
            return
        # Every submission scans all samplers. Most of them are full, so the cheap test of their capacity comes first.
        with_room = [one for one in self.samplers if one.num_completions < self._most]
        free = sorted((one.load, one.slot, one) for one in with_room if one.state is SamplerState.READY)
        passed_over = []
        assigned: dict[SamplerHandle, list[int]] = {}
        while self._backlog:
            work = self._backlog.first()
            if (whole := work.whole) is not None and whole.is_given_up:
                self._backlog.pop()
                self._part_ended(whole)
            elif (num_parts := max(self._parts_for_idle(work), parts_for_balance(work, self.samplers))) > 1:
                for part in parts_of(self._backlog.pop(), num_parts):
                    self._backlog.put(part)
            elif (sampler := self._take_free_sampler(work, free)) is not None:
                call_id = next(self._num_calls)
                sampler.add(call_id, self._backlog.pop())
                assigned.setdefault(sampler, []).append(call_id)
                insort(free, (sampler.load, sampler.slot, sampler))
            elif work.refused_by:  # The sampler that rejected this group may have capacity for later ones.
                passed_over.append(self._backlog.pop())
            else:
                break
        for work in passed_over:
            self._backlog.put(work)
        self._send(assigned)

    def _take_free_sampler(self, work: Work, free: list[tuple[float, int, SamplerHandle]]) -> SamplerHandle | None:
        """Choose the least loaded sampler with capacity for the request `work`, or return None if there is none.

        `free` lists the candidates as sorted (load, slot, sampler) tuples. The chosen one is removed from it.

        A sampler that has already rejected this request is chosen only if no other sampler is running or starting.
        """
        passed = work.refused_by
        if passed and all(one in passed for one in self.supervisor.in_state(*_STAYING) if not one.is_unschedulable):
            passed = []
        for index, (_, _, sampler) in enumerate(free):
            if sampler not in passed and self._has_room(sampler, work):
                del free[index]
                return sampler
        return None

    def _has_room(self, sampler: SamplerHandle, work: Work) -> bool:
        request = work.request
        is_newer = request.allows_newer and sampler.version > request.required_version
        if sampler.version != request.required_version and not is_newer:
            return False
        if sampler.is_idle:
            return True
        running = next(iter(sampler.calls.values()))
        is_alone = max(work.losses, running.losses) >= SUSPECT_LOSSES
        return not is_alone and sampler.num_completions + work.num_completions <= self._most

    def _parts_for_idle(self, work: Work) -> int:
        """Return the number of idle samplers across which to split the completions of the request `work`.

        The idle samplers are divided evenly among the queued requests. For example, 8 idle samplers and 2 queued
        requests give 4. A result below 2 means no split.

        A request is never split twice, or after a sampler has failed while running it.
        """
        if not (self._splits_groups and self.join) or work.request.indices is not None or work.losses:
            return 1
        num_idle = sum(
            one.is_idle and self._has_room(one, work) for one in self.supervisor.in_state(SamplerState.READY)
        )
        return min(num_idle // len(self._backlog), work.num_completions)

    def _send(self, assigned: Mapping[SamplerHandle, Sequence[int]]) -> None:
        """Send each sampler its new requests, which `assigned` lists by call ID.

        One call starts all of a sampler's requests. The calls for their results follow once every sampler is busy.
        """
        packed: dict[SamplerHandle, dict[int, GroupRequest | bytes]] = {}
        for sampler, call_ids in assigned.items():
            packed[sampler] = {call_id: packed_request(sampler.calls[call_id].request) for call_id in call_ids}
            if len(call_ids) > 1:
                sampler.start_groups(packed[sampler])
        for sampler, requests in packed.items():
            for call_id, request in requests.items():
                started_as = call_id if len(requests) > 1 else None
                receipt_ref, sampler.calls[call_id].group_ref = sampler.generate(request, started_as)
                self._inbox.expect(receipt_ref, partial(self._returned, call_id, sampler))

    def _returned(self, number: int, sampler: SamplerHandle, packed: bytes | None, error: BaseException | None) -> None:
        if number not in sampler.calls:
            return  # The group has since been requeued or abandoned.
        if packed is None:
            assert error is not None
            self._failed(number, sampler, error)
            return
        work, receipt = sampler.take(number), pickle.loads(packed)
        sampler.note_finished(receipt)
        if receipt.cache_use is not None:
            self.cache.add(receipt.cache_use, sampler.settings.device)
        self._backlog.learn(work.request, receipt)
        if work.whole is not None:
            self._part_ended(work.whole, (receipt, work.group_ref))
        else:
            self._finished.append(FinishedGroup(work.request, receipt, work.group_ref))
        self._retire_if_idle(sampler)

    def _failed(self, number: int, sampler: SamplerHandle, error: BaseException) -> None:
        """Handle the `error` that the generation call with the ID `number` raised.

        - The sampler or its device crashed or hung: it is treated as failed, and all its requests are requeued.
        - The sampler had the wrong weights: the request is requeued, and the sampler waits for the next weight sync.
        - The sampler rejected the request: the request is retried, or dropped after repeated rejections.
        """
        who = f"sampler {sampler.sampler_id} with groups {sampler.group_ids()}"
        found = translate(error, who, RolloutError)
        is_healthy = type(found) in (StaleSamplerError, RolloutError) and not found.kind.is_device_failure
        if not is_healthy:
            self.supervisor.handle_failure(sampler, first_line(found), found.kind)
            return
        work = sampler.take(number)
        if isinstance(found, StaleSamplerError):
            self._backlog.put(work)
            self.mark_stale(sampler)
            self.supervisor.log_event(f"{str(found).rstrip('.')}. The weights will be sent again.")
        else:  # The sampler rejected this group and continues with its other groups.
            work.refused_by.append(sampler)
            self._requeue(work, str(found))
        self._retire_if_idle(sampler)

    def _requeue_all(self, sampler: SamplerHandle, is_lost: bool) -> str:
        works = sampler.take_all()
        for work in works:
            work.losses_alone += is_lost and len(works) == 1 and work.losses >= SUSPECT_LOSSES
            work.losses += is_lost
            self._requeue(work)
        return f"groups {join_names([str(work.group_id) for work in works])}" if works else ""

    def _requeue(self, work: Work, refusal: str = "") -> None:
        """Queue a failed request for a retry, or drop it if it has failed too often.

        If a sampler rejected the request, `refusal` is that sampler's error message.
        """
        why = quarantine_reason(work, self.supervisor.num_lost_last_hour)
        if why:
            self.supervisor.log_event(f"Group {work.group_id} is dropped (quarantined): {refusal or why}")
        if work.whole is not None and (why or work.whole.is_given_up):
            self._part_ended(work.whole)
        elif why:
            self._finished.append(FinishedGroup(work.request, None))
        else:
            self.num_requeued += 1
            work.request = replace(work.request, attempt=work.request.attempt + 1)
            if work.whole is None or not work.losses:
                self._backlog.put(work)
            elif work.whole in self._held_parts:
                self._held_parts[work.whole].append(work)
                self._retry_held_parts(work.whole)
            else:  # One failure says little about the group, so its first lost part is retried immediately.
                self._held_parts[work.whole] = []
                self._backlog.put(work)

    def _retry_held_parts(self, whole: Work) -> None:
        """Queue the lost parts of the split request `whole` as one request, once its other parts have ended.

        If the prompt itself crashes samplers, separate retries would crash one sampler per part each time.
        """
        held = self._held_parts.get(whole)
        if held and len(held) == whole.num_parts_left:
            self._backlog.put(merge_parts(held))
            whole.num_parts_left = 1
            held.clear()

    def _retire_if_idle(self, sampler: SamplerHandle) -> None:
        if sampler.state is SamplerState.DRAINING and sampler.is_idle:
            self.supervisor.retire(sampler)

    def _part_ended(self, whole: Work, part: tuple[RolloutMetadata, Any] | None = None) -> None:
        """Record that one part of the request `whole`, which was split across samplers, has finished or failed.

        `part` holds the metadata and the Ray reference to the completions, or is None after a permanent failure. After
        the last part, the results are merged. If any part failed, the whole request is dropped instead.
        """
        whole.num_parts_left -= 1
        if part is None:
            whole.is_given_up = True
        else:
            whole.parts.append(part)
        if whole.num_parts_left:
            self._retry_held_parts(whole)
            return
        self._held_parts.pop(whole, None)
        if whole.is_given_up:
            self._finished.append(FinishedGroup(whole.request, None))
            return
        self._joining.add(whole)
        assert self.join is not None
        receipt_ref, group_ref = self.join(whole.parts)
        whole.parts.clear()

        def joined(receipt: RolloutMetadata | None, error: BaseException | None) -> None:
            if whole not in self._joining:
                return  # The group has since been abandoned.
            self._joining.remove(whole)
            if error is None:
                self._finished.append(FinishedGroup(whole.request, receipt, group_ref))
                return
            self.supervisor.log_event(
                f"The parts of group {whole.group_id} could not be joined ({reason(error)}). Generating it again."
            )
            # Explicit indices prevent another split.
            whole.request = replace(whole.request, indices=whole.request.drawn)
            self._backlog.put(whole)

        self._inbox.expect(receipt_ref, joined)


def quarantine_reason(work: Work, num_lost: int) -> str:
    """Return the reason for dropping a failed generation request, or "" if it should be retried.

    `num_lost` is the total number of sampler failures in the last hour, from any cause.
    """
    alone, others = work.losses_alone, num_lost - work.losses
    if alone >= QUARANTINING_LOSSES and (alone > others or alone >= MOST_LOSSES_ALONE):
        return f"{work.losses} samplers failed while generating it, and {alone} of them were running no other group"
    if len(work.refused_by) >= MAX_REFUSALS:
        return f"{len(set(map(id, work.refused_by)))} samplers rejected it"
    return ""


# ---- Groups that are split across samplers


def parts_for_balance(work: Work, samplers: Sequence[SamplerHandle]) -> int:
    """Return into how many parts to split a second wave of adaptive sampling, so that `samplers` finish together.

    A second wave starts late. If it ran on one sampler, the others would often be idle until it ends. Each part costs
    another prefill of the prompt, so a wave is split only if it is large compared with the samplers' remaining work.
    """
    if work.max_parts < 2 or work.losses:
        return 1
    loads = [one.load for one in samplers if one.state is SamplerState.READY]
    if not loads:
        return 1
    mean_load = (sum(loads) + work.expected_tokens) / len(loads)
    return min(math.ceil(work.expected_tokens / (MAX_PART_SHARE * mean_load)), work.max_parts, len(loads))


def parts_for_spread(work: Work, num_groups: int, num_samplers: int) -> int:
    """Return into how many parts `split_groups: spread` splits `work`, one of `num_groups` that start together.

    Each part repeats the prefill. A long prompt with short completions is therefore split only to occupy all samplers.
    """
    request = work.request
    if request.voter is not None and request.vote_only:
        return 1  # A sampler can stop a decided vote only if it sees most of the group's completions.
    prompt_tokens = max(1, len(request.prompt.token_ids))
    group_tokens = work.expected_tokens - prompt_tokens
    return min(spread_parts(num_groups, num_samplers, group_tokens, prompt_tokens), work.num_completions)


def merge_parts(parts: Sequence[Work]) -> Work:
    """Combine parts of one group into one request. It keeps the failure counts of the part that failed least."""
    first = min(parts, key=lambda part: part.losses)
    request = replace(
        first.request,
        indices=tuple(sorted(index for part in parts for index in part.request.drawn)),
        vote_only=tuple(sorted(index for part in parts for index in part.request.vote_only)),
    )
    return replace(first, request=request, expected_tokens=sum(part.expected_tokens for part in parts))


def parts_of(whole: Work, num_parts: int) -> list[Work]:
    """Split a request into `num_parts` smaller ones, each for a nearly equal share of its completions.

    If the request is the second wave of a group, the new parts take its place in that group.
    """
    request, drawn, group = whole.request, whole.request.drawn, whole.whole or whole
    cuts = [len(drawn) * i // num_parts for i in range(num_parts + 1)]
    group.num_parts_left, works = num_parts, []
    for number, (begin, end) in enumerate(pairwise(cuts)):
        part = drawn[begin:end]
        vote_only = tuple(index for index in request.vote_only if index in part)
        tokens = whole.expected_tokens * len(part) / len(drawn)
        own = replace(request, indices=part, vote_only=vote_only)
        works.append(Work(own, (*whole.order, number), tokens, whole=group))
    return works
