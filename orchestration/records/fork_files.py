"""Creates the directory of a fork, which holds its parent's history up to one checkpoint. The parent is only read."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import uuid
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path

from quorum.configs.load import apply_override
from quorum.configs.places import PLACES_FILE
from quorum.configs.schema import RunConfig
from quorum.configs.yaml_text import write_yaml
from quorum.host.scratch import is_writable
from quorum.learner.checkpoint import MANIFEST
from quorum.types import Role
from quorum.utils.storage import storage_errors, write_atomic

from . import fork_record, input_record, layout_record, remote_groups, split_record
from .checkpoint import HASHED, checkpoint_of_step, checkpoint_steps
from .checkpoint_files import being_read
from .choice_files import CHOICES, LEARNED_BUDGETS
from .code_record import CODE_FILE
from .evaluation_identity import EVALUATED_ON
from .fork_record import ForkRecord
from .group_table import list_group_files
from .guard_record import GuardRecord
from .jsonl import FILE_NAME as LEDGER
from .jsonl import append_rows, is_evaluation, stream_rows
from .origins import read_origins, write_origins
from .record_file import write_record
from .run_dir import ACCOUNT_FILE, SAMPLE_FILE, SUBDIRECTORIES, already_exists_error, is_vacant, read_info
from .run_reader import EVALUATIONS_FILE, METRICS_FILE
from .stretches import Stretch, write_stretches

_COPIED = (
    *(PLACES_FILE, CHOICES, LEARNED_BUDGETS, SAMPLE_FILE, CODE_FILE),
    *(input_record.FILE_NAME, layout_record.FILE_NAME, split_record.FILE_NAME),
)
_COPIED_WITH_EVALUATIONS = (EVALUATED_ON, "checkpoints/best")
_EVALUATION_LOGS = ("probe.jsonl", EVALUATIONS_FILE)
_TRAINING_ROLES = (Role.TRAIN, Role.TEACHER)


class ForkFiles:
    """The part of a run that a fork inherits."""

    def __init__(
        self, record: ForkRecord, config: RunConfig, edits: Sequence[str], stretches: Sequence[Stretch]
    ) -> None:
        """Find the checkpoint, or raise DataError.

        Args:
            config: the parent's settings at the checkpoint.
            edits: the edits of the parent's `config.yaml` since its last start, as overrides.
            stretches: the parent's stretches that stay in force.
        """
        self.record = record
        self.parent = Path(record.parent)
        self._config, self._edits, self._stretches = config, edits, stretches
        self._checkpoint, self.state = checkpoint_of_step(self.parent, record.step)
        self._has_other_data = False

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
        """Yield a temporary fork without weights, for the checks. It lies beside `path`, on the same disk."""
        with _temporary_folder(path) as folder:
            with storage_errors(path):
                self._write(folder, is_trial=True)
            yield folder

    def create(self, path: Path) -> None:
        """Create the fork in the vacant directory `path`. It counts as a run only once it is complete."""
        with _temporary_folder(path) as folder, storage_errors(path):
            self._write(folder, is_trial=False)
            if not is_vacant(path):
                raise already_exists_error(path)
            path.mkdir(parents=True, exist_ok=True)  # An empty directory may be a mount point, so it is not replaced.
            for entry in sorted(folder.iterdir(), key=lambda entry: entry.name == "run.json"):
                shutil.move(entry, path / entry.name)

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
        self._write_settings(folder)
        write_atomic(folder / ACCOUNT_FILE, "{}\n")  # The parent's metrics must not count as the fork's time.
        write_record(folder / fork_record.FILE_NAME, self.record)
        info = read_info(self.parent)
        # A trial counts as done, so that the checks refuse a fork that has no step left.
        fields = {"state": "done" if is_trial else "interrupted", "message": "", "reached_hours": 0.0, "restarts": 0}
        identity = {"run_id": uuid.uuid4().hex[:12], "copy_id": "", "drivers": (), "submitted_as": ""}
        own = {"branch": self.state.branch, "overrides": (*info.overrides, "run.copy_to="), "steered": {}}
        own["final_step"] = None
        write_atomic(folder / "run.json", json.dumps(asdict(info) | fields | identity | own, indent=2) + "\n")

    def _link_checkpoints(self, folder: Path, *, with_weights: bool) -> None:
        """Add the checkpoint and the earlier ones, which a rollback or the selection may need."""
        for step in (
            step for step in checkpoint_steps(self.parent) if self.record.origin_step <= step <= self.record.step
        ):
            source = self._checkpoint.with_name(f"step-{step:06d}")
            with being_read(source):
                checkpoint_of_step(self.parent, step)  # A live parent may have pruned it meanwhile.
                files = source.rglob("*") if with_weights else (source / name for name in (*HASHED, MANIFEST))
                for file in filter(Path.is_file, files):
                    _link(file, folder / file.relative_to(self.parent))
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

    def _write_settings(self, folder: Path) -> None:
        settings = self._config.model_dump(mode="json")
        for edit in self._edits:
            apply_override(settings, edit)
        write_atomic(folder / "config.yaml", write_yaml(settings))
        write_origins(folder, read_origins(self.parent).rewound_to(self._config), self._config)
        write_stretches(folder, self._stretches)


@contextmanager
def _temporary_folder(path: Path) -> Iterator[Path]:
    """Yield an empty folder beside `path`, or in the system's temporary folder if that place is read-only."""
    with storage_errors(path):
        if has_place := is_writable(path.parent):
            path.parent.mkdir(parents=True, exist_ok=True)
        folder = tempfile.TemporaryDirectory(".tmp", f".{path.name}.", path.parent if has_place else None)
    with folder as name:
        yield Path(name)


def _link(source: Path, target: Path) -> None:
    """Share a file that is never changed in place. It is copied if it lies on another file system."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source.resolve(), target)
    except OSError:
        shutil.copyfile(source, target)
