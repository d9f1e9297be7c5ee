"""The planner's costs that come from Quorum's own runs. docs/results/speed-and-memory.md has those on an H200."""

from __future__ import annotations

from collections.abc import Mapping

from quorum.configs.schema import RunConfig
from quorum.rollout.vllm_patches.multi_step_obstacles import Obstacles

from .shape import ModelShape

COMPILED_EFFICIENCY = 0.48
"""The fraction of the peak FLOPS that an update with compiled layers reaches. It is fitted to one run on an H200."""
MULTI_STEP_TOKEN_SECONDS = 9e-6
"""The host's time per generated token with multi-step decoding. It is fitted to one run on an H200."""
HOST_TOKEN_SECONDS = 16e-6
"""The time that a sampler's Python thread spends on each token without multi-step decoding."""
SCHEDULER_TOKEN_SECONDS = 24e-6
"""The time of vLLM's scheduler per token without multi-step decoding. It overlaps with a pass, but caps the rate."""
_OTHER_PARALLELISM = ("pipeline", "data", "prefill_context", "decode_context")


def host_token_seconds(config: RunConfig, shape: ModelShape, overlapped_seconds: float) -> float:
    """Return the least time that the host needs per generated token. More GPUs do not divide it.

    `overlapped_seconds` is each token's share of the fixed time of a decode pass.
    """
    if "engine" in config.safe_parts or any(_multi_step_obstacles(config, shape)):
        return max(HOST_TOKEN_SECONDS, SCHEDULER_TOKEN_SECONDS - overlapped_seconds)
    return MULTI_STEP_TOKEN_SECONDS


def _multi_step_obstacles(config: RunConfig, shape: ModelShape) -> Obstacles:
    options = config.rollout.engine.options
    compilation = options.get("compilation_config")
    graphs = compilation.get("cudagraph_mode") if isinstance(compilation, Mapping) else None
    return Obstacles(
        lacks_async_scheduling=options.get("async_scheduling") is False,
        has_recurrent_layers=shape.has_recurrent_layers,
        has_multimodal_positions=shape.has_multimodal_positions,
        has_drafts=bool(options.get("speculative_config")),
        has_kv_connector=bool(options.get("kv_transfer_config")),
        returns_routes=config.replays_routing,
        has_other_parallelism=any(options.get(f"{kind}_parallel_size", 1) > 1 for kind in _OTHER_PARALLELISM),
        has_only_piecewise_graphs=graphs == "PIECEWISE",
        has_stop_strings=bool(config.rollout.stop),
    )
