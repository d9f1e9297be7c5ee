"""Divides a GPU's memory between the inference engine and the learner, and adds up what each phase of a run needs.

`quorum plan`, the checks before a run and the run itself all take their figures from this module, so they agree.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from quorum.configs.schema import RunConfig
from quorum.rollout.engines.vllm_options import DEVICE_DEFAULTS

from .memory import FLOAT, HALF, Memory, Part, checkpoint_shard_bytes, learner_memory, offloadable_bytes, transfer_bytes
from .shape import ModelShape

HEADROOM = 0.92
"""The fraction of a GPU that a plan may fill. CUDA contexts, NCCL's buffers and fragmentation take the rest."""
RUNTIME_BYTES = 2.0e9
"""An unmeasured allowance for an engine worker's CUDA graphs and workspaces. A sleeping engine keeps them."""
BLOCK_TOKENS = 16
"""Tokens in one block of vLLM's KV cache on a GPU. vLLM reserves one block and rounds every sequence up to blocks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplerMemory:
    """The memory of one engine worker on its GPU."""

    memory: Memory
    limit_bytes: float
    """The bytes that the engine holds while it generates."""
    gpu_share: float
    """The largest fraction of the GPU that the engine may use, passed as vLLM's `gpu_memory_utilization`."""
    kv_cache_bytes: int | None
    """The cache size if the run needs less than `gpu_share` allows. None lets vLLM measure what is left."""
    offloads_learner: bool
    """Whether the colocated rank must move its optimizer state to the host while this engine generates."""
    kv_bytes_per_token: float
    cached_tokens: int
    concurrent_full: int
    """The number of sequences of the maximum length that fit in the cache together."""
    concurrent_mean: int
    """The number of sequences of the expected mean length that fit in the cache together."""

    @property
    def fits(self) -> bool:
        return self.concurrent_full >= 1


def is_colocated(config: RunConfig) -> bool:
    """Return whether the run has both samplers and a learner, and they share GPUs."""
    return config.cluster.colocate and config.run.mode == "train"


def kv_bytes_per_token(shape: ModelShape, tensor_parallel_size: int, width: int) -> float:
    """Return the KV cache bytes of one token on one worker. Heads are replicated if there are fewer than workers."""
    heads = max(1.0, shape.kv_heads / tensor_parallel_size)
    return 2 * shape.kv_layers * heads * shape.head_dim * width


def sampler_memory(
    config: RunConfig, shape: ModelShape, *, device_bytes: float, mean_completion_tokens: float = 1.0
) -> SamplerMemory:
    """Plan one engine worker on a GPU of `device_bytes`.

    The KV cache is as large as the run can use, if that much is free. A colocated learner is offloaded only if the
    cache could not hold one training step otherwise. Limits in `rollout.engine.options` take precedence.
    """
    rollout, options = config.rollout, {**DEVICE_DEFAULTS["cuda"], **config.rollout.engine.options}
    width, max_sequences = FLOAT if rollout.dtype == "float32" else HALF, int(options["max_num_seqs"])
    per_token = kv_bytes_per_token(shape, rollout.tensor_parallel_size, width)
    fixed = _fixed_parts(config, shape, width, int(options["max_num_batched_tokens"]), max_sequences)
    fixed_bytes = sum(part.num_bytes for part in fixed)
    step_cache, useful_cache = (
        per_token * (count * (config.max_model_len + BLOCK_TOKENS) + BLOCK_TOKENS)
        for count in _concurrent_sequences(config, max_sequences)
    )
    own_share, own_cache = options.get("gpu_memory_utilization"), options.get("kv_cache_memory_bytes")
    if own_cache or not own_share:
        wanted = fixed_bytes + (own_cache or step_cache)
    else:
        wanted = own_share * device_bytes
    offloads = is_colocated(config) and wanted > share_left(config, shape, device_bytes, offloads=False) * device_bytes
    share = own_share or share_left(config, shape, device_bytes, offloads=offloads)
    room = max(0.0, share * device_bytes - fixed_bytes)
    has_recurrent_layers = shape.kv_layers < shape.layers  # vLLM keeps their state in the cache too, in larger blocks.
    cache = own_cache or (room if own_share or has_recurrent_layers else min(room, useful_cache))
    tokens = int(cache / per_token)
    return SamplerMemory(
        memory=Memory.of([*fixed, Part("KV cache", cache)]),
        limit_bytes=fixed_bytes + cache,
        gpu_share=share,
        kv_cache_bytes=int(cache) if own_cache or cache < room else None,
        offloads_learner=offloads,
        kv_bytes_per_token=per_token,
        cached_tokens=tokens,
        concurrent_full=min(max_sequences, tokens // config.max_model_len),
        concurrent_mean=min(max_sequences, int(tokens / (config.data.max_prompt_tokens / 2 + mean_completion_tokens))),
    )


def _fixed_parts(config: RunConfig, shape: ModelShape, width: int, batch_tokens: int, sequences: int) -> list[Part]:
    """Return what an engine worker holds besides its KV cache."""
    workers = config.rollout.tensor_parallel_size
    return [
        Part("weights", width * shape.num_parameters / workers),
        Part("activations of one pass", batch_tokens * width * (2 * shape.intermediate / workers + 4 * shape.hidden)),
        Part("logits", 2 * FLOAT * sequences * shape.vocabulary / workers),
        Part("runtime", RUNTIME_BYTES),
    ]


def _concurrent_sequences(config: RunConfig, max_sequences: int) -> tuple[int, int]:
    """Return how many sequences one engine runs at once: in a training step, and at most during the run.

    The number of colocated samplers is fixed, so each gets its part of a step. An evaluation, or a dedicated sampler
    that remains after others have left, can fill the engine.
    """
    rollout = config.rollout
    most = min(max_sequences, max(rollout.dispatch.max_completions_per_sampler, rollout.completions_per_prompt))
    step = min(most, math.ceil(rollout.prompts_per_step / rollout.num_started) * rollout.completions_per_prompt)
    return step, step if is_colocated(config) and not config.evaluation.data else most


def share_left(config: RunConfig, shape: ModelShape, gpu_bytes: float, *, offloads: bool) -> float:
    """Return the fraction of a GPU that is left for the engine, rounded down to whole percent."""
    left = HEADROOM * gpu_bytes - bytes_beside_engine(config, shape, offloads=offloads)
    return max(0.01, math.floor(100 * left / gpu_bytes) / 100)


def bytes_beside_engine(config: RunConfig, shape: ModelShape, *, offloads: bool) -> float:
    """Return the most memory that anything else uses on an engine's GPU while the engine is awake.

    Weight transfers count, because a replacement sampler receives its weights while all KV caches are allocated.
    """
    receiving = transfer_bytes(config, shape).receiver if config.run.mode == "train" else 0.0
    if not is_colocated(config):
        return receiving
    learner = learner_memory(config, shape, on_gpu=True)
    resident = learner.during("always") - (offloadable_bytes(learner, config.learner) if offloads else 0.0)
    return resident + receiving + max(learner.during("sync"), learner.during("score"))


def learner_gpu_bytes(config: RunConfig, shape: ModelShape) -> float:
    """Return the peak on a rank's GPU while the rank starts, loads, trains or saves. A colocated engine sleeps then."""
    return learner_memory(config, shape, on_gpu=True).peak("device") + (RUNTIME_BYTES if is_colocated(config) else 0.0)


def offloaded_bytes(config: RunConfig, shape: ModelShape, gpu_bytes: float) -> float:
    """Return the bytes that each colocated rank moves to the host while the samplers generate."""
    if not sampler_memory(config, shape, device_bytes=gpu_bytes).offloads_learner:
        return 0.0
    return offloadable_bytes(learner_memory(config, shape, on_gpu=True), config.learner)


def host_bytes_per_node(config: RunConfig, shape: ModelShape, gpu_bytes: float, gpus_per_node: int) -> float:
    """Return the most host memory that the learner ranks of one node use for tensors.

    The peak is the larger of two moments. DeepSpeed reads a rank's whole checkpoint shard into host memory before the
    rank offloads anything. At the end of a run, rank 0 collects the exported model beside all offloaded state.
    """
    section = config.learner
    ranks, permanent = min(section.num_ranks, gpus_per_node), learner_memory(config, shape, on_gpu=True).peak("host")
    exported = (FLOAT if config.rollout.dtype == "float32" else HALF) * shape.num_parameters
    loading = ranks * checkpoint_shard_bytes(config, shape)
    return ranks * permanent + max(loading, ranks * offloaded_bytes(config, shape, gpu_bytes) + exported)
