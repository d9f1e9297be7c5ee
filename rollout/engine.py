"""The interface of an inference engine, which generates completions and receives weight updates for a sampler.

A group is the set of completions that is generated for one prompt.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Any, Literal, Protocol

from quorum.sync.messages import TransferInit, WeightReceipt, WeightUpdate
from quorum.text.tokenizer import open_tokenizer
from quorum.types import (
    Completion,
    Device,
    Float32Array,
    GroupKey,
    GroupRequest,
    RolloutGroup,
    Routes,
    VersionSpan,
    WeightBackend,
)
from quorum.types.cache_use import CacheUse
from quorum.utils.hub import reading_cache

from .tools.interface import ToolSettings

# ---- Sampler settings. The driver builds them, so this module must not import any heavy library.

NO_VERSION = -1
"""A placeholder policy version that means "no valid weights": they are unknown or only partly updated.

A sampler does not generate while it has this version.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplerSettings:
    """The settings of one sampler, which is a Ray actor that hosts one inference engine."""

    sampler_id: str
    """The sampler's name in errors, metadata and metrics. It is unique within a run."""
    model: str
    """The directory or Hugging Face Hub name that provides the weights and the tokenizer."""
    max_model_len: int
    """The engine's context length in tokens, for prompt and completion together."""
    revision: str | None = None
    trust_remote_code: bool = False
    dtype: Literal["bfloat16", "float16", "float32"] = "bfloat16"
    tensor_parallel_size: int = 1
    """The number of tensor-parallel worker processes in the engine. Each worker receives weight transfers itself."""
    device: Device = "cpu"
    plugins: tuple[str, ...] = ()
    """The user's plug-in modules. The sampler imports them first, because they may register its engine."""
    engine: str = "vllm"
    """The engine's name in `rollout.engines.ENGINES`."""
    engine_options: Mapping[str, Any] = field(default_factory=dict)
    """Engine-specific options from the configuration, such as extra vLLM arguments. They have been validated."""
    num_threads: int = 1
    """The number of threads per engine worker. It applies only on a CPU."""
    cpu_binding: str | None = None
    """The CPU cores to pin each tensor-parallel worker to, such as "0-3|4-7" for two workers. None pins nothing."""
    kv_cache_gib: float = 1.0
    """The size of the KV cache in GiB. It applies only on a CPU."""
    seed: int = 0
    """The run's seed, which an engine plug-in may use for its setup. Token sampling must use each request's seed."""
    weight_backend: WeightBackend = "gloo"
    shares_device: bool = False
    """Whether the sampler is colocated with the learner. If so, they take turns on the device."""
    sleeps: bool = True
    """Whether a colocated engine frees its GPU memory while the learner works."""
    gpu_bundles: tuple[int, ...] = ()
    """The GPUs that this sampler shares with learner ranks, given as bundle indices in a Ray placement group.

    The sampler's actor runs in the first of these bundles.
    """
    gpu_share: float | None = None
    """Largest fraction of each GPU's memory that the engine may use. None keeps the engine's default."""
    kv_cache_bytes: int | None = None
    """The size of the KV cache on each GPU. None gives the cache all memory that remains within `gpu_share`."""
    max_sequences: int | None = None
    """The most sequences that an engine on GPUs runs concurrently. None keeps the default."""
    initial_version: int = 0
    """The policy version that the sampler holds after loading `model`.

    NO_VERSION means that the sampler must receive weights from the learner before it can generate.
    """
    stop_seconds: float = 30.0
    """The time allowed for a clean engine shutdown, after which its processes are killed."""
    is_batch_invariant: bool = False
    """Whether to enable VLLM_BATCH_INVARIANT, which makes a request's results independent of the rest of its batch.

    The driver reads that variable from its own environment and passes it here, because actors on an existing Ray
    cluster do not inherit the driver's environment.
    """
    is_safe: bool = False
    """Whether the engine is in safe mode, where vLLM runs without the patches that only save time."""
    tools: ToolSettings | None = None
    """The tools that the model may call. The sampler runs them, and sends each turn to the engine as a request."""
    uses_top_k_or_p: bool = False
    """Whether requests may set `top_k` or `top_p`. A GPU engine then compiles their kernels while it starts."""
    returns_routes: bool = False
    """Whether training groups carry the experts that the model chose for each token, for routing replay."""
    driver: tuple[str, int] | None = None
    """The driver's Ray node ID and process ID. A sampler on the driver's node exits when the driver process exits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineProbe:
    """An engine's progress counters, which are available immediately even during generation."""

    tokens_generated: int
    """The total number of completion tokens generated since startup, including those of unfinished completions."""
    num_running: int
    """The number of unfinished completions in the engine."""
    num_tool_calls: int = 0
    """The number of unfinished tool calls, which the sampler fills in. They count as progress until they time out."""
    cache_use: CacheUse | None = None
    """The KV cache's counters since startup, if the engine has any."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplerInfo:
    """The location and startup time of a sampler, which it reports to the driver once it has started."""

    node_id: str
    pid: int
    """The process ID of the sampler's Ray actor."""
    started_at: str | None
    """The start time of the actor's process, which distinguishes it from a later process that reuses its process ID."""
    start_seconds: float
    backends: Mapping[str, str] = field(default_factory=dict)
    """The engine's kernel back end for each kind of layer. It is empty if the engine has no `backends` method."""


class Engine(Protocol):
    """The protocol for an inference engine, which runs in the sampler's process or in a separate one.

    The sampler looks up the engine's class in `rollout.engines.ENGINES` and calls it with `(settings, options)`. All
    method calls come from one event loop. Many `generate` calls run concurrently, while the other methods are called
    one at a time.
    """

    async def start(self) -> None:
        """Load the model and prepare to generate.

        Raises:
            ResourceError: the engine did not start. The message includes the engine's last error line.
        """

    async def generate(
        self, request: GroupRequest, version: int, on_completion: Callable[[Completion], None] | None = None
    ) -> tuple[RolloutGroup, int]:
        """Generate a group (the completions of one prompt), or only some of its completions.

        `request.drawn` lists the indices of the completions to generate. Completion i uses the seed `request.seed + i`.
        With tools, each turn of each completion is a separate call, so concurrent calls can have the same key.

        Args:
            request: the prompt and sampling settings of the group.
            version: the current policy version. If `update_weights` runs during generation, later tokens are labeled
                with the new version in the completion's `spans`.
            on_completion: called on the event loop with each completion as it finishes.

        Returns:
            The group with its completions in index order, and the number of prefilled prompt tokens. That number counts
                the prompt once per completion and excludes prefix cache hits.

        Raises:
            EngineDied: the engine process has exited.
            RolloutError: the engine rejected or lost the request, or `abandon` aborted it.
        """

    def stop_completions(self, key: GroupKey, indices: Collection[int]) -> None:
        """Stop some of a prompt's running completions early, without waiting for them to end.

        `key` identifies the request, and `indices` selects its completions. They keep their tokens and get the finish
        reason "abort". Finished completions and unknown keys are ignored.
        """

    async def abandon(self) -> None:
        """Abort all generation and wait until the engine is idle. Pending `generate` calls raise `RolloutError`."""

    async def score(self, token_ids: Sequence[int]) -> Float32Array:
        """Compute the log-probabilities of a token sequence under the current weights, without temperature scaling.

        Args:
            token_ids: a sequence of T tokens, where T >= 2.

        Returns:
            An array of shape [T - 1], whose entry i is the log-probability of token i + 1 given tokens 0 to i.
        """

    async def check(self, seconds: float) -> None:
        """Check that the engine process responds, without interrupting generation.

        Raises:
            EngineDied: the process has exited.
            EngineTimeout: it did not respond within `seconds`.
        """

    async def join_transfer(self, init: TransferInit) -> None:
        """Join the process group over which the learner will send weights, and leave the previous one.

        `init` gives the process group's address and this engine's rank in it.

        Raises:
            WeightSyncError: not all members joined before the timeout.
        """

    async def update_weights(self, update: WeightUpdate, sampler_id: str) -> WeightReceipt:
        """Receive and load a new policy version.

        Normally the engine is idle during this call. If `update.keeps_requests` is set, completions may be running.
        They pause, keep their tokens and then continue under the new weights. Each completion's `spans` field records
        which version generated which tokens.

        New requests never reuse KV cache entries that the old weights computed. Paused completions do keep their old
        entries, unless `update.kv_cache` is "recompute".

        Raises:
            WeightSyncError: the update failed, and the message says where. The weights are undefined until another
                update succeeds. Running completions stay paused until then, or until `abandon` is called.
        """

    def probe(self) -> EngineProbe:
        """Return the numbers of generated tokens and running completions, without contacting the engine process."""

    async def sleep(self) -> None:
        """Free the engine's GPU memory for the learner. The engine must be idle. On a CPU, nothing is freed."""

    async def wake(self) -> None:
        """Allocate the GPU memory again after `sleep`. The weights are undefined until an update succeeds."""

    async def stop(self) -> None:
        """Shut down the engine and its processes. It is safe to call this repeatedly."""


def version_spans(spans: Iterable[VersionSpan]) -> tuple[VersionSpan, ...]:
    """Merge consecutive token spans that have the same policy version.

    A span is a run of a completion's tokens that one policy version generated. Two consecutive spans have the same
    version if a restarted learner sent that version again during generation.

    Example:
        >>> version_spans([VersionSpan(4, 0), VersionSpan(5, 9), VersionSpan(5, 12)])
        (VersionSpan(version=4, start=0), VersionSpan(version=5, start=9))
    """
    return tuple(next(same) for _, same in groupby(spans, key=attrgetter("version")))


def tokenizer_of(settings: SamplerSettings) -> Any:
    """Load the tokenizer with which the sampler's prompts were encoded."""
    with reading_cache(settings.model, settings.revision):
        return open_tokenizer(settings.model, settings.revision, settings.trust_remote_code)


def group_of(
    request: GroupRequest, completions: Sequence[Completion], prompt_routes: Iterable[Routes | None] = ()
) -> RolloutGroup:
    """Combine a request and its generated completions into a `RolloutGroup`, with the completions sorted by index.

    `prompt_routes` holds the prompt's routes as each completion reported them. The group keeps the first.
    """
    return RolloutGroup(
        group_id=request.key.group_id,
        prompt_id=request.prompt.prompt_id,
        branch=request.key.branch,
        role=request.key.role,
        data_source=request.prompt.data_source,
        prompt_token_ids=request.prompt.token_ids,
        prompt_text=request.prompt.text,
        question_hash=request.prompt.question_hash or None,
        completions=tuple(sorted(completions, key=lambda completion: completion.index)),
        attempts=request.attempt + 1,
        prompt_routes=next((routes for routes in prompt_routes if routes is not None), None),
    )
