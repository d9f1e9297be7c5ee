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
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from quorum.configs.trust import VIEW_FILE
from quorum.errors import DataError
from quorum.learner.checkpoint import MANIFEST

from . import model_folder, model_history, remote_groups, route_files
from .checkpoint import checkpoint_steps, latest_name
from .checkpoint_files import STATE_FILE, UPLOAD_LINKS, has_all_files
from .group_table import GroupFile, list_group_files
from .late_writes import FILE_NAME as VERSIONS
from .late_writes import LateWrites
from .owned_store import FOLDER as OWNERS
from .owned_store import OwnedStore, add_claim, owner_of, read_claims
from .remote_layout import (
    BEST,
    LATEST,
    TABLE,
    Signature,
    StoredCheckpoints,
    best_names,
    checkpoint_of,
    files_of_run,
    group_file,
    needs_signature,
    read_table,
    step_of,
)
from .remote_logs import FOLDER as PARTS
from .remote_logs import RemoteLog, file_of, is_log
from .remote_owner import check_may_own, read_stored_info
from .retired import read_retired
from .run_dir import RunInfo, read_info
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
_NOT_COPIED = ("lock", model_history.FOLDER, remote_groups.FILE_NAME)
_STEP_FOLDERS = ("groups", route_files.FOLDER)


class RemoteCopy:
    """Copies a run directory to a remote store while other processes write to the directory.

    Each call of `copy` is one round, which does the following, in order:

    - It claims the store unless its driver owns it already, and lists it. What an earlier owner has overwritten counts
      as not uploaded.
    - It deletes the remains of failed uploads, and the checkpoints whose replacements have arrived.
    - It holds on to the run's latest checkpoint, and uploads the exported model, the records and the steps.
    - It uploads that checkpoint, and then any older ones.
    - It deletes the checkpoints, write-ahead logs and routes that these uploads have replaced.
    - If the run had another store before, it copies the steps that only that store holds.
    """

    _checkpoints: StoredCheckpoints

    def __init__(self, run: Path, store: Store, on_progress: OnProgress = lambda num_bytes: None) -> None:
        self._run = run
        self._store = store
        self._owned = OwnedStore(store)
        self._on_progress = on_progress
        self._info = _read_info(run)
        # Number of uploads of each file that sent some bytes and then failed.
        self._failures = Counter[str]()
        # Maps each file in the store to the signature that the local file had when it was uploaded, if that is known.
        self._remote: dict[str, Signature | None] = {}
        # The size of each object when the store was listed, and the content of its `copied.json`.
        self._listing: dict[str, int] = {}
        self._table: dict[str, Signature] = {}
        self._logs: dict[str, RemoteLog] = {}
        # The store's list of the steps that it lacks.
        self._elsewhere: remote_groups.Index = {}
        self._links_dir = run / UPLOAD_LINKS

    def copy(self, *, is_last: bool = False) -> bool:
        """Bring the remote copy up to date. After an error, the next call continues where this one stopped.

        With `is_last`, the run has ended, and each growing file is stored as one object.

        Returns:
            False if steps remain to be copied from an earlier store, or a file was overwritten during the last round.

        Raises:
            NotTheOwner: the store belongs to another run or directory. Nothing has been written.
        """
        if self._info is None or (_read_info(self._run) or self._info).run_id != self._info.run_id:
            return True  # The directory is lost, or another run has taken its path.
        is_described = self._claim_store(self._info)
        self._list_store()
        if not is_described and "run.json" in self._remote:
            self._remote["run.json"] = None
        try:
            self._remove_late_logs()
            self._copy_run()
            self._remove_replaced_logs()
            self._transfer_steps()
        finally:
            shutil.rmtree(self._links_dir, ignore_errors=True)
        if is_last:
            self._join_logs()
        self._save_lists()
        if is_last and self._has_new_late_write():
            return False
        return not self._steps_to_transfer()

    def _has_new_late_write(self) -> bool:
        """List the store again, and return whether an object has been overwritten since the round began."""
        beyond_repair = set(self._owned.late_writes.overwritten)
        self._list_store()
        return not self._owned.late_writes.overwritten <= beyond_repair

    def _copy_run(self) -> None:
        """Upload the latest checkpoint after its steps, and delete what it replaces."""
        retired = read_retired(self._run)  # This comes first, so that the round uploads whatever replaced them.
        ranking = _read(self._run / BEST)
        latest = latest_name(self._run)
        saved = {f"step-{step:06d}" for step in checkpoint_steps(self._run)}
        with self._linked(self._run / "checkpoints" / latest) if latest else nullcontext() as folder:
            self._remove_unfinished_checkpoints(latest)
            self._remove_replaced_checkpoints(retired, kept=best_names(self._checkpoints.ranking))
            self._list_steps_elsewhere()
            self._copy_files()
            if folder is None or not self._copy_checkpoint(folder, is_latest=True):
                return
        for name in sorted((name for name in saved if name < latest), reverse=True):
            with self._linked(self._run / "checkpoints" / name) as folder:
                self._copy_checkpoint(folder, is_latest=False)
        if best_names(ranking) & saved <= self._checkpoints.manifests.keys():
            if ranking is not None and ranking != self._checkpoints.ranking:
                self._owned.put(ranking, BEST)
            self._remove_replaced_checkpoints(retired, kept=())
        self._remove_replaced_routes(latest)

    def forget_failures(self) -> None:
        """Reset each file's count of failed uploads, so that retries of any file count as upload progress."""
        self._failures.clear()

    def _claim_store(self, info: RunInfo) -> bool:
        """Become the store's owner if necessary. Return whether this driver wrote the store's run.json."""
        driver = info.lineage[-1]
        claims = read_claims(self._store)
        held = read_stored_info(self._store)
        if owner_of(claims) != driver:
            if held is not None:
                check_may_own(self._store, held, owner_of(claims), self._run, info)
            claims = add_claim(self._store, claims, driver)
        if claims[-1] != self._owned.claim:  # What this process has uploaded under another claim may be gone.
            self._remote.clear()
            self._logs.clear()
            self._owned.claim = claims[-1]
            self._owned.late_writes = LateWrites()
        return held is not None and held.driver == driver

    def _list_store(self) -> None:
        """Find out which files the store has. A file that is missing there or has changed is uploaded again."""
        self._table = read_table(self._store)
        known = {**self._table, **self._remote}
        objects = files_of_run(self._store, known)
        self._listing = {name: found.size for name, found in objects.items()}
        self._owned.late_writes.compare(self._store, {name: found.version for name, found in objects.items()})
        overwritten = set(map(file_of, self._owned.late_writes.overwritten))
        kept = {name: log for name, log in self._logs.items() if name not in overwritten}
        self._logs = {name: log for name, log in kept.items() if log.is_listed_in(self._listing)}
        self._remote = {}
        for name, size in self._listing.items():
            if name not in (TABLE, LATEST, BEST, *_NOT_COPIED) and not name.startswith(f"{PARTS}/"):
                signature = known.get(name)
                is_intact = name in self._logs if is_log(name) else signature is not None and signature[0] == size
                self._remote[name] = signature if is_intact and name not in overwritten else None
        self._checkpoints = StoredCheckpoints(self._store, self._listing)
        self._elsewhere = remote_groups.decode_index(self._store.read(remote_groups.FILE_NAME))

    def _save_lists(self) -> None:
        """Record the signatures and versions in the store, and the stored steps in the run directory."""
        table = {name: held for name, held in self._remote.items() if held is not None and needs_signature(name)}
        if table != self._table:
            self._owned.put(json.dumps(table).encode(), TABLE)
            self._table = table
        if (versions := self._owned.late_writes.new_record()) is not None:
            self._owned.put(versions, VERSIONS)
        if _read_info(self._run) is not None:
            stored = {file.path.name: self._store.url for file in self._group_files() if file.is_closed}
            urls = {**remote_groups.read_index(self._run), **self._elsewhere, **stored}
            remote_groups.write_index(self._run, {name: urls[name] for name in self._steps_of_run(urls)})

    def _steps_of_run(self, names: Iterable[str]) -> list[str]:
        """Select the group files that the run knows or has lost. The others are an earlier owner's late uploads."""
        known = remote_groups.group_file_names(self._run)
        present = {(file.role, file.step) for file in list_group_files(self._run) if file.is_closed}
        num_saved = step_of(latest_name(self._run))
        files = filter(None, (group_file(f"groups/{name}") for name in names))
        return [
            file.path.name
            for file in files
            if file.path.name in known or (file.step < num_saved and (file.role, file.step) not in present)
        ]

    def _group_files(self) -> list[GroupFile]:
        return [file for file in map(group_file, self._remote) if file is not None]

    # ---- Records and the model

    def _copy_files(self, skipped_folders: Collection[str] = ()) -> None:
        """Upload everything except checkpoints and `skipped_folders`.

        The first upload of run.json precedes all other files, because it marks the URL as belonging to this run. The
        exported model is next. Later versions of run.json follow the model, so that the copy never describes the run as
        finished before it contains the model. `config.yaml` precedes the log of settings, because an older view would
        pass for the user's edits.
        """
        files = _files(self._run)
        retired = read_retired(self._run)
        if "run.json" in files and "run.json" not in self._remote:
            self._put(self._run / "run.json", "run.json", files["run.json"])
        if self._copy_model():
            self._remove_all(name for name in retired if name == SELECTION_FILE or name.startswith(f"{_MODEL}/"))
        apart = {"checkpoints", _MODEL, PARTS, OWNERS, TABLE, *_NOT_COPIED, *skipped_folders}
        for name in sorted(files, key=lambda name: (name != SELECTION_FILE, name != "run.json", name != VIEW_FILE)):
            if name.partition("/")[0] not in apart:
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

    def _remove_late_logs(self) -> None:
        """Delete the logs that only an earlier owner has begun. Its rollback would discard this run's checkpoints."""
        for name in [name for name in self._remote if is_log(name) and self._owned.late_writes.is_added(name)]:
            self._remove_unless_local(name)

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

    def _copy_checkpoint(self, folder: Path, *, is_latest: bool) -> bool:
        """Upload a checkpoint with its manifest last, and return whether the store has it."""
        name = folder.name
        stored = self._checkpoints
        manifest = _read(folder / MANIFEST)
        if manifest is None:
            return False
        if stored.manifests.get(name) != manifest:
            if not has_all_files(folder) or not self._copy_checkpoint_files(folder):
                return False
            if is_latest and "" < stored.latest < name:  # The manifest alone then makes it the one to resume from.
                self._set_latest(name)
            self._owned.put(manifest, f"checkpoints/{name}/{MANIFEST}")
            self._remote[f"checkpoints/{name}/{MANIFEST}"] = None
            stored.manifests[name] = manifest
        else:
            self._repair_checkpoint(folder)
        if is_latest:
            self._set_latest(name)
        return True

    def _repair_checkpoint(self, folder: Path) -> None:
        """Upload the files of a stored checkpoint again that an earlier owner has overwritten."""
        for file, signature in _files(folder).items():
            name = f"checkpoints/{folder.name}/{file}"
            if name in self._owned.late_writes.overwritten:
                self._put(folder / file, name, signature)

    def _copy_checkpoint_files(self, folder: Path) -> bool:
        """Upload all files of a checkpoint except its manifest. Return False if one of them has vanished."""
        prefix = f"checkpoints/{folder.name}"
        files = {f"{prefix}/{file}": held for file, held in _files(folder).items() if file != MANIFEST}
        if f"{prefix}/{MANIFEST}" in self._remote:  # The run has repeated this step, or the store has lost a file.
            self._remove_checkpoint(folder.name)
        self._remove_all(name for name in self._files_of(folder.name) if name not in files)
        looked = time.monotonic()
        for name, signature in files.items():
            if not self._put(folder / name.removeprefix(f"{prefix}/"), name, signature):
                return False
            if time.monotonic() - looked > LOOK_SECONDS:
                self._copy_files(_STEP_FOLDERS)  # On a slow store, new steps would delay the checkpoint without end.
                looked = time.monotonic()
        return True

    def _files_of(self, checkpoint: str) -> list[str]:
        return [name for name in self._remote if checkpoint_of(name) == checkpoint]

    def _stored_checkpoints(self) -> list[str]:
        return sorted(set(filter(None, map(checkpoint_of, self._remote))))

    def _remove_unfinished_checkpoints(self, latest: str) -> None:
        """Delete the remains of failed uploads. Those of `latest` stay, because its upload continues."""
        for name in self._stored_checkpoints():
            if name != latest and f"checkpoints/{name}/{MANIFEST}" not in self._remote:
                self._remove_checkpoint(name)

    def _remove_replaced_checkpoints(self, retired: set[str], kept: Collection[str]) -> None:
        """Delete the retired checkpoints, except `kept` and the one from which the store resumes."""
        stored = self._checkpoints
        needed = {*kept, *stored.up_to_latest()[:1]} & stored.manifests.keys()
        for name in self._stored_checkpoints():
            is_replaced = f"checkpoints/{name}" in retired and name not in needed
            if is_replaced and not (self._run / "checkpoints" / name).exists():
                self._remove_checkpoint(name)

    def _remove_checkpoint(self, name: str) -> None:
        stored = self._checkpoints
        if stored.up_to_latest() == [name]:  # `latest` must not promise a checkpoint if there is none.
            self._owned.remove(LATEST)
            stored.latest = ""
        stored.manifests.pop(name, None)
        self._remove_all([f"checkpoints/{name}/{MANIFEST}", *self._files_of(name)])

    def _remove_replaced_routes(self, checkpoint: str) -> None:
        """Delete the routes that a resume from the store's `checkpoint` does not need."""
        names = [name for name in self._remote if name.startswith(f"{route_files.FOLDER}/")]
        if not names:
            return
        state = json.loads(self._store.read(f"checkpoints/{checkpoint}/{STATE_FILE}") or b"")
        for name in names:
            if route_files.is_obsolete(Path(name).name, state["branch"], state["next_group_id"], state["ended_ahead"]):
                self._remove_unless_local(name)

    def _set_latest(self, checkpoint: str) -> None:
        if checkpoint != self._checkpoints.latest:
            self._owned.put(f"{checkpoint}\n".encode(), LATEST)
            self._checkpoints.latest = checkpoint

    # ---- Steps that only an earlier store holds

    def _list_steps_elsewhere(self) -> None:
        """Tell the store where the steps are that it lacks, so that a resume from it misses none.

        A step that this store once held stays listed, because the store may only look empty.
        """
        listed = {**self._elsewhere, **remote_groups.read_index(self._run)}
        elsewhere = {name: url for name, url in listed.items() if f"groups/{name}" not in self._remote}
        if elsewhere == self._elsewhere:
            return
        if elsewhere:
            self._owned.put(remote_groups.encode_index(elsewhere).encode(), remote_groups.FILE_NAME)
        else:
            self._owned.remove(remote_groups.FILE_NAME)
        self._elsewhere = elsewhere

    def _steps_to_transfer(self) -> dict[str, str]:
        return {name: url for name, url in self._elsewhere.items() if url != self._store.url}

    def _transfer_steps(self) -> None:
        """Copy steps from the earlier store, one file at a time through the run's disk."""
        began = time.monotonic()
        for name, url in self._steps_to_transfer().items():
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
        is_overwritten = name in map(file_of, self._owned.late_writes.overwritten)
        if (is_final and not is_overwritten) or self._remote.get(name) == signature:
            return True
        if name in self._remote:
            self._remote[name] = None
        try:
            if not is_log(name) or name.startswith((f"{_MODEL}/", "checkpoints/")):
                self._upload(file, name)
            elif is_overwritten:
                self._log(name).replace(file)
            else:
                self._log(name).update(file)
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

        self._owned.put(file, name, report)
        self._failures.pop(name, None)

    def _log(self, name: str) -> RemoteLog:
        if name not in self._logs:
            self._logs[name] = RemoteLog(self._owned, name, self._listing, self._on_progress)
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
                self._owned.remove(name)
            del self._remote[name]
            self._on_progress(0)


def _read_info(run: Path) -> RunInfo | None:
    try:
        return read_info(run)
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
