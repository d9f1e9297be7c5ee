"""One sampler as the driver sees it: its state, what it runs, and when it last gave a sign of life."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from quorum.errors import listed
from quorum.rollout.engine import NO_VERSION, SamplerInfo, SamplerSettings
from quorum.types import GroupRequest, Receipt, packed_request


class SamplerState(StrEnum):
    """STARTING -> STALE -> READY -> SUSPECT -> DEAD, or DRAINING -> RETIRED.

    STALE becomes READY through weight sync alone; SUSPECT becomes READY again with the next sign of life.
    """

    STARTING = "starting"
    STALE = "stale"
    READY = "ready"
    SUSPECT = "suspect"
    DRAINING = "draining"
    DEAD = "dead"
    RETIRED = "retired"


MEAN_WEIGHT = 0.1
"""Of the newest group in running means."""
ALIVE = (SamplerState.STALE, SamplerState.READY, SamplerState.SUSPECT)
"""Started, and part of the run's strength."""


def mean_length(receipt: Receipt) -> float:
    """Of a group's completions, in tokens."""
    return receipt.num_tokens / max(1, sum(receipt.finish_counts.values()))


@dataclass(slots=True, eq=False)
class Work:
    """A group, or a part of one, on its way through the pool."""

    request: GroupRequest
    order: tuple[float, ...]
    """Lower goes first; no two have the same."""
    expected_tokens: float = 0.0
    group_ref: Any = None
    """What its sampler answers; None until it is sent."""
    losses: int = 0
    """Samplers lost while it ran on them."""
    losses_alone: int = 0
    """Of these, those that it had to itself."""
    refused_by: list[SamplerHandle] = field(default_factory=list)
    """Samplers that could not draw it and went on; twice the same one where there is no other."""
    whole: Work | None = None
    """The group that it is a part of."""
    num_parts_left: int = 0
    """Of a group that is drawn in parts, those that are not there yet."""
    parts: list[tuple[Receipt, Any]] = field(default_factory=list)
    """Receipts of those that are, and references to them."""
    is_given_up: bool = False
    """Whether a part of it was."""

    @property
    def group_id(self) -> int:
        return self.request.key.group_id

    @property
    def num_completions(self) -> int:
        return len(self.request.drawn)


@dataclass(slots=True, eq=False)
class SamplerHandle:
    """A sampler of one slot; its replacement is another handle."""

    slot: int
    settings: SamplerSettings
    actor: Any
    state: SamplerState = SamplerState.STARTING
    since: float = field(default_factory=time.monotonic)
    """When the state began."""
    info: SamplerInfo | None = None
    """None until it has started."""
    version: int = NO_VERSION
    """Policy version it holds."""
    calls: dict[int, Work] = field(default_factory=dict)
    """What it runs, by call number."""
    load: float = 0.0
    """Expected tokens of what it runs."""
    num_completions: int = 0
    """Running."""
    is_in_transfer: bool = False
    """Weights are on their way: the transfer has its own deadline."""
    failed_transfers: int = 0
    """In a row."""
    num_finished: int = 0
    seconds_per_token: float = 0.0
    """Of its groups, running mean: wall time over the mean length of their completions."""
    is_slow: bool = False
    """Whether the operator has been told that it is a straggler."""
    placed_ref: Any = None
    """Answered once its process runs, on a node that had room; None when that has been seen."""
    is_stranded: bool = False
    """Whether it has found no room for deadlines.start_seconds; it may yet."""
    is_preparing: bool = False
    """Whether its engine's start is waiting for the node check or the model download."""
    is_evicted: bool = False
    """Whether its node is draining. A replacement has started in another slot."""
    last_sign: float = 0.0
    """Of progress while it runs groups, of an answer while it idles."""
    tokens_seen: int = -1
    probed_at: float = 0.0
    is_probed: bool = False
    """Whether that probe has no answer yet."""
    asked_since: float | None = None
    """When the first probe after the last sign went out."""
    busy_seconds: float = 0.0
    """With work, up to `counted_at`."""
    counted_at: float = 0.0
    _draw: Any = None
    """`Sampler.draw`, with its options of a call."""

    @property
    def sampler_id(self) -> str:
        return self.settings.sampler_id

    @property
    def num_workers(self) -> int:
        """Receivers of a weight transfer."""
        return self.settings.tensor_parallel_size

    @property
    def is_idle(self) -> bool:
        return not self.calls

    def enter(self, state: SamplerState) -> None:
        self.state, self.since = state, time.monotonic()

    def note_sign(self) -> None:
        """It works: a token, a finished group, an answer. Whether it still does is asked anew."""
        self.last_sign, self.asked_since, self.is_probed = time.monotonic(), None, False
        if self.state is SamplerState.SUSPECT:
            self.enter(SamplerState.READY)

    def draw(self, request: GroupRequest) -> tuple[Any, Any]:
        """Have the sampler draw a group; returns references to its packed receipt and to the group."""
        if self._draw is None:  # Ray takes as long to put options together as to send a call
            self._draw = self.actor.draw.options(num_returns=2, enable_task_events=False)
        # Ray looks up references that are arguments themselves; inside of one they cost three times as much.
        receipt_ref, group_ref = self._draw.remote(packed_request(request), *request.past)
        return receipt_ref, group_ref

    def add(self, number: int, work: Work) -> None:
        """A group starts here."""
        self.count_busy()
        if not self.calls:
            self.note_sign()
        self.calls[number] = work
        self.load += work.expected_tokens
        self.num_completions += work.num_completions

    def take(self, number: int) -> Work:
        """A group is finished, or taken away."""
        self.count_busy()
        work = self.calls.pop(number)
        self.load = self.load - work.expected_tokens if self.calls else 0.0
        self.num_completions -= work.num_completions
        return work

    def take_all(self) -> list[Work]:
        """Everything that it runs is taken away."""
        return [self.take(number) for number in list(self.calls)]

    def count_busy(self) -> None:
        """Add up the time with work, before that changes and before it is read."""
        now = time.monotonic()
        if self.calls:
            self.busy_seconds += now - self.counted_at
        self.counted_at = now

    def note_finished(self, receipt: Receipt) -> None:
        """A group came back whole."""
        self.num_finished += 1
        speed = receipt.seconds / max(1.0, mean_length(receipt))
        share = 1 / min(self.num_finished, 1 / MEAN_WEIGHT)
        self.seconds_per_token += share * (speed - self.seconds_per_token)
        self.note_sign()

    def group_ids(self) -> str:
        """Of what it runs, for a line of the log: the first few and how many more."""
        return listed([str(work.group_id) for work in self.calls.values()]) or "none"

    def describe(self) -> str:
        """A line for the operator."""
        pid = f" (pid {self.info.pid})" if self.info is not None else ""
        doing = f"{self.sampler_id}{pid}: {self.state}, groups {self.group_ids()}"
        return doing + (f", last progress {time.monotonic() - self.last_sign:.0f} s ago" if self.calls else "")
