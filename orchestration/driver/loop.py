"""The training loop. It runs the stages of each step, and evaluates and saves the policy between steps.

A group is one prompt with the completions sampled for it.

A step generates groups, selects pseudo-labels, computes rewards, updates the policy and syncs the weights. It then
writes the groups to a Parquet file, each group's outcome to `ledger.jsonl`, and one row of metrics. Every wait for a
sampler, voting worker or learner rank has a timeout.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace

from quorum.configs.identity import config_identity_hash
from quorum.errors import StageError, StoppedByGuard
from quorum.host.machine import gc_reduced
from quorum.types import GroupKey, Role, TrainingBatch, UpdateStats
from quorum.utils.profiling import profile_folder
from quorum.utils.terminal import counted

from ..guard.selection import Candidates
from ..monitoring import account
from ..monitoring.trace import Tracer
from ..records.checkpoint import Checkpoints
from ..records.fork_record import origin_step, reference_steps
from ..records.group_table import closed_files
from ..records.label_history import Visit
from ..records.log_client import RecoveredGroup, WriteAheadLog
from ..records.start_times import EVALUATION, FILES, GROUPS, WEIGHTS
from ..setup.evaluation_passes import evaluated_prompts
from .curve import has_only_new_baseline
from .evaluation import Evaluator
from .groups.batches import Batches
from .groups.votes import StepVote, explain_empty_step, has_too_few_answers, unread
from .guard_actions import GuardActions
from .history_writer import HistoryWriter
from .pilot import is_pilot_due, run_pilot
from .recovery import FIRST_STEPS, Phase
from .reporting.step_report import StepReporter
from .restore import restore
from .run import Run
from .time_limit import TimeLimit
from .weight_sync import Weights

_LOG = logging.getLogger(__name__)
GC_OBJECTS = 100_000
"""The new objects between two garbage collections. With Python's default, a step of 2,048 groups collects for 1 s."""


class TrainingLoop:
    """Trains from the latest checkpoint until the last step, a failure or a rollback. A restart builds a new loop."""

    def __init__(self, run: Run, cleanup: ExitStack) -> None:
        """Restore the driver's state from the latest checkpoint. Resources that need closing are added to `cleanup`."""
        config = run.config
        run_dir = run.run_dir
        actors = run.actors
        checked = run.checked
        incarnation = run_dir.info.incarnation
        self.run = run
        self.config = config
        self.run_dir = run_dir
        self.actors = actors
        seconds = config.deadlines.save_seconds
        self.log = WriteAheadLog.start(run_dir.path, incarnation, seconds, needs_routes=config.replays_routing)
        cleanup.callback(self.log.close)
        # `history` holds each prompt's latest pseudo-label, and its earlier votes if the voting settings need them.
        self.state, self.history, recovered = restore(config, run_dir, actors, self.log)
        branch = self.state.branch
        self._first_step = self.state.step
        prompts = evaluated_prompts(config, checked.evaluation)
        run.display.begin_attempt(self._first_step, len(prompts))
        if run.scaling is not None:
            run.scaling.step = self._first_step
        self.clock = run.clock
        self.weights = Weights(config, actors, incarnation, run.teacher, run.scaling)
        tracer = Tracer(run_dir.path, config.report.trace) if config.report.trace else None
        self.batches = Batches(run, self.log, self.state, self.history, recovered, self.weights, tracer)
        self.rollout = self.batches.rollout
        self.scheduler = self.batches.scheduler
        self.evaluator = Evaluator(
            config,
            self.rollout,
            self.log,
            prompts,
            branch,
            incarnation,
            is_compared=True,
            context=run.checked.model.max_positions,
        )
        # Create these after the evaluator. They use its record of the evaluation setup to find comparable results.
        self.models = HistoryWriter(run_dir.path, actors.learner, self.state.step)
        self.checkpoints = Checkpoints(run_dir.path, config.checkpoint, actors.learner, self.models.finish_before)
        for step in reference_steps(run_dir.path) if prompts or "rollback" in config.guard.actions else ():
            self.checkpoints.protect_from_pruning(step)
        self._earlier_evaluations = closed_files(run_dir.path, Role.EVAL)
        self.guard = GuardActions(
            config.guard, run_dir.path, branch, self.state.step, self._complete_records, incarnation
        )
        self.reporter = StepReporter(run, self.state, self.guard, self.rollout, tracer)
        cleanup.push(self.reporter.close)
        cleanup.callback(self.rollout.flush_finished_groups)
        self.can_checkpoint = True
        """Whether a checkpoint can safely be saved now.

        It is False from the start of a weight update until the step counter has advanced. In between, the weights
        already include a step that the loop's state has not counted.
        """
        # Empty unless the policy was evaluated at the current step.
        self._eval_metrics: Mapping[str, float] = {}
        # Whether the audit's scores of that evaluation are still to come. The next step generates meanwhile.
        self._awaits_grades = False
        self.stop_reason = ""
        """The sign of collapse that ended training early, in a run that then exports its best model."""
        self.time_limit = TimeLimit(config.run.max_hours, run.accountant)
        if config.run.max_hours is not None:
            run.display.limit_time(3600 * config.run.max_hours - run.accountant.total_seconds)

    @property
    def _last_step(self) -> int:
        return self.state.step if self.stop_reason or self.time_limit.is_reached else self.run.last_step

    def train(self) -> None:
        """Train until the last step or the time limit, evaluating and checkpointing between steps.

        The first error of any stage propagates to the caller.
        """
        with self.run.signals.deferred(), gc_reduced(GC_OBJECTS):
            self.run.signals.check()
            self.publish_start()
            self.run_pilot_if_due()
            self.run.accountant.switch(account.OTHER)
            if self.state.step:
                self.time_limit.check()
            self.evaluate_if_due()
            self.run.times.mark(EVALUATION)
            self._apply_guard_actions()
            if self.state.step and self._eval_metrics:  # A checkpoint saved on a signal lacks this evaluation.
                self._await_grades()
                self._begin_save()
            while self.state.step < self._last_step:
                self._wake_samplers_after_save()
                stepped = self.step()
                if not self.run.times.is_over:
                    self._record_startup_times(has_updated=stepped["learn/num_updates"] > 0)
                if self.state.step == self._first_step + FIRST_STEPS:
                    self.run.phase = Phase.LATER
                self._poll_saves()
                self._evaluate_and_call_back(stepped)
                self._apply_guard_actions()
                self._save_if_due()
            self._await_grades()
            self._record_time_limit()
            self._check_last_weights()
            self._add_model()
            self.log.flush()
            self._finish_save()

    def _record_time_limit(self) -> None:
        """Log and store that the time limit has ended the run, if it has."""
        hours = self.time_limit.max_hours
        if hours is not None and self.time_limit.is_reached and self.state.step < self.run.last_step:
            _LOG.info(f"Training ends after {counted(self.state.step, 'step')}, because of run.max_hours={hours:g}.")
            self.run_dir.record_time_limit(hours)

    def _record_startup_times(self, *, has_updated: bool) -> None:
        """Record how long the run took to reach its first vote and, if `has_updated`, its first policy update."""
        ended = {span.name: span.ended for span in self.clock.spans}
        self.run.times.mark(GROUPS, ended["vote"])
        if has_updated:
            self.run.times.end(self.run_dir.path, ended["learn"])

    def step(self) -> dict[str, float]:
        """Run one training step, log its metrics and return them."""
        self.clock.begin()
        self._profile_samplers(is_start=True)
        vote = self.batches.generate_and_score(self.state.step, self.clock)
        self._poll_saves()
        stats = self._learn(vote)
        synced = self._sync_weights(stats)
        self._profile_samplers(is_start=False)
        visits = self._commit_step(vote, stats)
        try:
            if self.run.weight_check.is_pending:
                with self.clock.phase("check"):
                    self.run.weight_check.verify(self.state.step)
        finally:  # The step is committed, so it needs its metrics even if the check ends the run.
            metrics = self.reporter.report(self.state.step - 1, vote, visits, stats, synced, self.clock)
        return metrics

    def _profile_samplers(self, *, is_start: bool) -> None:
        """Start or finish the samplers' profiles in a step of `report.profile_steps`. Ranks read that setting too."""
        if self.state.step not in self.config.report.profile_steps:
            return
        folder = profile_folder(self.run_dir.path, self.state.step)
        if self.actors.pool is not None:
            self.actors.pool.profile(str(folder) if is_start else None)
        if not is_start:
            _LOG.info(f"{folder} has {counted(len(list(folder.glob('*.json.gz'))), 'PyTorch profile')}.")

    def _learn(self, vote: StepVote) -> UpdateStats:
        """Update the policy on the step's rewarded completions.

        Raise an error if `run.max_empty_steps` steps in a row have made no update.
        """
        step = self.state.step
        groups = tuple(group.ref for group in vote.kept)
        receipts = tuple(vote.receipts)
        self.run.display.phase("learn", f"step {step + 1}: {len(groups)} groups")
        self.run.handover.to_learner(self.weights, self.run.signals.check)
        self._finish_evaluation()
        self.can_checkpoint = False
        with self.clock.phase("learn"):
            stats = self._update(TrainingBatch(step=step, branch=self.state.branch, groups=groups, receipts=receipts))
        check = self.run.weight_check
        if check.is_on and (step + 1 == self._last_step or check.is_due(step + 1)):
            with self.clock.phase("check"):
                check.score_learner()
        self.run.handover.wake_engines()
        empty = self._num_empty_steps(stats, vote)
        if empty >= self.config.run.max_empty_steps:
            self.can_checkpoint = True  # There was no update, so the weights still match `state`.
            if has_too_few_answers(self.config, vote):
                raise unread(self.config, vote, self.log)
            raise StageError(
                f"Training stopped because {empty} steps in a row {explain_empty_step(vote, stats)} To allow more "
                "consecutive steps without an update, raise run.max_empty_steps."
            )
        return stats

    def _update(self, batch: TrainingBatch) -> UpdateStats:
        learner = self.actors.learner
        if learner is None:
            return UpdateStats(step=batch.step, version=self.weights.version)
        with self.weights.overwritten():
            while_waiting = None if self.actors.plan.colocate else self.scheduler.poll_during_update
            return learner.update(batch, while_waiting, self.log.select_tokens)

    def _sync_weights(self, stats: UpdateStats) -> dict[str, float]:
        """Make the samplers ready to generate with the weights after this step. Return the sync metrics."""
        self.run.display.phase("sync", f"step {self.state.step + 1}")
        version = self.weights.version + 1 if stats.num_updates else self.weights.version
        return self.run.handover.to_samplers(self.weights, version)

    def _commit_step(self, vote: StepVote, stats: UpdateStats) -> list[Visit]:
        """Save a finished step's results and advance the step counter, so that a checkpoint can be taken.

        The step's prompts leave the buffer. In asynchronous training, new prompts start generating immediately.

        Returns:
            For each prompt of the step, how its vote compares with earlier votes on the same prompt.
        """
        step = self.state.step
        buffer = self.scheduler.buffer
        self.batches.write(vote, step, has_learner=self.actors.learner is not None, left_out=stats.left_out)
        buffer.release([group.key for group in vote.counted])
        self._eval_metrics = {}
        self.state = replace(
            self.state,
            step=step + 1,
            next_group_id=buffer.first_unended,
            ended_ahead=buffer.ended_beyond,
            version=self.weights.version,
            num_empty_steps=self._num_empty_steps(stats, vote),
            num_updates=self.state.num_updates + stats.num_updates,
        )
        visits = self.batches.update_history(vote)
        if self.scheduler.is_async:
            self.scheduler.admit(step + 1)
        self.can_checkpoint = True
        return visits

    def _num_empty_steps(self, stats: UpdateStats, vote: StepVote) -> int:
        is_full = vote.kept if self.actors.learner is None else stats.num_updates
        is_saved = vote.counted and not vote.kept  # The batch is valid, but none of its prompts needs training.
        return 0 if is_full or is_saved else self.state.num_empty_steps + 1

    # ---- Work between steps

    def publish_start(self) -> None:
        """Send the initial weights to every sampler, and check that the samplers compute with them."""
        self.run.display.phase("sync", "sending the initial weights to the samplers")
        self.run.times.mark(FILES)
        self.run.weight_check.score_learner()
        self.run.handover.to_samplers(self.weights, self.state.version)
        self.run.weight_check.verify(self.state.step, is_first_sync=True)
        self.run.times.mark(WEIGHTS)

    def _check_last_weights(self) -> None:
        """Check the samplers' weights before the export, if a callback or the guard ended the run between checks."""
        check = self.run.weight_check
        if check.is_on and check.checked_step != self.state.step:
            with self.run.accountant.spending(account.HANDOVER):
                self.run.handover.to_learner(self.weights)
                check.score_learner()
                self.run.handover.to_samplers(self.weights, self.weights.version)
                check.verify(self.state.step)

    def run_pilot_if_due(self) -> None:
        """Run the pilot, and adopt its completion limit. Only the requests for training and the export depend on it."""
        if self.state.step == origin_step(self.run_dir.path) and is_pilot_due(self.config):
            run_pilot(self.run, self.rollout, self.log, self.state.step, self.weights.version)
            self.config = self.scheduler.config = self.run.config
            self.state = replace(self.state, identity_hash=config_identity_hash(self.config))

    def _evaluate_and_call_back(self, metrics: Mapping[str, float]) -> None:
        """Evaluate if that is due, and pass the finished step to the user's callbacks, even if the run is stopping."""
        try:
            self.run.signals.check()
            self.evaluate_if_due()
            if self.run.callbacks.functions:
                self._await_grades()
        finally:
            self.run.callbacks.call(self.state.branch, self.state.step, {**metrics, **self._eval_metrics})
        self.time_limit.step_seconds = metrics["time/step_seconds"]
        self.time_limit.check()
        if (self.run.callbacks.stop_step or self.time_limit.is_reached) and not self._eval_metrics:
            self.evaluate_if_due()

    def evaluate_if_due(self) -> None:
        """Evaluate the policy and log the results, if an evaluation is scheduled or the collapse guard asks for one."""
        step = self.state.step
        is_same_again = self.config.run.mode == "rollout_only" and step > 0
        is_last = step == self._last_step
        is_suspect = self.guard.needs_evaluation(step)
        is_due = self.evaluator.is_due(step, is_suspect=is_suspect, is_last=is_last) or self._has_outdated_evaluation()
        if step == self._first_step and not is_due:
            is_due = bool(self.config.evaluation.data) and has_only_new_baseline(self.run_dir.path)
        if is_same_again or not is_due:
            if step == self._first_step:
                self.guard.replay_evaluation(step)
            return

        def show(progress: str) -> None:
            self.run.display.phase("evaluate", progress)

        self.log.flush()
        self._save_before_evaluation()
        began = time.monotonic()
        with self.clock.between("evaluation"), self.run.accountant.spending(account.EVALUATION):
            recovered = self._recover_evaluation_groups()
            may_stop = bool(self.run.callbacks.functions or self.config.run.max_hours)
            values = self.evaluator.run(step, self.weights.version, recovered, show, may_stop=may_stop)
        self._eval_metrics = values | {"guard/score": self.guard.see(step, values)}  # It sees no ground-truth scores.
        self._awaits_grades = True
        if self.run.audit is None:
            self._await_grades()
        else:
            self.run.audit.wake()
        self.time_limit.evaluation_seconds = max(self.time_limit.evaluation_seconds, time.monotonic() - began)

    def _save_before_evaluation(self) -> None:
        """Capture the model, and the run's last checkpoint, so that they are written during the evaluation."""
        step, actions = self.state.step, self.config.guard.actions
        if step or self.config.selects_model:  # Only the selection can export the base model.
            self._add_model()
        # The new checkpoint can replace an older one, which the guard may still need after this evaluation.
        needs_older = "rollback" in actions or ("stop" in actions and not self.config.selects_model)
        if 0 < step == self._last_step and not needs_older and not self.run.handover.is_needed_to_save:
            self._begin_save()

    def _await_grades(self) -> None:
        """Wait for the audit's scores of the current step's evaluation, if they are due, and log its metrics."""
        if self._awaits_grades:
            self._awaits_grades = False
            with self.clock.between("evaluation"), self.run.accountant.spending(account.EVALUATION):
                self._eval_metrics = self.reporter.report_evaluation(self.state.step, self._eval_metrics)

    def _finish_evaluation(self) -> None:
        """Take the scores of an evaluation before the update replaces its weights, and save those if they are best."""
        if self._awaits_grades:
            with self.clock.paused():
                self._await_grades()
                if self.state.step and self.checkpoints.is_among_best(self._ranking()):
                    self._begin_save()

    def _complete_records(self) -> None:
        """Complete the last evaluation and the last checkpoint, from which the guard chooses a model."""
        self._await_grades()
        self.checkpoints.finish_pending()

    def _has_outdated_evaluation(self) -> bool:
        """Return whether a lost attempt has evaluated the current step, at which it may have had other weights."""
        stored = self._earlier_evaluations.get(self.state.step)
        if stored is None or self.state.step == self._first_step or not self.config.evaluation.data:
            return False
        return self.config.rollout.carried_groups > 0 or stored.incarnation < self.guard.first_reusable_attempt

    def _recover_evaluation_groups(self) -> Mapping[GroupKey, RecoveredGroup | None]:
        """Return any evaluation completions for the current step that were saved before a restart.

        They are reused only if neither the policy nor the evaluation settings have changed.
        """
        since = self.guard.first_reusable_attempt
        # With deferred groups, a repeated step may train on other groups and so produce a different policy.
        is_other_policy = self.config.rollout.carried_groups > 0 and self.state.step != self._first_step
        if since == self.run_dir.info.incarnation or is_other_policy:
            return {}
        recovered = self.log.recover(self.state.branch, self.evaluator.roles, self.state.step, since)
        if recovered:
            _LOG.info(f"The evaluation reuses {counted(len(recovered), 'saved group')} of completions.")
        return recovered

    def _apply_guard_actions(self) -> None:
        """Apply the collapse guard's actions between two steps. May raise `RollbackOrdered` or `StoppedByGuard`."""
        try:
            self.guard.act(self.state.step)
        except StoppedByGuard:
            if not self.config.selects_model:
                raise
            if self.state.step < self.run.last_step:
                self.stop_reason = self.guard.reason
            if not self._eval_metrics:
                self.evaluate_if_due()
        if self.guard.first_reusable_attempt == self.run_dir.info.incarnation and self.config.data.groups is None:
            self.scheduler.recovered = {}  # They came from policies trained with other settings.
        if self.actors.learner is not None:
            self.actors.learner.factors = self.guard.factors(self.state.step)

    def save(self) -> None:
        """Checkpoint the completed steps of a run that is stopping, and wait until the checkpoint is complete.

        An incomplete step needs no saving, because its finished completions are already on disk.
        """
        self._await_grades()
        if self.state.step:
            if self.run.handover.is_needed_to_save and self.actors.pool is not None:
                self.rollout.flush_finished_groups()
                self.actors.pool.abandon()
                self.actors.pool.cancel_starts()
            self._begin_save()
        self._finish_save()

    def _save_if_due(self) -> None:
        """Begin a checkpoint after a step, if the schedule, the evaluation, the clock or a draining node needs one."""
        step = self.state.step
        is_last = step == self._last_step
        is_overdue = self.checkpoints.is_overdue(self.time_limit.step_seconds + self.time_limit.evaluation_seconds)
        if is_last or is_overdue:
            self._await_grades()
        if self.actors.cluster.is_learner_draining():
            self._begin_save()
            self._finish_save()  # The node may vanish during the next step.
        elif is_last or self.checkpoints.is_due(step, self._ranking()):
            self._begin_save()
        elif is_overdue:
            self._begin_save(is_spare="rollback" in self.config.guard.actions)

    def _add_model(self) -> None:
        with self.clock.between("save"), self.run.accountant.spending(account.SAVING):
            self.models.add(self.state.step, self.config)

    def _poll_saves(self) -> None:
        self.checkpoints.poll()
        self.models.poll()

    def _finish_save(self) -> None:
        with self.run.accountant.spending(account.SAVING):
            self.checkpoints.finish_pending()
            self.models.finish()

    def _begin_save(self, *, is_spare: bool = False) -> None:
        """Begin a checkpoint. The learner writes its files while training continues."""
        ranking = self._ranking()
        if self.checkpoints.rank_pending(self.state.step, ranking):
            return
        self.log.flush()
        self.run.display.phase("checkpoint", f"after {counted(self.state.step, 'step')}")
        state = replace(self.state, alarms=self.reporter.alarms.raised, first_gaps=self.reporter.gaps.first)
        state = replace(state, is_spare=is_spare)
        with self.clock.between("save"), self.run.accountant.spending(account.SAVING):
            if self.run.handover.is_needed_to_save:
                self.run.handover.to_learner(self.weights)
            self.checkpoints.save(state, self.history.state(), ranking)

    def _ranking(self) -> Mapping[str, float]:
        """Return the metrics of the current step's evaluation, if any, with the value of `checkpoint.best_metric`."""
        metric = self.config.checkpoint.best_metric
        if self._awaits_grades:
            return {}
        if not self._eval_metrics or not (metric == "auto" or self.config.selects_model):
            return self._eval_metrics
        score = Candidates.of_run(self.run_dir.path, self.config).score(self.state.step)
        return {} if score is None else {metric: score}

    def _wake_samplers_after_save(self) -> None:
        """Wake engines that slept during a checkpoint, and send them the current weights again."""
        if self.run.handover.is_with_learner:
            with self.clock.between("save"), self.run.accountant.spending(account.SAVING):
                self.run.handover.to_samplers(self.weights, self.weights.version)
