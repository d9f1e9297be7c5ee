"""Building blocks for plug-in registries. A registry is a plain dict that maps names to `Entry` objects."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Generic, TypeVar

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
