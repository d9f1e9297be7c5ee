"""Loads the user's functions by name, in the driver, the voting workers and their subprocesses.

A name has the form `SOURCE:function`. The source is a module, such as `my.rewards`, or a file, such as `my/rewards.py`.
"""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from types import ModuleType

from quorum.configs import trust
from quorum.configs.load import import_plugins
from quorum.configs.reward_sections import RewardFunction, is_file_source
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import ConfigError, one_line
from quorum.utils.ray_job import is_in_upload

from .reward_signatures import Function, unfilled_parameters


def load_function(settings: RewardFunction, setting: str) -> Function:
    """Load a function after checking that the user has approved it. Error messages begin with `setting`.

    Raises:
        ConfigError: The function cannot be loaded, or its file lies in a run that the user has not approved.
        DataError: The name comes from a stored run that the user has not approved.
    """
    trust.check_name(settings.function)
    if is_file_source(settings.module):
        _import_file(settings.with_absolute_path().module, setting)
    else:
        import_plugins([settings.module], setting)
    try:
        return resolve_function(settings.function)
    except AttributeError as error:
        raise ConfigError(
            f"{setting}: cannot find {settings.function}, because {settings.module} does not define that name. Correct "
            "the function's name."
        ) from error


def _import_file(path: str, setting: str) -> None:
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
        raise ConfigError(
            f"{setting}: the file {path} cannot be imported: {type(error).__name__}: {one_line(error)}"
            f"{f' (line {lines[-1]})' if lines else ''}. {fix}"
        ) from error


def resolve_function(name: str) -> Function:
    """Return the function that `name` refers to, without the checks of `load_function`."""
    source, _, attribute = name.rpartition(":")
    function: Function = attrgetter(attribute)(load_source(source))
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
        if (folder := str(path.resolve().parent)) not in sys.path:
            sys.path.append(folder)
        sys.modules[name] = importlib.util.module_from_spec(spec)  # Dataclasses and pickle look the module up here.
        try:
            spec.loader.exec_module(sys.modules[name])
        except BaseException:
            del sys.modules[name]
            raise
    return sys.modules[name]


def with_absolute_function_paths(config: RunConfig) -> RunConfig:
    """Make the paths of the functions' files absolute, so that workers and resumed runs find them from any directory.

    The user's approval carries over to the new names. Paths stay relative in a job with an uploaded working directory,
    because Ray unpacks that directory to a different place on each node.
    """
    voting = config.voting
    relative = [one for one in voting.functions.values() if one != one.with_absolute_path()]
    if not relative or is_in_upload(Path.cwd()):
        return config
    for one in relative:
        trust.check_name(one.function)
    absolute = _with_changed_functions(config, RewardFunction.with_absolute_path)
    names = {one.with_absolute_path().function for one in relative}
    trust.agree([need for need in trust.needs(absolute) if need.subject in names])
    return absolute


def with_answer_parameters(config: RunConfig) -> RunConfig:
    """Set `needs_label` for each function that requires a parameter with the name of the data's answer column.

    TRL passes the ground truth under the name of its column. Voting workers do not know the data's settings.
    """
    answers = {source.columns.answer for source in config.data.train} - {None}

    def name_parameter(one: RewardFunction) -> RewardFunction:
        if answers and one.needs_label in (None, True):
            with suppress(ConfigError):  # The checks before a run report this error together with all others.
                unfilled = unfilled_parameters(load_function(one, "voting"), one, config.voting.columns)
                if names := [name for name, is_required in unfilled.items() if is_required and name in answers]:
                    return changed(one, {"needs_label": names[0]})
        return one

    return _with_changed_functions(config, name_parameter)


def _with_changed_functions(config: RunConfig, change: Callable[[RewardFunction], RewardFunction]) -> RunConfig:
    voting = config.voting
    rewards = tuple(term if term.is_built_in else change(term) for term in voting.rewards)
    verifier = voting.verifier and change(voting.verifier)
    is_same = (rewards, verifier) == (voting.rewards, voting.verifier)
    return config if is_same else changed(config, {"voting.rewards": rewards, "voting.verifier": verifier})
