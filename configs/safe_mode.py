"""Translates `run.safe_mode=always` into the settings that it overrides.

A run stores its configuration without these overrides, so that the user's values apply again after safe mode ends. Two
more modules read `RunConfig.is_safe`: `learner/model/kernels.py` selects the kernels, and
`orchestration/planning/gpu_budget.py` divides the GPU's memory.
"""

from __future__ import annotations

from typing import Any

from .schema import RunConfig
from .sections import changed, merged

EFFECTS = (
    "plain kernels, full activation checkpointing, no overlapped communication, an eager engine and a smaller share of "
    "GPU memory for the engine"
)
"""The effects of safe mode, for messages."""


def with_safe_mode(config: RunConfig) -> RunConfig:
    """Return the configuration with which samplers and ranks start. Outside safe mode, this is `config` itself."""
    if not config.is_safe:
        return config
    values: dict[str, Any] = {
        "learner.gradient_checkpointing": "full",
        "learner.deepspeed": merged(config.learner.deepspeed, {"zero_optimization": {"overlap_comm": False}}),
    }
    if config.rollout.uses_vllm:
        values["rollout.engine.options"] = {**config.rollout.engine.options, "enforce_eager": True}
    return changed(config, values)


def safe_mode_notes(config: RunConfig) -> list[str]:
    """Return a note for the user if the run starts in safe mode."""
    return [f"run.safe_mode=always: the run uses {EFFECTS}."] if config.is_safe else []
