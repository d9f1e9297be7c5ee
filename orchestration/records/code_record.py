"""Records hashes of the user's functions, tools and plug-ins in a run, and describes how they have changed since."""

from __future__ import annotations

import hashlib
import logging
import pickle
import sys
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import IO, Any, NamedTuple

from pydantic import BaseModel, TypeAdapter, ValidationError

from quorum.configs.functions import load_function
from quorum.configs.reward_sections import VERIFIER, is_file_source
from quorum.configs.saved_functions import is_saved_function
from quorum.configs.schema import RunConfig
from quorum.configs.tool_sections import tool_name
from quorum.configs.trust import with_working_directory
from quorum.errors import DataError, QuorumError, one_line
from quorum.utils.fingerprint import saved_fingerprint
from quorum.utils.storage import write_atomic

_LOG = logging.getLogger(__name__)

CODE_FILE = "code.json"
_SAVED = "saved object"
_READERS = ("plug-in module", "similarity function")


class _Hash(NamedTuple):
    path: Path
    digest: str


class _Version(BaseModel, extra="allow"):
    """The code that a run has used from the attempt `incarnation` onwards."""

    incarnation: int
    hashes: dict[str, dict[str, str]] = {}
    """Maps a title, such as "tool search", to the hashes of the function's file and of its saved object."""


_VERSIONS = TypeAdapter(list[_Version])


def code_hashes(config: RunConfig) -> dict[str, dict[str, str]]:
    """Return the current hashes of each piece of the user's code by its title."""
    return {title: _digests(_hashes(address)) for title, address in _addresses(config).items()}


def record_code(path: Path, config: RunConfig, incarnation: int) -> None:
    """Add the current hashes to the record of the run in `path`, unless they equal the latest ones."""
    code = code_hashes(config)
    versions = _read(path)
    if code and (not versions or versions[-1].hashes != code):
        versions.append(_Version(incarnation=incarnation, hashes=code))
        write_atomic(path / CODE_FILE, _VERSIONS.dump_json(versions, indent=2).decode() + "\n")


def code_changes(path: Path, old: RunConfig, new: RunConfig, started_at: str) -> Iterator[str]:
    """Yield a warning for each function, tool or plug-in whose code differs from code that the run has used.

    Args:
        path: the run's directory.
        old: the run's stored configuration.
        new: the configuration of the resume.
        started_at: the time of the run's latest start or resume, in ISO format.
    """
    versions = _read(path)
    for title, address in _addresses(new).items():
        if not (hashes := _hashes(address)):
            continue
        current, recorded = _digests(hashes), [one.hashes[title] for one in versions if one.hashes.get(title)]
        earlier = recorded or [_digests(_hashes(_addresses(old).get(title, address))) or current]
        if current != earlier[0]:
            yield (
                f"The {title} has changed since the run started, in {_differences(earlier[0], hashes)}. The run "
                "continues with the changed version, so its steps may not be comparable. If you did not intend this, "
                "stop the run and undo the change."
            )
        elif current != earlier[-1]:
            yield f"The {title} has changed back to its first version, in {_differences(earlier[-1], hashes)}."
        elif not recorded and (newer := _modified_after(started_at, hashes)):
            yield (
                f"The {title} may have changed, because {newer} was modified after the run last started. The run has "
                "no record of its earlier code, and continues with the current version."
            )


def edited_readers(path: Path, config: RunConfig, incarnation: int) -> tuple[str, ...]:
    """Return the titles of the code that may read or compare answers, and has changed since that attempt."""
    last = next((version.hashes for version in reversed(_read(path)) if version.incarnation <= incarnation), {})
    readers = {title: address for title, address in _addresses(config).items() if title.startswith(_READERS)}
    return tuple(
        title for title, address in readers.items() if last.get(title) and last[title] != _digests(_hashes(address))
    )


def _addresses(config: RunConfig) -> dict[str, str]:
    """Return the address of each piece of the user's code by its title."""
    found = {
        VERIFIER if name == VERIFIER else f"reward function {name}": one.function
        for name, one in config.voting.functions.items()
    }
    if function := config.voting.similarity_function:
        found["similarity function"] = function
    found |= {f"tool {tool_name(tool)}": tool for tool in config.rollout.tools}
    return found | {f"plug-in module {module}": f"{module}:" for module in config.run.plugins}


def _hashes(address: str) -> dict[str, _Hash]:
    """Hash the file that defines a function. The result is empty if the function cannot be read."""
    source = address.rpartition(":")[0]
    try:
        path = Path(source).expanduser().absolute()
        if is_saved_function(source):
            return _hashes_of_saved(address, path.with_suffix(".pickle"))
        return _hash_file(path if is_file_source(source) else _find_module(source, with_working_directory(sys.path)))
    except (QuorumError, OSError):  # The checks before a run report a function that cannot be loaded.
        return {}
    except Exception as error:  # noqa: BLE001 - a user's object can raise anything
        _LOG.warning(f"Cannot hash {address} ({one_line(error)}), so a resume will not notice changes to it.")
        return {}


def _hash_file(path: Path | None) -> dict[str, _Hash]:
    if path is None:
        return {}
    with path.open("rb") as file:
        return {"file": _Hash(path, hashlib.file_digest(file, "sha256").hexdigest())}


def _find_module(name: str, folders: Sequence[str]) -> Path | None:
    """Return the file of a user's module, without importing the module or its parent packages."""
    first, *rest = name.split(".")
    if first in ("", "__main__", "quorum"):
        return None
    spec = PathFinder.find_spec(first, folders) or find_spec(first)  # An editable installation has its own finder.
    for part in rest:
        spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    return Path(spec.origin) if spec and spec.origin and spec.has_location else None


class _ListingUnpickler(pickle.Unpickler):
    """Lists the functions and classes of which a pickle holds only the names. `imported` maps their IDs to these."""

    def __init__(self, file: IO[bytes]) -> None:
        super().__init__(file)
        self.imported: dict[int, str] = {}

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        self.imported[id(found)] = name
        return found


def _hashes_of_saved(address: str, path: Path) -> dict[str, _Hash]:
    """Hash the object in the pickle `path`, and the module that defines it."""
    load_function(address, "quorum.train")  # This checks the user's approval and extends sys.path.
    with path.open("rb") as file:
        unpickler = _ListingUnpickler(file)
        function = unpickler.load()
    defined = function.func if isinstance(function, partial) else function
    module = _find_module(getattr(defined, "__module__", None) or "", sys.path)
    return _hash_file(module) | {_SAVED: _Hash(path, saved_fingerprint(function, unpickler.imported))}


def _digests(hashes: Mapping[str, _Hash]) -> dict[str, str]:
    return {name: one.digest for name, one in hashes.items()}


def _differences(earlier: Mapping[str, str], hashes: Mapping[str, _Hash]) -> str:
    places = [
        "the object that was passed to quorum.train" if name == _SAVED else str(one.path)
        for name, one in hashes.items()
        if earlier.get(name) != one.digest
    ]
    return ", ".join(places) or "its files"


def _modified_after(started_at: str, hashes: Mapping[str, _Hash]) -> Path | None:
    """Return a source file that is newer than the time `started_at`, which is rounded down to seconds."""
    limit = datetime.fromisoformat(started_at).timestamp() + 1
    return next((one.path for name, one in hashes.items() if name != _SAVED and one.path.stat().st_mtime > limit), None)


def _read(path: Path) -> list[_Version]:
    try:
        return _VERSIONS.validate_json((path / CODE_FILE).read_bytes())
    except FileNotFoundError:
        return []
    except (OSError, ValidationError) as error:
        raise DataError(f"Cannot read {path / CODE_FILE} ({one_line(error)}). Restore or delete it.") from error
