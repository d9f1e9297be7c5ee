"""Keeps a run's saved values when a resume names a preset or a file. Only the user's own settings change the run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any

from .sections import Plugin
from .validation import section_at


def with_saved_fields(given: Any, saved: Any, keys: tuple[str, ...] = ()) -> Any:
    """Complete the nested settings `given` from `saved`, so that no omitted field gets today's default.

    A plug-in keeps its saved options unless it is replaced. An item of a list is completed from the item at the same
    index, if both name the same file or function. `keys` is the position of both values in the configuration.
    """
    section = section_at(keys)
    if section is None:
        return given
    if isinstance(given, list) and isinstance(saved, list):
        completed = [
            with_saved_fields(item, old, (*keys, str(index))) if input_of(item) == input_of(old) else item
            for index, (item, old) in enumerate(zip(given, saved, strict=False))
        ]
        return completed + given[len(saved) :]
    if not isinstance(saved, dict):
        return given
    if section is Plugin:
        return _with_saved_options(given, saved)
    if isinstance(given, str) and "function" in saved:
        given = {"function": given}
    if not isinstance(given, dict):
        return given
    return saved | {key: with_saved_fields(value, saved.get(key), (*keys, key)) for key, value in given.items()}


def _with_saved_options(given: Any, saved: Mapping[str, Any]) -> Any:
    plugin = {"name": given} if isinstance(given, str) else given
    if not isinstance(plugin, dict) or plugin.get("name") != saved.get("name"):
        return given
    options = plugin.get("options", {})
    return plugin | {"options": saved.get("options", {}) | options} if isinstance(options, dict) else given


def input_of(item: Any) -> str:
    """Return the file or function that a list item names, without its folder. It is empty for other items."""
    if isinstance(item, dict):
        return PurePosixPath(str(item.get("path", item.get("function", "")))).name
    return PurePosixPath(item).name if isinstance(item, str) and ":" in item else ""


def named_settings(tree: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted name of each setting in nested settings. A list counts as one setting."""
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from named_settings(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}"
