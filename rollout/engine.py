"""What a sampler asks of an engine. An engine samples groups, takes weights and says how far it is."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Any, Literal, Protocol

from quorum.types import (
    Completion,
    Device,
    Float32Array,
    GroupKey,
    GroupRequest,
    RolloutGroup,
    TransferInit,
    VersionSpan,
    WeightBackend,
    WeightReceipt,
    WeightUpdate,
)

# ---- What one sampler is made of. Built by the driver, read by the actor and its engine; imports no heavy library.

NO_VERSION = -1
"""Held version of a sampler whose weights may be half-updated or are not known: it refuses every request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplerSettings:
    """One sampler: a Ray actor that hosts one engine."""

    sampler_id: str
    """Name in errors, receipts and metrics, unique within a run."""
    model: str
    """Directory or hub name, with weights and tokenizer."""
    max_model_len: int
    """Context of the engine in tokens, prompt and completion together."""
    revision: str | None = None
    trust_remote_code: bool = False
    dtype: Literal["bfloat16", "float16", "float32"] = "bfloat16"
    tensor_parallel_size: int = 1
    """Engine workers; each is one receiver of a weight transfer."""
    device: Device = "cpu"
    plugins: tuple[str, ...] = ()
    """The user's modules, imported before the engine is looked up."""
    engine: str = "vllm"
    """Key in `rollout.engines.ENGINES`."""
    engine_options: Mapping[str, Any] = field(default_factory=dict)
    """Validated options of that engine."""
    num_threads: int = 1
    """CPU: threads per engine worker."""
    cpu_binding: str | None = None
    """CPU: cores of each tensor-parallel worker as "0-3", workers separated by "|"; None, and an engine of one worker,
    leave placement to the kernel."""
    kv_cache_gib: float = 1.0
    """CPU: KV cache in GiB. On GPUs the engine's own memory share decides."""
    weight_backend: WeightBackend = "gloo"
    shares_device: bool = False
    """Whether learner and sampler take turns on one device: the engine then sleeps while the other works."""
    gpu_bundles: tuple[int, ...] = ()
    """Bundles of the actor's placement group whose GPUs its workers share with learner ranks; the actor is in the
    first."""
    gpu_share: float | None = None
    """Largest fraction of each GPU's memory that the engine may use. None keeps the engine's default."""
    kv_cache_bytes: int | None = None
    """Size of the KV cache on each GPU. None gives the cache all memory that is left within `gpu_share`."""
    initial_version: int = 0
    """Policy version of the weights at `model`; NO_VERSION when a transfer has to come first."""
    stop_seconds: float = 30.0
    """Deadline for the engine's orderly end; then its processes are killed."""
    is_batch_invariant: bool = False
    """Whether vLLM computes the same whatever else is in the batch (its VLLM_BATCH_INVARIANT): the driver's environment
    says so, which actors of a cluster that ran before do not have."""
    speculates: bool = False
    """Whether tokens are drafted from earlier answers to a prompt."""
    driver: tuple[str, int] | None = None
    """Ray node and process id of the driver; a sampler on the same node ends when that process does."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineProbe:
    """What an engine can say at once, also while it generates."""

    tokens_generated: int
    """Completion tokens sampled since the start, unfinished completions included: it grows while the engine lives."""
    num_running: int
    """Completions in the engine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplerInfo:
    """What the driver has to know of a started sampler."""

    node_id: str
    pid: int
    """Of the actor. What it started ends with it: its watchdog sees to that."""
    started_at: str | None
    """See `watchdog.started_at`: its number may be another process's later."""
    start_seconds: float


class Engine(Protocol):
    """One engine in one process of its own or in the sampler's. All calls come from one event loop.

    An engine is built as `entry.target(settings, options)` with its validated options, see
    `rollout.engines`. `generate` runs many at a time; the other calls come one at a time.
    """

    async def start(self) -> None:
        """Load the model and become ready.

        Raises:
            ResourceError: the engine does not come up; the message carries its own last error line.
        """

    async def generate(
        self, request: GroupRequest, version: int, on_completion: Callable[[Completion], None] | None = None
    ) -> tuple[RolloutGroup, int]:
        """Draw the completions `request.drawn` of one group; completion i samples with seed `request.seed + i`.

        Args:
            request: what to draw.
            version: the policy version held at the call. Tokens drawn after an `update_weights` that came meanwhile
                carry its version in their span.
            on_completion: called on the event loop with each completion as it finishes.

        Returns:
            The group with completions in index order, and the prompt tokens really computed: one prompt per
            completion less what the prefix cache held.

        Raises:
            EngineDied: the engine process is gone.
            RolloutError: the engine refused or lost the request, or `abandon` ended it.
        """

    def stop_completions(self, key: GroupKey, indices: Collection[int]) -> None:
        """End completions of a running group where they are: they finish with what they have and finish_reason
        "abort". Those that are finished, and groups that are unknown, are left alone. Does not wait."""

    async def abandon(self) -> None:
        """End every running group; their `generate` raises RolloutError. Returns once the engine runs nothing."""

    async def score(self, token_ids: Sequence[int]) -> Float32Array:
        """Log-probabilities of given tokens under the weights held, before temperature.

        Args:
            token_ids: [T], T >= 2.

        Returns:
            [T - 1] log-probability of token i + 1 given tokens 0..i.
        """

    async def check(self, seconds: float) -> None:
        """Ask the engine process for an answer, beside whatever it runs.

        Raises:
            EngineDied: it is gone.
            EngineTimeout: it did not answer within `seconds`.
        """

    async def join_transfer(self, init: TransferInit) -> None:
        """Join the receiver group of one membership epoch, leaving the one before.

        Raises:
            WeightSyncError: the group was not complete within its deadline.
        """

    async def update_weights(self, update: WeightUpdate, sampler_id: str) -> WeightReceipt:
        """Receive one published version. Without `update.keeps_requests` the caller guarantees that nothing is running.

        With it running completions are paused, keep every token they have, and go on under the new weights; their
        spans tell the versions apart. KV cache of old weights is neither reused by requests that come later nor, with
        `update.kv_cache == "recompute"`, by those that go on.

        Raises:
            WeightSyncError: names the phase and the bucket. The weights are then undefined until another update
                succeeds, and completions that were running stay paused until then, or until `abandon`.
        """

    def probe(self) -> EngineProbe:
        """Progress so far, without asking the engine process."""

    async def sleep(self) -> None:
        """Give the device's memory to somebody else; nothing may be running. An engine on a CPU gives nothing up."""

    async def wake(self) -> None:
        """Take the memory back. The weights are undefined until an update succeeds."""

    async def stop(self) -> None:
        """End the engine and its processes. Idempotent."""


def version_spans(spans: Iterable[VersionSpan]) -> tuple[VersionSpan, ...]:
    """With one span for each run of the same version, which is loaded again after a learner's restart.

    Example:
        >>> version_spans([VersionSpan(4, 0), VersionSpan(5, 9), VersionSpan(5, 12)])
        (VersionSpan(version=4, start=0), VersionSpan(version=5, start=9))
    """
    return tuple(next(same) for _, same in groupby(spans, key=attrgetter("version")))


def group_of(request: GroupRequest, completions: Sequence[Completion]) -> RolloutGroup:
    """The group of a request's completions, in index order."""
    return RolloutGroup(
        group_id=request.key.group_id,
        prompt_id=request.prompt.prompt_id,
        branch=request.key.branch,
        role=request.key.role,
        data_source=request.prompt.data_source,
        prompt_token_ids=request.prompt.token_ids,
        prompt_text=request.prompt.text,
        completions=tuple(sorted(completions, key=lambda completion: completion.index)),
        attempts=request.attempt + 1,
    )
