"""Building blocks for plug-in registries. A registry is a plain dict that maps names to `Entry` objects."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeVar

from pydantic import BaseModel, ConfigDict

T = TypeVar("T")


class Options(BaseModel):
    """Base class of plug-in options. Instances are immutable and reject unknown fields."""

    model_config = ConfigDict(extra="forbid", frozen=True, use_attribute_docstrings=True)


@dataclass(frozen=True, slots=True)
class Entry(Generic[T]):
    """A registered plug-in: its implementation and the pydantic model that validates its options.

    `target` is the implementation, usually a function or class. It is called with the validated options as its last
    argument. Its other arguments depend on the kind of plug-in.
    """

    target: T
    options: type[Options] = Options


Registry = dict[str, Entry[Any]]
Kind = Literal["algorithm", "detector", "engine", "equivalence", "extractor", "labels", "loss", "rule", "sink"]

_REGISTRIES: dict[Kind, tuple[Registry, Registry]] = {}
"""The registry of each kind of plug-in that has been imported, and a copy with only its built-in entries."""


def declare_built_ins(kind: Kind, registry: Registry) -> None:
    """Record the entries that a registry holds now as the built-in ones."""
    _REGISTRIES[kind] = registry, dict(registry)


def built_in_name(kind: Kind, name: str) -> str:
    """Return the name of the built-in plug-in that is registered as `name`, or `name` itself for any other plug-in.

    An entry counts as a built-in one if it has the same target, and the same options class or a subclass of it.

    Prefer a property of the entry, such as `needs_critic`. This function is for code that serves one implementation,
    such as vLLM, and for packages that may not import the registry. It imports nothing, because a plug-in must import a
    registry before it can add a name.
    """
    registry, built_ins = _REGISTRIES.get(kind, ({}, {}))
    if name in built_ins or (entry := registry.get(name)) is None:
        return name
    same = {
        one.options: key for key, one in built_ins.items() if (type(one), one.target) == (type(entry), entry.target)
    }
    return next((same[options] for options in entry.options.__mro__ if options in same), name)
