"""Lets vLLM generate text with a model that also has a vision tower, on machines without torchvision."""

from __future__ import annotations

import json
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

RUNS_WITHOUT_TORCHVISION = frozenset(("gemma3",))
"""The `model_type` values of the models with a vision tower that samplers can run without torchvision."""


def has_torchvision() -> bool:
    return find_spec("torchvision") is not None


def text_only_arguments(model: str, revision: str | None) -> dict[str, Any]:
    """Return the engine arguments that make vLLM skip the vision tower. They are empty unless torchvision is missing.

    vLLM's own implementations of such models import torchvision even if they receive only text. Its Transformers
    backend does not. `model` is a directory, or the Hub name of a model that has been downloaded.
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
