"""Creates the directory of a fork, which holds its parent's history up to one checkpoint. The parent is only read."""

from __future__ import annotations

import json
import os
import shutil
import uuid
import weakref
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from quorum.configs.places import PLACES_FILE
from quorum.configs.trust import VIEW_FILE
from quorum.configs.yaml_text import write_yaml
from quorum.errors import DataError
from quorum.learner.checkpoint import MANIFEST
from quorum.types import Role
from quorum.utils.signals import signals_postponed
from quorum.utils.storage import storage_errors, write_atomic

from . import fork_record, input_record, remote_groups, split_record
from .checkpoint import HASHED, checkpoint_of_step, checkpoint_steps, read_checkpoint
from .checkpoint_files import STATE_FILE, being_read
from .code_record import CODE_FILE
from .evaluation_identity import EVALUATED_ON
from .fork_folders import folder_beside, folder_on_disk_of
from .fork_record import ForkRecord, ForkTrial
from .group_table import list_group_files
from .guard_record import GuardRecord
from .jsonl import FILE_NAME as LEDGER
from .jsonl import append_rows, is_evaluation, stream_rows
from .record_file import write_record
from .run_dir import ACCOUNT_FILE, SAMPLE_FILE, SUBDIRECTORIES, already_exists_error, is_vacant, read_info
from .run_reader import EVALUATIONS_FILE, METRICS_FILE
from .setting_rows import SettingsLog
from .settings_log import write_log

_COPIED = (PLACES_FILE, SAMPLE_FILE, CODE_FILE, input_record.FILE_NAME, split_record.FILE_NAME)
_COPIED_WITH_EVALUATIONS = (EVALUATED_ON, "checkpoints/best")
_EVALUATION_LOGS = ("probe.jsonl", EVALUATIONS_FILE)
_TRAINING_ROLES = (Role.TRAIN, Role.TEACHER)


class ForkFiles:
    """The part of a run that a fork inherits."""

    def __init__(self, record: ForkRecord, log: SettingsLog, view: Mapping[str, Any]) -> None:
        """Find the checkpoint, or raise DataError. A live parent keeps it until `create` or `release` is called.

        `log` and `view` become the fork's `settings.jsonl` and `config.yaml`.
        """
        self.record = record
        self.parent = Path(record.parent)
        self._log, self._view = log, view
        locks = ExitStack()
        self.release = weakref.finalize(self, locks.close)
        """Lets the parent prune the inherited checkpoints again."""
        self._steps = [step for step in checkpoint_steps(self.parent) if step < record.step] + [record.step]
        for checkpoint in self._checkpoints():
            locks.enter_context(being_read(checkpoint))
        self._checkpoint, self.state = checkpoint_of_step(self.parent, record.step)
        self._has_other_data = False

    def _checkpoints(self) -> list[Path]:
        """Return the parent's checkpoint and the earlier ones, which a rollback or the selection may need."""
        steps = (step for step in self._steps if step >= self.record.origin_step)
        return [self.parent / "checkpoints" / f"step-{step:06d}" for step in steps]

    def take_other_data(self, held_out: Collection[str], trained: Collection[str]) -> None:
        """Make the fork begin at its checkpoint, without the parent's evaluations and earlier checkpoints.

        `held_out` and `trained` are the questions that its ancestors have held out and have trained on.
        """
        self._has_other_data = True
        self.record = replace(
            self.record,
            first_group_id=self.state.next_group_id,
            origin_step=self.record.step,
            held_out_questions=tuple(sorted(held_out)),
            trained_questions=tuple(sorted(trained)),
        )

    @contextmanager
    def trial(self, path: Path) -> Iterator[Path]:
        """Yield a temporary fork without weights, for the checks. It lies beside `path`."""
        with folder_beside(path) as folder:
            with storage_errors(path):
                self._write(folder, is_trial=True)
            write_record(folder / fork_record.TRIAL_FILE, ForkTrial(path, self._bytes_to_copy(path)))
            yield folder

    def _bytes_to_copy(self, path: Path) -> int:
        """Return the size of the inherited checkpoints and groups, or 0 if `path` can share them by hard links."""
        with folder_on_disk_of(path) as folder, suppress(OSError):
            os.link((self._checkpoint / STATE_FILE).resolve(), folder / STATE_FILE)
            return 0
        groups = (file for file in list_group_files(self.parent) if file.is_closed)
        files = [file.path for file in groups if self._is_inherited(file.step, file.branch, file.role)]
        files += [file for checkpoint in self._checkpoints() for file in checkpoint.rglob("*")]
        return sum(file.stat().st_size for file in files if file.is_file())

    def create(self, path: Path) -> None:
        """Create the fork in the vacant directory `path`. It counts as a run only once it is complete."""
        with folder_on_disk_of(path) as folder, storage_errors(path):
            try:
                self._write(folder, is_trial=False)
            finally:
                self.release()
            if not is_vacant(path):
                raise already_exists_error(path)
            _move_into(folder, path)

    def _write(self, folder: Path, *, is_trial: bool) -> None:
        for name in SUBDIRECTORIES:
            (folder / name).mkdir()
        self._link_checkpoints(folder, with_weights=not is_trial)
        for name in _COPIED if self._has_other_data else (*_COPIED, *_COPIED_WITH_EVALUATIONS):
            if (self.parent / name).is_file():
                shutil.copyfile(self.parent / name, folder / name)
        self._link_groups(folder)
        self._write_logs(folder)
        self._write_interventions(folder)
        write_log(folder, self._log.rows)
        write_atomic(folder / VIEW_FILE, write_yaml(self._view))
        write_atomic(folder / ACCOUNT_FILE, "{}\n")  # The parent's metrics must not count as the fork's time.
        write_record(folder / fork_record.FILE_NAME, self.record)
        info = read_info(self.parent)
        # A trial counts as done, so that the checks refuse a fork that has no step left.
        fields = {"state": "done" if is_trial else "interrupted", "message": "", "reached_hours": 0.0, "restarts": 0}
        identity = {"run_id": uuid.uuid4().hex[:12], "copy_id": "", "drivers": (), "submitted_as": ""}
        own = {"branch": self.state.branch, "final_step": None}
        write_atomic(folder / "run.json", json.dumps(asdict(info) | fields | identity | own, indent=2) + "\n")

    def _link_checkpoints(self, folder: Path, *, with_weights: bool) -> None:
        for source in self._checkpoints():
            files = source.rglob("*") if with_weights else (source / name for name in (*HASHED, MANIFEST))
            for file in filter(Path.is_file, files):
                _link(file, folder / file.relative_to(self.parent))
            if source.is_dir():  # A deletion renames the folder first, so no file was missed.
                read_checkpoint(self.parent, source.name)
            else:
                shutil.rmtree(folder / "checkpoints" / source.name, ignore_errors=True)
        start = folder / "checkpoints" / self._checkpoint.name
        if not start.is_dir() or read_checkpoint(folder, start.name)[1] != self.state:
            raise DataError(
                f"Run {self.parent} has discarded {self._checkpoint.name}, for example by a rollback, while the fork "
                "was prepared. Fork from another checkpoint."
            )
        write_atomic(folder / "checkpoints" / "latest", f"{self._checkpoint.name}\n")

    def _is_inherited(self, step: int, branch: int, role: Role) -> bool:
        if self._has_other_data and role not in _TRAINING_ROLES:
            return False
        num_steps = step + (role in _TRAINING_ROLES)
        return branch <= self.state.branch and num_steps <= self.record.step

    def _link_groups(self, folder: Path) -> None:
        """Add the finished steps and evaluations. Steps on other data are left out, because their IDs would mislead."""
        has_other_data = self.record.first_group_id == self.state.next_group_id
        in_store = remote_groups.read_index(self.parent)
        index = {}
        for file in list_group_files(self.parent):
            if not file.is_closed or not self._is_inherited(file.step, file.branch, file.role):
                continue
            if has_other_data and file.role in _TRAINING_ROLES:
                continue
            if file.path.is_file():
                _link(file.path, folder / "groups" / file.path.name)
            else:
                index[file.path.name] = in_store[file.path.name]
        remote_groups.write_index(folder, index)

    def _write_logs(self, folder: Path) -> None:
        audit_logs = (f"audit/{file.name}" for file in self.parent.glob("audit/*.jsonl"))
        for name in {METRICS_FILE, LEDGER, *_EVALUATION_LOGS, *audit_logs}:
            usual = Role.EVAL if name in _EVALUATION_LOGS else Role.TRAIN
            rows = []
            for row in stream_rows(self.parent / name):
                role = Role.EVAL if is_evaluation(row) else row.get("role", usual)
                if self._is_inherited(row["step"], row.get("branch", 0), role):
                    rows.append(row)
            if rows:
                append_rows(folder / name, rows)

    def _write_interventions(self, folder: Path) -> None:
        """Keep what the guard decided up to the checkpoint."""
        guard, place = GuardRecord(folder), (self.state.branch, self.record.step)
        for row in GuardRecord(self.parent).rows:
            leaves_branch = row.branch == self.state.branch and row.rollback_to is not None
            if (row.branch, row.step) <= place and not leaves_branch:
                guard.add(row)


def _move_into(folder: Path, path: Path) -> None:
    """Make the files in `folder` the run `path`. An empty directory may be a mount point, so it is not replaced."""
    if not path.exists():
        folder.rename(path)
        return
    entries = [entry for entry in folder.iterdir() if entry.name != "lock"]
    with signals_postponed():
        for entry in sorted(entries, key=lambda entry: entry.name == "run.json"):
            shutil.move(entry, path / entry.name)


def _link(source: Path, target: Path) -> None:
    """Share a file that is never changed in place. It is copied if it lies on another file system."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source.resolve(), target)
    except OSError:
        shutil.copyfile(source, target)
