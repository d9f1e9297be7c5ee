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
    """The life cycle of a sampler: STARTING -> STALE -> READY -> SUSPECT -> DEAD, or DRAINING -> RETIRED.

    A STALE sampler lacks the current weights, and only a weight sync makes it READY. A SUSPECT sampler has been silent
    for a while, and becomes READY again when it responds. A DRAINING sampler finishes its groups and gets no new ones.
    """

    STARTING = "starting"
    STALE = "stale"
    READY = "ready"
    SUSPECT = "suspect"
    DRAINING = "draining"
    DEAD = "dead"
    RETIRED = "retired"


MEAN_WEIGHT = 0.1
"""Weight of the newest group in exponential moving averages."""
ALIVE = (SamplerState.STALE, SamplerState.READY, SamplerState.SUSPECT)
"""The states of samplers that have started and are not leaving."""


def mean_length(receipt: RolloutMetadata) -> float:
    """Return the mean length of a group's completions, in tokens."""
    return receipt.num_tokens / max(1, sum(receipt.finish_counts.values()))


@dataclass(slots=True, eq=False)
class Work:
    """A group, or a part of a group, that is waiting or running in the sampler pool."""

    request: GroupRequest
    order: tuple[float, ...]
    """The dispatch priority. Lower values go first, and each value is unique."""
    expected_tokens: float = 0.0
    group_ref: Any = None
    """The Ray reference to the generated group. None until the request is sent to a sampler."""
    losses: int = 0
    """Number of samplers that failed while they were running this work."""
    losses_alone: int = 0
    """Number of those failures in which the sampler was running nothing else."""
    refused_by: list[SamplerHandle] = field(default_factory=list)
    """Samplers that rejected the request and kept running. A sampler appears twice if no other was available."""
    whole: Work | None = None
    """The group that this work is a part of. None for a complete group."""
    num_parts_left: int = 0
    """The number of unfinished parts, if the group was split."""
    parts: list[tuple[RolloutMetadata, Any]] = field(default_factory=list)
    """The metadata and Ray reference of each finished part, if the group was split."""
    is_given_up: bool = False
    """Whether a part of this split group was dropped. The whole group is then dropped."""

    @property
    def group_id(self) -> int:
        return self.request.key.group_id

    @property
    def num_completions(self) -> int:
        return len(self.request.drawn)


@dataclass(slots=True, eq=False)
class SamplerHandle:
    """The driver's record of one sampler actor. A replacement in the same slot gets a new handle."""

    slot: int
    settings: SamplerSettings
    actor: Any
    state: SamplerState = SamplerState.STARTING
    since: float = field(default_factory=time.monotonic)
    """The monotonic time at which the state began. While STARTING, the start timeout counts from here."""
    info: SamplerInfo | None = None
    """The sampler's node and process. None until its engine has started."""
    version: int = NO_VERSION
    """The policy version that the sampler holds."""
    calls: dict[int, Work] = field(default_factory=dict)
    """The running work, by call number."""
    load: float = 0.0
    """Expected number of tokens in the running work."""
    num_completions: int = 0
    """Number of completions in the running work."""
    is_in_transfer: bool = False
    """Whether it is receiving weights. Health checks pause meanwhile, because the transfer has its own timeout."""
    failed_transfers: int = 0
    """Number of consecutive failed weight transfers."""
    num_finished: int = 0
    seconds_per_token: float = 0.0
    """Moving average of a group's wall time divided by its mean completion length."""
    is_slow: bool = False
    """Whether it is currently a straggler and has been logged as one."""
    placed_ref: Any = None
    """A Ray reference that resolves when the actor's process is running. None once the driver has seen that."""
    is_unschedulable: bool = False
    """Whether no node has had room for it for `deadlines.start_seconds`. It keeps waiting for one."""
    is_preparing: bool = False
    """Whether its engine's start is waiting for the node check or the model download."""
    is_evicted: bool = False
    """Whether its node is draining. A replacement has started in another slot."""
    last_sign: float = 0.0
    """The monotonic time of its last progress while busy, or of its last response while idle."""
    tokens_seen: int = -1
    probed_at: float = 0.0
    is_probed: bool = False
    """Whether the health probe sent at `probed_at` is still unanswered."""
    asked_since: float | None = None
    """The monotonic time of the first health probe after `last_sign`. None if there has been none."""
    busy_seconds: float = 0.0
    """Time spent with running work, counted up to `counted_at`."""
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
        """Record that the sampler made progress or responded. This resets probing and clears the SUSPECT state."""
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
        """Record that `work` has started on this sampler as call `number`."""
        self.count_busy()
        if not self.calls:
            self.record_progress()
        self.calls[number] = work
        self.load += work.expected_tokens
        self.num_completions += work.num_completions

    def take(self, number: int) -> Work:
        """Remove and return the work of call `number`, because it has finished or is being reassigned."""
        self.count_busy()
        work = self.calls.pop(number)
        self.load = self.load - work.expected_tokens if self.calls else 0.0
        self.num_completions -= work.num_completions
        return work

    def take_all(self) -> list[Work]:
        """Remove and return all running work."""
        return [self.take(number) for number in list(self.calls)]

    def count_busy(self) -> None:
        """Bring `busy_seconds` up to date. Call this before reading it and before changing `calls`."""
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
