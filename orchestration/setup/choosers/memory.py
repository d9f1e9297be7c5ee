"""Fits the unset settings of a run to the memory of its hardware."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import product

from quorum.configs.choices import Choice, choices_of, with_choices
from quorum.configs.schema import RunConfig

from ...planning.fit_suggestions import LORA_RANK, with_long_prompts
from ...planning.gpu_budget import kv_bytes_per_token
from ...planning.layout import COUNT_SETTINGS, WIDTH, layouts, num_gpus
from ...planning.memory import FLOAT, GIB, HALF
from ...planning.shape import ModelShape
from .draft import Draft

CHECKPOINTING = Choice("learner.gradient_checkpointing", True, "the run does not fit in memory without it")
MIN_MICRO_BATCH = 2048
"""Micro-batches of fewer tokens use a device poorly, so gradient checkpointing is tried before them."""


def choose_checkpointing(draft: Draft) -> None:
    """Choose gradient checkpointing if the run fits only with it."""
    if not draft.are_unset(CHECKPOINTING.setting) or draft.limit is None:
        return
    for config, choices in product((draft.config, with_long_prompts(draft.config)), ([], [CHECKPOINTING])):
        if draft.limit.fits(with_choices(config, choices)):
            draft.add(choices)
            return


def choose_memory_settings(draft: Draft) -> None:
    """Choose the mildest changes with which the run fits. If nothing helps, the checks refuse the run."""
    config, limit = draft.config, draft.limit
    if limit is None:
        return
    lora = [Choice("learner.lora.rank", LORA_RANK, "training all weights does not fit in memory")]
    sharded = [Choice("learner.zero_stage", 3, "a learner rank has no room for all weights")]
    offloads: list[list[Choice]] = [[]]
    places: list[list[Choice]] = [[]]
    if limit.hardware:
        offloads += [[Choice("learner.offload", what, "the GPUs are too small")] for what in ("optimizer", "all")]
        if draft.are_unset(WIDTH, *COUNT_SETTINGS):
            places += _wider_samplers(config, limit.shape)
    # The last factor changes first, so offload is the last resort.
    for offload, method, place, stage, passes in product(
        offloads, ([], lora), places, ([], sharded), pass_choices(config)
    ):
        choices = [*method, *offload, *stage, *passes]
        after = with_choices(config, [*place, *choices])
        if draft.are_unset(*(choice.setting for choice in choices)) and not after.problems() and limit.fits(after):
            draft.add([*place, *choices])
            return


def _wider_samplers(config: RunConfig, shape: ModelShape) -> Iterator[list[Choice]]:
    """Yield layouts of the same GPUs with tensor-parallel samplers."""
    for layout in layouts(config, shape, num_gpus(config), config.cluster.colocate):
        if layout.width > 1 and num_gpus(layout.apply(config)) == num_gpus(config):
            yield choices_of(layout.settings, "a sampler does not fit on one GPU")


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


def choose_cpu_cache(draft: Draft) -> None:
    """Enlarge the KV cache of samplers on CPUs if it cannot hold two sequences of the maximum length."""
    config = draft.config
    if draft.machine.device != "cpu" or draft.limit is None:
        return
    width = FLOAT if config.rollout.dtype == "float32" else HALF
    per_token = kv_bytes_per_token(draft.limit.shape, config.rollout.tensor_parallel_size, width)
    reason = f"the KV cache should hold two sequences of {config.max_model_len:,} tokens"
    draft.propose({"cluster.kv_cache_gib": float(math.ceil(2 * config.max_model_len * per_token / GIB))}, reason)
