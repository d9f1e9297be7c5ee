"""Supervises the samplers of a pool: it starts them, checks their health, replaces them and scales their number.

A busy sampler counts as healthy while it produces tokens. An idle sampler counts as healthy while its engine responds.

A failed sampler is replaced immediately. If its replacements keep failing, each further one starts after a longer
delay. The number of replacements per hour is limited.

Each sampler has a numbered position in the pool, called a slot. A slot holds the sampler's Ray resources, and a
replacement reuses them. A `Placements` object decides each slot's node and settings.
"""

from __future__ import annotations

import logging
import os
import statistics
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any, Protocol

from quorum.configs.rollout_sections import RestartSection, RolloutSection
from quorum.configs.schema import DeadlineSection
from quorum.errors import (
    KILLED_FOR_MEMORY,
    FailureKind,
    QuorumError,
    ResourceError,
    RolloutError,
    is_actor_death,
    kind_of,
    reason,
    translate,
    was_killed,
)
from quorum.utils.inbox import Inbox
from quorum.utils.worker_log import LOG_ONLY, Message, relay

from . import watchdog
from .engine import NO_VERSION, SamplerInfo, SamplerSettings
from .handle import ALIVE, SamplerHandle, SamplerState
from .sampler import START_PROBE, Sampler

_LOG = logging.getLogger(__name__)

HOUR_SECONDS = 3600.0
POLL_SECONDS = 0.25
"""The interval at which the supervisor checks the samplers' health and starts any replacements that are due."""
KEPT_EVENTS = 20
# Maximum number of concurrent calls to one sampler actor, including groups and health probes.
_MAX_CONCURRENCY = 10_000
# Removal priority by sampler state. When the pool shrinks, STARTING samplers go first and READY samplers last.
_LEAVING_ORDER = (SamplerState.STARTING, SamplerState.STALE, SamplerState.SUSPECT, SamplerState.READY)


def end(actor: Any, info: SamplerInfo | None) -> None:
    """Kill a sampler's Ray actor without waiting.

    The actor's process is also killed directly, because a frozen process does not react to `ray.kill`.
    """
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    ray.kill(actor)
    if info is None:
        return
    if info.node_id == ray.get_runtime_context().get_node_id():
        watchdog.stop(info.pid, info.started_at)
        return
    there = NodeAffinitySchedulingStrategy(node_id=info.node_id, soft=False)
    task = ray.remote(num_cpus=0, max_retries=0, scheduling_strategy=there)(watchdog.stop)
    task.remote(info.pid, info.started_at)


def count_last_hour(times: deque[float], now: float) -> int:
    """Drop the timestamps that are more than an hour old from `times`, and return how many remain."""
    while times and now - times[0] > HOUR_SECONDS:
        times.popleft()
    return len(times)


PROBES_PER_DEADLINE = 4
"""A busy sampler is asked for its progress at least this many times per `deadlines.rollout_seconds`."""
PROGRESS_SECONDS = 2.0
"""A busy sampler that has been silent for this long is asked for its token count, which the user sees as progress."""
PROGRESS_PROBES_PER_SECOND = 8
"""In a large pool, those requests are spaced out to this total rate."""
MIN_GROUPS_FOR_SPEED = 3
"""The number of requests that a sampler must finish before its speed is compared with that of other samplers."""
SLOW_RATIO = 3.0
"""A sampler is reported as slow if its time per token is more than this multiple of the median of all samplers."""


def stragglers(samplers: Iterable[SamplerHandle]) -> list[tuple[SamplerHandle, float]]:
    """Find the samplers that have become much slower than the others since the last call.

    Return a (sampler, slowdown) pair for each. The slowdown is the sampler's time per token divided by the median over
    all samplers. This function also updates the samplers' `is_slow` flags.
    """
    known = [sampler for sampler in samplers if sampler.num_finished >= MIN_GROUPS_FOR_SPEED]
    if len(known) < 2:
        return []
    median = statistics.median_low(sampler.seconds_per_token for sampler in known)
    found = []
    for sampler in known:
        is_slow = sampler.seconds_per_token > SLOW_RATIO * median > 0
        if is_slow and not sampler.is_slow:
            found.append((sampler, sampler.seconds_per_token / median))
        sampler.is_slow = is_slow
    return found


MAX_FAILED_STARTS = 3
"""A failed sampler is no longer replaced after this many of its replacements in a row have failed to start."""
MAX_UNPRODUCTIVE_SAMPLERS = 20
"""A sampler is no longer restarted after it has failed this many times in a row without finishing a request."""


class Restarts:
    """Decides whether and when a failed sampler is replaced, using an hourly limit and exponential backoff.

    The class reads no clock. Callers pass in the monotonic time in seconds.
    """

    def __init__(self, section: RestartSection) -> None:
        self._section = section
        self._times: deque[float] = deque()
        # For each slot (position in the pool), how many samplers in a row failed before finishing any group.
        self._num_unproductive: Counter[int] = Counter()
        self.failed_starts: Counter[int] = Counter()
        """For each slot (position in the pool), how many samplers in a row failed to start."""

    def due(self, slot: int, now: float, *, did_work: bool) -> float | str:
        """Record a sampler's failure, and return the monotonic time at which to start its replacement.

        If there will be no replacement, return the reason as a string instead.

        `slot` is the sampler's position in the pool. `did_work` says whether it had finished any request, in which case
        the replacement starts without a delay.
        """
        if self.failed_starts[slot] >= MAX_FAILED_STARTS:
            return f"{MAX_FAILED_STARTS} consecutive replacements failed to start"
        if count_last_hour(self._times, now) >= self._section.max_restarts:
            return (
                f"{self._section.max_restarts} samplers were replaced in the last hour (rollout.restart.max_restarts)"
            )
        self._num_unproductive[slot] = unproductive = 0 if did_work else self._num_unproductive[slot] + 1
        if unproductive >= MAX_UNPRODUCTIVE_SAMPLERS:
            return f"{MAX_UNPRODUCTIVE_SAMPLERS} consecutive samplers failed before finishing a group"
        self._times.append(now)
        if unproductive <= 1:
            return now
        wait = self._section.backoff_seconds * 2.0 ** (unproductive - 2)
        return now + min(wait, self._section.max_backoff_seconds)


def choose_to_remove(
    nodes: Mapping[SamplerHandle, str | None], count: int, in_other_use: Collection[str]
) -> list[SamplerHandle]:
    """Choose which samplers to remove when the pool shrinks, so that as many nodes as possible become empty.

    Samplers are chosen by these criteria, in order of importance:

    1. Samplers that are starting, lack the current weights or do not respond go before healthy ones.
    2. Samplers without a node go before samplers that have one.
    3. Samplers on nodes that can become empty go before samplers on nodes that have other work.
    4. Samplers on the node with the fewest samplers go first.
    5. The least loaded sampler goes first.

    Args:
        nodes: the ID of each candidate's node, or None if the candidate has no node yet.
        count: how many samplers to choose.
        in_other_use: IDs of nodes that would stay busy even without their samplers. Those samplers are chosen last.
    """
    by_node: defaultdict[str | None, list[SamplerHandle]] = defaultdict(list)
    for sampler, node_id in nodes.items():
        by_node[node_id].append(sampler)

    def priority(sampler: SamplerHandle) -> tuple[Any, ...]:
        node_id, state = nodes[sampler], _LEAVING_ORDER.index(sampler.state)
        return state, node_id is not None, node_id in in_other_use, len(by_node[node_id]), sampler.load, -sampler.slot

    chosen = []
    for _ in range(count):
        sampler = min((one for samplers in by_node.values() for one in samplers), key=priority)
        by_node[nodes[sampler]].remove(sampler)
        chosen.append(sampler)
    return chosen


class Placements(Protocol):
    """Tells a pool where its samplers run and with which settings.

    Each sampler occupies a slot, which is a numbered reservation of resources. When a sampler fails, its replacement
    reuses the slot.
    """

    needs_preparation: bool
    """Whether `prepare` must check a node and download the model to it before a sampler is added there mid-run."""

    def settings(self, slot: int, /) -> SamplerSettings:
        """Return the settings of the sampler at position `slot` in the pool. Each position has a unique sampler ID."""

    def options(self, slot: int) -> Mapping[str, Any]:
        """Return the Ray actor options for the sampler at position `slot` in the pool.

        The first call for a slot requests its resources from Ray, without waiting for them to become available.

        Raises:
            ResourceError: no sampler can be placed in this slot.
        """

    def release(self, slot: int) -> None:
        """Release the Ray resources that are reserved for the sampler at position `slot` in the pool."""

    def why_unplaced(self, slot: int) -> str:
        """Explain why sampler number `slot` has no node: return a message with the needed and free resources."""

    def prepare(self, slot: int) -> bool:
        """Make the node of the sampler at position `slot` ready, by checking the node and downloading the model to it.

        Call this repeatedly. It returns True once the check and the download have both finished.

        Raises:
            ResourceError: the sampler cannot start on this node.
        """

    def node_of(self, slot: int) -> str | None:
        """Return the ID of the node for the sampler at position `slot` in the pool, or None if it has no node yet."""

    def nodes_in_other_use(self) -> Collection[str]:
        """Return the IDs of the nodes that also run something other than this pool's samplers."""

    def draining_nodes(self) -> Collection[str]:
        """Return the IDs of nodes that are about to shut down, and whose samplers should be replaced now."""

    def inherit(self, slot: int, predecessor: int) -> None:
        """Give a replacement sampler the same device type and resources as the sampler that it replaces.

        `slot` is the replacement's position in the pool, and `predecessor` is the old sampler's position.
        """


class SamplerSupervisor:
    """Keeps a pool at its target number of healthy samplers.

    The supervisor reacts to failures, hangs, nodes that are about to shut down, and scaling requests. Only
    `await_started` blocks. The other methods send Ray calls and handle the replies later, through callbacks.

    A newly started sampler cannot generate until a weight sync has given it the current weights. The exception is a
    sampler whose weights never change, which can generate at once.
    """

    def __init__(
        self,
        placements: Placements,
        section: RolloutSection,
        deadlines: DeadlineSection,
        namespace: str | None,
        inbox: Inbox,
        give_back: Callable[[SamplerHandle, bool], str],
    ) -> None:
        """Create a supervisor that has no samplers yet.

        Samplers become named actors in the Ray `namespace`, unless it is None. Their replies arrive through `inbox`.

        When a sampler fails or is removed, the supervisor calls `give_back(sampler, has_failed)`. That callback must
        requeue the sampler's unfinished requests and return a description of them for the log.
        """
        self._placements, self._section, self._deadlines, self._namespace = placements, section, deadlines, namespace
        self._inbox, self._give_back = inbox, give_back
        self.samplers: list[SamplerHandle] = []
        """The samplers that have neither failed nor been removed from the pool."""
        self.history: deque[str] = deque(maxlen=KEPT_EVENTS)
        """The most recent log messages, which `quorum scale` and `quorum top` show."""
        self.failure: QuorumError | None = None
        """The error that prevents the pool from continuing, if there is one."""
        self.escalates: Callable[[QuorumError], bool] = lambda error: False
        """Says whether a sampler's error must stop the pool, so that the run can restart in safe mode."""
        self.num_lost = 0
        self._lost_at: deque[float] = deque()
        # By slot, the time at which the sampler was last killed for lack of memory.
        self._oom_killed_at: dict[int, float] = {}
        self._restarts = Restarts(section.restart)
        # By slot, the time at which to start the replacement of a failed sampler.
        self._due: dict[int, float] = {}
        # The removed samplers that are still shutting down, each with the time at which it will be killed.
        self._ending: dict[SamplerHandle, float] = {}
        # By slot, the number of samplers that have been started.
        self._num_starts: Counter[int] = Counter()
        # Maps the slot of a sampler on a draining node to its replacement's slot. The slots differ because the old
        # sampler keeps running while the replacement starts.
        self._replacement_slots: dict[int, int] = {}
        self._checked_at = 0.0
        # Whether the initial samplers have all started.
        self._is_up = False
        # The slot and the error of each failed initial sampler that `await_started` has not handled yet.
        self._failed_first_starts: list[tuple[int, ResourceError]] = []

    @property
    def num_wanted(self) -> int:
        """The target number of samplers: those that are running, starting or scheduled as replacements."""
        return len(self._staying()) + len(self._due)

    def _staying(self) -> list[SamplerHandle]:
        return [sampler for sampler in self.in_state(*_LEAVING_ORDER) if not sampler.is_evicted]

    @property
    def num_lost_last_hour(self) -> int:
        """Number of samplers that failed in the last hour."""
        return count_last_hour(self._lost_at, time.monotonic())

    @property
    def num_starting(self) -> int:
        """The number of samplers that are starting. Those for which Ray found no node in time are not counted."""
        return len(self.in_state(SamplerState.STARTING)) - self.num_unschedulable

    @property
    def num_unschedulable(self) -> int:
        """The number of samplers for which Ray has found no node within `deadlines.start_seconds`."""
        return sum(sampler.is_unschedulable for sampler in self.in_state(SamplerState.STARTING))

    def in_state(self, *states: SamplerState) -> list[SamplerHandle]:
        return [sampler for sampler in self.samplers if sampler.state in states]

    def add(self) -> None:
        """Start one additional sampler. Raise ResourceError if the pool cannot grow."""
        self._start(len(self._num_starts))

    def await_started(self, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        """Wait for the initial samplers, and replace those that are killed meanwhile.

        Raises:
            ResourceError: a sampler failed by itself, the start timeout expired, or `is_cancelled()` became true.
        """
        while (starting := self.in_state(SamplerState.STARTING)) or self._due:
            now = time.monotonic()
            for sampler in starting:
                self._probe_start(sampler, now)
            # The latest start or progress sets the deadline, so that a replacement has the full time.
            if starting and now >= max(sampler.since for sampler in starting) + self._deadlines.start_seconds:
                late = [self._timeout_error(sampler) for sampler in starting]
                kind = next((one.kind for one in late if one.kind.is_start_timeout), FailureKind.OTHER)
                raise ResourceError(" ".join(map(str, late))).of_kind(kind)
            self._inbox.process_replies(POLL_SECONDS)
            if is_cancelled():
                raise ResourceError("The start of the samplers was cancelled.")
            while self._failed_first_starts:
                self._replace_if_killed(*self._failed_first_starts.pop(0))
            self._start_replacements(time.monotonic())
        self._is_up = True

    def _replace_if_killed(self, slot: int, error: ResourceError) -> None:
        """Schedule a replacement for an initial sampler that was killed. Raise any other `error`, which would recur."""
        if error.kind is not FailureKind.KILLED:
            raise error
        self._count_loss()
        message = f"{str(error).rstrip('.')}; {self._schedule_replacement(slot, did_work=False)}"
        if slot not in self._due:
            raise ResourceError(f"{message}. Check what ends the process, such as a lack of memory on its node.")
        self._restarts.failed_starts[slot] += 1
        self.log_event(message)

    def _start_replacements(self, now: float) -> None:
        for slot in [slot for slot, when in self._due.items() if when <= now]:
            del self._due[slot]
            self._start(slot)

    def check_health(self) -> None:
        """Check the samplers for failures and hangs, and start any replacements that are due.

        Samplers on nodes that are about to shut down are replaced too. The call does nothing if the last check was less
        than `POLL_SECONDS` ago.
        """
        now = time.monotonic()
        if now - self._checked_at < POLL_SECONDS:
            return
        self._checked_at = now
        self._evict_from_draining_nodes()
        self._check_starts(now)
        self._start_replacements(now)
        for sampler in self.in_state(SamplerState.DRAINING):
            if now - sampler.since > self._deadlines.stop_seconds:
                self.retire(sampler)
        for sampler in [sampler for sampler, when in self._ending.items() if when <= now]:
            self._end(sampler)
        for sampler in self.in_state(*ALIVE, SamplerState.DRAINING):
            if not sampler.is_in_transfer:
                self._check_sampler(sampler, now)
        for sampler, ratio in stragglers(self.samplers):
            self.log_event(
                f"sampler {sampler.sampler_id} is slow: it takes {ratio:.1f} times the median time per token, so it "
                "gets less work"
            )

    def _evict_from_draining_nodes(self) -> None:
        """Start a replacement for each sampler whose node is about to shut down.

        The old sampler keeps generating until its replacement is ready. If no node has room for the replacement, the
        old sampler keeps generating until its node is gone.
        """
        if draining := self._placements.draining_nodes():
            for sampler in self._staying():
                if (node_id := self._placements.node_of(sampler.slot)) in draining:
                    sampler.is_evicted, slot = True, len(self._num_starts)
                    self._replacement_slots[sampler.slot] = slot
                    self._placements.inherit(slot, sampler.slot)
                    self._start(slot)
                    self.log_event(
                        f"Node {str(node_id)[:8]} is draining, so {self.samplers[-1].sampler_id} is starting on "
                        f"another node to replace {sampler.sampler_id}."
                    )
        for sampler in [one for one in self.samplers if one.is_evicted and not one.is_in_transfer]:
            is_covered = self._is_covered(sampler)
            if sampler.state is SamplerState.STARTING or (is_covered and sampler.is_idle):
                self.retire(sampler)
            elif is_covered and sampler.state is not SamplerState.DRAINING:
                sampler.enter(SamplerState.DRAINING)

    def _is_covered(self, evicted: SamplerHandle) -> bool:
        """Return whether the replacement for `evicted`, a sampler whose node is about to shut down, is ready.

        If the pool has shrunk and the replacement was removed, any ready sampler that stays in the pool counts.
        """
        slot = evicted.slot
        while slot in self._replacement_slots:  # The replacement's node may be draining too.
            slot = self._replacement_slots[slot]
        if slot in self._due:
            return False
        staying = self._staying()
        successors = [sampler for sampler in staying if sampler.slot == slot] or staying
        return any(sampler.state is SamplerState.READY for sampler in successors)

    def _prepare(self, sampler: SamplerHandle, now: float) -> None:
        """Start a sampler's engine if its node has passed the environment checks and downloaded the model.

        The time spent waiting for the node does not count toward the sampler's startup timeout.
        """
        sampler.since = now
        try:
            if self._placements.prepare(sampler.slot):
                self._start_engine(sampler)
        except ResourceError as error:
            self._start_failed(sampler, ResourceError(f"sampler {sampler.sampler_id} did not start, because {error}"))

    def _check_starts(self, now: float) -> None:
        """Check each starting sampler, and handle those that have exceeded `deadlines.start_seconds`.

        The timeout restarts when Ray places a sampler on a node, so that the engine has the full time to start.
        """
        for sampler in self.in_state(SamplerState.STARTING):
            if sampler.placed_ref is not None and _is_resolved(sampler.placed_ref):  # The engine gets a full timeout.
                sampler.placed_ref, sampler.is_unschedulable, sampler.since = None, False, now
            if sampler.placed_ref is None and sampler.is_preparing:
                self._prepare(sampler, now)
                continue
            self._probe_start(sampler, now)
            if now - sampler.since <= self._deadlines.start_seconds:
                continue
            if sampler.placed_ref is None or not self.in_state(*ALIVE):
                self._start_failed(sampler, self._timeout_error(sampler))
            else:  # A node may still join, and the other samplers work meanwhile.
                self.log_event(f"{self._timeout_error(sampler)} It keeps waiting for a node.")
                sampler.is_unschedulable, sampler.since = True, now

    def _probe_start(self, sampler: SamplerHandle, now: float) -> None:
        """Ask a slowly starting sampler whether it is still reading its model. If so, its timeout starts again."""
        interval = self._deadlines.start_seconds / PROBES_PER_DEADLINE
        if now - max(sampler.since, sampler.probed_at) < interval:
            return
        sampler.probed_at = now

        def answered(num_reads: int | None, _: BaseException | None) -> None:
            if sampler.state is SamplerState.STARTING and num_reads is not None and num_reads > sampler.num_reads:
                sampler.num_reads, sampler.since = num_reads, time.monotonic()

        self._inbox.expect(sampler.actor.count_reads.options(concurrency_group=START_PROBE).remote(), answered)

    def _check_sampler(self, sampler: SamplerHandle, now: float) -> None:
        """Send a health check if one is due, and mark a sampler that does not respond as suspect or failed.

        - A sampler whose process has died is detected when the next call to it fails. An idle sampler gets a health
          check every `deadlines.probe_seconds` for this purpose.
        - A busy sampler counts as failed after `deadlines.rollout_seconds` without producing a token. Time spent
          waiting for a tool does not count, because each call has its own timeout.
        - An idle sampler counts as failed after twice `deadlines.probe_seconds` without a reply.
        """
        is_busy, patience, limit = not sampler.is_idle, self._deadlines.probe_seconds, self._deadlines.rollout_seconds
        every = min(patience, limit / PROBES_PER_DEADLINE) if is_busy else patience
        interval = min(every, max(PROGRESS_SECONDS, len(self.samplers) / PROGRESS_PROBES_PER_SECOND))
        if not sampler.is_probed and now - max(sampler.probed_at, sampler.last_sign) > (interval if is_busy else every):
            self._probe(sampler, now)
        if sampler.is_probed and sampler.asked_since is None and now - sampler.last_sign > every:
            sampler.asked_since = now
        # The driver itself may have been stalled, so give a probe time to return before judging the silence.
        if sampler.asked_since is None or now - sampler.asked_since <= every:
            return
        silent = now - sampler.last_sign
        if not is_busy and silent > 2 * patience:
            self.handle_failure(
                sampler, f"it has not answered for {silent:.0f} s (deadlines.probe_seconds {patience:g})"
            )
        elif is_busy and silent > limit:
            is_unresponsive = sampler.is_probed and now - sampler.probed_at > every
            why = "the actor does not respond" if is_unresponsive else "the actor responds, so the engine hangs"
            hangs_on_gpu = not is_unresponsive and sampler.settings.device == "cuda"
            self.handle_failure(
                sampler,
                f"it has produced no token for {silent:.0f} s (deadlines.rollout_seconds {limit:g}) with groups "
                f"{sampler.group_ids()} running, and {why}",
                FailureKind.DEVICE if hangs_on_gpu else FailureKind.OTHER,
            )
        elif silent > (limit / 2 if is_busy else patience) and sampler.state is SamplerState.READY:
            sampler.enter(SamplerState.SUSPECT)

    def _probe(self, sampler: SamplerHandle, now: float) -> None:
        sampler.probed_at, sampler.is_probed = now, True
        actor, num_sent = sampler.actor, sampler.num_completions
        ref = actor.check.remote(self._deadlines.probe_seconds) if sampler.is_idle else actor.probe.remote()

        def answered(value: Any, error: BaseException | None) -> None:
            if sampler.probed_at != now:
                return  # The health timers were reset after this probe was sent.
            sampler.is_probed = False
            if value is not None:
                sampler.note_probe(value, num_sent)
            if error is not None:
                self.handle_failure(sampler, reason(error), kind_of(error))
            elif (
                value is None
                or sampler.is_idle
                or value.num_tool_calls
                or value.tokens_generated != sampler.tokens_seen
            ):
                sampler.tokens_seen = -1 if value is None else value.tokens_generated
                sampler.record_progress()

        self._inbox.expect(ref, answered)

    def log_event(self, event: str) -> None:
        """Log an event and keep it in `history`."""
        _LOG.info(event)
        self.history.append(event)

    def reset_health_timers(self) -> None:
        """Restart the timers that detect hung samplers. Call this after an expected pause, such as a weight sync."""
        for sampler in self.samplers:
            sampler.is_probed, sampler.asked_since = False, None
            sampler.probed_at = sampler.last_sign = time.monotonic()

    def handle_failure(self, sampler: SamplerHandle, reason: str, kind: FailureKind = FailureKind.OTHER) -> None:
        """Kill a failed sampler, requeue its requests and schedule a replacement. `reason` is logged.

        No replacement is scheduled for a sampler that was already being removed.
        """
        if sampler.state in (SamplerState.DEAD, SamplerState.RETIRED):
            return
        was_leaving, did_work = sampler.state is SamplerState.DRAINING or sampler.is_evicted, sampler.num_finished > 0
        self._kill_failed(sampler)
        self._count_loss()
        message = f"sampler {sampler.sampler_id} is lost: {reason.rstrip('.')}"
        if self._escalate(RolloutError(message).of_kind(kind)):
            self._give_back(sampler, False)
            return
        if groups := self._give_back(sampler, True):
            message += f"; {groups} were requeued"
        if was_leaving:
            self._placements.release(sampler.slot)
        else:
            message += f"; {self._schedule_replacement(sampler.slot, did_work)}"
        self.log_event(message)
        self._check_strength(sampler.slot, reason)

    def _escalate(self, error: QuorumError) -> bool:
        """Stop the pool with a sampler's `error` if a replacement is not enough. Return whether the pool stops."""
        if must_stop := self.escalates(error):
            self.failure = self.failure or error
        return must_stop

    def remove(self, count: int) -> list[SamplerHandle]:
        """Shrink the pool by `count` samplers, and return those that are now marked for removal.

        The marked samplers may first finish their running requests. If replacements for failed samplers are scheduled,
        those are cancelled first and count toward `count`.
        """
        for slot in sorted(self._due, reverse=True)[: max(0, count)]:
            del self._due[slot]
            self._placements.release(slot)
            count -= 1
        if count <= 0:
            return []
        nodes = {one: one.info.node_id if one.info else self._placements.node_of(one.slot) for one in self._staying()}
        leaving = choose_to_remove(nodes, count, self._placements.nodes_in_other_use())
        for sampler in leaving:
            sampler.enter(SamplerState.DRAINING)
        return leaving

    def retire(self, sampler: SamplerHandle) -> None:
        """Remove a sampler from the pool cleanly: requeue its unfinished requests and ask its engine to stop."""
        self._give_back(sampler, False)
        sampler.enter(SamplerState.RETIRED)
        self.samplers.remove(sampler)
        self.log_event(f"sampler {sampler.sampler_id} has left")
        self._ending[sampler] = time.monotonic() + self._deadlines.stop_seconds
        if sampler.info is None:
            self._end(sampler)
        else:
            self._inbox.expect(sampler.actor.stop.remote(), lambda _, error: self._end(sampler))

    def _end(self, sampler: SamplerHandle) -> None:
        """Kill a removed sampler whose shutdown has finished or timed out, and then release its Ray resources.

        The resources are not released sooner, because Ray would then kill the actor before its engine had cleaned up.
        """
        if self._ending.pop(sampler, None) is not None:
            end(sampler.actor, sampler.info)
            self._placements.release(sampler.slot)

    def kill(self) -> None:
        """Kill all samplers immediately."""
        for sampler in [*self.samplers, *self._ending]:
            end(sampler.actor, sampler.info)
        self.samplers.clear()
        self._ending.clear()
        self._due.clear()

    def _kill_failed(self, sampler: SamplerHandle) -> None:
        sampler.enter(SamplerState.DEAD)
        self.samplers.remove(sampler)
        end(sampler.actor, sampler.info)

    def _count_loss(self) -> None:
        self.num_lost += 1
        self._lost_at.append(time.monotonic())

    def _start(self, slot: int) -> None:
        """Create the actor of the sampler at position `slot` in the pool, without waiting for it.

        The sampler's engine normally starts at once. If the node still has to pass the environment checks and download
        the model, the engine starts later.
        """
        import ray

        options, settings = self._placements.options(slot), self._placements.settings(slot)
        name = settings.sampler_id + (f".{self._num_starts[slot]}" if self._num_starts[slot] else "")
        self._num_starts[slot] += 1
        driver = ray.get_runtime_context().get_node_id(), os.getpid()
        settings = replace(settings, sampler_id=name, driver=driver)
        named = {} if self._namespace is None else {"name": name, "namespace": self._namespace}
        remote = ray.remote(concurrency_groups={START_PROBE: 1})(Sampler).options(
            max_concurrency=_MAX_CONCURRENCY, max_restarts=0, max_task_retries=0, **named, **options
        )
        actor = remote.remote(settings)
        sampler = SamplerHandle(slot, settings, actor, placed_ref=actor.__ray_ready__.remote())
        self.samplers.append(sampler)
        sampler.is_preparing = self._is_up and self._placements.needs_preparation
        if not sampler.is_preparing:
            self._start_engine(sampler)

    def _start_engine(self, sampler: SamplerHandle) -> None:
        sampler.is_preparing = False
        self._inbox.expect(sampler.actor.start.remote(), lambda info, error: self._started(sampler, info, error))

    def _started(self, sampler: SamplerHandle, info: SamplerInfo | None, error: BaseException | None) -> None:
        if sampler.state is not SamplerState.STARTING:
            return  # The sampler was removed while it was starting.
        if error is not None:
            why = str(translate(error, f"sampler {sampler.sampler_id}, while starting,", ResourceError))
            kind = FailureKind.KILLED if was_killed(error) else kind_of(error)
            self._start_failed(sampler, ResourceError(why).of_kind(kind), is_actor_gone=is_actor_death(error))
            return
        self._relay_messages(sampler)
        if info is not None and info.backends:
            backends = "; ".join(f"{kind}: {name}" for kind, name in info.backends.items())
            _LOG.info(f"Sampler {sampler.sampler_id} uses these back ends. {backends}", extra=LOG_ONLY)
        sampler.info, sampler.version = info, sampler.settings.initial_version
        sampler.enter(SamplerState.STALE if sampler.version == NO_VERSION else SamplerState.READY)
        sampler.record_progress()
        self._restarts.failed_starts[sampler.slot] = 0
        if sampler.version == NO_VERSION and sampler.slot in self._replacement_slots.values():
            self.log_event(f"The replacement {sampler.sampler_id} has started and is waiting for the current weights.")

    def _relay_messages(self, sampler: SamplerHandle) -> None:
        """Log the sampler's messages in the driver as they arrive, until the sampler ends."""

        def arrived(messages: list[Message] | None, _: BaseException | None) -> None:
            if messages is not None:
                relay(f"sampler {sampler.sampler_id}", messages)
                self._relay_messages(sampler)

        self._inbox.expect(sampler.actor.next_messages.remote(), arrived)

    def _start_failed(self, sampler: SamplerHandle, error: ResourceError, *, is_actor_gone: bool = False) -> None:
        self._kill_failed(sampler)
        if not self._is_up:
            self._failed_first_starts.append((sampler.slot, error))
            return
        why = str(error)
        if self._escalate(RolloutError(why).of_kind(error.kind)):
            return
        if is_actor_gone:
            self._count_loss()  # An external kill does not count against the slot.
        else:
            self._restarts.failed_starts[sampler.slot] += 1
        self.log_event(f"{why.rstrip('.')}; {self._schedule_replacement(sampler.slot, did_work=False)}")
        self._check_strength(sampler.slot, why)

    def _timeout_error(self, sampler: SamplerHandle) -> ResourceError:
        """Return the error for a sampler that did not start within the timeout."""
        seconds, name = self._deadlines.start_seconds, sampler.sampler_id
        if sampler.placed_ref is None or _is_resolved(sampler.placed_ref):
            return ResourceError(
                f"sampler {name}: its engine was not ready within {seconds:g} s of its last progress "
                "(deadlines.start_seconds). Raise that timeout if the engine needs longer to compile or warm up."
            ).of_kind(FailureKind.start_timeout(sampler.settings.device))
        return ResourceError(
            f"sampler {name} could not be placed within {seconds:g} s: {self._placements.why_unplaced(sampler.slot)}. "
            "Free resources or lower rollout.num_samplers."
        )

    def _schedule_replacement(self, slot: int, did_work: bool) -> str:
        """Schedule a failed sampler's replacement if the restart limits allow it. Return the outcome as log text.

        `slot` is the sampler's position in the pool, and `did_work` says whether it had finished any request.
        """
        now = time.monotonic()
        when = self._restarts.due(slot, now, did_work=did_work)
        if isinstance(when, str):
            self._placements.release(slot)
            return f"it is not replaced: {when}"
        self._due[slot] = when
        return "another takes its place" + (f" in {when - now:.0f} s" if when - now >= 1 else "")

    def _check_strength(self, slot: int, reason: str) -> None:
        """After a sampler has failed, set `self.failure` if the run cannot continue.

        The run cannot continue in two cases:

        - Fewer than `rollout.min_samplers` samplers remain, counting planned replacements.
        - Two samplers at the same position in the pool (`slot`) were killed for lack of memory within one hour.
        """
        if KILLED_FOR_MEMORY in reason:
            now = time.monotonic()
            before, self._oom_killed_at[slot] = self._oom_killed_at.get(slot), now
            if before is not None and now - before < HOUR_SECONDS:
                self.failure = RolloutError(
                    "A sampler and its replacement died of the same cause: their node ran out of memory. Add memory, "
                    "or lower rollout.num_samplers, cluster.kv_cache_gib or learner.num_ranks. "
                    f"The last failure was: {reason}"
                )
                return
        if self.num_wanted < self._section.min_samplers:
            self.failure = self.failure or RolloutError(
                f"{self.num_wanted} samplers are left, but rollout.min_samplers is {self._section.min_samplers}, and "
                f"no replacement will start. Fix the cause and resume the run. The last failure was: {reason}"
            )


def _is_resolved(ref: Any) -> bool:
    import ray

    return bool(ray.wait([ref], timeout=0)[0])
