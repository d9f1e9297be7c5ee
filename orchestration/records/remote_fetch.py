"""Checks that a store belongs to a run, and downloads the parts of its copy that a command needs."""

from __future__ import annotations

import json
import logging
import os
import shutil
from collections.abc import Collection, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

from quorum.configs import trust
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.errors import ConfigError, DataError, one_line
from quorum.learner.checkpoint import MANIFEST
from quorum.types import Role
from quorum.utils.ray_job import refuse_run_dir_in_upload
from quorum.utils.storage import storage_errors
from quorum.utils.terminal import shell_quote

from . import model_folder, remote_groups
from .checkpoint import latest_name
from .remote_layout import LATEST, TABLE, checkpoint_of, files_of_run, group_file, read_table, whole_checkpoints
from .remote_logs import FOLDER as PARTS
from .remote_logs import join_parts, part_names
from .retired import read_retired
from .run_dir import FETCH_FOLDER, SUBDIRECTORIES, already_exists_error, is_locked, is_vacant, read_info
from .store import Store, store_errors

_LOG = logging.getLogger(__name__)

_MODEL = f"{model_folder.FOLDER}/"
_NOT_RECORDS = ("checkpoints/", "groups/", "routes/", _MODEL)
_MOVED_LAST = (MANIFEST, model_folder.MARKER, "latest", "run.json")
"""The files that mark a folder as complete, from the innermost to the run itself."""


class _StoredRun:
    """The listing of a run's remote copy."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._table = read_table(store)
        self._sizes = files_of_run(store, self._table)
        own = (TABLE, LATEST, remote_groups.FILE_NAME)
        finished = (name for name in self._sizes if not PurePosixPath(name).name.startswith("."))
        self.names = [name for name in finished if name not in own and not name.startswith(f"{PARTS}/")]
        self.checkpoints = whole_checkpoints(self.names)
        self.latest = (store.read(LATEST) or b"").decode().strip() or max(self.checkpoints, default="")

    def records(self) -> list[str]:
        """Return the names of all files except checkpoints, completions and the model."""
        return [name for name in self.names if not name.startswith(_NOT_RECORDS)]

    def index(self) -> remote_groups.Index:
        """Return where each finished step is stored."""
        elsewhere = remote_groups.decode_index(self.store.read(remote_groups.FILE_NAME))
        files = filter(None, map(group_file, self.names))
        return elsewhere | {file.path.name: self.store.url for file in files if file.is_closed}

    def needed_to_resume(self, path: Path) -> list[str]:
        """Return the names of the files that a resume needs, and that the directory `path` lacks."""
        local_latest, retired = latest_name(path), read_retired(path)
        current = {name for name in self.checkpoints if f"checkpoints/{name}" not in retired}
        checkpoints = {name for name in current if name >= local_latest}
        resumed = local_latest if (path / LATEST).exists() else max(local_latest, self.latest)
        first_step = int(resumed.removeprefix("step-") or 0)
        has_model = _MODEL + model_folder.MARKER in self.names and not (path / _MODEL).exists()

        def is_needed(name: str) -> bool:
            if (checkpoint := checkpoint_of(name)) is not None:
                return checkpoint in checkpoints
            if (file := group_file(name)) is not None:
                return file.step >= first_step or (file.is_closed and file.role not in (Role.TRAIN, Role.TEACHER))
            return has_model if name.startswith(_MODEL) else name not in retired

        return [name for name in self.names if is_needed(name) and not (path / name).exists()]

    def download(self, names: Collection[str], folder: Path) -> None:
        """Download files into `folder`, and join those that are stored in parts."""
        self.store.get({part: folder / part for name in names for part in part_names(name, self._sizes)})
        join_parts(folder, names)
        for name in names:
            size, changed = self._table.get(name, (-1, 0))
            if size == self._sizes[name]:  # Restore the signature to avoid a second upload.
                os.utime(folder / name, ns=(changed, changed))


def check_copy_to(config: RunConfig, *, new_run: bool) -> None:
    """Check that `run.copy_to` is reachable, contains nothing but this run, and is not ahead of the run directory.

    Raises:
        ConfigError: The URL is invalid, a package is missing, or the store has other files than the run's.
        ResourceError: The store is unreachable or denies access.
    """
    if not config.run.copy_to:
        return
    store, path = Store(config.run.copy_to), config.run_path
    if not new_run and not (path / "run.json").is_file():
        return
    with store_errors(store):
        held = _read_remote_info(store)
        if held is None:
            _check_unused(store)
        elif new_run:
            raise ConfigError(
                f"run.copy_to: {store.url} already holds run {held['run_id']}. Continue it with `quorum train "
                f"--resume {store.url}`, or choose another URL."
            )
        else:
            _check_same_run(store, held, path)
            _check_nothing_is_lost(_StoredRun(store), path)
    trust.agree([remote_groups.reading_approval(store.url)])  # The user has approved uploading there.


def _check_unused(store: Store) -> None:
    if store.sizes().keys() - {TABLE, remote_groups.FILE_NAME}:
        raise ConfigError(f"run.copy_to: {store.url} already contains other files. Choose an unused URL.")
    store.put(b"{}", TABLE)  # Fails now if the bucket is missing or read-only.
    store.remove(TABLE)


def _check_same_run(store: Store, held: dict[str, Any], path: Path) -> None:
    info = read_info(path)
    if held["run_id"] != info.run_id:
        raise ConfigError(
            f"run.copy_to: {store.url} holds run {held['run_id']}, but this is run {info.run_id}. Choose another URL."
        )
    if held["incarnation"] > info.incarnation:
        raise ConfigError(
            f"run.copy_to: the run was resumed elsewhere, so {store.url} is newer than {path}. Remove the local "
            f"directory and run `quorum train --resume {store.url}`, or choose another URL."
        )


def _check_nothing_is_lost(stored: _StoredRun, path: Path) -> None:
    """Refuse to repeat steps or to begin a record again, if the store still has the checkpoint or the record."""
    needed = stored.needed_to_resume(path)
    lost = [name for name in needed if name.endswith(".jsonl") and ("/" not in name or name.startswith("audit/"))]
    if not (path / LATEST).exists():
        lost += [name for name in needed if checkpoint_of(name) == stored.latest]
    if lost:
        raise ConfigError(
            f"{path} has lost {lost[0]}, but its copy still has that file. Restore it and continue with `quorum train "
            f"--resume {stored.store.url} run.dir={shell_quote(path)}`."
        )


def holds_run(url: str) -> bool:
    """Return whether the store holds a copy of a run. Raises ResourceError if the store cannot be reached."""
    store = Store(url)
    with store_errors(store):
        return _read_remote_info(store) is not None


def fetch_run(url: str, overrides: Sequence[str]) -> tuple[Path, list[str]]:
    """Download what a resume needs from a run's remote copy. A directory that has the run gets only what it lacks.

    Training steps from before the checkpoint stay in the store, where readers find them.

    Args:
        url: The URL of the copy.
        overrides: The command line's overrides. A `run.dir` override chooses the local directory. Without one, the run
            at s3://bucket/my-run is restored to runs/my-run.

    Returns:
        The run directory and the overrides to resume with. `run.copy_to=URL` is inserted as the first override, so that
            the resumed run keeps copying to the same URL by default.

    Raises:
        ConfigError: The URL is invalid, or its fsspec package is missing. It is also raised if the local directory
            holds something other than this run, or lies inside a Ray job's temporary working directory.
        ResourceError: The store is unreachable or denies access.
        DataError: The store has no usable run at this URL.
        StorageError: The local directory cannot be written.
    """
    refuse_secrets({"--resume": url})
    store = Store(url)
    words = [f"run.copy_to={store.url}", *overrides]
    named = [word.partition("=")[2] for word in overrides if word.partition("=")[0].strip() == "run.dir"]
    path = Path(named[-1] if named else f"runs/{PurePosixPath(store.url).name}").expanduser().absolute()
    refuse_run_dir_in_upload(path)
    held = _require_remote_info(store)
    if not is_vacant(path):
        if not (path / "run.json").is_file() or read_info(path).run_id != held["run_id"]:
            raise already_exists_error(path)
        if is_locked(path) or held["incarnation"] > read_info(path).incarnation:  # The resume reports either case.
            return path, words
    trust.agree([remote_groups.reading_approval(store.url)])
    with store_errors(store):
        stored = _StoredRun(store)
    if stored.latest and stored.latest not in stored.checkpoints:
        raise DataError(
            f"{store.url}/{LATEST} names an incomplete checkpoint. Upload that checkpoint again, or edit {LATEST} "
            "to name a complete checkpoint."
        )
    _restore(stored, path)
    return path, words


def _restore(stored: _StoredRun, path: Path) -> None:
    """Download the files that `path` lacks to a temporary folder, and then move them there."""
    names = stored.needed_to_resume(path)
    if names:  # Only warnings are visible before the display starts.
        _LOG.warning(f"Fetching {stored.store.url} into {path}.")
    is_in_place = path.exists()  # An empty directory may be a mount point, which no rename can replace.
    beside = path / FETCH_FOLDER if is_in_place else path.with_name(f".{path.name}{FETCH_FOLDER}")
    try:
        with storage_errors(path):
            shutil.rmtree(beside, ignore_errors=True)  # A killed driver may have left it behind.
            for folder in SUBDIRECTORIES:
                (beside / folder).mkdir(parents=True)
        with store_errors(stored.store):
            stored.download(names, beside)
            index = {**remote_groups.read_index(path), **stored.index()}
        with storage_errors(path):
            remote_groups.write_index(beside, index)
            if stored.latest and not latest_name(path):
                (beside / LATEST).write_text(f"{stored.latest}\n", encoding="utf-8")
            if is_in_place:
                _move_files(beside, path)
            else:
                beside.rename(path)
    finally:
        shutil.rmtree(beside, ignore_errors=True)


def _move_files(source: Path, target: Path) -> None:
    for folder in SUBDIRECTORIES:
        (target / folder).mkdir(exist_ok=True)
    files = [file.relative_to(source) for file in source.rglob("*") if file.is_file()]
    for file in sorted(files, key=_place_in_move):
        (target / file).parent.mkdir(parents=True, exist_ok=True)
        (source / file).replace(target / file)


def _place_in_move(file: Path) -> tuple[int, int]:
    return (_MOVED_LAST.index(file.name) if file.name in _MOVED_LAST else -1), -len(file.parts)


def fetch_records(url: str, folder: Path) -> Path:
    """Download the records of a run's remote copy to a new directory in `folder`, and return that directory.

    The result can be read but not resumed. Readers get its completions from the store. The errors are those of
    `fetch_run`.
    """
    refuse_secrets({"RUN": url})
    store = Store(url)
    _require_remote_info(store)
    path = folder / (PurePosixPath(store.url).name.strip(".") or "run")
    (path / "groups").mkdir(parents=True)
    with store_errors(store):
        stored = _StoredRun(store)
        stored.download(stored.records(), path)
        remote_groups.write_index(path, stored.index())
    remote_groups.allow_reading(store.url)
    return path


def _require_remote_info(store: Store) -> dict[str, Any]:
    with store_errors(store):
        held = _read_remote_info(store)
    if held is None:
        raise DataError(
            f"There is no run at {store.url}: run.json is missing. Give the URL that the run had as run.copy_to."
        )
    return held


def _read_remote_info(store: Store) -> dict[str, Any] | None:
    """Return the run ID and restart count from the remote copy's run.json, or None if that file does not exist."""
    text = store.read("run.json")
    if text is None:
        return None
    try:
        info = json.loads(text)
        return {"run_id": str(info["run_id"]), "incarnation": int(info["incarnation"])}
    except (ValueError, TypeError, KeyError) as error:
        raise DataError(
            f"{store.url}/run.json does not describe a Quorum run ({one_line(error)}). Check the URL."
        ) from error
