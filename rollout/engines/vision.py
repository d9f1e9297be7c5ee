"""Lets vLLM generate text with a model that also has a vision tower, on machines without torchvision."""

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


def text_only_arguments(model: str, revision: str | None) -> dict[str, Any]:
    """Return the vLLM arguments that let a vision-language model generate text when torchvision is not installed.

    The result is empty if torchvision is installed, or if the model's type is not in RUNS_WITHOUT_TORCHVISION. `model`
    is a directory, or the Hub name of a downloaded model.

    vLLM's own implementations of these models import torchvision even for text. Its Transformers backend does not.
    """
    if has_torchvision() or _model_type(model, revision) not in RUNS_WITHOUT_TORCHVISION:
        return {}
    return {"model_impl": "transformers", "language_model_only": True}


def _model_type(model: str, revision: str | None) -> str | None:
    from huggingface_hub import try_to_load_from_cache

    with suppress(OSError, ValueError):  # vLLM reports a missing or damaged configuration.
        file = Path(model) / "config.json"
        if not file.is_file():
            file = Path(str(try_to_load_from_cache(model, "config.json", revision=revision)))
        return str(json.loads(file.read_bytes()).get("model_type"))
    return None
