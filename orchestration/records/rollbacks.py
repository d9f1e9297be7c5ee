"""Tells which records a rollback or a new stretch has discarded, even before the run has repeated those steps."""

from __future__ import annotations

import math
from pathlib import Path

from quorum.types import Role

from .jsonl import Row, is_evaluation, stream_rows
from .stretches import read_stretches

GUARD_FILE = "guard.jsonl"


class Rollbacks:
    """The rollbacks that a run's collapse guard has recorded so far, and the run's stretches."""

    def __init__(self, run_dir: str | Path, final_step: int | None = None) -> None:
        """Read the records. With `final_step`, everything after that many steps is discarded too."""
        self._final_step = math.inf if final_step is None else final_step
        rows = stream_rows(Path(run_dir) / GUARD_FILE)
        self._targets = [(row["branch"], row["rollback_to"]) for row in rows if row.get("rollback_to") is not None]
        self._stretches = read_stretches(run_dir)

    def keep(self, step: int, branch: int, role: Role, incarnation: float = math.inf) -> bool:
        """Return whether a training step or an evaluation that was made after `branch` rollbacks is still valid.

        A rollback to step N keeps evaluation N, which measured the restored weights. It discards training step N.
        A stretch that begins at step N does the same to the attempts before it.
        """
        num_steps = step + (role in (Role.TRAIN, Role.TEACHER))
        if num_steps > self._final_step:
            return False
        if any(incarnation < stretch.incarnation and num_steps > stretch.step for stretch in self._stretches):
            return False
        return all(number < branch or num_steps <= target for number, target in self._targets)

    def keep_row(self, row: Row, role: Role = Role.TRAIN, *, despite_rollbacks: bool = False) -> bool:
        """Return whether a row of a JSON Lines file is still valid. `role` applies if the row does not show its own."""
        own = Role.EVAL if is_evaluation(row) else row.get("role", role)
        branch = len(self._targets) if despite_rollbacks else row.get("branch", 0)
        return self.keep(row["step"], branch, own, row.get("incarnation", 0))
