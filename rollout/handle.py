"""The driver's record of one sampler: its state, the requests that it is running and when it last made progress."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from quorum.errors import join_names
from quorum.types import GroupRequest, RolloutMetadata

from .cost import RequestTiming
from .engine import NO_VERSION, EngineProbe, SamplerInfo, SamplerSettings


class SamplerState(StrEnum):
    """The state of a sampler, as the driver sees it.

    - STARTING: its engine has not started yet.
    - STALE: it lacks the current weights, and needs a weight sync to become READY.
    - READY: it can generate.
    - SUSPECT: it has been silent for a while. It becomes READY again when it responds.
    - DEAD: it has failed.
    - DRAINING: it is leaving the pool. It finishes its groups and gets no new ones.
    - RETIRED: it has left the pool in an orderly way.
    """

    STARTING = "starting"
    STALE = "stale"
    READY = "ready"
    SUSPECT = "suspect"
    DRAINING = "draining"
    DEAD = "dead"
    RETIRED = "retired"


MEAN_WEIGHT = 0.1
"""The weight of the newest value in the exponential moving averages of completion length and sampler speed."""
MAX_TIMINGS = 256
"""The number of finished requests whose timings are kept for each sampler."""
RATE_PROBES = 16
"""The number of recent health checks over which a sampler's throughput is measured."""
ALIVE = (SamplerState.STALE, SamplerState.READY, SamplerState.SUSPECT)
"""The states of a sampler that has finished starting, has not failed and is not being removed from the pool."""


def mean_length(receipt: RolloutMetadata) -> float:
    """Return the mean length in tokens of one prompt's completions, given their metadata."""
    return receipt.num_tokens / max(1, sum(receipt.finish_counts.values()))


@dataclass(slots=True, eq=False)
class Work:
    """The sampler pool's record of one queued or running request to generate completions for a prompt.

    The completions of one prompt are called a group. The pool may split a group into parts for several samplers, and
    each part then has its own record.
    """

    request: GroupRequest
    order: tuple[float, ...]
    """The sort key in the pool's queue. The request with the lowest key is sent first, and no two keys are equal."""
    expected_tokens: float = 0.0
    group_ref: Any = None
    """The Ray object reference to the generated completions. None until the request is sent to a sampler."""
    losses: int = 0
    """Number of samplers that crashed or hung while they were generating this request."""
    losses_alone: int = 0
    """Number of samplers that crashed or hung while this request was the only one that they were generating."""
    refused_by: list[SamplerHandle] = field(default_factory=list)
    """The samplers that rejected this request with an error but did not crash.

    A sampler appears twice if the request was retried on it because no other sampler was available.
    """
    whole: Work | None = None
    """The original request, if this one is a part that was split off to run on a separate sampler. Otherwise None."""
    num_parts_left: int = 0
    """The number of unfinished parts, if this request was split across several samplers."""
    parts: list[tuple[RolloutMetadata, Any]] = field(default_factory=list)
    """The results of the finished parts, if this request was split across several samplers.

    Each result is a pair of the metadata and the Ray reference to the completions.
    """
    max_parts: int = 1
    """The most parts into which this request may be split, if it is a second wave of adaptive sampling. Otherwise 1."""
    is_given_up: bool = False
    """Whether this request is dropped because it was split across samplers and one part failed permanently."""

    @property
    def group_id(self) -> int:
        return self.request.key.group_id

    @property
    def num_completions(self) -> int:
        return len(self.request.drawn)


@dataclass(slots=True, eq=False)
class SamplerHandle:
    """The driver's record of one sampler actor. The replacement of a failed sampler gets a new record."""

    slot: int
    settings: SamplerSettings
    actor: Any
    state: SamplerState = SamplerState.STARTING
    since: float = field(default_factory=time.monotonic)
    """The monotonic time at which the sampler entered its current state. The startup timeout counts from this time."""
    info: SamplerInfo | None = None
    """The sampler's node and process. None until its engine has started."""
    version: int = NO_VERSION
    """The policy version that the sampler holds."""
    calls: dict[int, Work] = field(default_factory=dict)
    """The requests that this sampler is working on, by call ID."""
    load: float = 0.0
    """The estimated total number of tokens in the requests that this sampler is generating."""
    num_completions: int = 0
    """The total number of completions in the requests that this sampler is generating."""
    num_completed: int = 0
    """How many of those completions had already ended at the last health check."""
    num_tokens: int = 0
    """The number of tokens that the sampler is known to have generated, including those of running requests."""
    last_token_at: float = 0.0
    """The monotonic time at which the driver last learned of new tokens."""
    is_in_transfer: bool = False
    """Whether the sampler is receiving weights. Health checks pause meanwhile, as the transfer has its own timeout."""
    failed_transfers: int = 0
    """Number of consecutive failed weight transfers."""
    num_finished: int = 0
    seconds_per_token: float = 0.0
    """The sampler's generation time per token, as a moving average over its finished requests.

    Each request contributes its duration divided by the mean length of its completions.
    """
    is_slow: bool = False
    """Whether the sampler is currently much slower than the others. The flag prevents repeated log messages."""
    placed_ref: Any = None
    """A Ray reference that resolves once Ray has started the sampler's process on a node.

    The driver sets this field to None when it sees that the reference has resolved.
    """
    is_unschedulable: bool = False
    """Whether Ray has found no node for this sampler within `deadlines.start_seconds`. The sampler keeps waiting."""
    is_preparing: bool = False
    """Whether the sampler is waiting for its node to pass the environment checks and download the model."""
    is_evicted: bool = False
    """Whether this sampler is being replaced because its node is about to shut down."""
    last_sign: float = 0.0
    """The monotonic time of the sampler's last sign of life: generation progress if busy, or any reply if idle."""
    tokens_seen: int = -1
    num_reads: int = 0
    """The highest value that `Sampler.count_reads` has returned during the start."""
    probed_at: float = 0.0
    is_probed: bool = False
    """Whether a health check has been sent to the sampler and has not been answered yet."""
    asked_since: float | None = None
    """The monotonic time at which the driver began checking on a silent sampler.

    A health check after a long silence sets it. Progress, or a reply from an idle sampler, resets it to None.
    """
    busy_seconds: float = 0.0
    """The total time that the sampler has spent generating. Call `count_busy` to bring the value up to date."""
    counted_at: float = 0.0
    # The timings of the latest finished requests, each with the monotonic time of its arrival at the driver.
    _timings: deque[tuple[float, RequestTiming]] = field(default_factory=lambda: deque(maxlen=MAX_TIMINGS))
    # The engine's token count at the last health check, and the total tokens of the finished requests.
    _probed_tokens: int = 0
    _returned_tokens: int = 0
    # Recent values of `num_tokens` since the sampler was last idle, as (monotonic time, count).
    _token_counts: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=RATE_PROBES))
    # The actor's generation method with its Ray call options, cached after the first call.
    _generate: Any = None

    @property
    def sampler_id(self) -> str:
        return self.settings.sampler_id

    @property
    def num_workers(self) -> int:
        """The number of tensor-parallel worker processes in the sampler's engine."""
        return self.settings.tensor_parallel_size

    @property
    def is_idle(self) -> bool:
        return not self.calls

    @property
    def start_phase(self) -> str:
        """The work that remains before the sampler can generate, as a phrase for messages. Empty if there is none."""
        if self.state is SamplerState.STALE:
            return "receiving the weights" if self.is_in_transfer else "waiting for the weights"
        if self.state is not SamplerState.STARTING:
            return ""
        if self.placed_ref is not None:
            return "no node has room for it" if self.is_unschedulable else "waiting for a node to start its process"
        return "checking its node and downloading the model" if self.is_preparing else "starting its engine"

    def tokens_per_second(self) -> float | None:
        """Return the sampler's recent throughput, or None if it is idle or has not reported a token yet."""
        if self.is_idle:
            return None
        began, before = self._token_counts[0]
        return (self.num_tokens - before) / (time.monotonic() - began) if self.num_tokens > before else None

    def enter(self, state: SamplerState) -> None:
        self.state, self.since = state, time.monotonic()

    def record_progress(self) -> None:
        """Record that the sampler made progress or replied, so that it is no longer suspected of hanging."""
        self.last_sign, self.asked_since, self.is_probed = time.monotonic(), None, False
        if self.state is SamplerState.SUSPECT:
            self.enter(SamplerState.READY)

    def start_groups(self, requests: Mapping[int, GroupRequest | bytes]) -> None:
        """Have the sampler start several packed requests. Call `generate` for each one afterwards, with its call ID."""
        self.actor.start_groups.remote(requests)

    def generate(self, request: GroupRequest | bytes, call_id: int | None) -> tuple[Any, Any]:
        """Send a packed generation request to the sampler without waiting.

        Return two Ray object references: one to the pickled `RolloutMetadata`, and one to the completions.
        """
        if self._generate is None:  # Building the options takes as long as sending a call.
            self._generate = self.actor.generate.options(num_returns=2, enable_task_events=False)
        receipt_ref, group_ref = self._generate.remote(request, call_id)
        return receipt_ref, group_ref

    def add(self, number: int, work: Work) -> None:
        """Record that this sampler has been sent the request `work`, under the call ID `number`."""
        self.count_busy()
        if not self.calls:
            self.record_progress()
            self._token_counts.clear()
            self._token_counts.append((time.monotonic(), self.num_tokens))
        self.calls[number] = work
        self.load += work.expected_tokens
        self.num_completions += work.num_completions

    def take(self, number: int) -> Work:
        """Remove the request with the call ID `number` from this sampler's running requests, and return it."""
        self.count_busy()
        work = self.calls.pop(number)
        self.load = self.load - work.expected_tokens if self.calls else 0.0
        self.num_completions -= work.num_completions
        self.num_completed = max(0, self.num_completed - work.num_completions)
        return work

    def take_all(self) -> list[Work]:
        """Remove and return all requests that this sampler is generating."""
        return [self.take(number) for number in list(self.calls)]

    def count_busy(self) -> None:
        """Bring `busy_seconds`, the total time that the sampler has spent generating, up to date.

        Call this before reading `busy_seconds`, and before adding or removing a request.
        """
        now = time.monotonic()
        if self.calls:
            self.busy_seconds += now - self.counted_at
        self.counted_at = now

    def note_probe(self, probe: EngineProbe, num_sent: int) -> None:
        """Record the engine's counters. `num_sent` is the value of `num_completions` when they were requested."""
        if probe.tokens_generated == self._probed_tokens:
            return
        self.last_token_at = time.monotonic()
        if probe.num_running:  # Otherwise, the requests may not have reached the engine yet.
            unfinished = probe.num_running + probe.num_tool_calls
            self.num_completed = max(0, min(num_sent, self.num_completions) - unfinished)
        self._probed_tokens = probe.tokens_generated
        self.num_tokens = max(self.num_tokens, probe.tokens_generated)
        self._token_counts.append((self.last_token_at, self.num_tokens))

    def note_finished(self, receipt: RolloutMetadata) -> None:
        """Record that the sampler finished a request, and update its speed estimate from the metadata in `receipt`."""
        self.num_finished += 1
        self.last_token_at = time.monotonic()
        self._returned_tokens += receipt.num_tokens
        self.num_tokens = max(self.num_tokens, self._returned_tokens)
        speed = receipt.seconds / max(1.0, mean_length(receipt))
        share = 1 / min(self.num_finished, 1 / MEAN_WEIGHT)
        self.seconds_per_token += share * (speed - self.seconds_per_token)
        self.record_progress()
        if any(receipt.lengths) and receipt.seconds > 0:
            tokens = max(receipt.num_engine_tokens, receipt.num_tokens)
            self._timings.append((self.last_sign, RequestTiming(max(receipt.lengths), tokens, receipt.seconds)))

    def take_timings(self, since: float) -> list[RequestTiming]:
        """Return the timings of the requests that finished after the monotonic time `since`, and forget all."""
        timings = [timing for at, timing in self._timings if at >= since]
        self._timings.clear()
        return timings

    def group_ids(self) -> str:
        """Return the group IDs of the sampler's running requests as text for the log. A long list is shortened."""
        return join_names([str(work.group_id) for work in self.calls.values()]) or "none"

    def describe(self) -> str:
        """Return a one-line status for the user."""
        pid = f" (pid {self.info.pid})" if self.info is not None else ""
        doing = f"{self.sampler_id}{pid}: {self.state}, groups {self.group_ids()}"
        return doing + (f", last progress {time.monotonic() - self.last_sign:.0f} s ago" if self.calls else "")
