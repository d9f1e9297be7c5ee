"""Loads the user's functions by name, in the driver, the workers and their subprocesses.

A name has the form `SOURCE:function`. The source is a module, such as `my.rewards`, or a file, such as `my/rewards.py`.
"""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import os
import sys
import traceback
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any

from quorum.errors import ConfigError, one_line

from . import trust
from .load import import_plugins
from .reward_sections import absolute_address, is_file_source, source_of
from .saved_functions import INPUTS_FOLDER, is_saved_function, moved_import_folders


def load_function(address: str, setting: str) -> Callable[..., Any]:
    """Load a function after checking that the user has approved it. Error messages begin with `setting`.

    Raises:
        ConfigError: The function cannot be loaded, or its file lies in a run that the user has not approved.
        DataError: The name comes from a stored run that the user has not approved.
    """
    trust.check_name(address)
    if is_file_source(source := source_of(address)):
        _import_file(source_of(absolute_address(address)), setting)
    else:
        import_plugins([source], setting)
    try:
        return resolve_function(address)
    except AttributeError as error:
        raise ConfigError(
            f"{setting}: cannot find {address}, because {source} does not define that name. Correct "
            "the function's name."
        ) from error


def _import_file(path: str, setting: str) -> None:
    if is_saved_function(path) and not os.access(Path(path).with_suffix(".pickle"), os.R_OK):
        raise ConfigError(
            f"{setting}: the saved function {Path(path).with_suffix('.pickle')} is missing or unreadable. Put a "
            f"readable copy of the folder {INPUTS_FOLDER} beside the run, or pass the function to quorum.train again."
        )
    if not Path(path).is_file():
        raise ConfigError(
            f"{setting}: the file {path} does not exist. Give its absolute path, or a path relative to the working "
            "directory."
        )
    trust.check_module(path)
    sys.path[:] = trust.with_working_directory(sys.path)
    try:
        load_source(path)
    except (Exception, SystemExit) as error:
        lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == path]
        is_relative = isinstance(error, ImportError) and "relative import" in str(error)
        fix = "Name the function as package.module:function." if is_relative else "Correct the file."
        if is_saved_function(path):
            fix = "Use the environment in which quorum.train saved this function, or start a new run."
        raise ConfigError(
            f"{setting}: the file {path} cannot be imported: {type(error).__name__}: {one_line(error)}"
            f"{f' (line {lines[-1]})' if lines else ''}. {fix}"
        ) from error


def resolve_function(name: str) -> Callable[..., Any]:
    """Return the function that `name` refers to, without the checks of `load_function`."""
    source, _, attribute = name.rpartition(":")
    function: Callable[..., Any] = attrgetter(attribute)(load_source(source))
    return function


def load_source(source: str) -> ModuleType:
    """Import a module or a file, at most once per process. A file can import the modules in its own folder."""
    if not is_file_source(source):
        return importlib.import_module(source)
    path = Path(source).expanduser().absolute()
    # The hash keeps a file such as verl's math.py apart from other modules of the same name.
    name = f"quorum_file_{hashlib.blake2b(bytes(path.resolve()), digest_size=8).hexdigest()}"
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, path)
        assert spec is not None and spec.loader is not None
        is_saved = is_saved_function(path)
        folders = moved_import_folders(path) if is_saved else [str(path.resolve().parent)]
        sys.path += [folder for folder in folders if folder not in sys.path]
        sys.modules[name] = importlib.util.module_from_spec(spec)  # Dataclasses and pickle look the module up here.
        try:
            if is_saved:  # The user has approved these bytes, and not a cached .pyc file.
                exec(compile(path.read_bytes(), path, "exec"), vars(sys.modules[name]))
            else:
                spec.loader.exec_module(sys.modules[name])
        except BaseException:
            del sys.modules[name]
            raise
    return sys.modules[name]
