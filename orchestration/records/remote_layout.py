"""Lists the files of a run's remote copy, and tells what each of them is."""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from pathlib import Path

from quorum.learner.checkpoint import DIRECTORY, MANIFEST
from quorum.types import Role

from .checkpoint_files import STATE_FILE
from .group_table import GroupFile, parse_file_name
from .remote_logs import FOLDER as PARTS
from .rollbacks import Rollbacks
from .store import Store, StoredObject

Signature = tuple[int, int]
"""A local file's size and modification time in nanoseconds."""
TABLE = "copied.json"
"""The file in the store with the signatures of the uploaded files that can change, so that a resume need not send them.
"""
LATEST = "checkpoints/latest"
BEST = "checkpoints/best"
_IN_CHECKPOINT = re.compile(r"checkpoints/(step-\d+)/")
_FOLDERS = ("groups/", "routes/", "audit/", "checkpoints/", "model/", "tensorboard/", "trace/", f"{PARTS}/")


def read_table(store: Store) -> dict[str, Signature]:
    """Read the store's `copied.json`. The result is empty if that file is missing or damaged."""
    try:
        values = json.loads(store.read(TABLE) or b"{}")
        return {name: (int(size), int(changed)) for name, (size, changed) in values.items()}
    except (ValueError, TypeError, AttributeError):
        return {}


def files_of_run(store: Store, table: Collection[str]) -> dict[str, StoredObject]:
    """List a run's objects, by name. Another run in a subfolder is left out."""
    found = store.listing()
    return {name: found[name] for name in found if name in table or "/" not in name or name.startswith(_FOLDERS)}


def needs_signature(name: str) -> bool:
    """Return whether `copied.json` must list a file. The files that multiply with the steps need no entry."""
    return checkpoint_of(name) is None and not name.startswith(("groups/", "routes/"))


def group_file(name: str) -> GroupFile | None:
    """Return the details of a Parquet file or write-ahead log in `groups/`, or None for any other file."""
    return parse_file_name(Path(name)) if name.rpartition("/")[0] == "groups" else None


def checkpoint_of(name: str) -> str | None:
    """Return the name of the checkpoint to which a file belongs, if any."""
    match = _IN_CHECKPOINT.match(name)
    return match[1] if match else None


def step_of(checkpoint: str) -> int:
    """Return the step of a checkpoint, given its name. An empty name stands for the base model."""
    return int(checkpoint.removeprefix("step-") or 0)


def best_names(ranking: bytes | None) -> set[str]:
    """Return the checkpoints that the content of `checkpoints/best` names. A resume reports a damaged file."""
    try:
        held = json.loads(ranking or b"{}")
        return {*held.get("checkpoints", ()), *held.get("others", ())}
    except (ValueError, TypeError, AttributeError):
        return set()


class StoredCheckpoints:
    """The checkpoints in a store, given the `names` of its objects."""

    def __init__(self, store: Store, names: Collection[str]) -> None:
        self._store = store
        self.latest = (store.read(LATEST) or b"").decode().strip()
        """The content of `checkpoints/latest`. It rises before that checkpoint's manifest arrives."""
        self.ranking = store.read(BEST)
        found = {name: self._manifest_if_complete(name, names) for name in set(filter(None, map(checkpoint_of, names)))}
        self.manifests = {name: manifest for name, manifest in found.items() if manifest is not None}
        """The manifest of each complete checkpoint, by name."""

    def _manifest_if_complete(self, checkpoint: str, names: Collection[str]) -> bytes | None:
        folder = f"checkpoints/{checkpoint}"
        manifest = self._store.read(f"{folder}/{MANIFEST}")
        if manifest is None:
            return None
        try:
            files = [STATE_FILE, *json.loads(manifest), *self.learner_hashes(checkpoint)]
        except (ValueError, TypeError, KeyError):
            return None
        return manifest if all(f"{folder}/{file}" in names for file in files) else None

    def learner_hashes(self, checkpoint: str) -> dict[str, str]:
        """Return the hash of each of the learner's files, by its path in the checkpoint."""
        manifest = self._store.read(f"checkpoints/{checkpoint}/{DIRECTORY}/{MANIFEST}")
        hashes = {} if manifest is None else json.loads(manifest)["files"]
        return {f"{DIRECTORY}/{name}": hashes[name] for name in hashes}

    def up_to_latest(self) -> list[str]:
        """Return the complete checkpoints, newest first, without those after `checkpoints/latest`."""
        return sorted((name for name in self.manifests if name <= (self.latest or name)), reverse=True)

    def is_rolled_back(self, checkpoint: str, rollbacks: Rollbacks) -> bool:
        state = json.loads(self._store.read(f"checkpoints/{checkpoint}/{STATE_FILE}") or b"{}")
        return not rollbacks.keep(state.get("step", 0), state.get("branch", 0), Role.EVAL)

    def to_resume(self, rollbacks: Rollbacks) -> str:
        """Return the checkpoint from which the stored run resumes, or "" if it begins with the base model."""
        return next((name for name in self.up_to_latest() if not self.is_rolled_back(name, rollbacks)), "")
