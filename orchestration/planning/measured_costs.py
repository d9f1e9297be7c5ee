"""The planner's costs that come from Quorum's own runs. docs/results/speed-and-memory.md has those on an H200."""

from __future__ import annotations

from quorum.configs.schema import RunConfig

from .shape import ModelShape

COMPILED_EFFICIENCY = 0.48
"""The fraction of the peak FLOPS that an update with compiled layers reaches. It is fitted to one run on an H200."""
MULTI_STEP_TOKEN_SECONDS = 9e-6
"""The host's time per generated token with multi-step decoding. It is fitted to one run on an H200."""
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
