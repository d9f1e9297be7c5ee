"""Checks that a store belongs to a run, and downloads the parts of its copy that a command needs."""

from __future__ import annotations

import logging
import os
import shutil
import socket
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path, PurePosixPath

from quorum.configs import trust
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import refuse_secrets
from quorum.errors import ConfigError, DataError, ResourceError
from quorum.learner.checkpoint import MANIFEST, has_hash
from quorum.types import Role
from quorum.utils.ray_job import is_ray_job, refuse_run_dir_in_upload
from quorum.utils.storage import storage_errors, write_atomic
from quorum.utils.terminal import shell_quote

from . import fetch_record, model_folder, remote_groups
from .checkpoint import latest_name
from .fetch_record import FetchRecord, read_fetch_record
from .owned_store import FOLDER as OWNERS
from .owned_store import owner_of, read_claims
from .record_file import write_record
from .remote_layout import (
    BEST,
    LATEST,
    TABLE,
    StoredCheckpoints,
    best_names,
    checkpoint_of,
    files_of_run,
    group_file,
    read_table,
    step_of,
)
from .remote_logs import FOLDER as PARTS
from .remote_logs import join_parts, part_names
from .remote_owner import NotTheOwner, StoredInfo, check_may_own, read_stored_info
from .retired import read_retired
from .rollbacks import GUARD_FILE, Rollbacks
from .run_config import stored_config
from .run_dir import (
    FETCH_FOLDER,
    SUBDIRECTORIES,
    already_exists_error,
    descend_from,
    is_locked,
    is_vacant,
    last_home,
    read_info,
)
from .settings_log import has_settings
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
        self.owner = owner_of(read_claims(store))
        self._table = read_table(store)
        self._sizes = {name: found.size for name, found in files_of_run(store, self._table).items()}
        own = (TABLE, LATEST, remote_groups.FILE_NAME)
        finished = (name for name in self._sizes if not PurePosixPath(name).name.startswith("."))
        self.names = [name for name in finished if name not in own and not name.startswith(f"{PARTS}/")]
        self.checkpoints = StoredCheckpoints(store, self._sizes)

    def records(self) -> list[str]:
        """Return the names of all files except checkpoints, completions and the model."""
        return [name for name in self.names if not name.startswith(_NOT_RECORDS)]

    def index(self) -> remote_groups.Index:
        """Return where each finished step is stored."""
        elsewhere = remote_groups.decode_index(self.store.read(remote_groups.FILE_NAME))
        files = filter(None, map(group_file, self.names))
        return elsewhere | {file.path.name: self.store.url for file in files if file.is_closed}

    def lacking(self, path: Path, names: Collection[str]) -> list[str]:
        """Return those of `names` that the directory `path` neither has nor has deleted on purpose."""
        retired = read_retired(path)
        return [name for name in names if name not in retired and not (path / name).exists()]

    def needed_with(self, checkpoints: Collection[str], resumed: str, path: Path) -> list[str]:
        """Return the files, other than records, that `path` needs to have `checkpoints` and to resume `resumed`."""
        first_step = step_of(resumed)
        has_model = _MODEL + model_folder.MARKER in self.names and not (path / _MODEL).exists()

        def is_needed(name: str) -> bool:
            if (checkpoint := checkpoint_of(name)) is not None:
                return checkpoint in checkpoints
            if (file := group_file(name)) is not None:
                return file.step >= first_step or (file.is_closed and file.role not in (Role.TRAIN, Role.TEACHER))
            return has_model if name.startswith(_MODEL) else name == BEST or name.startswith("routes/")

        return self.lacking(path, list(filter(is_needed, self.names)))

    def already_in(self, folder: Path, checkpoints: Collection[str]) -> set[str]:
        """Return the learner's files of `checkpoints` that an earlier download has left complete in `folder`."""
        hashes = {
            f"checkpoints/{checkpoint}/{file}": digest
            for checkpoint in checkpoints
            for file, digest in self.checkpoints.learner_hashes(checkpoint).items()
        }
        present = [name for name in hashes if (folder / name).is_file()]
        return {name for name in present if has_hash(folder / name, hashes[name])}

    def download(self, names: Collection[str], folder: Path) -> None:
        """Download files into `folder`, and join those that are stored in parts."""
        shutil.rmtree(folder / PARTS, ignore_errors=True)  # A failed download may have left parts behind.
        self.store.get({part: folder / part for name in names for part in part_names(name, self._sizes)})
        join_parts(folder, names)
        for name in names:
            size, changed = self._table.get(name, (-1, 0))
            if size == self._sizes[name]:  # Restore the signature to avoid a second upload.
                os.utime(folder / name, ns=(changed, changed))


def check_copy_to(config: RunConfig, *, new_run: bool) -> None:
    """Check that `run.copy_to` is reachable, contains nothing but this run, and is not ahead of the run directory.

    Raises:
        ConfigError: The URL is invalid, a package is missing, or the store belongs to another run or directory.
        ResourceError: The store is unreachable or denies access.
    """
    if not config.run.copy_to:
        return
    store, path = Store(config.run.copy_to), config.run_path
    store.check_atomic_writes()
    if not new_run and not (path / "run.json").is_file():
        return
    with store_errors(store):
        held = read_stored_info(store)
        owner = owner_of(read_claims(store))
        if held is None:
            if new_run or owner not in read_info(path).lineage:
                _check_unused(store)
        elif new_run:
            raise ConfigError(
                f"run.copy_to: {store.url} already holds run {held.run_id}. Continue it with `quorum train "
                f"--resume {store.url}`, or choose another URL."
            )
        else:
            check_may_own(store, held, owner, path, read_info(path))
            _check_nothing_is_lost(_StoredRun(store), path)
    trust.agree([remote_groups.reading_approval(store.url)])  # The user has approved uploading there.


def names_store(overrides: Sequence[str]) -> bool:
    """Return whether one of the overrides sets `run.copy_to`."""
    return any(word.partition("=")[0].strip() == "run.copy_to" for word in overrides)


def check_takeover(config: RunConfig, overrides: Sequence[str]) -> None:
    """Raise ConfigError if a directory at another path or host would take over a store that no override names.

    Such a directory may be a copy whose original cannot be seen from here. A job may change its host.
    """
    url, path = config.run.copy_to, config.run_path.absolute()
    if not url or names_store(overrides):
        return
    home, host = last_home(path)
    is_same_host = host in ("", socket.gethostname()) or is_ray_job()
    if (home.resolve() == path.resolve() and is_same_host) or not holds_run(url):
        return
    place = home if is_same_host else f"{home} on {host}"
    resume = f"quorum train --resume {shell_quote(path)}"
    raise ConfigError(
        f"run.copy_to: {url} was last written from {place}, so {path} may be a copy. To take over the store, run "
        f"`{resume} run.copy_to={shell_quote(url)}`. To leave the store to the original, run `{resume} run.copy_to=`."
    )


def _check_unused(store: Store) -> None:
    names = {name for name in store.sizes() if not name.startswith(f"{OWNERS}/")}
    if names - {TABLE, remote_groups.FILE_NAME, ".run.json.tmp"}:
        raise ConfigError(f"run.copy_to: {store.url} already contains other files. Choose an unused URL.")
    store.put(b"{}", TABLE)  # Fails now if the bucket is missing or read-only.
    store.remove(TABLE)


def _check_nothing_is_lost(stored: _StoredRun, path: Path) -> None:
    """Refuse to repeat steps or to begin a record again, if the store still has the checkpoint or the record."""
    records = stored.lacking(path, stored.records())
    lost = [name for name in records if name.endswith(".jsonl") and ("/" not in name or name.startswith("audit/"))]
    resumed = stored.checkpoints.to_resume(Rollbacks(path))
    if resumed > latest_name(path) and not (path / LATEST).exists():
        lost += stored.lacking(path, [f"checkpoints/{resumed}"])
    if lost:
        raise ConfigError(
            f"{path} has lost {lost[0]}, but its copy still has that file. Restore it and continue with `quorum train "
            f"--resume {stored.store.url} run.dir={shell_quote(path)}`."
        )


def holds_run(url: str) -> bool:
    """Return whether the store holds a copy of a run. Raises ResourceError if the store cannot be reached."""
    store = Store(url)
    with store_errors(store):
        return read_stored_info(store) is not None


def has_continued_elsewhere(url: str, path: Path) -> bool:
    """Return whether the store holds the run of the directory `path`, and another directory has taken it further."""
    store = Store(url)
    with store_errors(store):
        held = read_stored_info(store)
    return held is not None and held.run_id == read_info(path).run_id and not _may_own(store, held, path)


def fetch_run(url: str, overrides: Sequence[str]) -> tuple[Path, list[str]]:
    """Download what a resume needs from a run's remote copy. A directory that has the run gets only what it lacks.

    Training steps from before the checkpoint stay in the store, where readers find them. So do the checkpoints that
    neither a rollback nor the export can use. After an error, the next call keeps the weights that have arrived.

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
        if not (path / "run.json").is_file() or read_info(path).run_id != held.run_id:
            raise already_exists_error(path)
        if is_locked(path) or not _may_own(store, held, path):  # The resume reports either case.
            return path, words
    trust.agree([remote_groups.reading_approval(store.url)])
    with store_errors(store):
        stored = _StoredRun(store)
    if stored.checkpoints.latest and not stored.checkpoints.up_to_latest():
        raise DataError(
            f"{store.url}/{LATEST} names an incomplete checkpoint. Upload that checkpoint again, or edit {LATEST} "
            "to name a complete checkpoint."
        )
    _restore(stored, path)
    return path, words


def _may_own(store: Store, held: StoredInfo, path: Path) -> bool:
    try:
        with store_errors(store):
            check_may_own(store, held, owner_of(read_claims(store)), path, read_info(path))
    except NotTheOwner:
        return False
    return True


def _restore(stored: _StoredRun, path: Path) -> None:
    """Download the files that `path` lacks to a temporary folder, and then move them there."""
    is_in_place = path.exists()  # An empty directory may be a mount point, which no rename can replace.
    beside = path / FETCH_FOLDER if is_in_place else path.with_name(f".{path.name}{FETCH_FOLDER}")
    with storage_errors(path):
        for folder in SUBDIRECTORIES:
            (beside / folder).mkdir(parents=True, exist_ok=True)
    try:
        with store_errors(stored.store):
            names = _download_run(stored, path, beside)
    except ResourceError as error:
        error.add_note(f"Repeat the command to continue. It keeps the weights that have arrived in {beside}.")
        raise
    with storage_errors(path):
        _remove_other_files(beside, names)
        if is_in_place:
            _move_files(beside, path)
            shutil.rmtree(beside)
        else:
            beside.rename(path)


def _download_run(stored: _StoredRun, path: Path, beside: Path) -> set[str]:
    """Fill `beside` with what `path` needs for a resume, and return the names of those files."""
    records = stored.lacking(path, stored.records())
    stored.download(records, beside)
    if "run.json" in records and stored.owner:
        descend_from(beside, stored.owner)
    rollbacks = Rollbacks(beside if GUARD_FILE in records else path)
    config = stored_config(beside if has_settings(beside) else path)
    checkpoints = stored.checkpoints
    retired = read_retired(path)
    current = {name for name in checkpoints.manifests if f"checkpoints/{name}" not in retired}
    discarded = {name for name in current if checkpoints.is_rolled_back(name, rollbacks)}
    usable = [name for name in checkpoints.up_to_latest() if name in current - discarded]
    resumed = latest_name(path) if (path / LATEST).exists() else max([latest_name(path), *usable])
    wanted = set(usable) if _uses_every_checkpoint(config) else {resumed, *best_names(checkpoints.ranking)}
    wanted &= {resumed, *usable} & current
    names = stored.needed_with(wanted, resumed, path)
    if records or names:  # Only warnings are visible before the display starts.
        _LOG.warning(f"Fetching {stored.store.url} into {path}.")
    stored.download(set(names) - stored.already_in(beside, wanted), beside)

    index = {**remote_groups.read_index(path), **stored.index()}
    own = {remote_groups.FILE_NAME: remote_groups.encode_index(index)} if index else {}
    if resumed and not (path / LATEST).exists():
        own[LATEST] = f"{resumed}\n"
    for name, text in own.items():
        write_atomic(beside / name, text)
    record = read_fetch_record(path)
    if "run.json" in records:
        record = FetchRecord(path, read_info(beside).incarnation, socket.gethostname())
    left = sorted(step_of(name) for name in current - wanted if not (path / "checkpoints" / name).exists())
    write_record(beside / fetch_record.FILE_NAME, replace(record, steps_left_in_store=tuple(left)))
    return {*records, *names, *own, fetch_record.FILE_NAME}


def _uses_every_checkpoint(config: RunConfig) -> bool:
    """Return whether a rollback or the export may choose a checkpoint that is neither the latest nor ranked."""
    return "rollback" in config.guard.actions or (config.selects_model and not config.checkpoint.keep_best)


def _remove_other_files(folder: Path, names: Collection[str]) -> None:
    """Delete what an earlier download has left in the temporary `folder`, unless it is among `names`."""
    for entry in sorted(folder.rglob("*"), reverse=True):
        name = entry.relative_to(folder).as_posix()
        if entry.is_file() and name not in names:
            entry.unlink()
        elif entry.is_dir() and name not in SUBDIRECTORIES and not any(entry.iterdir()):
            entry.rmdir()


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


def _require_remote_info(store: Store) -> StoredInfo:
    with store_errors(store):
        held = read_stored_info(store)
    if held is None:
        raise DataError(
            f"There is no run at {store.url}: run.json is missing. Give the URL that the run had as run.copy_to."
        )
    return held
