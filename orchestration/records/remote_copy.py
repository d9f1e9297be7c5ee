"""Copies a live run directory to a remote store.

The order of the uploads leaves a consistent, resumable run in the store at every moment. A file leaves the store only
after its replacement has arrived there. A file that is merely missing from the run directory stays.
"""

from __future__ import annotations

import json
import os
import shutil
import stat
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from quorum.errors import DataError
from quorum.learner.checkpoint import MANIFEST

from . import model_folder, remote_groups, route_files
from .checkpoint import latest_name
from .checkpoint_files import STATE_FILE, has_all_files
from .group_table import GroupFile
from .remote_layout import (
    LATEST,
    TABLE,
    Signature,
    checkpoint_of,
    files_of_run,
    group_file,
    needs_signature,
    read_table,
    whole_checkpoints,
)
from .remote_logs import FOLDER as PARTS
from .remote_logs import RemoteLog, is_log
from .retired import read_retired
from .run_dir import read_info
from .selection_record import FILE_NAME as SELECTION_FILE
from .store import OnProgress, Store

LOOK_SECONDS = 5.0
"""While a checkpoint is being uploaded, the seconds between two checks for new metrics or other files to upload.

Scanning the directory of a long run is slow, so it is not done after every uploaded file.
"""
TRANSFER_SECONDS = 60.0
"""The time after which a round stops taking old steps from an earlier store, so that new files do not wait."""
MAX_FAILED_UPLOADS = 3
"""The number of failed uploads of one file after which its retries no longer count as upload progress.

A finished run waits for its uploads as long as they make progress. Without this limit, a file that always fails near
its end would keep the run waiting forever.
"""
_MODEL = model_folder.FOLDER
_NOT_COPIED = ("lock", remote_groups.FILE_NAME)


class RemoteCopy:
    """Copies a run directory to a remote store while other processes write to the directory.

    Each call of `copy` does the following, in order:

    - It uploads the exported model and the run's records.
    - It uploads the newest checkpoint, and then the file `latest`, which names that checkpoint.
    - It uploads any older checkpoints.
    - It deletes the checkpoints, write-ahead logs and routes that these uploads have replaced.
    - If the run had another store before, it copies the steps that only that store holds.
    """

    def __init__(self, run: Path, store: Store, on_progress: OnProgress = lambda num_bytes: None) -> None:
        self._run, self._store, self._on_progress = run, store, on_progress
        self._run_id = _run_id(run)
        # Number of uploads of each file that sent some bytes and then failed.
        self._failures = Counter[str]()
        # Maps each file in the store to the signature that the local file had when it was uploaded, if that is known.
        self._remote: dict[str, Signature | None] = {}
        # The size of each object when the store was listed, and the content of its `copied.json`. None until then.
        self._listing: dict[str, int] = {}
        self._table: dict[str, Signature] | None = None
        self._logs: dict[str, RemoteLog] = {}
        # The content of the store's `latest`, of its checkpoints' manifests and of its list of other stores' files.
        self._remote_latest = ""
        self._manifests: dict[str, bytes | None] = {}
        self._elsewhere: remote_groups.Index = {}
        # Holds hard links to the files being uploaded, in case the run deletes the originals meanwhile.
        self._links_dir = run / ".copying"

    def copy(self, *, is_last: bool = False) -> bool:
        """Bring the remote copy up to date. After an error, the next call continues where this one stopped.

        With `is_last`, the run has ended, and each growing file is stored as one object.

        Returns:
            False if steps remain to be copied from an earlier store.
        """
        if _run_id(self._run) not in (self._run_id, None):  # Another run has taken the lost directory's path.
            return True
        if self._table is None:
            self._list_store()
        retired = read_retired(self._run)  # This comes first, so that the round uploads whatever replaced them.
        latest = latest_name(self._run)
        try:
            self._list_steps_elsewhere()
            self._copy_files()
            if self._copy_checkpoints(latest):
                self._remove_replaced_checkpoints(retired)
                self._remove_replaced_routes()
            self._remove_replaced_logs()
            self._transfer_steps()
        finally:
            shutil.rmtree(self._links_dir, ignore_errors=True)
        if is_last:
            self._join_logs()
        self._save_lists()
        return not self._elsewhere

    def forget_failures(self) -> None:
        """Reset each file's count of failed uploads, so that retries of any file count as upload progress."""
        self._failures.clear()

    def _list_store(self) -> None:
        """Find out which files are already in the store, for example from before the run was resumed."""
        table = read_table(self._store)
        self._listing = files_of_run(self._store, table)
        for name, size in self._listing.items():
            if name not in (TABLE, LATEST, *_NOT_COPIED) and not name.startswith(f"{PARTS}/"):
                is_known = name in table and table[name][0] == size and not is_log(name)
                self._remote[name] = table[name] if is_known else None
        self._remote_latest = (self._store.read(LATEST) or b"").decode().strip()
        self._elsewhere = remote_groups.decode_index(self._store.read(remote_groups.FILE_NAME))
        self._table = table

    def _save_lists(self) -> None:
        """Record the signatures in the store, and the stored steps in the run directory."""
        table = {name: held for name, held in self._remote.items() if held is not None and needs_signature(name)}
        if table != self._table:
            self._store.put(json.dumps(table).encode(), TABLE)
            self._table = table
        if _run_id(self._run) is not None:
            stored = {file.path.name: self._store.url for file in self._group_files() if file.is_closed}
            remote_groups.write_index(self._run, {**self._elsewhere, **stored})

    def _group_files(self) -> list[GroupFile]:
        return [file for file in map(group_file, self._remote) if file is not None]

    # ---- Records and the model

    def _copy_files(self) -> None:
        """Upload everything except checkpoints.

        The first upload of run.json precedes all other files, because it marks the URL as belonging to this run. The
        exported model is next. Later versions of run.json follow the model, so that the copy never describes the run as
        finished before it contains the model.
        """
        files = _files(self._run)
        retired = read_retired(self._run)
        if "run.json" in files and "run.json" not in self._remote:
            self._put(self._run / "run.json", "run.json", files["run.json"])
        if self._copy_model():
            self._remove_all(name for name in retired if name == SELECTION_FILE or name.startswith(f"{_MODEL}/"))
        for name in sorted(files, key=lambda name: (name != SELECTION_FILE, name != "run.json")):
            is_apart = name.partition("/")[0] in ("checkpoints", _MODEL, PARTS) or name in (TABLE, *_NOT_COPIED)
            if name == "checkpoints/best" or not is_apart:
                self._put(self._run / name, name, files[name])

    def _copy_model(self) -> bool:
        """Upload `model/`, if it is complete. Return whether the store now has that model."""
        marker = f"{_MODEL}/{model_folder.MARKER}"
        if not model_folder.has_model(self._run):
            return False
        if all(self._remote.get(f"{_MODEL}/{name}") == held for name, held in _files(self._run / _MODEL).items()):
            return marker in self._remote
        with self._linked(self._run / _MODEL) as folder:
            files = _files(folder)
            if model_folder.MARKER not in files:  # A new export has begun.
                return False
            if self._remote.get(marker) != files[model_folder.MARKER]:  # The store has an earlier export.
                self._remove_all([marker])
            names = sorted(files, key=lambda name: name == model_folder.MARKER)
            return all(self._put(folder / name, f"{_MODEL}/{name}", files[name]) for name in names)

    def _remove_replaced_logs(self) -> None:
        """Delete the write-ahead logs that the run has closed, if the store has their step's Parquet file."""
        files = self._group_files()
        closed = [file for file in files if file.is_closed]
        newest_branch = max((file.branch for file in closed), default=0)
        attempts = {(file.role, file.step, file.branch): file.incarnation for file in sorted(closed)}
        for log in files:
            is_replaced = attempts.get((log.role, log.step, log.branch), -1) >= log.incarnation
            if not log.is_closed and (is_replaced or log.branch < newest_branch):
                self._remove_unless_local(log.path.as_posix())

    def _join_logs(self) -> None:
        for name, log in self._logs.items():
            with suppress(FileNotFoundError):  # The parts of a lost file stay as they are.
                log.join(self._run / name)

    # ---- Checkpoints

    def _copy_checkpoints(self, latest: str) -> bool:
        """Upload the complete checkpoints. Return whether the store now resumes from the one named `latest`."""
        names = sorted((path.parent.name for path in self._run.glob(f"checkpoints/step-*/{MANIFEST}")), reverse=True)
        has_latest = False
        for name in sorted(names, key=lambda name: name != latest):
            if self._copy_checkpoint(name) and name == latest:
                self._set_latest(name)
                has_latest = True
        return has_latest

    def _copy_checkpoint(self, name: str) -> bool:
        """Upload a checkpoint with its manifest last, and return whether the store has it."""
        prefix = f"checkpoints/{name}"
        if self._stored_manifest(name) == _read(self._run / prefix / MANIFEST):
            return self._manifests[name] is not None
        with self._linked(self._run / prefix) as folder:
            files, manifest = _files(folder), _read(folder / MANIFEST)
            if manifest is None or not has_all_files(folder):
                return False
            if self._manifests[name] is not None:  # The run has repeated this step.
                self._remove_checkpoint(name)
            self._remove_all(one for one in self._files_of(name) if one.removeprefix(f"{prefix}/") not in files)
            looked = time.monotonic()
            for file in sorted(files, key=lambda file: file == MANIFEST):
                if not self._put(folder / file, f"{prefix}/{file}", files[file]):
                    return False
                if time.monotonic() - looked > LOOK_SECONDS:
                    self._copy_files()
                    looked = time.monotonic()
        self._manifests[name] = manifest
        return True

    def _stored_manifest(self, checkpoint: str) -> bytes | None:
        if self._manifests.get(checkpoint) is None:
            name = f"checkpoints/{checkpoint}/{MANIFEST}"
            self._manifests[checkpoint] = self._store.read(name) if name in self._remote else None
        return self._manifests[checkpoint]

    def _files_of(self, checkpoint: str) -> list[str]:
        return [name for name in self._remote if checkpoint_of(name) == checkpoint]

    def _remove_replaced_checkpoints(self, retired: set[str]) -> None:
        """Delete the checkpoints that the run has retired, and the remains of interrupted uploads."""
        whole = whole_checkpoints(self._remote)
        for name in {checkpoint_of(file) or "" for file in self._remote} - {"", self._remote_latest}:
            is_replaced = f"checkpoints/{name}" in retired or name not in whole
            if is_replaced and not (self._run / "checkpoints" / name).exists():
                self._remove_checkpoint(name)

    def _remove_checkpoint(self, name: str) -> None:
        if name == self._remote_latest:  # A resume then takes the newest of the others.
            self._store.remove(LATEST)
            self._remote_latest = ""
        self._manifests[name] = None
        self._remove_all([f"checkpoints/{name}/{MANIFEST}", *self._files_of(name)])

    def _remove_replaced_routes(self) -> None:
        """Delete the routes that a resume from the store's checkpoint does not need."""
        names = [name for name in self._remote if name.startswith(f"{route_files.FOLDER}/")]
        if not names:
            return
        state = json.loads(self._store.read(f"checkpoints/{self._remote_latest}/{STATE_FILE}") or b"")
        for name in names:
            if route_files.is_obsolete(Path(name).name, state["branch"], state["next_group_id"], state["ended_ahead"]):
                self._remove_unless_local(name)

    def _set_latest(self, checkpoint: str) -> None:
        if checkpoint != self._remote_latest:
            self._store.put(f"{checkpoint}\n".encode(), LATEST)
            self._remote_latest = checkpoint

    # ---- Steps that only an earlier store holds

    def _list_steps_elsewhere(self) -> None:
        """Tell the store where the steps are that it lacks, so that a resume from it misses none."""
        listed = {**self._elsewhere, **remote_groups.read_index(self._run)}
        lacking = {name: url for name, url in listed.items() if f"groups/{name}" not in self._remote}
        elsewhere = {name: url for name, url in lacking.items() if url != self._store.url}
        if elsewhere == self._elsewhere:
            return
        if elsewhere:
            self._store.put(remote_groups.encode_index(elsewhere).encode(), remote_groups.FILE_NAME)
        else:
            self._store.remove(remote_groups.FILE_NAME)
        self._elsewhere = elsewhere

    def _transfer_steps(self) -> None:
        """Copy steps from the earlier store, one file at a time through the run's disk."""
        began = time.monotonic()
        for name, url in self._elsewhere.items():
            if f"groups/{name}" in self._remote:
                continue
            self._links_dir.mkdir(exist_ok=True)
            file = self._links_dir / "step.parquet"
            remote_groups.approved_store(url, self._run).get({f"groups/{name}": file})
            self._put(file, f"groups/{name}", (file.stat().st_size, 0))
            if time.monotonic() - began > TRANSFER_SECONDS:
                break
        self._list_steps_elsewhere()

    # ---- Single files

    @contextmanager
    def _linked(self, folder: Path) -> Iterator[Path]:
        """Yield a folder of hard links to the files of `folder`, or `folder` itself if linking fails."""
        links = self._links_dir / folder.name
        shutil.rmtree(links, ignore_errors=True)  # A killed upload may have left it behind.
        try:
            self._links_dir.mkdir(exist_ok=True)
            shutil.copytree(folder, links, copy_function=os.link)
            linked = links
        except (OSError, shutil.Error):
            linked = folder
        try:
            yield linked
        finally:
            shutil.rmtree(links, ignore_errors=True)

    def _put(self, file: Path, name: str, signature: Signature) -> bool:
        """Upload `file` as `name`, unless it is unchanged since its last upload. Return False if it no longer exists.

        `signature` is the file's current size and modification time.
        """
        group = group_file(name)
        is_final = group is not None and group.is_closed and name in self._remote
        if is_final or self._remote.get(name) == signature:
            return True
        if name in self._remote:
            self._remote[name] = None
        try:
            if is_log(name) and not name.startswith((f"{_MODEL}/", "checkpoints/")):
                self._log(name).update(file)
            else:
                self._upload(file, name)
        except FileNotFoundError:
            if file.exists():
                raise
            return False
        self._remote[name] = signature
        self._on_progress(0)  # Some stores report nothing within a file.
        return True

    def _upload(self, file: Path, name: str) -> None:
        has_begun = False

        def report(num_bytes: int) -> None:
            nonlocal has_begun
            self._failures[name] += not has_begun  # Undone below if the upload succeeds.
            has_begun = True
            if self._failures[name] <= MAX_FAILED_UPLOADS:
                self._on_progress(num_bytes)

        self._store.put(file, name, report)
        self._failures.pop(name, None)

    def _log(self, name: str) -> RemoteLog:
        if name not in self._logs:
            self._logs[name] = RemoteLog(self._store, name, self._listing, self._on_progress)
        return self._logs[name]

    def _remove_unless_local(self, name: str) -> None:
        if not (self._run / name).exists():
            self._remove_all([name])

    def _remove_all(self, names: Iterable[str]) -> None:
        for name in list(names):
            if name not in self._remote:
                continue
            if is_log(name):
                self._log(name).remove()
                del self._logs[name]
                self._listing.pop(name, None)
            else:
                self._store.remove(name)
            del self._remote[name]
            self._on_progress(0)


def _run_id(run: Path) -> str | None:
    try:
        return read_info(run).run_id
    except DataError:
        return None


def _read(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except FileNotFoundError:
        return None


def _files(folder: Path) -> dict[str, Signature]:
    """Return (size, modification time) for every file under a folder, by relative path.

    Symbolic links and hidden files, which are temporary, are skipped.
    """
    found = {}
    for path, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.startswith(".")]
        for file in (Path(path, name) for name in names if not name.startswith(".")):
            with suppress(FileNotFoundError):
                status = file.lstat()
                if stat.S_ISREG(status.st_mode):
                    found[file.relative_to(folder).as_posix()] = status.st_size, status.st_mtime_ns
    return found
