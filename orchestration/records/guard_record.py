"""The log of the collapse guard's interventions, stored in `guard.jsonl` with one fsynced row per intervention.

The file is kept outside the checkpoints so that it survives a rollback. It records the number of rollbacks (the run's
"branch") and any lasting changes to the learning rate and KL coefficient.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from pathlib import Path

from quorum.configs.schema import GuardSection
from quorum.learner.batching import StepFactors

from .jsonl import append_rows, as_fields, read_rows

FILE_NAME = "guard.jsonl"
WITHDRAWN = "withdrawn"
_TUNING_ACTIONS = frozenset({"lower_lr", "raise_kl"})
"""The guard actions that change a hyperparameter for the rest of the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Intervention:
    """One warning or alarm from the collapse guard, with the actions that the guard took."""

    branch: int
    step: int
    """Number of completed steps at the time of the intervention."""
    kind: str
    """One of "warning", "alarm" and "withdrawn".

    "withdrawn" means that the step was repeated after a restart and the earlier warning or alarm did not recur. The
    changes that it made to the learning rate or KL coefficient are then undone.
    """
    score: float
    reason: str
    actions: tuple[str, ...] = ()
    """The actions taken, from lower_lr, raise_kl, switch_vote, rollback and stop."""
    rollback_to: int | None = None
    """Step count of the checkpoint that the run rolled back to, where 0 is the base model. None without a rollback."""
    wanted: tuple[str, ...] = ()
    """The actions that the configuration asked for. They differ from `actions` if no rollbacks were left."""
    incarnation: int = 0
    """The attempt in which the intervention happened. Each resume, learner restart or rollback begins an attempt."""


class GuardRecord:
    """Reads and appends a run's guard interventions. An intervention that recurs after a restart is counted once."""

    def __init__(self, run_path: Path) -> None:
        self._path = run_path / FILE_NAME
        self.rows = [Intervention(**as_fields(row)) for row in read_rows(self._path)]

    @property
    def branch(self) -> int:
        """The run's current branch number, which is the number of rollbacks so far."""
        return sum(row.rollback_to is not None for row in self.rows)

    @property
    def is_vote_switched(self) -> bool:
        """Whether a rollback has switched the label source to `guard.safe_labels`."""
        return any(row.rollback_to is not None and "switch_vote" in row.actions for row in self.rows)

    @property
    def last_rollback(self) -> Intervention | None:
        """The most recent intervention that rolled the run back, or None if there was none."""
        return next((row for row in reversed(self.rows) if row.rollback_to is not None), None)

    def at(self, branch: int, step: int, kind: str) -> list[Intervention]:
        """Return the interventions of this `kind` that were made at `step` and have not been undone.

        `branch` is the number of rollbacks before that step. There can be several interventions if the run was resumed
        with additional guard actions and repeated the step.
        """
        return [row for row in self.standing if (row.branch, row.step, row.kind) == (branch, step, kind)]

    def withdraw(self, branch: int, step: int, kind: str | None, incarnation: int) -> bool:
        """Undo the guard's earlier change to the learning rate or KL coefficient at `step` if it is no longer due.

        A restart repeats the steps since the last checkpoint. A warning or alarm from the first pass may not recur in
        the repeat, and its changes must then be undone. `kind` is the guard's result for `step` in the repeat:
        "warning", "alarm" or None.

        Returns:
            Whether a change was undone.

        Raises:
            StorageError: the log could not be written.
        """
        here = [row for row in self.standing if (row.branch, row.step) == (branch, step) and row.kind != kind]
        if not any(_TUNING_ACTIONS & {*row.actions} for row in here):
            return False
        reason = "the intervention did not recur when the step was repeated"
        self.add(
            Intervention(branch=branch, step=step, kind=WITHDRAWN, score=0.0, reason=reason, incarnation=incarnation)
        )
        return True

    @property
    def standing(self) -> list[Intervention]:
        """The interventions that are still in force, without those that were undone after a restart."""
        left: list[Intervention] = []
        for row in self.rows:
            if row.kind == WITHDRAWN:
                left = [one for one in left if (one.branch, one.step) != (row.branch, row.step)]
            else:
                left.append(row)
        return left

    def first_reusable_attempt(self, branch: int) -> int:
        """Return the earliest attempt whose stored groups may be reused. Each restart begins a new attempt.

        When the guard changes the learning rate or the KL coefficient, later steps produce a different policy. Groups
        that earlier attempts stored for those steps are then invalid. The result is therefore the last attempt with
        such a change, or 0 if there was none. Only changes made since rollback number `branch` are considered.
        """
        turned = [row for row in self.rows if row.kind == WITHDRAWN or _TUNING_ACTIONS & {*row.actions}]
        own = [row for row in turned if row.branch == branch]
        return max((row.incarnation for row in own), default=0)

    def add(self, row: Intervention) -> None:
        """Append an intervention to the log and fsync. Raises StorageError if the write fails."""
        append_rows(self._path, [asdict(row)])
        self.rows.append(row)

    def factors(self, section: GuardSection, branch: int, step: int) -> StepFactors:
        """Return the guard's cumulative multipliers for the learning rate and the KL coefficient at `step`.

        `branch` is the number of rollbacks so far. Changes made before a rollback stay in force after it. A restarted
        run can be repeating earlier steps, so the log may already contain changes for later steps. Those changes apply
        only once the run reaches their step again.
        """
        ends = {row.branch: row.step for row in self.rows if row.rollback_to is not None} | {branch: step}
        counted = [row for row in self.standing if row.branch <= branch and row.step <= ends.get(row.branch, row.step)]
        done = [action for row in counted for action in row.actions]
        return StepFactors(
            learning_rate=section.learning_rate_factor ** done.count("lower_lr"),
            kl=section.kl_factor ** done.count("raise_kl"),
        )
