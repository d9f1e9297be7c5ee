"""Lists the files of a run's remote copy, and tells what each of them is."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePosixPath

from quorum.learner.checkpoint import MANIFEST

from .group_table import GroupFile, parse_file_name
from .remote_logs import FOLDER as PARTS
from .store import Store

Signature = tuple[int, int]
"""A local file's size and modification time in nanoseconds."""
TABLE = "copied.json"
"""The file in the store with the signatures of the uploaded files that can change, so that a resume need not send them.
"""
LATEST = "checkpoints/latest"
_FOLDERS = ("groups/", "routes/", "audit/", "checkpoints/", "model/", "tensorboard/", "trace/", f"{PARTS}/")


def read_table(store: Store) -> dict[str, Signature]:
    """Read the store's `copied.json`. The result is empty if that file is missing or damaged."""
    try:
        values = json.loads(store.read(TABLE) or b"{}")
        return {name: (int(size), int(changed)) for name, (size, changed) in values.items()}
    except (ValueError, TypeError, AttributeError):
        return {}


def files_of_run(store: Store, table: Mapping[str, Signature]) -> dict[str, int]:
    """Return the size in bytes of each of a run's objects, by name. Another run in a subfolder is left out."""
    found = store.sizes()
    return {name: found[name] for name in found if name in table or "/" not in name or name.startswith(_FOLDERS)}


def needs_signature(name: str) -> bool:
    """Return whether `copied.json` must list a file. The files that multiply with the steps need no entry."""
    return checkpoint_of(name) is None and not name.startswith(("groups/", "routes/"))


def group_file(name: str) -> GroupFile | None:
    """Return the details of a Parquet file or write-ahead log in `groups/`, or None for any other file."""
    return parse_file_name(Path(name)) if name.rpartition("/")[0] == "groups" else None


def checkpoint_of(name: str) -> str | None:
    """Return the name of the checkpoint to which a file belongs, if any."""
    return name.split("/")[1] if name.startswith("checkpoints/step-") and name.count("/") > 1 else None


def whole_checkpoints(names: Iterable[str]) -> set[str]:
    """Return the names of the complete checkpoints, given the names of a run's objects."""
    return {name.split("/")[1] for name in names if PurePosixPath("/", name).match(f"/checkpoints/step-*/{MANIFEST}")}
