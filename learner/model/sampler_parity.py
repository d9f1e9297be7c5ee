"""Makes a transformers model compute what vLLM computes, where the two libraries differ.

Only the loaded layers change. The model's configuration stays as it is, because an export writes it out. The checks
before a run import this module, so it does not import PyTorch.
"""

from __future__ import annotations

import copy
import math
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.errors import DataError

PHIMOE_NAME = "PhiMoEForCausalLM"
"""The published architecture name of PhiMoE, by which vLLM finds its own code for that family."""
PHIMOE_ROUTER_THRESHOLD = 0.01
"""vLLM's constant for masking unlikely experts in PhiMoE. transformers uses `router_jitter_noise` in its place."""
WIDER_WINDOW_TYPES = ("cohere2", "cohere2_moe")
"""The model types whose sliding window is one token wider in vLLM than in transformers."""
TRANSFORMERS_BACKEND_TYPES = ("llama", "phi3", "qwen2", "qwen2_moe")
"""The tested model types that vLLM always runs with the model code of transformers, because it has none of its own."""
LLAMA4_TUNED_CONTEXT = 32768
"""The context length in tokens above which vLLM applies Llama 4's attention temperature, whatever config.json says."""


def forces_transformers_backend(config: RunConfig) -> bool:
    """Return whether the samplers are set to run the model code of transformers for every family."""
    return config.rollout.engine.options.get("model_impl") == "transformers"


def match_sampler(model: Any, context_length: int | None, *, transformers_backend: bool = False) -> None:
    """Turn off a model's router noise, and adopt the conventions of a vLLM engine with the given context length.

    With a `context_length` of None, the model keeps the conventions of transformers. `transformers_backend` is the
    result of `forces_transformers_backend`.

    Raises:
        DataError: the model's own code chooses LongRoPE's factors in a way that cannot be overridden.
    """
    for layer in model.modules():
        if any("jitter" in name for name in vars(layer)):
            layer.register_forward_pre_hook(_leave_training_mode)  # A later `model.train()` would undo `layer.eval()`.
    if context_length is None:
        return
    model_type = model.config.get_text_config().model_type
    is_native = not transformers_backend and model_type not in TRANSFORMERS_BACKEND_TYPES
    _pin_rope(model, context_length, is_native)
    if not is_native:
        return
    for layer in model.modules():
        if model_type == "phimoe" and hasattr(layer, "router_jitter_noise"):
            layer.router_jitter_noise = PHIMOE_ROUTER_THRESHOLD
        if model_type in WIDER_WINDOW_TYPES and getattr(layer, "sliding_window", None):
            layer.sliding_window += 1
        if model_type == "llama4_text" and hasattr(layer, "attn_temperature_tuning"):
            layer.attn_temperature_tuning = context_length > LLAMA4_TUNED_CONTEXT


def _leave_training_mode(layer: Any, _: Any) -> None:
    layer.training = False


# ---- Rotary position embeddings (RoPE) that depend on a length.
#
# transformers chooses the frequencies in each forward pass, by the longest sequence. vLLM chooses them once. For
# LongRoPE, it takes the long factors if its context exceeds the model's original one. It never rescales dynamic RoPE.


def long_rope_threshold(config: Any) -> int | None:
    """Return the longest context in tokens that uses LongRoPE's short factors, or None for a model without LongRoPE."""
    ropes = _rope_parameters(config.get_text_config(), "longrope")
    return min((int(rope["original_max_position_embeddings"]) for rope in ropes), default=None)


def _rope_parameters(config: Any, rope_type: str) -> list[dict[str, Any]]:
    """Return the sets of RoPE parameters with the given type. A configuration has one set, or one per layer type."""
    parameters = getattr(config, "rope_parameters", None) or {}
    sets = (parameters, *parameters.values())
    return [one for one in sets if isinstance(one, dict) and one.get("rope_type") == rope_type]


def _pin_rope(model: Any, context_length: int, is_native: bool) -> None:
    """Make the model's rotary embeddings independent of the sequence lengths in a forward pass."""
    layers = {name: one for name, one in model.named_modules() if {"rope_type", "config"} <= vars(one).keys()}
    threshold = long_rope_threshold(model.config)
    if not layers and threshold is not None and context_length > threshold:
        raise DataError(
            f"{model.name_or_path}: the model's own code cannot be set to the LongRoPE factors that vLLM uses for a "
            f"context of {context_length:,} tokens. Set model.trust_remote_code=false, or shorten the context to "
            f"{threshold:,} tokens."
        )
    for name, layer in layers.items():
        if _rope_parameters(layer.config, "longrope"):
            model.set_submodule(name, type(layer)(_with_fixed_factors(layer.config, context_length, is_native)))
        elif _rope_parameters(layer.config, "dynamic"):
            layer.max_seq_len_cached = layer.original_max_seq_len = math.inf  # Only a longer sequence rescales.


def _with_fixed_factors(config: Any, context_length: int, is_native: bool) -> Any:
    """Return a copy of `config` in which LongRoPE's short and long values both equal those that vLLM uses.

    `is_native` says that vLLM runs its own code for the model, which computes the embedding's magnitude differently.
    """
    config = copy.deepcopy(config)
    for rope in _rope_parameters(config, "longrope"):
        original = rope["original_max_position_embeddings"]
        kind = "long" if context_length > original else "short"
        rope["short_factor"] = rope["long_factor"] = rope[f"{kind}_factor"]
        if is_native:
            extension = max(1.0, config.max_position_embeddings / original)
            magnitude = rope.get(f"{kind}_mscale") or math.sqrt(1 + math.log(extension, original))
            rope["short_mscale"] = rope["long_mscale"] = rope["attention_factor"] = magnitude
    return config
