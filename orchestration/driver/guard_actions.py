"""Connects the collapse guard to the training loop and carries out the guard's actions.

The guard sees every row of metrics before it is written, and acts only between steps. It can log an alarm, or scale the
learning rate or the KL coefficient. It can also end the training loop by raising `RollbackOrdered` or `StoppedByGuard`.
A new "attempt" begins whenever the run starts, restarts its learner or rolls back.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from quorum.configs.schema import GuardSection
from quorum.errors import StoppedByGuard
from quorum.learner.batching import StepFactors
from quorum.utils.terminal import shell_quote

from ..guard.guard import Drift, DriftOptions, Guard, Rows, Verdict, health_of_run, rows_of_run
from ..records.checkpoint import roll_back_checkpoints, rollback_steps
from ..records.fork_record import origin_step
from ..records.guard_record import GuardRecord, Intervention
from ..records.jsonl import is_evaluation
from ..records.model_history import discard_models, model_steps
from ..records.run_end import saved_step
from ..setup.resume.stretch_text import stretches_in_force

_LOG = logging.getLogger(__name__)

WARNING = "warning"
ALARM = "alarm"
KL_JUMP = DriftOptions(metric="learn/kl_mean", factor=3.0, change=0.02, sigmas=0.0, window=10, min_history=6)
"""Detector settings for a sudden change in the KL divergence, compared with recent steps.

Most collapses begin with such a jump. A jump is no proof of a collapse, so it only triggers an extra evaluation.
"""
MIN_PROMPTS = 8
"""Smaller steps are so noisy that a warning is logged only if a detector has tripped or an action is configured."""
MIN_SHARING_PROMPTS = 3
"""If fewer prompts of a step share an answer, an early warning from `modal_answer` alone counts as noise.

Two of eight GSM8K problems have the same answer so often that every second run of 32 steps would warn.
"""
ATTEMPT_ENDING_ACTIONS = frozenset({"stop", "rollback", "switch_vote"})
"""The guard actions that leave the training loop, either to stop the run or to restart it from a checkpoint."""


class RollbackOrdered(Exception):  # noqa: N818
    """Raised to leave the training loop and continue from the checkpoint at `step`. It does not indicate a failure."""

    def __init__(self, step: int) -> None:
        super().__init__(f"Roll back to the checkpoint at step {step}.")
        self.step = step


class GuardActions:
    """Feeds a run's metrics to the collapse detectors and applies the configured actions when they fire."""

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

        `finish_checkpoint` must wait until any checkpoint in progress is complete. The guard calls it before choosing a
        checkpoint to roll back to, so that the choice does not depend on disk speed.

        `branch` is the number of rollbacks so far, and `incarnation` is the number of restarts, including rollbacks.
        """
        self._section = section
        self._run_path = run_path
        self._branch = branch
        self._incarnation = incarnation
        self._first_step = step
        self._finish_checkpoint = finish_checkpoint
        self._record = GuardRecord(run_path)
        self._guard = Guard(section.detectors, section.alarm_at)
        # Maps "warning" or "alarm" to (step of the last action, number of the newest metrics row at that time). An
        # action is repeated only after `patience_steps` more steps, and only if newer metrics support it.
        self._active_alerts: dict[str, tuple[int, int]] = {}
        self._verdict: Verdict | None = None
        self._kl = Drift(KL_JUMP)
        self._has_jumped = False
        self._evaluated_at = 0
        self._has_small_steps = self._few_prompts_share_answer = False
        rows = rows_of_run(run_path, branch)
        # Agreement and other training metrics can jump when a stretch changes how groups are generated or voted on.
        first = max((one.step for one in stretches_in_force(run_path) if one.shifts_training_metrics), default=0)
        self._replay([(at, row) for at, row in rows if at < step and (at >= first or is_evaluation(row))])
        # The stored evaluation of the step from which the run resumes, if there is one.
        self._evaluation_here = next((row for at, row in rows if at == step and is_evaluation(row)), None)

    def _replay(self, rows: Rows) -> None:
        """Feed stored metrics to the detectors to restore their state after a restart. No action is taken."""
        done = 0
        for at, row in rows:
            now = at if is_evaluation(row) else at + 1
            if now != done:
                self._take_due_alerts(done)
            done = now
            self.see(at, row)

    def see(self, step: int, values: Mapping[str, float | None]) -> float:
        """Feed one row of metrics to the detectors and return the collapse score, from 0 (healthy) to 1.

        Call this before writing the row, so that the row can include the score as `guard/score`.
        """
        self._verdict = self._guard.update(values, step)
        if is_evaluation(values):
            self._evaluated_at = step
        if (num_prompts := values.get("rollout/num_groups")) is not None:
            self._has_small_steps = num_prompts < MIN_PROMPTS
            num_sharing = round(num_prompts * (values.get("vote/modal_answer_share") or 0.0))
            self._few_prompts_share_answer = num_sharing < MIN_SHARING_PROMPTS
        kl = values.get(KL_JUMP.metric)
        if kl is not None and math.isfinite(kl):  # Match the stored metrics, which a resume replays.
            reading = self._kl.update({KL_JUMP.metric: kl}, step)
            self._has_jumped = reading is not None and reading.level >= 1.0
        return self._verdict.score

    def replay_evaluation(self, step: int) -> None:
        """Feed the stored evaluation metrics of `step` to the collapse detectors, if there are any.

        A run that resumes at `step` normally repeats that evaluation, so the detectors get fresh metrics. Call this
        method if the run skips the evaluation instead, for example when a finished run is extended.
        """
        if self._evaluation_here is not None:
            self.see(step, self._evaluation_here)

    def needs_evaluation(self, step: int) -> bool:
        """Return whether the guard wants an extra evaluation once `step` steps are complete.

        All of these conditions must hold:

        - A collapse warning is active, or the KL divergence has just jumped.
        - At least `guard.patience_steps` steps have passed since the last evaluation.
        - If an alarm is active, `guard.on_alarm` lists at least one action.
        """
        verdict = self._verdict
        if verdict is None or (verdict.is_alarmed and not self._section.on_alarm):
            return False
        is_hinted = verdict.score >= self._section.warn_at or self._has_jumped
        return is_hinted and step - self._evaluated_at >= self._section.patience_steps

    def factors(self, step: int) -> StepFactors:
        """Return the multipliers that the guard applies to the learning rate and the KL coefficient at `step`."""
        return self._record.factors(self._section, self._branch, step)

    @property
    def first_reusable_attempt(self) -> int:
        """The number of the earliest attempt whose saved completions are still valid. Each restart is a new attempt.

        It is the last attempt in which the guard changed the learning rate or the KL coefficient, or 0 if there was no
        change. Completions that earlier attempts saved for later steps came from a policy trained without that change.
        """
        return self._record.first_reusable_attempt(self._branch)

    @property
    def reason(self) -> str:
        """The reason for the current warning or alarm."""
        if self._verdict is not None and self._verdict.reason:
            return self._verdict.reason
        return f"detectors are near their thresholds ({_nearest(self._guard.partial_scores())})"

    def act(self, step: int) -> None:
        """Respond to an active collapse warning or alarm with the configured actions, and log and record them.

        `step` is the number of completed steps.

        Raises:
            RollbackOrdered: the run must continue from an earlier step. The rollback is already recorded.
            StoppedByGuard: the run must stop.
            StorageError: the intervention could not be recorded.
        """
        due = self._take_due_alerts(step)
        is_repeated = step > self._first_step  # The steps up to the checkpoint are final, and so are their actions.
        if is_repeated and self._record.withdraw(self._branch, step, due[-1] if due else None, self._incarnation):
            _LOG.info(
                f"guard: the actions taken after {step} steps are undone. The run repeated those steps after a "
                "restart, and this time the guard did not raise the same warning or alarm."
            )
        if not due or self._verdict is None:
            return
        verdict = self._verdict
        kind = due[-1]
        wanted = self._configured_actions(due)
        if kind == WARNING and self._is_warning_noise() and not (wanted or verdict.tripped):
            return
        known = self._record.at(self._branch, step, kind)
        # Retry a rollback that guard.max_rollbacks prevented, if a resume has raised that limit.
        refused = frozenset[str]() if self._has_no_rollbacks_left else {"rollback", "switch_vote"}
        asked = {action for row in known for action in row.wanted} - refused
        if not is_repeated:  # Another verdict on the checkpoint's steps must not lower the rate a second time.
            asked |= self._record.tuning_actions(self._branch, step)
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
        _LOG.warning(
            f"guard: {kind} after {step} steps (collapse score {row.score:.2f} out of 1): "
            f"{row.reason.rstrip('.')}. Actions: {done}."
        )
        if row.rollback_to is not None:
            raise RollbackOrdered(row.rollback_to)
        if "stop" in actions:
            best = self._healthiest(step, verdict, model_steps(self._run_path))
            raise StoppedByGuard(self._stop_message(step, due, row, best), best)

    def _configured_actions(self, due: Sequence[str]) -> list[str]:
        """Return the configured actions for the alerts in `due`, which can contain "warning" and "alarm".

        The actions come from `guard.on_warning` and `guard.on_alarm`. Three actions leave the training loop: `stop`,
        `rollback` and `switch_vote`. If the alarm asks for any of the three, the warning's requests for them are
        ignored.
        """
        alarm = self._section.on_alarm if ALARM in due else ()
        warning = self._section.on_warning if WARNING in due else ()
        if not ATTEMPT_ENDING_ACTIONS.isdisjoint(alarm):
            warning = tuple(action for action in warning if action not in ATTEMPT_ENDING_ACTIONS)
        return [*warning, *alarm]

    def _is_warning_noise(self) -> bool:
        """Return whether chance can explain why detectors are near their thresholds."""
        near = [name for name, score in self._guard.partial_scores().items() if score >= self._section.warn_at]
        return self._has_small_steps or (near == ["modal_answer"] and self._few_prompts_share_answer)

    def _take_due_alerts(self, step: int) -> list[str]:
        """Return the alerts ("warning", then "alarm") that need action now, and mark them as handled at `step`.

        An alert needs action when it first appears, and again when it has lasted another `patience_steps` steps.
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
        return self._record.branch >= self._section.max_rollbacks

    def _intervention(self, kind: str, step: int, verdict: Verdict, wanted: Sequence[str]) -> Intervention:
        actions = list(wanted)
        back = None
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
            reason=self.reason,
            actions=tuple(dict.fromkeys(actions)),
            rollback_to=back,
            wanted=tuple(wanted),
            incarnation=self._incarnation,
        )

    def _healthiest(self, step: int, verdict: Verdict, others: Sequence[int] = ()) -> int:
        """Choose the best checkpoint, or one of the steps `others`, from before `step`.

        The result 0 means the base model. The best step has the highest estimated accuracy. If no estimates exist, it
        is the last one before the first sign of collapse that `verdict` reports.
        """
        self._finish_checkpoint()
        health = health_of_run(self._run_path, self._branch)
        origin = origin_step(self._run_path)
        kept = [origin, *(one for one in (*rollback_steps(self._run_path), *others) if one < step)]
        if not health:
            return max(one for one in kept if one <= max(verdict.healthy_until, origin))

        def rank(one: int) -> tuple[float, bool, int]:
            # Rank by the last estimate at or before the checkpoint. In a tie, prefer a checkpoint that was itself
            # evaluated, and then the later one.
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
    """Apply the guard's most recent rollback to the checkpoint directory.

    The restored checkpoint becomes the latest one, and later checkpoints and models are deleted. Nothing happens if
    the run never rolled back, or if it has saved a checkpoint since the rollback. The call may raise `StorageError`.
    """
    record = GuardRecord(run_path)
    last = record.last_rollback
    if last is not None and last.rollback_to is not None:
        roll_back_checkpoints(run_path, last.rollback_to, record.branch)
        discard_models(run_path, saved_step(run_path) + 1)


def _nearest(scores: Mapping[str, float]) -> str:
    return max(scores, key=lambda name: (scores[name], name), default="none")
