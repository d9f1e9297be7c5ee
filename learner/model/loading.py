"""Loads a causal language model from its checkpoint and prepares it for training."""

from __future__ import annotations

import re

import torch
from torch import nn

from quorum.configs.schema import ModelSection
from quorum.errors import DataError
from quorum.utils.hub import model_location

from .sampler_parity import match_sampler

_DROPOUT_RATE = re.compile("dropout|pdrop|layerdrop")


def load_policy_model(
    section: ModelSection,
    dtype: torch.dtype,
    *,
    context_length: int | None = None,
    transformers_backend: bool = False,
    gradient_checkpointing: bool = False,
    use_reentrant: bool = False,
) -> nn.Module:
    """Load a causal language model for training.

    Dropout and router noise are disabled, so that the importance ratio of an on-policy update is exactly 1.
    `match_sampler` describes `context_length` and `transformers_backend`.

    Raises:
        DataError: no usable model was found in the directory or under the hub name.
    """
    from transformers import AutoModelForCausalLM

    try:
        model = AutoModelForCausalLM.from_pretrained(
            model_location(section.path, section.revision),
            revision=section.revision,
            trust_remote_code=section.trust_remote_code,
            dtype=dtype,
            use_kernels=False,  # By default, transformers downloads kernels from the Hub, even in safe mode.
        )
    except (OSError, ValueError, KeyError) as error:
        raise DataError(
            f"Cannot load a causal language model from {section.path!r}. Check model.path. The loader reported: {error}"
        ) from error
    model.name_or_path = model.config.name_or_path = section.path  # Messages and exports must not name the cache.
    if model.base_model is model and hasattr(model, "model"):  # Llama 4 gives a wrong name for its decoder.
        model.base_model_prefix = "model"
    match_sampler(model, context_length, transformers_backend=transformers_backend)
    _turn_dropout_off(model)
    if gradient_checkpointing:
        model.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": use_reentrant})
    model.train()
    return model


def _turn_dropout_off(model: nn.Module) -> None:
    """Set every dropout rate to 0. Some layers, such as Falcon's, read theirs from the configuration in each pass."""
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
        for owner in (module, getattr(module, "config", None)):
            for name, value in getattr(owner, "__dict__", {}).items():
                if isinstance(value, float) and _DROPOUT_RATE.search(name):
                    setattr(owner, name, 0.0)
