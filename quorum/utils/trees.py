"""Walks nested mappings and lists, such as settings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any


def flattened(tree: Any, name: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for each leaf of nested mappings and lists. An empty container counts as a leaf."""
    inside = dict(enumerate(tree)) if isinstance(tree, list | tuple) else tree
    if isinstance(inside, Mapping) and inside:
        for key, value in inside.items():
            yield from flattened(value, f"{name}.{key}" if name else str(key))
    else:
        yield name, tree


def value_at(tree: Any, keys: Iterable[str]) -> Any:
    """Return the value at a path of keys and list indices. Raise LookupError if there is none."""
    for key in keys:
        if not isinstance(tree, Mapping | list):
            raise LookupError(key)
        tree = tree[key] if isinstance(tree, Mapping) else tree[int(key)]
    return tree
