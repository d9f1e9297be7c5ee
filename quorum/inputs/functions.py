"""Saves a function object as a Python file, which the workers load like any other file of functions."""

from __future__ import annotations

import functools
import inspect
import io
import pickle
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, get_type_hints

import cloudpickle

from ..errors import ConfigError, one_line
from ..utils.storage import replacing, storage_errors, write_atomic
from .fingerprint import fingerprint

_LOADER = '''\
"""Loads a function that was passed to quorum.train. Unpickling it executes code."""

import pathlib, pickle, sys

if sys.version_info[:2] != {version!r}:
    raise ImportError("This function needs Python {version[0]}.{version[1]}, which saved it. Use that version.")
sys.path += [folder for folder in {folders!r} if folder not in sys.path]
globals()[{name!r}] = pickle.loads(pathlib.Path(__file__).with_suffix(".pickle").read_bytes())
'''


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Also saves a script's cached functions by value. cloudpickle would save only their names."""

    def reducer_override(self, value: Any) -> Any:
        is_cached = isinstance(value, functools._lru_cache_wrapper)
        if is_cached and (value.__module__ == "__main__" or "<locals>" in value.__qualname__):
            return functools.lru_cache(**value.cache_parameters()), (value.__wrapped__,)
        return super().reducer_override(value)


class _WorkerUnpickler(pickle.Unpickler):
    """Loads a pickle as a worker does, which cannot import the user's script."""

    def find_class(self, module: str, name: str) -> Any:
        if module == "__main__":
            raise pickle.UnpicklingError(f"{name} exists only in this script")
        return super().find_class(module, name)


@contextmanager
def evaluated_annotations(function: Callable[..., Any]) -> Iterator[None]:
    """Temporarily replace type hints that are strings with their values.

    A pickle omits the script's names that only such hints use, so a worker could not evaluate the hints.
    """
    outer = getattr(function, "__func__", function)
    originals = {one: one.__annotations__ for one in (outer, inspect.unwrap(outer))}
    try:
        for one in originals:
            one.__annotations__ = get_type_hints(one, include_extras=True)
        yield
    finally:
        for one, annotations in originals.items():
            one.__annotations__ = annotations


def save_function(function: Callable[..., Any], name: str, folder: Path) -> str:
    """Save a function with the values that it uses, and return its address, `folder/name_HASH.py:name`.

    Raises:
        ConfigError: The function uses an object that cannot be sent to another process.
    """
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(function)
        _WorkerUnpickler(io.BytesIO(buffer.getvalue())).load()
        path = folder / f"{name}_{fingerprint(function)}.py"
    except Exception as error:  # A user's object can raise anything when it is pickled.
        raise ConfigError(
            f"The function {name} cannot be sent to the workers: {one_line(error)}. Create objects such as "
            "clients, locks and open files inside the function, or move the function to a module."
        ) from error
    with storage_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
    with replacing(path.with_suffix(".pickle")) as temporary:
        temporary.write_bytes(buffer.getvalue())
    folders = [str(Path(one).absolute()) for one in sys.path if not one.startswith((sys.prefix, sys.base_prefix))]
    write_atomic(path, _LOADER.format(version=sys.version_info[:2], folders=folders, name=name))
    return f"{path}:{name}"
