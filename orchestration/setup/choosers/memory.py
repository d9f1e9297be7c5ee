"""Fits the unset settings of a run to the memory of its hardware."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from itertools import product

from quorum.configs.choices import Choice, choices_of, with_choices
from quorum.configs.schema import LearnerSection, RunConfig
from quorum.configs.sections import changed

from ...planning.capacity import MemoryLimit, gpu_limit
from ...planning.fit_suggestions import GB, LORA_RANK, required_host_bytes
from ...planning.gpu_budget import sampler_memory
from ...planning.kv_cache import KvCache
from ...planning.layout import COUNT_SETTINGS, WIDTH, layouts, num_gpus, usual_layout
from ...planning.memory import GIB, sharded_policy, untraced_note
from ...planning.shape import ModelShape
from .draft import Draft

CHECKPOINTING = Choice("learner.gradient_checkpointing", True, "the run does not fit in memory without it")
SHARDED = Choice("learner.zero_stage", 3, "a learner rank has no room for all weights")
GPU_COUNTS = (2, 4, 8, 16, 32, 64, 128, 256)
"""The numbers of GPUs that are suggested for full training."""
MAX_ROUNDS = 4
"""The KV caches are too small for a step if its completions could fill them more often than this."""
CACHED_SHARE = 0.75
"""The assumed peak of a step's cached tokens, as a fraction of all its completions at their maximum length."""
MAX_CPU_CACHE_GIB = 4
MIN_MICRO_BATCH = 2048
"""Micro-batches of fewer tokens use a device poorly, so gradient checkpointing is tried before them."""
SMALL_MODEL_PARAMETERS = 750e6
"""The largest model whose micro-batches are doubled. Its kernels would otherwise wait for the host."""


def choose_for_unknown_gpus(draft: Draft) -> None:
    """Turn on gradient checkpointing if the cluster has no GPU yet, because the GPU memory is then unknown."""
    if draft.machine.device == "cuda" and not draft.machine.num_gpus and draft.with_learner:
        draft.propose({CHECKPOINTING.setting: True}, "the cluster has no GPU node yet whose memory could be checked")


def choose_for_untraced_model(draft: Draft) -> None:
    """Recompute every layer if the size of the model's activations is unknown."""
    if not draft.with_learner or not draft.are_unset(CHECKPOINTING.setting) or draft.limit is None:
        return
    shape = draft.limit.shape
    if shape.can_recompute and untraced_note(draft.config, shape, on_gpu=draft.machine.device == "cuda"):
        draft.fix(Choice(CHECKPOINTING.setting, "full", "the model's layers cannot be traced"))


def choose_memory_settings(draft: Draft) -> None:
    """Choose the mildest changes with which the run fits.

    If the activations never fit, choose the settings that leave them the most room. The checks then warn. If not even
    the weights and the optimizer state fit, the checks refuse the run.
    """
    limit = draft.limit
    if limit is None:
        return
    choices = _mildest_fit(draft, draft.config, limit)
    if choices is None:
        *_, smallest_passes = pass_choices(draft.config)
        frugal = [choice for choice in (SHARDED, *smallest_passes) if draft.are_unset(choice.setting)]
        frugal = [choice for choice in frugal if not with_choices(draft.config, [choice]).problems()]
        others = _mildest_fit(draft, with_choices(draft.config, frugal), limit.without_activations())
        choices = [] if others is None else [*frugal, *others]
    draft.add(choices)


def _mildest_fit(draft: Draft, config: RunConfig, limit: MemoryLimit) -> list[Choice] | None:
    """Return the mildest changes with which `config` fits, including LoRA and offload, or None if there are none."""
    offloads: list[list[Choice]] = [[]]
    if limit.hardware and draft.are_unset("learner.offload"):
        offloads += [[Choice("learner.offload", what, "the GPUs are too small")] for what in ("optimizer", "all")]
    methods: list[dict[str, int]] = [{}, draft.unset({"learner.lora.rank": LORA_RANK})]
    for offload, lora in product(offloads, methods):  # Offload is the last resort.
        choices = first_fit(draft, changed(with_choices(config, offload), lora), limit)
        if choices is not None:
            adapters = choices_of(lora, _reason_for_lora(draft, config, limit)) if lora else []
            return [*adapters, *offload, *choices]
    return None


def first_fit(draft: Draft, config: RunConfig, limit: MemoryLimit) -> list[Choice] | None:
    """Return the mildest samplers, ZeRO stage and micro-batches with which `config` fits, or None if there are none.

    Settings that leave the KV caches too small for a step come last.
    """
    places: list[list[Choice]] = [[]]
    if limit.hardware and draft.are_unset(WIDTH, *COUNT_SETTINGS):
        places += _wider_samplers(config, limit.shape, limit.hardware.gpus_per_node)
    fitting = []
    for place, stage, passes in product(places, ([], [SHARDED]), pass_choices(config)):
        choices = [*stage, *passes]
        after = with_choices(config, [*place, *choices])
        if draft.are_unset(*(choice.setting for choice in choices)) and not after.problems() and limit.fits(after):
            fitting.append([*place, *choices])
            # A benchmark of given numbers of samplers has no GPUs for wider samplers than the model needs.
            if draft.keep_placement or not overfills_caches(after, limit):
                return fitting[-1]
    return fitting[0] if fitting else None


def overfills_caches(config: RunConfig, limit: MemoryLimit) -> bool:
    """Return whether samplers on GPUs can generate only a small part of a step at a time."""
    if limit.hardware is None or config.run.mode == "train_only":
        return False
    rollout = config.rollout
    at_once = rollout.num_started * sampler_memory(config, limit.shape, device_bytes=limit.num_bytes).concurrent_full
    return 0 < MAX_ROUNDS * at_once < rollout.prompts_per_step * rollout.completions_per_prompt


def _reason_for_lora(draft: Draft, config: RunConfig, limit: MemoryLimit) -> str:
    reason, shape = "training all weights does not fit in memory", limit.shape
    more_gpus = _gpus_for_full_training(draft, config, limit)
    if not shape.num_in_experts or shape.adapts_experts(config.learner.lora):
        return f"{reason} (it would with {more_gpus})" if more_gpus else reason
    ways = [way for way in (more_gpus, _host_for_full_training(draft, config, limit)) if way]
    needs = ", or ".join(ways) or _memory_for_full_training(config, shape)
    share = shape.num_in_experts / shape.num_parameters
    return f"{reason}, so the experts ({share:.0%} of the weights) stay frozen. Full training would need {needs}"


def _gpus_for_full_training(draft: Draft, config: RunConfig, limit: MemoryLimit) -> str | None:
    """Return the option for the fewest GPUs on which all weights can be trained, or None if no number is known."""
    for gpus in GPU_COUNTS if limit.hardware and draft.are_unset(*COUNT_SETTINGS) else ():
        larger = usual_layout(config, gpus, config.cluster.colocate).apply(config)
        if gpus > num_gpus(config) and first_fit(draft, larger, limit) is not None:
            return f"--gpus {gpus}"
    return None


def _host_for_full_training(draft: Draft, config: RunConfig, limit: MemoryLimit) -> str | None:
    """Return the settings and host memory with which the run's own GPUs can train all weights, or None."""
    if limit.hardware is None:
        return None
    room = replace(limit.hardware, host_bytes=math.inf)
    with_any_host = gpu_limit(limit.shape, room, config.run.mode)
    for offload in ("none", "optimizer"):
        settings = {"learner.lora.rank": 0, "learner.offload": offload}
        full = changed(config, settings)
        if (choices := first_fit(draft, full, with_any_host)) is not None:
            needed = required_host_bytes(with_choices(full, choices), limit.shape, room)
            words = " ".join(f"{name}={value}" for name, value in settings.items())
            return f"{words} with {math.ceil(needed / GB):,} GB of host memory per node"
    return None


def _memory_for_full_training(config: RunConfig, shape: ModelShape) -> str:
    """Describe the memory that all ranks together need to train all weights, without any activations."""
    sharded = changed(config, {SHARDED.setting: SHARDED.value})
    of_rank = sum(part.num_bytes for part in sharded_policy(sharded, shape).state())
    total = math.ceil(sharded.learner.num_ranks * of_rank / GB)
    return f"at least {total:,} GB for the weights, the gradients and the optimizer state"


def _wider_samplers(config: RunConfig, shape: ModelShape, gpus_per_node: int) -> Iterator[list[Choice]]:
    """Yield layouts with tensor-parallel samplers. A size that does not divide the run's GPUs leaves some unused."""
    for layout in layouts(config, shape, num_gpus(config), config.cluster.colocate):
        if 1 < layout.width <= gpus_per_node and num_gpus(layout.apply(config)) <= num_gpus(config):
            yield choices_of(layout.settings, "a sampler has too little memory on one GPU")


def pass_choices(config: RunConfig) -> Iterator[list[Choice]]:
    """Yield combinations of gradient checkpointing and the micro-batch size, fastest first."""
    longest = config.max_training_len
    for recompute, least in (([], max(MIN_MICRO_BATCH, longest)), ([CHECKPOINTING], longest)):
        yield recompute
        tokens = config.learner.max_tokens_per_micro_batch
        while tokens > least:
            tokens = max(least, tokens // 2)
            reason = "larger micro-batches do not fit in memory"
            yield [*recompute, Choice("learner.max_tokens_per_micro_batch", tokens, reason)]


def choose_micro_batch_of_longest(draft: Draft) -> None:
    """Enlarge micro-batches that were lowered before the completion limit rose above them."""
    config, limit = draft.config, draft.limit
    tokens = config.learner.max_tokens_per_micro_batch
    is_lowered = tokens < draft.given.learner.max_tokens_per_micro_batch
    if limit is None or limit.hardware is None or not is_lowered or tokens >= config.max_training_len:
        return
    values = {"learner.max_tokens_per_micro_batch": config.max_training_len}
    if limit.fits(changed(config, values)):
        draft.propose(values, "the longest sequence needs that much memory anyway")


def choose_larger_micro_batch(draft: Draft) -> None:
    """Double a small model's micro-batches on a GPU, if that leaves room for an engine that stays awake."""
    config, limit = draft.config, draft.limit
    if limit is None or limit.hardware is None or not draft.with_learner:
        return
    if limit.shape.num_parameters > SMALL_MODEL_PARAMETERS or num_gpus(config) > 1:
        return
    tokens = config.learner.max_tokens_per_micro_batch
    is_lowered = tokens < LearnerSection.model_fields["max_tokens_per_micro_batch"].default
    if is_lowered or config.learner.gradient_checkpointing or config.safe_parts:  # The run is short of memory.
        return
    values = {"learner.max_tokens_per_micro_batch": 2 * tokens}
    larger = changed(config, values)
    if limit.fits(larger) and not sampler_memory(larger, limit.shape, device_bytes=limit.num_bytes).sleeps:
        draft.propose(values, "smaller micro-batches would leave the GPU waiting for the host")


def choose_cpu_cache(draft: Draft) -> None:
    """Enlarge the KV cache of samplers on CPUs if it cannot hold two sequences of the maximum length."""
    config = draft.config
    if draft.machine.device != "cpu" or draft.limit is None:
        return
    reason = f"the KV cache should hold two sequences of {config.max_model_len:,} tokens"
    size = _cache_gib(config, draft.limit.shape, 2 * config.max_model_len)
    draft.propose({"cluster.kv_cache_gib": float(size)}, reason)


def choose_larger_cpu_cache(draft: Draft) -> None:
    """Give spare memory to the KV cache on CPUs, so that it holds the completions of several updates."""
    config, rollout = draft.config, draft.config.rollout
    if draft.machine.device != "cpu" or config.learner.updates_per_step == 1 or draft.limit is None:
        return
    completions = rollout.prompts_per_step * rollout.completions_per_prompt / rollout.num_started
    wanted = _cache_gib(config, draft.limit.shape, CACHED_SHARE * completions * rollout.max_completion_tokens)
    for size in range(min(wanted, MAX_CPU_CACHE_GIB), int(config.cluster.kv_cache_gib), -1):
        values = {"cluster.kv_cache_gib": float(size)}
        if draft.limit.fits(changed(config, values)):
            draft.propose(values, "the KV cache should hold a step's completions")
            return


def _cache_gib(config: RunConfig, shape: ModelShape, num_tokens: float) -> int:
    return math.ceil(num_tokens * KvCache.of(config, shape.mixers).bytes_per_token / GIB)
