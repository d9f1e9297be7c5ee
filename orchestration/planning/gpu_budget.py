"""Divides a GPU's memory between the inference engine and the learner, and adds up what each phase of a run needs.

`quorum plan`, the checks before a run and the run itself all take their figures from this module, so they agree.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.rollout.engines.vllm_options import DEVICE_DEFAULTS

from .draft_model import draft_size
from .kv_cache import BLOCK_TOKENS, KvCache
from .memory import (
    FLOAT,
    HALF,
    LOADING,
    Memory,
    Part,
    checkpoint_shard_bytes,
    learner_memory,
    offloadable_bytes,
    sharded_policy,
    transfer_bytes,
)
from .shape import ModelShape

HEADROOM = 0.92
"""The fraction of a GPU that a plan may fill. CUDA contexts, NCCL's buffers and fragmentation take the rest."""
COLOCATED_SLACK = 0.08
"""The fraction of a shared GPU that the engine leaves unused beyond HEADROOM, since the rank's size is an estimate."""
SAFE_COLOCATED_SHARE, SAFE_DEDICATED_SHARE = 0.5, 0.8
"""The fraction of a GPU that an engine takes in safe mode, unless its model needs more."""
SAFE_SEQUENCES = 8
"""In safe mode, a KV cache for this many sequences of maximum length is enough to do without sleep or offload."""
LEARNER_FACTOR, SAFE_LEARNER_FACTOR = 1.2, 1.5
"""An awake engine leaves this multiple of the rank's estimated peak memory free, without and in safe mode.

The estimate has been off by up to 12%, and a rank that runs out of memory cannot take any from such an engine.
"""
AWAKE_CACHE_SHARE = 0.5
"""An engine stays awake if its cache then holds this fraction of a step's sequences at their maximum length.

Most completions end far below the limit. If they do not, some start later, and the large passes remain efficient.
"""
RUNTIME_BYTES = 2.0e9
"""The GPU memory reserved for the CUDA graphs and workspaces of one vLLM worker.

This is an estimate, not a measurement. The memory stays allocated while the engine sleeps to let the learner run.
"""
RANK_BYTES, ENGINE_BYTES, REST_BYTES = 0.8e9, 1.8e9, 1.2e9
"""The host memory that processes need before a model is loaded.

RANK_BYTES is for one learner rank and ENGINE_BYTES for one inference engine. REST_BYTES covers Ray, the driver, the
voting workers and the log writer together.
"""
SHORT_SEQUENCE_TOKENS = 256
"""An engine accepts no more sequences than its KV cache holds at this length."""
PASSES_IN_FLIGHT = 2
"""vLLM schedules a forward pass while the previous one runs, and a sliding window holds the tokens of both."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplerMemory:
    """The estimated memory use and limits of a sampler's vLLM engine on one GPU."""

    memory: Memory
    limit_bytes: float
    """The bytes that the engine holds while it generates."""
    gpu_share: float
    """The largest fraction of the GPU that the engine may use, passed as vLLM's `gpu_memory_utilization`."""
    kv_cache_bytes: int | None
    """The KV cache size to request from vLLM. If None, vLLM fills the free part of `gpu_share` with its cache."""
    offloads_learner: bool
    """Whether the learner rank on the same GPU must move its optimizer state to the CPU during generation."""
    sleeps: bool
    """Whether the engine must free its memory while a learner rank on the same GPU trains."""
    rank_share: float | None
    """The fraction of the GPU that a rank may allocate beside an engine that stays awake. Otherwise None."""
    max_sequences: int
    """The most sequences that the engine runs concurrently, passed as vLLM's `max_num_seqs`."""
    kv_bytes_per_token: float
    """The mean over the tokens of a sequence of the maximum length."""
    least_cache_bytes: float
    """The smallest KV cache with which vLLM starts. It holds one sequence of the maximum length during prefill."""
    cached_tokens: int
    concurrent_full: int
    """The number of sequences of the maximum length that fit in the cache together."""
    concurrent_mean: int
    """The number of sequences of the expected mean length that fit in the cache together."""

    @property
    def fits(self) -> bool:
        return self.memory.bytes_of_part("KV cache") >= self.least_cache_bytes

    @property
    def wake_bytes(self) -> float:
        """The bytes that the engine allocates when it wakes and generates."""
        return self.limit_bytes - RUNTIME_BYTES if self.sleeps else 0.0


def is_colocated(config: RunConfig) -> bool:
    """Return whether the run has both samplers and a learner, and they share GPUs."""
    return config.cluster.colocate and config.run.mode == "train"


def sampler_memory(
    config: RunConfig,
    shape: ModelShape,
    *,
    device_bytes: float,
    mean_completion_tokens: float = 1.0,
    is_size_certain: bool = True,
) -> SamplerMemory:
    """Estimate the memory of one engine worker and choose its KV cache size. The GPU has `device_bytes` of memory.

    The cache is made large enough for all sequences that the engine generates at once, as far as free memory allows. If
    a learner rank shares the GPU, the engine stays awake if it fits beside the training rank and `is_size_certain`.
    Otherwise it sleeps. If even the resting rank leaves too little cache for one step, the rank is offloaded to the
    host. Memory limits that the user sets in `rollout.engine.options` override these choices.

    Safe mode lets vLLM size the cache within a smaller share of the GPU. It avoids offload and sleep where it can.
    """
    rollout, options = config.rollout, {**DEVICE_DEFAULTS["cuda"], **config.rollout.engine.options}
    width, max_sequences = FLOAT if rollout.dtype == "float32" else HALF, int(options["max_num_seqs"])
    kv = KvCache.of(config, (*shape.mixers, *draft_size(config, shape).mixers))
    batch_tokens = int(options["max_num_batched_tokens"])
    logit_bytes = 2 * FLOAT * shape.vocabulary  # Each tensor-parallel worker gathers all logits of a sequence.
    fixed = _fixed_parts(config, shape, width, batch_tokens)
    model_bytes = sum(part.num_bytes for part in fixed)
    fixed_bytes = model_bytes + max_sequences * logit_bytes
    in_step, at_most = _concurrent_sequences(config, max_sequences)
    training, longest = config.max_training_len + BLOCK_TOKENS, config.max_model_len + BLOCK_TOKENS
    reserved = BLOCK_TOKENS * kv.bytes_per_token
    least_cache = kv.sequence_bytes(longest, PASSES_IN_FLIGHT * batch_tokens) + reserved
    step_cache = max(in_step * kv.sequence_bytes(training) + reserved, least_cache)
    useful_cache = at_most * longest * kv.bytes_per_token + reserved
    own_share, own_cache = options.get("gpu_memory_utilization"), options.get("kv_cache_memory_bytes")
    is_safe = "memory" in config.safe_parts and not own_share and not own_cache
    if is_safe:
        step_cache = min(step_cache, max(SAFE_SEQUENCES * kv.sequence_bytes(longest), least_cache))
    wanted = own_share * device_bytes if own_share and not own_cache else fixed_bytes + (own_cache or step_cache)
    is_automatic = not own_share and not own_cache and not is_safe
    least_awake = fixed_bytes + max(AWAKE_CACHE_SHARE * step_cache, least_cache) if is_automatic else wanted
    claimed = (own_share or 0.0) * device_bytes  # vLLM starts only if its share is free, even with a smaller cache.
    may_stay_awake = is_colocated(config) and (is_safe or (is_size_certain and not config.cluster.can_grow))
    beside_training = _share_beside_training(config, shape, device_bytes, is_safe=is_safe) if may_stay_awake else 0.0
    sleeps = max(least_awake, claimed) > beside_training * device_bytes
    beside_resting = share_left(config, shape, device_bytes, offloads=False)
    offloads = is_colocated(config) and sleeps and wanted > beside_resting * device_bytes
    share = own_share or share_left(config, shape, device_bytes, offloads=offloads)
    if not own_share and not own_cache:
        share = _with_slack(config, share, (fixed_bytes + least_cache) / device_bytes)
    share = share if sleeps else min(share, beside_training)
    if "max_num_seqs" not in rollout.engine.options:
        short = kv.sequence_bytes(min(SHORT_SEQUENCE_TOKENS, longest))
        held = own_cache / short if own_cache else (share * device_bytes - model_bytes) / (short + logit_bytes)
        max_sequences = max(1, min(max_sequences, int(held)))
        fixed_bytes = model_bytes + max_sequences * logit_bytes
    room = max(0.0, share * device_bytes - fixed_bytes)
    cache = own_cache or (room if own_share or is_safe or not kv.is_predictable else min(room, useful_cache))
    per_token = kv.sequence_bytes(config.max_model_len) / config.max_model_len
    limit_bytes = fixed_bytes + cache
    has_exact_cache = own_cache or cache < room or (is_automatic and not sleeps)
    if has_exact_cache and not sleeps and not own_share:
        share = min(share, math.ceil(100 * limit_bytes / device_bytes) / 100)

    def concurrent(tokens: float) -> int:
        return min(max_sequences, int(cache / kv.sequence_bytes(tokens)))

    return SamplerMemory(
        memory=Memory.of([*fixed, Part("logits", max_sequences * logit_bytes), Part("KV cache", cache)]),
        limit_bytes=limit_bytes,
        gpu_share=share,
        kv_cache_bytes=int(cache) if has_exact_cache else None,
        offloads_learner=offloads,
        sleeps=sleeps,
        rank_share=None if sleeps else _rank_share(config, shape, max(limit_bytes, claimed), device_bytes),
        kv_bytes_per_token=per_token,
        least_cache_bytes=kv.sequence_bytes(config.max_model_len, PASSES_IN_FLIGHT * batch_tokens),
        max_sequences=max_sequences,
        cached_tokens=int(cache / per_token),
        concurrent_full=concurrent(config.max_model_len),
        concurrent_mean=concurrent(config.data.max_prompt_tokens / 2 + mean_completion_tokens),
    )


def _with_slack(config: RunConfig, most: float, least: float) -> float:
    """Return the fraction of a GPU to give the engine, which needs the fraction `least` and could have `most`.

    The slack never takes more than three quarters of the difference, so it cannot make a run too large for its GPUs.
    """
    preferred = most - COLOCATED_SLACK if is_colocated(config) else most
    if "memory" in config.safe_parts:
        preferred = min(preferred, SAFE_COLOCATED_SHARE if is_colocated(config) else SAFE_DEDICATED_SHARE)
    return min(most, max(round(preferred, 2), math.ceil(100 * (least + (most - least) / 4)) / 100))


def _share_beside_training(config: RunConfig, shape: ModelShape, gpu_bytes: float, *, is_safe: bool) -> float:
    """Return the fraction of a shared GPU that an engine can keep while the rank trains."""
    if config.learner.gradient_checkpointing is True and not is_safe:  # The rank's activations would use that memory.
        config = changed(config, {"learner.gradient_checkpointing": False})
    factor = SAFE_LEARNER_FACTOR if is_safe else LEARNER_FACTOR
    rank = factor * learner_memory(config, shape, on_gpu=True).peak("device")
    return math.floor(100 * (HEADROOM - (rank + transfer_bytes(config, shape).receiver) / gpu_bytes)) / 100


def _rank_share(config: RunConfig, shape: ModelShape, engine_bytes: float, gpu_bytes: float) -> float:
    """Return the fraction of a GPU that is left for a rank's tensors. Its fragmentation gets half of the headroom."""
    sampler_bytes = engine_bytes + transfer_bytes(config, shape).receiver
    return (1 + HEADROOM) / 2 - sampler_bytes / gpu_bytes


def _fixed_parts(config: RunConfig, shape: ModelShape, width: int, batch_tokens: int) -> list[Part]:
    """Return a sampler's GPU allocations that do not grow with its number of sequences.

    `width` is the bytes per element. `batch_tokens` is vLLM's limit for one forward pass.
    """
    workers = config.rollout.tensor_parallel_size
    return [
        Part("weights", width * shape.num_parameters / workers),
        Part("draft model", width * draft_size(config, shape).num_parameters / workers),
        Part("activations of one pass", batch_tokens * width * (2 * shape.intermediate / workers + 4 * shape.hidden)),
        Part("runtime", RUNTIME_BYTES),
    ]


def _concurrent_sequences(config: RunConfig, max_sequences: int) -> tuple[int, int]:
    """Return how many sequences one sampler generates concurrently, as (in a normal training step, at most).

    Neither number exceeds vLLM's limit, `max_sequences`. The maximum can be higher than the normal number for two
    reasons. An evaluation can be larger than a training step, and a sampler with its own GPU can take over the work of
    samplers that leave.
    """
    rollout = config.rollout
    most = min(max_sequences, max(rollout.dispatch.max_completions_per_sampler, rollout.completions_per_prompt))
    step = min(most, math.ceil(rollout.prompts_per_step / rollout.num_started) * rollout.completions_per_prompt)
    return step, step if is_colocated(config) and not config.evaluation.data else most


def share_left(config: RunConfig, shape: ModelShape, gpu_bytes: float, *, offloads: bool) -> float:
    """Return the fraction of a GPU's memory that the inference engine may use, rounded down to a whole percent.

    This is what remains after a safety margin, weight transfer buffers and any learner rank on the same GPU. `offloads`
    says whether that rank moves its optimizer state to the host during generation.
    """
    left = HEADROOM * gpu_bytes - bytes_beside_engine(config, shape, offloads=offloads)
    return max(0.01, math.floor(100 * left / gpu_bytes) / 100)


def bytes_beside_engine(config: RunConfig, shape: ModelShape, *, offloads: bool) -> float:
    """Return the bytes that a sampler's GPU must have available for uses other than vLLM.

    These uses are a learner rank on the same GPU and the buffers for weight transfers. `offloads` says whether that
    rank moves its optimizer state to the CPU during generation. The buffers count because a replacement sampler
    receives weights while all KV caches are allocated.
    """
    receiving = transfer_bytes(config, shape).receiver if config.run.mode == "train" else 0.0
    if not is_colocated(config):
        return receiving
    learner = learner_memory(config, shape, on_gpu=True)
    resident = learner.during("always") - (offloadable_bytes(learner, config.learner) if offloads else 0.0)
    return resident + receiving + max(learner.during("sync"), learner.during("score"))


def learner_gpu_bytes(config: RunConfig, shape: ModelShape) -> float:
    """Return the peak bytes on a learner rank's GPU, including the overhead of any idle sampler on that GPU."""
    return learner_memory(config, shape, on_gpu=True).peak("device") + (RUNTIME_BYTES if is_colocated(config) else 0.0)


def offloaded_bytes(config: RunConfig, shape: ModelShape, gpu_bytes: float) -> float:
    """Return the bytes that each colocated rank moves to the host while the samplers generate."""
    if not sampler_memory(config, shape, device_bytes=gpu_bytes).offloads_learner:
        return 0.0
    return offloadable_bytes(learner_memory(config, shape, on_gpu=True), config.learner)


def host_bytes_per_node(config: RunConfig, shape: ModelShape, gpu_bytes: float, gpus_per_node: int) -> float:
    """Return the peak host memory of a node with learner ranks, for its processes and the ranks' tensors.

    The peak occurs when a mixture or a checkpoint is loaded, or when the model is exported. DeepSpeed reads each
    rank's whole shard of a checkpoint into host memory. During export, rank 0 gathers the model while the ranks'
    offloaded state is also in host memory.
    """
    section = config.learner
    learner = learner_memory(config, shape, on_gpu=True)
    ranks, permanent = min(section.num_ranks, gpus_per_node), learner.without(LOADING).peak("host")
    exported = (FLOAT if config.rollout.dtype == "float32" else HALF) * shape.num_parameters
    starting = max(learner.bytes_of_part(LOADING), _flattening_bytes(config, shape, gpu_bytes))
    loading = ranks * max(starting, checkpoint_shard_bytes(config, shape))
    workers = config.rollout.num_started * config.rollout.tensor_parallel_size if config.run.mode == "train" else 0
    engines = ranks if is_colocated(config) else min(workers, gpus_per_node - ranks)
    processes = ranks * RANK_BYTES + engines * ENGINE_BYTES + REST_BYTES
    return processes + ranks * permanent + max(loading, ranks * offloaded_bytes(config, shape, gpu_bytes) + exported)


def _flattening_bytes(config: RunConfig, shape: ModelShape, gpu_bytes: float) -> float:
    """Return the host memory that a rank needs to join a mixture's trained weights into one buffer.

    ZeRO stages 1 and 2 do this on the host if the GPU has no room for a second copy of these weights.
    """
    policy = sharded_policy(config, shape)
    both_copies = 2 * policy.weight * policy.trained
    is_on_host = config.learner.stage in (1, 2) and both_copies > HEADROOM * gpu_bytes
    return both_copies if is_on_host and shape.num_in_experts else 0.0
