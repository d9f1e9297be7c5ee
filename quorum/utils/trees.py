"""Walks nested mappings and lists, such as settings."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


def flattened(tree: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for each leaf of nested mappings and lists. An empty container counts as a leaf."""
    inside = dict(enumerate(tree)) if isinstance(tree, list | tuple) else tree
    if isinstance(inside, Mapping) and inside:
        for key, value in inside.items():
            yield from flattened(value, f"{name}.{key}" if name else str(key))
    else:
        yield name, tree
