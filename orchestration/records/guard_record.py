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
from .rollbacks import GUARD_FILE

FILE_NAME = GUARD_FILE
WITHDRAWN = "withdrawn"
# The guard actions that change a hyperparameter for the rest of the run.
_TUNING_ACTIONS = frozenset({"lower_lr", "raise_kl"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Intervention:
    """One warning or alarm from the collapse guard, with the actions that the guard took."""

    branch: int
    step: int
    """Number of completed steps at the time of the intervention."""
    kind: str
    """The type of the entry: "warning", "alarm" or "withdrawn".

    A "withdrawn" entry cancels an earlier warning or alarm, including its changes to the learning rate or KL
    coefficient. It is written if a restarted run repeats the step and the warning or alarm does not recur.
    """
    score: float
    reason: str
    actions: tuple[str, ...] = ()
    """The actions taken, from lower_lr, raise_kl, switch_vote, rollback and stop."""
    rollback_to: int | None = None
    """Step count of the checkpoint that the run rolled back to, where 0 is the base model. None without a rollback."""
    wanted: tuple[str, ...] = ()
    """The actions that the configuration asked for. They differ from those taken if the rollback limit was reached."""
    incarnation: int = 0
    """How many times the run had been restarted at this point, counting resumes, learner restarts and rollbacks."""


class GuardRecord:
    """The log of a run's collapse warnings and alarms, and of the guard's responses (`guard.jsonl`).

    An entry that recurs when a restarted run repeats a step is counted only once.
    """

    def __init__(self, run_path: Path) -> None:
        self._path = run_path / FILE_NAME
        self.rows = [Intervention(**as_fields(row)) for row in read_rows(self._path)]

    @property
    def branch(self) -> int:
        """The number of times that the run has been rolled back so far."""
        return sum(row.rollback_to is not None for row in self.rows)

    @property
    def is_vote_switched(self) -> bool:
        """Whether the collapse guard has rolled the run back and switched its pseudo-labels to `guard.safe_labels`."""
        return any(row.rollback_to is not None and "switch_vote" in row.actions for row in self.rows)

    @property
    def last_rollback(self) -> Intervention | None:
        """The most recent intervention that rolled the run back, or None if there was none."""
        return next((row for row in reversed(self.rows) if row.rollback_to is not None), None)

    def at(self, branch: int, step: int, kind: str) -> list[Intervention]:
        """Return the guard's warnings or alarms (`kind`) at `step` that are still in force.

        `branch` is the number of rollbacks before that step. The list can have several entries if the run was resumed
        with additional guard actions and repeated the step.
        """
        return [row for row in self.standing if (row.branch, row.step, row.kind) == (branch, step, kind)]

    def tuning_actions(self, branch: int, step: int) -> frozenset[str]:
        """Return the changes to the learning rate or KL coefficient that were made at `step` and are still in force."""
        here = [row for row in self.standing if (row.branch, row.step) == (branch, step)]
        return _TUNING_ACTIONS & {action for row in here for action in row.actions}

    def withdraw(self, branch: int, step: int, kind: str | None, incarnation: int) -> bool:
        """Undo a change to the learning rate or KL coefficient if the guard's reason for it disappears after a restart.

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
        """Return the earliest run attempt whose stored completions can be reused. Each restart begins a new attempt.

        A change to the learning rate or KL coefficient alters the policy, and so invalidates the completions that
        earlier attempts stored for later steps. The result is the last attempt in which the guard made or undid such a
        change, or 0 if there is none. Only changes since rollback number `branch` count.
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
