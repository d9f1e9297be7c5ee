"""Hashes a function's code and the values that it uses, so that a resumed run notices a change.

A hash of the pickle would not do. It also depends on comments, file names, notebook cells and the order of sets.
"""

from __future__ import annotations

import dis
import hashlib
import random
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np

# Python adds these members to a class.
_INTERNAL = re.compile(r"_.*_|_abc_impl").fullmatch
# These functions are methods of a generator whose state differs in every process.
_RANDOM = {id(one): name for module in (random, np.random) for name, one in vars(module).items() if callable(one)}


def fingerprint(function: Any) -> str:
    """Return a hash of 16 hex digits that is equal in every process that defines the same function.

    For a function from an imported module, the hash does not cover that module's other functions and variables.
    The hash is part of the file names that stored runs refer to, so it must stay the same in every release.
    """
    return _hash(_describe(function, (), _parts))


def saved_fingerprint(function: Any, imported: Mapping[int, str]) -> str:
    """Hash an unpickled function like `fingerprint`, but include attributes, docstrings and type hints.

    `imported` maps the IDs of the objects that the pickle does not contain to their names. Only these names count.
    """

    def parts(value: Any) -> list[Any] | None:
        if id(value) in imported:
            return [imported[id(value)]]
        if isinstance(getattr(value, "__self__", None), random.Random | np.random.RandomState):
            return [value.__name__]
        if isinstance(value, FunctionType):
            used = {name: value.__globals__.get(name) for name in set(_global_names(value.__code__)) - {"__file__"}}
            extra = [vars(value), value.__doc__, repr(value.__annotations__)]
            return [*_function_parts(value), used, *extra]
        if isinstance(value, partial) or (not isinstance(value, type | MethodType) and hasattr(value, "__wrapped__")):
            return [_parts(value), getattr(value, "__dict__", None)]
        return _parts(value)

    return _hash(_describe(function, (), parts))


def _hash(description: Any) -> str:
    return hashlib.blake2b(repr(description).encode(), digest_size=8).hexdigest()


def _describe(value: Any, parents: tuple[int, ...], parts_of: Callable[[Any], list[Any] | None]) -> Any:
    """Convert a value to nested lists of strings. `parents` holds the IDs of the objects that contain the value."""
    if value is None or isinstance(value, str | bytes | int | float):
        return repr(value)
    if id(value) in _RANDOM:
        return _RANDOM[id(value)]
    if id(value) in parents:
        return "cycle"
    if (parts := parts_of(value)) is None:
        from datasets.fingerprint import Hasher  # It knows tensors, tokenizers and compiled patterns.

        return Hasher.hash(value)
    described = [_describe(part, (*parents, id(value)), parts_of) for part in parts]
    return sorted(described, key=repr) if isinstance(value, set | frozenset | dict) else described


def _parts(value: Any) -> list[Any] | None:
    """Return the objects that determine how a value behaves, or None for an object of a library's class."""
    match value:
        case list() | tuple() | set() | frozenset():
            return list(value)
        case dict():
            return list(value.items())
        case ModuleType():
            return [value.__name__]
        case CodeType():
            return [value.co_code, value.co_consts, value.co_names, value.co_varnames]
        case FunctionType():
            names = set(_global_names(value.__code__)) if value.__globals__.get("__name__") == "__main__" else set()
            used = {name: value.__globals__.get(name) for name in names - {"__file__"}}
            return [*_function_parts(value), used]
        case MethodType():
            return [value.__func__, value.__self__]
        case partial():
            return [value.func, value.args, value.keywords]
        case property():
            return [value.fget]
    return _object_parts(value)


def _function_parts(function: FunctionType) -> list[Any]:
    captured = [cell.cell_contents for cell in function.__closure__ or ()]
    return [function.__code__, function.__defaults__, function.__kwdefaults__, captured]


def _object_parts(value: Any) -> list[Any] | None:
    match value:
        case type() if _is_in_script(value):
            members = {name: one for name, one in vars(value).items() if not _INTERNAL(name) or callable(one)}
            return [value.__bases__, members]
        case type():
            return [value.__module__, value.__qualname__]
        case _ if hasattr(value, "__wrapped__"):
            return [value.__wrapped__]
    return [type(value), value.__getstate__()] if _is_in_script(type(value)) else None


def _is_in_script(cls: type) -> bool:
    return cls.__module__ == "__main__" or "<locals>" in cls.__qualname__


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname in ("LOAD_GLOBAL", "LOAD_NAME"))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _global_names(constant)
