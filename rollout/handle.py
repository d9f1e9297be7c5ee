"""The driver's record of one sampler: its state, its running groups and its last sign of progress."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from quorum.errors import join_names
from quorum.types import GroupRequest, RolloutMetadata, packed_request

from .engine import NO_VERSION, SamplerInfo, SamplerSettings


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
"""Weight of the newest finished group in the moving averages of completion length and sampler speed."""
ALIVE = (SamplerState.STALE, SamplerState.READY, SamplerState.SUSPECT)
"""The states of samplers that have started and are not leaving."""


def mean_length(receipt: RolloutMetadata) -> float:
    """Return the mean length of a group's completions, in tokens."""
    return receipt.num_tokens / max(1, sum(receipt.finish_counts.values()))


@dataclass(slots=True, eq=False)
class Work:
    """A request to generate a group of completions, or a part of a group, while it is queued or running in the pool."""

    request: GroupRequest
    order: tuple[float, ...]
    """The sort key in the pool's queue. The request with the lowest key is sent first, and no two keys are equal."""
    expected_tokens: float = 0.0
    group_ref: Any = None
    """The Ray reference to the generated group. None until the request is sent to a sampler."""
    losses: int = 0
    """Number of samplers that crashed or hung while they were generating this request."""
    losses_alone: int = 0
    """Number of samplers that crashed or hung while this request was the only one that they were generating."""
    refused_by: list[SamplerHandle] = field(default_factory=list)
    """The samplers that rejected this request with an error but did not crash.

    A sampler appears twice if the request was retried on it because no other sampler was available.
    """
    whole: Work | None = None
    """If this request is one part of a group that was split across samplers, the request for the whole group."""
    num_parts_left: int = 0
    """If this group was split across samplers, the number of its parts that have not finished."""
    parts: list[tuple[RolloutMetadata, Any]] = field(default_factory=list)
    """If this group was split across samplers, the metadata and Ray reference of each part that has finished."""
    is_given_up: bool = False
    """Whether this group was split across samplers and one part failed for good, which drops the whole group."""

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
    """The requests that this sampler is generating, keyed by the number that the pool gave to each call."""
    load: float = 0.0
    """The estimated total number of tokens in the requests that this sampler is generating."""
    num_completions: int = 0
    """The total number of completions in the requests that this sampler is generating."""
    is_in_transfer: bool = False
    """Whether the sampler is receiving weights. It gets no health checks then, as the transfer has its own timeout."""
    failed_transfers: int = 0
    """Number of consecutive failed weight transfers."""
    num_finished: int = 0
    seconds_per_token: float = 0.0
    """The seconds that the sampler needs per token, as a moving average over its finished groups.

    Each group contributes its generation time divided by its mean completion length.
    """
    is_slow: bool = False
    """Whether the sampler is currently much slower than the others. The flag prevents repeated log messages."""
    placed_ref: Any = None
    """A Ray reference that resolves once Ray has started the sampler's process on a node.

    The driver sets this field to None when it sees that the reference has resolved.
    """
    is_unschedulable: bool = False
    """Whether the sampler is still waiting for a node with room after more than `deadlines.start_seconds`."""
    is_preparing: bool = False
    """Whether the sampler is waiting for its node to pass the environment checks and download the model."""
    is_evicted: bool = False
    """Whether this sampler is being replaced because its node is about to shut down."""
    last_sign: float = 0.0
    """The monotonic time of the sampler's last sign of life: generation progress if busy, or any reply if idle."""
    tokens_seen: int = -1
    probed_at: float = 0.0
    is_probed: bool = False
    """Whether the sampler has yet to answer the health check that was sent at `probed_at`."""
    asked_since: float | None = None
    """The monotonic time of the first health check since the sampler last replied or made progress.

    None if no health check has been sent since then.
    """
    busy_seconds: float = 0.0
    """The total time that the sampler has spent generating. Call `count_busy` to bring the value up to date."""
    counted_at: float = 0.0
    _generate: Any = None
    """The actor's generation method with its Ray call options, cached after the first call."""

    @property
    def sampler_id(self) -> str:
        return self.settings.sampler_id

    @property
    def num_workers(self) -> int:
        """Number of tensor-parallel workers. Each one receives weight transfers."""
        return self.settings.tensor_parallel_size

    @property
    def is_idle(self) -> bool:
        return not self.calls

    def enter(self, state: SamplerState) -> None:
        self.state, self.since = state, time.monotonic()

    def record_progress(self) -> None:
        """Record that the sampler made progress or replied, so that it is no longer suspected of hanging."""
        self.last_sign, self.asked_since, self.is_probed = time.monotonic(), None, False
        if self.state is SamplerState.SUSPECT:
            self.enter(SamplerState.READY)

    def generate(self, request: GroupRequest) -> tuple[Any, Any]:
        """Ask the sampler to generate a group. Return Ray references to its pickled metadata and to the group."""
        if self._generate is None:  # Building the options takes as long as sending a call.
            self._generate = self.actor.generate.options(num_returns=2, enable_task_events=False)
        # Pass the references as top-level arguments. Nested inside the request, they cost three times as much.
        receipt_ref, group_ref = self._generate.remote(packed_request(request), *request.past)
        return receipt_ref, group_ref

    def add(self, number: int, work: Work) -> None:
        """Record that this sampler has started generating the request `work`. `number` identifies the call."""
        self.count_busy()
        if not self.calls:
            self.record_progress()
        self.calls[number] = work
        self.load += work.expected_tokens
        self.num_completions += work.num_completions

    def take(self, number: int) -> Work:
        """Remove a request from this sampler's running requests and return it. `number` is the ID given to `add`."""
        self.count_busy()
        work = self.calls.pop(number)
        self.load = self.load - work.expected_tokens if self.calls else 0.0
        self.num_completions -= work.num_completions
        return work

    def take_all(self) -> list[Work]:
        """Remove and return all requests that this sampler is generating."""
        return [self.take(number) for number in list(self.calls)]

    def count_busy(self) -> None:
        """Add the time since the last call to `busy_seconds` if the sampler is generating.

        Call this before reading `busy_seconds`, and before adding or removing a request.
        """
        now = time.monotonic()
        if self.calls:
            self.busy_seconds += now - self.counted_at
        self.counted_at = now

    def note_finished(self, receipt: RolloutMetadata) -> None:
        """Update the sampler's speed estimate with a finished group."""
        self.num_finished += 1
        speed = receipt.seconds / max(1.0, mean_length(receipt))
        share = 1 / min(self.num_finished, 1 / MEAN_WEIGHT)
        self.seconds_per_token += share * (speed - self.seconds_per_token)
        self.record_progress()

    def group_ids(self) -> str:
        """Format the IDs of the running groups for the log. A long list is shortened."""
        return join_names([str(work.group_id) for work in self.calls.values()]) or "none"

    def describe(self) -> str:
        """Return a one-line status for the user."""
        pid = f" (pid {self.info.pid})" if self.info is not None else ""
        doing = f"{self.sampler_id}{pid}: {self.state}, groups {self.group_ids()}"
        return doing + (f", last progress {time.monotonic() - self.last_sign:.0f} s ago" if self.calls else "")
