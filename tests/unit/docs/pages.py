"""Helpers for the tests of documentation pages."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

from pydantic import BaseModel

from quorum.configs.schema import RunConfig
from quorum.orchestration.config_loader import registries

ROOT = Path(__file__).parents[3]


def read_page(name: str) -> str:
    return (ROOT / "docs" / name).read_text(encoding="utf-8")


def blocks(text: str, language: str) -> list[str]:
    """Return the contents of a page's fenced code blocks in one language."""
    found = re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [block for name, block in found if name == language]


def is_setting(name: str) -> bool:
    """Return whether a dotted name is a configuration section, a setting or an option of a plug-in."""
    field, is_option, option = name.partition(".options.")
    if is_option:
        models = [entry.options for entry in registries().get(field, {}).values()]
        return any(option in model.model_fields or model.model_config.get("extra") == "allow" for model in models)
    model: type[BaseModel] | None = RunConfig
    for part in name.split("."):
        if model is None or part not in model.model_fields:
            return False
        annotation = model.model_fields[part].annotation
        models = [one for one in (*get_args(annotation), annotation) if isinstance(one, type)]
        model = next((one for one in models if issubclass(one, BaseModel)), None)
    return True
