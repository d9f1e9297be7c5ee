"""Chooses the vLLM arguments for models with a vision tower."""

from __future__ import annotations

import json
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

RUNS_WITHOUT_TORCHVISION = frozenset(("gemma3",))
"""The vision-language models, by Hugging Face `model_type`, that can generate text without torchvision."""


def has_torchvision() -> bool:
    return find_spec("torchvision") is not None


def model_arguments(model: str, revision: str | None) -> dict[str, Any]:
    """Return the vLLM arguments that a model needs beyond the device's defaults. Most models need none.

    `model` is a directory, or the Hub name of a downloaded model.
    """
    config, arguments = _read_config(model, revision), dict[str, Any]()
    if config.get("model_type") in RUNS_WITHOUT_TORCHVISION and not has_torchvision():
        # vLLM's own implementations import torchvision even for text. Its Transformers backend does not.
        arguments |= {"model_impl": "transformers", "language_model_only": True}
    if _learner_omits_tower(config):
        # The memory plan has no room for the tower, and vLLM refuses a weight update that leaves it out.
        arguments["language_model_only"] = True
    return arguments


def _learner_omits_tower(config: dict[str, Any]) -> bool:
    """Return whether `config` describes a multimodal model of which transformers loads only the language model."""
    if "text_config" not in config:
        return False
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    return MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.get("model_type"), "").endswith("ForCausalLM")


def _read_config(model: str, revision: str | None) -> dict[str, Any]:
    from huggingface_hub import try_to_load_from_cache

    with suppress(OSError, ValueError):  # vLLM reports a missing or damaged configuration.
        file = Path(model) / "config.json"
        if not file.is_file():
            file = Path(str(try_to_load_from_cache(model, "config.json", revision=revision)))
        return dict(json.loads(file.read_bytes()))
    return {}
