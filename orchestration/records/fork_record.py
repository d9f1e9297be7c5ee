"""Stores from which run and checkpoint a run was forked."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

from quorum.utils.terminal import counted

from .guard_record import GuardRecord
from .record_file import read_record
from .run_dir import read_info, resolve_run
from .store import is_url
from .stretches import read_stretches

FILE_NAME = "fork.json"
TRIAL_FILE = ".trial.json"
CHECKPOINT_PATH = re.compile(r"(?:(.*)/)?checkpoints/step-(\d+)/*")


@dataclass(frozen=True, slots=True, kw_only=True)
class ForkRecord:
    """The contents of `fork.json`."""

    parent: str
    """The directory of the run from which this one was forked."""
    parent_id: str
    step: int
    """The number of steps in the parent's checkpoint."""
    incarnation: int
    """The parent's last attempt. The fork's own attempts follow it."""
    first_group_id: int = 0
    """The first group of the present training data. It is above 0 if this fork or an ancestor took other prompts."""
    origin_step: int = 0
    """The step of the checkpoint that stands for the base model, because the present training data began there."""
    held_out_questions: tuple[str, ...] = ()
    """The hashes of the questions that ancestors held out before the training data was replaced."""
    trained_questions: tuple[str, ...] = ()
    """The hashes of the questions on which ancestors trained before then."""

    def describe(self, parent: str) -> str:
        """Return the sentences that name the parent, which they call `parent`."""
        return (
            f"The run is a fork of {parent} (run {self.parent_id}) after {counted(self.step, 'step')}. Its steps "
            "include those."
        )


@dataclass(frozen=True, slots=True)
class ForkTrial:
    """Tells the checks, which see a temporary fork without weights, about the disk of the real one."""

    directory: Path
    copied_bytes: int
    """The size of the inherited files if they must be copied, or 0 if they are shared with the parent."""


def read_trial(run_path: Path) -> ForkTrial | None:
    """Return the record of a temporary fork, or None for any other directory."""
    file = run_path / TRIAL_FILE
    return read_record(file, ForkTrial) if os.path.isfile(file) else None


def read_fork(run_path: Path) -> ForkRecord | None:
    """Return the record of a fork, or None for any other run. Raise DataError for a damaged file."""
    return read_record(run_path / FILE_NAME, ForkRecord)


def is_unstarted_fork(run_path: Path) -> bool:
    """Return whether the run is a fork that has not started yet."""
    fork = read_fork(run_path)
    return fork is not None and fork.incarnation == read_info(run_path).incarnation


def first_group_id(run_path: Path) -> int:
    """Return the ID of the group at which the run began to train on its present data."""
    fork = read_fork(run_path)
    return 0 if fork is None else fork.first_group_id


def origin_step(run_path: Path) -> int:
    """Return the step of the run's first model on its present data. That is 0, unless a fork has taken other data."""
    fork = read_fork(run_path)
    return 0 if fork is None else fork.origin_step


def reference_steps(run_path: Path) -> list[int]:
    """Return the steps of the models that the run always evaluates and keeps: its origin and its start."""
    return sorted({origin_step(run_path), start_step(run_path)})


def start_step(run_path: Path) -> int:
    """Return the step after which the run's own training begins. That is 0, except in a fork.

    A fork that has gone back behind its checkpoint begins at that earlier step.
    """
    fork = read_fork(run_path)
    if fork is None:
        return 0
    rollbacks = [row.rollback_to for row in GuardRecord(run_path).rows if row.incarnation > fork.incarnation]
    stretches = [stretch.step for stretch in read_stretches(run_path, after=fork.incarnation)]
    return min(step for step in (fork.step, *rollbacks, *stretches) if step is not None)


def run_of_checkpoint(name: str | Path) -> Path | None:
    """Return the run's directory if `name` has the form RUN/checkpoints/step-N. Raise DataError if RUN is no run."""
    found = None if is_url(str(name)) else CHECKPOINT_PATH.fullmatch(str(name))
    return None if found is None else resolve_run(found[1] or ".")
