"""Builds the batch that needs the most memory in a run's update, from random tokens."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from quorum.configs.schema import RunConfig
from quorum.learner.micro_batches import micro_batch_tokens
from quorum.learner.model.experts import expert_counts
from quorum.orchestration.planning.shape import read_model_config, read_shape

from ..types import Int32Array, RolloutGroup, Routes, TrainingBatch
from .models import make_group, make_receipt

NUM_LONG = 2
"""The full-length completions of a group. They give each rank two micro-batches, so that one adds to a gradient."""
WEIGHT = 1e-3
"""The factor on the advantages. It keeps these gradients from mattering in the optimizer's state."""


def synthetic_batch(
    config: RunConfig, device: str, tokens: Int32Array, prompt_length: int, length: int
) -> TrainingBatch:
    """Return a step's batch whose first update has completions of `length` tokens in full micro-batches.

    The tokens are sampled from `tokens`. All other completions have one token, because they would only add time.
    """
    section = config.learner
    budget = micro_batch_tokens(section, device, prompt_length)
    per_micro_batch = max(1, budget // (prompt_length + config.rollout.max_completion_tokens))
    per_update = per_micro_batch * section.num_ranks // section.sequence_parallel_size
    size = max(NUM_LONG, config.rollout.completions_per_prompt)
    rng = np.random.default_rng(config.run.seed)
    groups = []
    for number in range(per_update * section.updates_per_step // section.epochs_per_step):
        lengths = [length if number < per_update and index < NUM_LONG else 1 for index in range(size)]
        prompt, *completions = (rng.choice(tokens, count) for count in (prompt_length, *lengths))
        group = make_group(number, [""] * size, completions, prompt)
        groups.append(_with_routes(group, config, rng) if config.replays_routing else group)
    rewards = (np.arange(size) == 0).astype(np.float32)
    receipts = tuple(replace(make_receipt(group, rewards), weight=WEIGHT) for group in groups)
    return TrainingBatch(step=0, branch=0, groups=tuple(groups), receipts=receipts)


def _with_routes(group: RolloutGroup, config: RunConfig, rng: np.random.Generator) -> RolloutGroup:
    """Send each token of `group` to random experts."""
    counts = expert_counts(read_model_config(config.model).get_text_config())
    assert counts is not None, "The checks refuse routing replay for a dense model."
    dtype = np.min_scalar_type(counts.total - 1)
    num_routers = read_shape(config.model).route_bytes // (counts.per_token * dtype.itemsize)

    def routes(num_tokens: int) -> Routes:
        first = rng.integers(counts.total, size=(num_tokens, num_routers, 1))
        return ((first + np.arange(counts.per_token)) % counts.total).astype(dtype)

    completions = tuple(replace(one, routes=routes(len(one.token_ids) - 1)) for one in group.completions)
    return replace(group, completions=completions, prompt_routes=routes(len(group.prompt_token_ids)))
