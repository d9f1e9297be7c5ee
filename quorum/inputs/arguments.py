"""Converts the arguments of `quorum.train` to a configuration file or preset, and overrides.

Data sets and functions are saved as files whose paths contain a hash of their content. The files lie beside the run
directory, so that sharing or uploading a run discloses neither its ground truth nor a function's variables.
"""

from __future__ import annotations

import logging
import os
import pkgutil
import re
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from quorum.configs.dictionaries import Overrides, Setting, Source, as_override, split_settings
from quorum.configs.load import given_value, own_source_options
from quorum.configs.saved_functions import INPUTS_FOLDER
from quorum.configs.schema import RunConfig
from quorum.orchestration.records.fork_record import run_of_checkpoint
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import is_vacant, resolve_run
from quorum.orchestration.records.store import is_url
from quorum.rollout.tools.schemas import describe_tool
from quorum.voting.rewards.reward_functions import name_callables

from ..errors import ConfigError
from ..host.scratch import is_writable
from .datasets import list_datasets, save_dataset

_LOG = logging.getLogger(__name__)

_SCRIPT = "__main__:"
_DATA_SETTINGS = {"train_dataset": "data.train", "eval_dataset": "evaluation.data"}


class Request(NamedTuple):
    """A call of `quorum.train`, in the terms of the command line."""

    config: Source
    overrides: list[str]
    resume: str | Path | None


def resolve_arguments(
    config: Source | Mapping[str, Any],
    overrides: Overrides,
    *,
    resume: str | Path | bool | None = None,
    model: str | Path | None = None,
    rewards: Any = None,
    tools: Any = None,
    **datasets: Any,
) -> Request:
    """Save the objects among the arguments of `quorum.train`, and return the equivalent request.

    Raises:
        ConfigError, DataError: An object is unusable, or differs from the one that the resumed run started with.
    """
    source, settings = split_settings(config, overrides)
    if not isinstance(model, str | os.PathLike | None):
        raise ConfigError(
            f"model has the type {type(model).__name__}, but the workers load the model themselves. Pass a Hub name, "
            "or a directory that holds the model and its tokenizer (see save_pretrained)."
        )
    named = (("model.path", model), ("voting.rewards", rewards), ("rollout.tools", tools))
    settings += [one for one in named if one[1] is not None]
    run = _Run(source, settings, resume)
    settings = [one if isinstance(one, str) else (one[0], run.with_saved_functions(*one)) for one in settings]
    for argument, data in datasets.items():
        if data is not None:
            name, paths = _DATA_SETTINGS[argument], run.saved_datasets(argument, data)
            # Replace the configured sources first, so that a setting such as data.train.0.columns applies to `data`.
            cleared: list[Setting] = [] if run.resume else [(name, [own_source_options(source, name)] * len(paths))]
            settings = [*cleared, *settings, *((f"{name}.{index}.path", path) for index, path in enumerate(paths))]
    words = list(map(as_override, settings))
    if rewards is not None:  # A setting such as voting.rewards.1.weight applies to `rewards`, so it goes last.
        words.sort(key=lambda word: word.startswith("voting.rewards."))
    for name in ("voting.rewards", "voting.verifier", "rollout.tools"):  # Workers cannot import the user's script.
        if _SCRIPT in str(value := given_value(source, words, name)):
            words.append(as_override((name, run.with_saved_functions(name, value))))
    if run.changes:
        raise ConfigError(
            f"Cannot resume {run.path}, because these inputs changed since it started: {', '.join(run.changes)}. "
            "Undo the changes, or start a new run with another run.dir. If you omit the arguments, the run uses its "
            "copies of the data and of the functions that your script defines. It has no copy of imported modules, so "
            "their current code would run, including any edits."
        )
    return Request(source, words, run.resume)


def _with_script_function(term: Any) -> Any:
    """Replace a name such as `__main__:score` in a reward term or a tool with the function itself."""
    if isinstance(term, Mapping) and "function" in term:
        return {**term, "function": _with_script_function(term["function"])}
    try:
        return pkgutil.resolve_name(term) if isinstance(term, str) and term.startswith(_SCRIPT) else term
    except (AttributeError, ValueError) as error:
        raise ConfigError(f"Cannot find {term} in this script. Define it before calling quorum.train.") from error


class _Run:
    """Saves the objects of one run, and compares them with the earlier ones if the run is resumed."""

    def __init__(self, source: Source, settings: Sequence[Setting], resume: str | Path | bool | None) -> None:
        self._source = source
        self._overrides = [as_override(one) for one in settings if isinstance(one, str) or one[0] == "run.dir"]
        self.resume = None if isinstance(resume, bool) else resume
        if resume is True and (self.path / "run.json").is_file():
            self.resume = self.path
        self.changes: list[str] = []

    @property
    def path(self) -> Path:
        """The run directory, which may not exist yet."""
        if self.resume is None:
            named = given_value(self._source, self._overrides, "run.dir")
        elif run_of_checkpoint(self.resume):
            named = given_value(None, self._overrides, "run.dir")
        elif is_url(str(self.resume)):
            named = given_value(None, self._overrides, "run.dir") or f"runs/{PurePosixPath(self.resume).name}"
        else:
            return resolve_run(str(self.resume))
        if not named or is_url(str(named)):
            raise ConfigError(f'run.dir must be a directory, got {named!r}. Pass {{"run.dir": "runs/my-run"}}.')
        return Path(str(named)).expanduser().absolute()

    def _folder(self) -> Path:
        path = self.path
        if self.resume is None and not is_vacant(path):
            raise ConfigError(
                f"Run directory {path} already exists. Pass resume=True to continue that run, or set another run.dir."
            )
        folder = path.parent / INPUTS_FOLDER / path.name
        if self.resume is None and path.is_dir() and not is_writable(folder):
            raise ConfigError(
                f"Cannot save the run's data sets and functions in {folder}, beside the run directory. Set run.dir to "
                f"a folder inside {path}, such as {path / 'run'}."
            )
        return folder

    def _stored(self) -> RunConfig | None:
        return None if is_vacant(self.path) else stored_config(self.path)

    def saved_datasets(self, argument: str, data: Any) -> list[str]:
        """Save the value of `train_dataset` or `eval_dataset`, and return the path of each data set in it."""
        first, *others = list_datasets(data, argument)
        named = {argument: first} | {f"{argument}_{number}": one for number, one in enumerate(others, start=2)}
        return [self._saved_dataset(argument, name, one) for name, one in named.items()]

    def _saved_dataset(self, argument: str, name: str, data: Any) -> str:
        if isinstance(data, str | os.PathLike):
            return str(os.fspath(data))
        path = save_dataset(data, name, self._folder())
        if stored := self._stored():
            sources = stored.data.train if argument == "train_dataset" else stored.evaluation.data
            is_changed = path.parts[-2:] not in [Path(source.path).parts[-2:] for source in sources]
            if is_changed and argument == "train_dataset":
                self.changes.append(name)
            elif is_changed:
                _LOG.warning("eval_dataset has changed, so new evaluations may not be comparable with earlier ones.")
        return str(path)

    def with_saved_functions(self, name: str, value: Any) -> Any:
        """Return the value of the setting `name`, with the address of a saved file in place of each function."""
        if name == "voting.rewards":
            return self._saved_terms(value if isinstance(value, list | tuple) else [value])
        if name == "voting.verifier" and value is not None:
            return self._saved_terms([value])[0]
        if name == "voting.verifier.function":
            return self._saved_terms([value])[0]["function"]
        if name == "rollout.tools":
            return [self._saved_tool(tool) for tool in (value if isinstance(value, list | tuple) else [value])]
        return value

    def _saved_tool(self, given: Any) -> Any:
        from .functions import evaluated_annotations

        if not callable(tool := _with_script_function(given)):
            return tool
        name = getattr(tool, "__name__", type(tool).__name__)
        describe_tool(tool, name)
        with evaluated_annotations(tool):
            return self._saved_function(tool, name)

    def _saved_function(self, function: Any, name: str) -> str:
        from .functions import save_function  # The base install has no cloudpickle.

        address = save_function(function, name, self._folder())
        if stored := self._stored():
            known = [*(one.function for one in stored.voting.functions.values()), *stored.rollout.tools]
            if Path(address).name not in [Path(one).name for one in known]:
                self.changes.append(f"the function {name} (its code or a value that it uses)")
        return address

    def _saved_terms(self, given: Sequence[Any]) -> list[Any]:
        terms, functions = name_callables(list(map(_with_script_function, given)))
        for term in terms:
            if (function := functions.get(str(term.get("function")))) is not None:
                name = re.sub(r"\W|^(?=\d)", "_", term["function"].partition(":")[2])
                term["function"] = self._saved_function(function, name)
        return terms
