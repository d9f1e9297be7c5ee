"""Translates `run.safe_mode` into the settings that it overrides.

A run stores its configuration without these overrides, so that the user's values apply again after safe mode ends. The
code that selects kernels, patches a library or divides the GPU's memory reads `RunConfig.safe_parts` itself.
"""

from __future__ import annotations

from typing import Any

from .run_sections import SafePart
from .schema import RunConfig
from .sections import changed, merged

EFFECTS: dict[SafePart, str] = {
    "learner": "the learner uses plain kernels, plain DeepSpeed and full activation checkpointing",
    "engine": "the engines run without compilation, CUDA graphs or multi-step decoding",
    "memory": "the engines take a smaller share of GPU memory",
}
"""The effect of each part of safe mode, for messages."""


def with_safe_mode(config: RunConfig) -> RunConfig:
    """Return `config` with the settings that the active parts of safe mode override."""
    values: dict[str, Any] = {}
    if "learner" in config.safe_parts:
        values["learner.gradient_checkpointing"] = "full"
        values["learner.deepspeed"] = merged(config.learner.deepspeed, {"zero_optimization": {"overlap_comm": False}})
    if "engine" in config.safe_parts and config.rollout.uses_vllm:
        values["rollout.engine.options"] = {**config.rollout.engine.options, "enforce_eager": True}
    return changed(config, values)


def safe_mode_notes(config: RunConfig) -> list[str]:
    """Return a note for the user on each part of safe mode with which the run starts."""
    return [f"In safe mode, {EFFECTS[part]}." for part in config.safe_parts]
