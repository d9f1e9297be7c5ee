"""Saves a function object as a Python file, which the workers load like any other file of functions."""

from __future__ import annotations

import functools
import hashlib
import inspect
import io
import os
import pickle
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, get_type_hints

import cloudpickle

from quorum.configs.saved_functions import COPY_PREFIX
from quorum.configs.trust import with_working_directory

from ..errors import ConfigError, one_line
from ..utils.fingerprint import fingerprint
from ..utils.storage import replacing, storage_errors, write_atomic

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
        for one, hints in originals.items():
            one.__annotations__ = hints


def save_function(function: Callable[..., Any], name: str, folder: Path) -> str:
    """Save a function with the values that it uses, and return its address, `folder/name_HASH.py:name`.

    An earlier file is never replaced. If it has the same name but other content, the new files go into a subfolder.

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
    own = [one for one in with_working_directory(sys.path) if not one.startswith((sys.prefix, sys.base_prefix))]
    folders = list(dict.fromkeys(filter(os.path.exists, map(os.path.abspath, own))))
    loader, pickled = _LOADER.format(version=sys.version_info[:2], folders=folders, name=name), buffer.getvalue()
    digest = hashlib.blake2b(loader.encode() + pickled, digest_size=8)
    with storage_errors(folder):
        while path.exists() and not _has_content(path, loader, pickled):
            path = folder / f"{COPY_PREFIX}{digest.hexdigest()}" / path.name
            digest.update(b"next")  # That copy may have been altered too.
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            _write_private(path.with_suffix(".pickle"), pickled)
            write_atomic(path, loader)
    return f"{path}:{name}"


def _has_content(path: Path, loader: str, pickled: bytes) -> bool:
    try:
        return path.read_bytes() == loader.encode() and path.with_suffix(".pickle").read_bytes() == pickled
    except OSError:
        return False


def _write_private(path: Path, content: bytes) -> None:
    """Write a file that may hold secrets. Only users whom the umask allows to write the file can read it.

    Workers that run as another user already need such a umask, because they write into the run directory.
    """
    with replacing(path) as temporary:
        temporary.touch(mode=0o622)
        writable = temporary.stat().st_mode & 0o222
        with suppress(OSError):  # Some shared file systems have no permissions.
            temporary.chmod(writable | writable << 1)
        temporary.write_bytes(content)
