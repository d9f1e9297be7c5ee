"""Chooses the format in which a model calls tools."""

from __future__ import annotations

from typing import Any

from .chat import ChatFormat
from .interface import ToolSettings
from .tags import TagFormat


def uses_tags(settings: ToolSettings, tokenizer: Any) -> bool:
    """Return whether calls use plain tags, because the settings ask for them or the model has no chat template."""
    arguments = settings.template_arguments
    return arguments is None or not (arguments.get("chat_template") or tokenizer.chat_template)


def make_format(settings: ToolSettings, tokenizer: Any) -> TagFormat | ChatFormat:
    """Return the `ToolFormat` for a model. Raise ConfigError if its tokenizer or chat template is unsuitable."""
    return TagFormat(settings, tokenizer) if uses_tags(settings, tokenizer) else ChatFormat(settings, tokenizer)
