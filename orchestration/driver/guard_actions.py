"""Connects the collapse guard to the training loop and carries out its actions.

The guard sees every row of metrics before it is written, and acts only between steps. It can log an alarm, scale the
learning rate or the KL coefficient, or end the attempt by raising `RollbackOrdered` or `StoppedByGuard`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from quorum.configs.schema import GuardSection, RunConfig
from quorum.errors import StoppedByGuard
from quorum.learner.batching import StepFactors
from quorum.terminal import shell_quote

from ..guard.guard import Drift, DriftOptions, Guard, Rows, Verdict, health_of_run, rows_of_run
from ..records.checkpoint import checkpoint_steps, roll_back_checkpoints
from ..records.guard_record import GuardRecord, Intervention
from ..records.jsonl import is_evaluation

_LOG = logging.getLogger(__name__)

WARNING, ALARM = "warning", "alarm"
KL_JUMP = DriftOptions(metric="learn/kl_mean", factor=3.0, change=0.02, sigmas=0.0, window=10, min_history=6)
"""Detects a sudden change of the KL from recent steps. A jump does not prove a collapse, but most begin with one."""
ATTEMPT_ENDING_ACTIONS = frozenset({"stop", "rollback", "switch_vote"})
"""The guard actions that end the current attempt."""


class RollbackOrdered(Exception):  # noqa: N818
    """Raised to leave the training loop and continue from the checkpoint at `step`. It does not indicate a failure."""

    def __init__(self, step: int) -> None:
        super().__init__(f"Roll back to the checkpoint at step {step}.")
        self.step = step


class GuardActions:
    """Runs the collapse detectors during one attempt and applies the configured actions."""

    def __init__(
        self,
        section: GuardSection,
        run_path: Path,
        branch: int,
        step: int,
        finish_checkpoint: Callable[[], None],
        incarnation: int = 0,
    ) -> None:
        """Restore the detectors' state by replaying the stored metrics of the steps before `step`.

        `finish_checkpoint` waits for a checkpoint that is being written, so that the rollback target does not depend on
        disk speed.
        """
        self._section, self._run_path, self._branch, self._incarnation = section, run_path, branch, incarnation
        self._finish_checkpoint = finish_checkpoint
        self._record = GuardRecord(run_path)
        self._guard = Guard(section.detectors, section.alarm_at)
        self._active_alerts: dict[str, tuple[int, int]] = {}
        """Maps an active warning or alarm to the step of the last action on it and `Verdict.newest` then."""
        self._verdict: Verdict | None = None
        self._kl, self._has_jumped = Drift(KL_JUMP), False
        self._evaluated_at = 0
        """The step of the latest evaluation."""
        rows = rows_of_run(run_path, branch)
        self._replay([(at, row) for at, row in rows if at < step])
        self._evaluation_here = next((row for at, row in rows if at == step and is_evaluation(row)), None)
        """The metrics of an earlier attempt's evaluation at this attempt's first step, or None."""

    def _replay(self, rows: Rows) -> None:
        """Replay stored rows of metrics without acting on them, to reach the state of the attempt that wrote them."""
        done = 0
        for at, row in rows:
            now = at if is_evaluation(row) else at + 1
            if now != done:
                self._take_due_alerts(done)
            done = now
            self.see(at, row)

    def see(self, step: int, values: Mapping[str, float | None]) -> float:
        """Feed one row of metrics to the detectors and return its `guard/score`. Call this before writing the row."""
        self._verdict = self._guard.update(values, step)
        if is_evaluation(values):
            self._evaluated_at = step
        kl = values.get(KL_JUMP.metric)
        if kl is not None and math.isfinite(kl):  # Match the stored metrics, which a resume replays.
            reading = self._kl.update({KL_JUMP.metric: kl}, step)
            self._has_jumped = reading is not None and reading.level >= 1.0
        return self._verdict.score

    def replay_evaluation(self, step: int) -> None:
        """Feed the detectors the evaluation that an earlier attempt ran at `step`, if there is one.

        Call this at an attempt's first step if that evaluation is not repeated, for example when a finished run is
        extended.
        """
        if self._evaluation_here is not None:
            self.see(step, self._evaluation_here)

    def needs_evaluation(self, step: int) -> bool:
        """Return whether the guard wants an extra evaluation after `step` steps.

        It does if a warning is active or the KL has just jumped, and the last evaluation is at least `patience_steps`
        old. It does not during an alarm for which no actions are configured.
        """
        verdict = self._verdict
        if verdict is None or (verdict.is_alarmed and not self._section.on_alarm):
            return False
        is_hinted = verdict.score >= self._section.warn_at or self._has_jumped
        return is_hinted and step - self._evaluated_at >= self._section.patience_steps

    def factors(self, step: int) -> StepFactors:
        """Return the guard's learning rate and KL coefficient multipliers for the update after `step` steps."""
        return self._record.factors(self._section, self._branch, step)

    @property
    def first_reusable_attempt(self) -> int:
        """The last attempt in which the guard changed the learning rate or the KL coefficient, or 0.

        Groups from earlier attempts may come from a differently trained policy and must not be reused.
        """
        return self._record.first_reusable_attempt(self._branch)

    def act(self, step: int) -> None:
        """Log, record and carry out the actions for any warning or alarm that is due after `step` steps.

        Raises:
            RollbackOrdered: the run must continue from an earlier step. The rollback is already recorded.
            StoppedByGuard: the run must stop.
            StorageError: the intervention could not be recorded.
        """
        due = self._take_due_alerts(step)
        if self._record.withdraw(self._branch, step, due[-1] if due else None, self._incarnation):
            _LOG.info(
                f"guard: the actions taken after {step} steps are undone. The repeated steps did not trigger them."
            )
        if not due or self._verdict is None:
            return
        verdict, kind = self._verdict, due[-1]
        wanted = self._configured_actions(due)
        known = self._record.at(self._branch, step, kind)
        # Retry a rollback that guard.max_rollbacks prevented, if a resume has raised that limit.
        refused = frozenset[str]() if self._has_no_rollbacks_left else {"rollback", "switch_vote"}
        asked = {action for row in known for action in row.wanted} - refused
        more = [action for action in wanted if action not in asked]
        if more or not known:
            self._record.add(self._intervention(kind, step, verdict, more))
            known = self._record.at(self._branch, step, kind)
        row = known[-1]
        # The current configuration decides whether to stop, so that a resume can override a recorded stop.
        may_stop = "stop" in wanted or (
            "rollback" in wanted and self._has_no_rollbacks_left and self._section.when_spent == "stop"
        )
        done_here = dict.fromkeys(action for one in known for action in one.actions)
        actions = [action for action in done_here if action != "stop" or may_stop]
        done = ", ".join(actions) or f"none (see guard.on_{kind})"
        _LOG.info(
            f"guard: {kind} after {step} steps (score {row.score:.2f}): {row.reason.rstrip('.')}. Actions: {done}."
        )
        if row.rollback_to is not None:
            raise RollbackOrdered(row.rollback_to)
        if "stop" in actions:
            best = self._healthiest(step, verdict)
            raise StoppedByGuard(self._stop_message(step, due, row, best), best)

    def _configured_actions(self, due: Sequence[str]) -> list[str]:
        """Return the configured actions for the due warning and alarm.

        If both would end the attempt, only the alarm's way of ending it is kept.
        """
        alarm = self._section.on_alarm if ALARM in due else ()
        warning = self._section.on_warning if WARNING in due else ()
        if not ATTEMPT_ENDING_ACTIONS.isdisjoint(alarm):
            warning = tuple(action for action in warning if action not in ATTEMPT_ENDING_ACTIONS)
        return [*warning, *alarm]

    def _take_due_alerts(self, step: int) -> list[str]:
        """Return which of "warning" and "alarm" need action now, in that order, and mark them as handled at `step`.

        Each needs action when it is new, and again after it has lasted `patience_steps`.
        """
        verdict = self._verdict
        if verdict is None:
            return []
        stands = {ALARM: verdict.is_alarmed, WARNING: verdict.score >= self._section.warn_at}
        due = []
        for kind in (WARNING, ALARM):
            acted = self._active_alerts.get(kind)
            if not stands[kind]:
                self._active_alerts.pop(kind, None)
            # Act again only if the detectors have seen a new measurement since the last action.
            elif acted is None or (step - acted[0] >= self._section.patience_steps and verdict.newest > acted[1]):
                self._active_alerts[kind] = step, verdict.newest
                due.append(kind)
        return due

    @property
    def _has_no_rollbacks_left(self) -> bool:
        """Whether the run has used all of its `guard.max_rollbacks` rollbacks."""
        return self._record.branch >= self._section.max_rollbacks

    def _intervention(self, kind: str, step: int, verdict: Verdict, wanted: Sequence[str]) -> Intervention:
        actions, back = list(wanted), None
        if "rollback" in actions:
            if not self._has_no_rollbacks_left:
                back = self._healthiest(step, verdict)
            else:
                actions = [action for action in actions if action not in ("rollback", "switch_vote")]
                actions += [] if self._section.when_spent == "log" else ["stop"]
        return Intervention(
            branch=self._branch,
            step=step,
            kind=kind,
            score=verdict.score,
            reason=verdict.reason or f"detectors are near their thresholds ({_nearest(self._guard.levels())})",
            actions=tuple(dict.fromkeys(actions)),
            rollback_to=back,
            wanted=tuple(wanted),
            incarnation=self._incarnation,
        )

    def _healthiest(self, step: int, verdict: Verdict) -> int:
        """Return the step of the earlier checkpoint with the highest estimated accuracy, where 0 is the base model.

        Without evaluations, return the last checkpoint from before the first sign of collapse.
        """
        self._finish_checkpoint()
        health = health_of_run(self._run_path, self._branch)
        kept = [0, *(one for one in checkpoint_steps(self._run_path) if one < step)]
        if not health:
            return max(one for one in kept if one <= max(verdict.healthy_until, 0))

        def rank(one: int) -> tuple[float, bool, int]:
            """Rank a checkpoint by the latest evaluation up to its step. On ties, prefer an evaluated checkpoint."""
            measured = max((at for at in health if at <= one), default=None)
            return (0.0 if measured is None else health[measured], measured == one, one)

        return max(kept, key=rank)

    def _stop_message(self, step: int, due: Sequence[str], row: Intervention, best: int) -> str:
        model = f"`quorum export {shell_quote(self._run_path)} OUT --step {best}`" if best else "the base model"
        emptied = " ".join(
            f"guard.on_{kind}=[]"
            for kind in due
            if not ATTEMPT_ENDING_ACTIONS.isdisjoint(self._configured_actions([kind]))
        )
        return (
            f"The guard stopped the run after {step} steps: {row.reason.rstrip('.')}. The policy with the best "
            f"estimated accuracy (eval/health) is from step {best}: {model}. To continue anyway, resume with {emptied}"
        )


def complete_rollback(run_path: Path) -> None:
    """Complete a recorded rollback: remove the checkpoints after its target and point `latest` at the target.

    The call does nothing if there is no rollback, or if the run has saved a checkpoint since. It may raise
    `StorageError`.
    """
    record = GuardRecord(run_path)
    last = record.last_rollback
    if last is not None and last.rollback_to is not None:
        roll_back_checkpoints(run_path, last.rollback_to, record.branch)


def with_safe_labels(config: RunConfig, run_path: Path) -> RunConfig:
    """Return the configuration with `guard.safe_labels` as its label source if the guard has applied `switch_vote`."""
    return switched(config) if GuardRecord(run_path).is_vote_switched else config


def switched(config: RunConfig) -> RunConfig:
    """Return a copy of the configuration that uses `guard.safe_labels` as its label source."""
    return config.model_copy(update={"voting": config.voting.model_copy(update={"labels": config.guard.safe_labels})})


def _nearest(levels: Mapping[str, float]) -> str:
    return max(levels, key=lambda name: (levels[name], name), default="none")
