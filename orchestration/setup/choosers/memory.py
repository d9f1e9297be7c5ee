"""Fits the unset settings of a run with `run.auto` to the memory of its hardware."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import product

from quorum.configs.choices import Choice, choices_of, with_choices
from quorum.configs.schema import RunConfig

from ...planning.auto_defaults import FULL_RATE, LORA_RANK, LORA_RATE, SMALL_BATCH, if_unset, num_gpus, unset_settings
from ...planning.fit_suggestions import CHECKPOINTING, layouts
from ...planning.gpu_budget import kv_bytes_per_token, sampler_memory
from ...planning.memory import FLOAT, GIB, HALF
from ...planning.shape import ModelShape

MIN_MICRO_BATCH = 2048
"""Micro-batches of fewer tokens use a device poorly, so gradient checkpointing is tried before them."""
MAX_ROUNDS = 4
"""A step gets a small batch if its completions could fill the samplers' KV caches more often than this."""


def memory_choices(
    config: RunConfig, shape: ModelShape, device: str, fits: Callable[[RunConfig], bool]
) -> list[Choice]:
    """Return the mildest changes to unset settings with which `fits` accepts the run, or none if nothing helps."""
    lora = [Choice("learner.lora.rank", LORA_RANK, "training all weights does not fit in memory")]
    sharded = [Choice("learner.zero_stage", 3, "a learner rank has no room for all weights")]
    offloads: list[list[Choice]] = [[]]
    places: list[list[Choice]] = [[]]
    if device == "cuda":
        offloads += [[Choice("learner.offload", what, "the GPUs are too small")] for what in ("optimizer", "all")]
        places += _wider_samplers(config, shape)
    # The last factor changes first, so offload is the last resort.
    for offload, method, place, stage, passes in product(
        offloads, ([], lora), places, ([], sharded), pass_choices(config)
    ):
        choices = [*method, *offload, *stage, *passes]
        names = [choice.setting for choice in choices]
        after = with_choices(config, [*place, *choices])
        if unset_settings(config, names) == names and not after.problems() and fits(after):
            return [*place, *choices]
    return []


def _wider_samplers(config: RunConfig, shape: ModelShape) -> Iterator[list[Choice]]:
    """Yield layouts of the same GPUs with tensor-parallel samplers, unless the user has laid out the run."""
    if not unset_settings(config, ["rollout.tensor_parallel_size"]):
        return
    for layout in layouts(config, shape, num_gpus(config)):
        choices = choices_of(layout, "a sampler does not fit on one GPU")
        after = with_choices(config, choices)
        is_alike = (num_gpus(after), after.cluster.colocate) == (num_gpus(config), config.cluster.colocate)
        if is_alike and after.rollout.tensor_parallel_size > 1:
            yield choices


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


def gpu_batch_choices(config: RunConfig, shape: ModelShape, gpu_bytes: float) -> list[Choice]:
    """Choose a small batch if the samplers can generate only a small part of the usual one at a time."""
    rollout = config.rollout
    at_once = rollout.num_started * sampler_memory(config, shape, device_bytes=gpu_bytes).concurrent_full
    if not 0 < MAX_ROUNDS * at_once < rollout.prompts_per_step * rollout.completions_per_prompt:
        return []
    return if_unset(config, SMALL_BATCH, f"the samplers have room for only {at_once} full sequences at a time")


def cpu_cache_choices(config: RunConfig, shape: ModelShape) -> list[Choice]:
    """Enlarge the KV cache of samplers on CPUs if it cannot hold two sequences of the maximum length."""
    width = FLOAT if config.rollout.dtype == "float32" else HALF
    size = 2 * config.max_model_len * kv_bytes_per_token(shape, config.rollout.tensor_parallel_size, width) / GIB
    reason = f"the KV cache should hold two sequences of {config.max_model_len:,} tokens"
    return if_unset(config, {"cluster.kv_cache_gib": float(math.ceil(size))}, reason)


def rate_choices(config: RunConfig) -> list[Choice]:
    """Choose the learning rate for LoRA or for full training."""
    if config.learner.lora.rank:
        return if_unset(config, {"learner.learning_rate": LORA_RATE}, "LoRA needs a higher rate than full training")
    return if_unset(config, {"learner.learning_rate": FULL_RATE}, "small updates keep full training stable")
