"""Counts the bytes of the routes that routing replay sends and stores. Every sequence counts at full length."""

from __future__ import annotations

from typing import NamedTuple

from quorum.configs.schema import RunConfig

from .shape import ModelShape


class RouteBytes(NamedTuple):
    """The size of a run's routes. Both values are 0 without routing replay."""

    per_step: int = 0
    """The bytes that one step puts into Ray's object store."""
    on_disk: int = 0
    """The largest size that the folder `routes/` reaches."""


def route_bytes(config: RunConfig, shape: ModelShape) -> RouteBytes:
    """Return the size of the routes of a step, and of those that a run keeps until its next checkpoint is complete."""
    if not config.replays_routing:
        return RouteBytes()
    rollout, num_steps = config.rollout, config.run.num_steps
    group_tokens = config.data.max_prompt_tokens + rollout.completions_per_prompt * rollout.max_completion_tokens
    group_bytes = group_tokens * shape.route_bytes
    between_checkpoints = config.checkpoint.every_steps or num_steps
    # One more step generates while the ranks write the checkpoint.
    kept_steps = min(num_steps, between_checkpoints + 1 + rollout.max_off_policy_steps)
    kept_groups = kept_steps * rollout.prompts_per_step + rollout.carried_groups
    return RouteBytes(rollout.prompts_per_step * group_bytes, kept_groups * group_bytes)
