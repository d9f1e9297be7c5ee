"""Finds the edits between two versions of a configuration file."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from .saved_values import input_of
from .sections import Plugin
from .setting_names import all_sections, all_settings, default_of


def edits_between(before: Any, after: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for each value of the nested settings `after` that is new or changed.

    Another plug-in, file or function replaces the earlier one with all its options.

    Example:
        >>> dict(edits_between({"run": {"seed": 1, "dir": "a"}}, {"run": {"seed": 2}, "sync": {"port": 9}}))
        {'run.seed': 2, 'sync.port': 9}
    """
    if before == after:
        return
    if isinstance(after, list) and isinstance(before, list) and len(before) == len(after):
        for index, (old, new) in enumerate(zip(before, after, strict=True)):
            if input_of(old) == input_of(new):
                yield from edits_between(old, new, f"{name}.{index}")
            else:
                yield f"{name}.{index}", new
    elif _is_merged(before, after):
        earlier = before if isinstance(before, Mapping) else {}
        for key, value in after.items():
            yield from edits_between(earlier.get(key, ...), value, f"{name}.{key}" if name else key)
    else:
        yield name, after


def deleted_between(before: Any, after: Any, keys: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of each value that the nested settings `before` have, and `after` lack.

    Example:
        >>> list(deleted_between({"run": {"seed": 1, "dir": "a"}, "sync": {"port": 9}}, {"run": {"dir": "b"}}))
        [('run', 'seed'), ('sync', 'port')]
    """
    if isinstance(before, list) and isinstance(after, list):
        for index, (old, new) in enumerate(zip(before, after, strict=False)):
            if input_of(old) == input_of(new):
                yield from deleted_between(old, new, (*keys, str(index)))
    if not isinstance(before, Mapping):
        return
    if isinstance(after, str):  # The short form of the same plug-in or function has no options.
        after = {key: after for key in ("name", "function") if before.get(key) == after} or None
    if not isinstance(after, Mapping) or after.get("name", before.get("name")) != before.get("name"):
        return
    for key, value in before.items():
        inner = (*keys, key)
        if key in after:
            yield from deleted_between(value, after[key], inner)
        elif _has_separate_values(".".join(map(str, inner)), value):
            yield from deleted_between(value, {}, inner)
        else:
            yield inner


def _has_separate_values(name: str, value: Any) -> bool:
    """Return whether deleting `value` leaves other keys under `name` in force, such as those of an override."""
    if not isinstance(value, Mapping) or "name" in value:
        return False
    is_container = name in all_settings() and isinstance(default_of(name), Plugin | dict)
    return is_container or name in all_sections() or name.endswith(".options")


def _is_merged(before: Any, after: Any) -> bool:
    """Return whether the keys of `after` change single values, instead of replacing all of `before`."""
    if not isinstance(after, Mapping) or not all(isinstance(key, str) and key.isidentifier() for key in after):
        return False
    earlier_name = before.get("name") if isinstance(before, Mapping) else before
    return bool(after.get("name", earlier_name) == earlier_name)
