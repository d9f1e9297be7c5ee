"""Finds the edits between two versions of a configuration file."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from .saved_values import input_of
from .secrets import HIDDEN


def edits_between(before: Any, after: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for each value of the nested settings `after` that is new or changed.

    A deleted line is no edit. Another plug-in, file or function replaces the earlier one with all its options.

    Example:
        >>> dict(edits_between({"run": {"seed": 1, "dir": "a"}}, {"run": {"seed": 2}, "sync": {"port": 9}}))
        {'run.seed': 2, 'sync.port': 9}
    """
    if before in (after, HIDDEN):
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


def _is_merged(before: Any, after: Any) -> bool:
    """Return whether the keys of `after` change single values, instead of replacing all of `before`."""
    if not isinstance(after, Mapping) or not all(isinstance(key, str) and key.isidentifier() for key in after):
        return False
    earlier_name = before.get("name") if isinstance(before, Mapping) else before
    return bool(after.get("name", earlier_name) == earlier_name)
