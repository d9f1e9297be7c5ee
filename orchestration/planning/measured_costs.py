"""The planner's costs that were measured with Quorum itself. docs/results/speed-and-memory.md has the runs."""

from __future__ import annotations

from quorum.configs.schema import RunConfig

from .shape import ModelShape

COMPILED_EFFICIENCY = 0.48
"""The fraction of an H200's peak FLOPS that an update with compiled layers reaches."""
MULTI_STEP_TOKEN_SECONDS = 9e-6
"""The host's time per generated token with multi-step decoding, measured beside an H200."""
HOST_TOKEN_SECONDS = 16e-6
"""The time that a sampler's Python thread spends on each token without multi-step decoding."""
SCHEDULER_TOKEN_SECONDS = 24e-6
"""The time of vLLM's scheduler per token without multi-step decoding. It overlaps with a pass, but caps the rate."""


def host_token_seconds(config: RunConfig, shape: ModelShape, overlapped_seconds: float) -> float:
    """Return the least time that the host needs per generated token. More GPUs do not divide it.

    `overlapped_seconds` is each token's share of the fixed time of a decode pass.
    """
    options = config.rollout.engine.options
    has_single_step_engine = options.get("speculative_config") or options.get("async_scheduling") is False
    if has_single_step_engine or config.rollout.stop or config.replays_routing or shape.has_recurrent_layers:
        return max(HOST_TOKEN_SECONDS, SCHEDULER_TOKEN_SECONDS - overlapped_seconds)
    return MULTI_STEP_TOKEN_SECONDS
