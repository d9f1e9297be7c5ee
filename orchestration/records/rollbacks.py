"""Tells which records of a run a rollback has discarded, even before the run has repeated those steps."""

from __future__ import annotations

from pathlib import Path

from quorum.types import Role

from .jsonl import Row, is_evaluation, stream_rows

GUARD_FILE = "guard.jsonl"


class Rollbacks:
    """The rollbacks that a run's collapse guard has recorded so far."""

    def __init__(self, run_dir: str | Path) -> None:
        rows = stream_rows(Path(run_dir) / GUARD_FILE)
        self._targets = [(row["branch"], row["rollback_to"]) for row in rows if row.get("rollback_to") is not None]

    def keep(self, step: int, branch: int, role: Role) -> bool:
        """Return whether a training step or an evaluation that was made after `branch` rollbacks is still valid.

        A rollback to step N keeps evaluation N, which measured the restored weights. It discards training step N.
        """
        num_steps = step + (role in (Role.TRAIN, Role.TEACHER))
        return all(number < branch or num_steps <= target for number, target in self._targets)

    def keep_row(self, row: Row, role: Role = Role.TRAIN) -> bool:
        """Return whether a row of a JSON Lines file is still valid. `role` applies if the row does not show its own."""
        own = Role.EVAL if is_evaluation(row) else row.get("role", role)
        return self.keep(row["step"], row.get("branch", 0), own)
