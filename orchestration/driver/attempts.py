"""Starts a run's actors and training loops, and restarts them after a failure or a rollback.

A run consists of one or more attempts. Each attempt has its own `TrainingLoop`, and starts from the latest checkpoint.
It repeats the steps after the checkpoint, and its records replace the earlier records of those steps. It reuses the
groups that are already in the write-ahead log. In synchronous training with unchanged settings, the result is bitwise
identical to that of a fault-free run.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from quorum.configs.choices import Choice, describe_choices
from quorum.configs.run_sections import SafePart
from quorum.configs.safe_mode import EFFECTS
from quorum.errors import LearnerOutOfMemory, QuorumError, first_line
from quorum.utils.signals import StopSignals
from quorum.utils.terminal import counted
from quorum.utils.worker_log import LOG_ONLY

from ..cluster.actors import ActorsRequest, OpenActors, open_run_actors
from ..cluster.scaling import Scaling
from ..monitoring.account import EVALUATION, OTHER, START
from ..monitoring.audit.audit import AuditProcess
from ..monitoring.display import Display
from ..monitoring.run_status import StatusExporter
from ..records.checkpoint import checkpoint_of_step, checkpoint_steps
from ..records.fork_record import reference_steps
from ..records.guard_record import GuardRecord
from ..records.run_dir import RunDir
from ..records.start_times import StartTimes
from ..records.stretches import first_graded_attempt
from ..setup.evaluation_passes import evaluated_prompts
from ..setup.preflight import Preflight
from .callbacks import Callbacks
from .curve import CurveRepair, Gaps, find_gaps
from .groups.rollout_manager import RolloutManager
from .guard_actions import RollbackOrdered, complete_rollback
from .handover import Handover
from .loop import TrainingLoop
from .recovery import (
    RESTARTABLE,
    SAFE_PARTS,
    Action,
    Phase,
    Response,
    Situation,
    advice,
    can_reduce_memory,
    choose_action,
)
from .reporting.accountant import Accountant
from .reporting.step_metrics import StepClock
from .rescoring import rank_checkpoints
from .restore import checkpoint_to_load
from .run import Run
from .settings import RunSettings
from .weight_check import WeightCheck
from .weight_sync import Weights

_LOG = logging.getLogger(__name__)


@dataclass
class Attempts:
    """Opens the attempts of one `train` call. Use it as a context manager, which stops the actors on exit."""

    settings: RunSettings
    run_dir: RunDir
    checked: Preflight
    display: Display
    signals: StopSignals
    open_stack: OpenActors = open_run_actors
    times: StartTimes = field(default_factory=StartTimes)
    callbacks: Callbacks = field(default_factory=Callbacks)

    def __post_init__(self) -> None:
        self._run: Run | None = None
        self._cleanup = ExitStack()
        # The responses to failures since the checkpoint of the step `_counted_since`.
        self._responses: list[Response] = []
        self._counted_since = 0
        self.accountant = Accountant(self.run_dir.path, self.times.began, self.checked.plan.total_gpus)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: Any) -> None:
        self._run = None
        self.accountant.switch(OTHER)
        try:
            self._cleanup.__exit__(*exception)
        finally:
            self.accountant.write()

    @contextmanager
    def open(self) -> Iterator[TrainingLoop]:
        """Start all actors, or only a new learner if they are running. Yield a loop from the latest checkpoint.

        After a learner failure or a rollback, this method prepares the samplers for the next attempt. It saves the
        finished completions, abandons the unfinished ones and ends any weight transfer.

        Raises:
            QuorumError: the caller should call `recover`.
            RollbackOrdered: the caller should call `roll_back`.
        """
        self.accountant.switch(START)
        complete_rollback(self.run_dir.path)
        config = self.settings.config
        prompts = evaluated_prompts(config, self.checked.evaluation)
        for baseline in reference_steps(self.run_dir.path):
            if gaps := find_gaps(config, self.run_dir.info.incarnation, prompts, baseline):
                self._fill(gaps)
        if first_graded_attempt(self.run_dir.path):
            rank_checkpoints(self.run_dir.path, config)
        run = self._start(checkpoint_to_load(self.run_dir))
        with ExitStack() as cleanup:
            loop = TrainingLoop(run, cleanup)
            try:
                yield loop
            except (*RESTARTABLE, RollbackOrdered) as end:
                if isinstance(end, RollbackOrdered):
                    loop.checkpoints.protect_from_pruning(end.step)
                loop.checkpoints.finish_pending_after_failure(wait=isinstance(end, RollbackOrdered))
                _abandon(run, loop.rollout, loop.weights)
                raise
            except QuorumError:
                loop.checkpoints.finish_pending_after_failure(wait=True)
                with suppress(QuorumError):  # The caller reports the original failure instead.
                    loop.models.finish()
                raise

    def _start(self, checkpoint: Path | None) -> Run:
        """Start all actors, or only a new learner if they are running. None stands for the base model."""
        if self._run is None:
            self._run = self._start_actors(checkpoint)
            if self._run.actors.learner_failure is not None:
                raise self._run.actors.learner_failure
        elif self._run.actors.plan.num_ranks:
            self._restart_learner(self._run, checkpoint)
        if self._run.phase is Phase.START:
            self._run.phase = Phase.FIRST_STEPS
        return self._run

    def _fill(self, gaps: Gaps) -> None:
        """Repeat the evaluations that the run's curve lacks, in a separate attempt."""
        run = self._start(gaps.checkpoint[0] if gaps.checkpoint else None)
        with ExitStack() as cleanup, self.signals.deferred():
            repair = CurveRepair(run, cleanup)
            try:
                with self.accountant.spending(EVALUATION):
                    repair.fill(gaps)
            except RESTARTABLE:
                _abandon(run, repair.rollout, repair.weights)
                raise
        self.run_dir.begin_incarnation()

    def roll_back(self, order: RollbackOrdered) -> None:
        """Make the next attempt start from the checkpoint that the collapse guard has named, with new seeds."""
        self.signals.check()
        self.display.phase("roll back", f"restoring the policy from step {order.step}")
        complete_rollback(self.run_dir.path)
        self.run_dir.begin_branch(GuardRecord(self.run_dir.path).branch)
        self.settings.refresh()

    def replace_learner(self, loop: TrainingLoop, step: int) -> None:
        """Replace the finished `loop`'s learner by one with the weights after `step` steps. 0 is the base model."""
        loop.weights.finish_joining()
        self.run_dir.begin_incarnation()  # New ranks need a new namespace.
        self._restart_learner(loop.run, checkpoint_of_step(self.run_dir.path, step)[0] if step else None)

    def recover(self, error: QuorumError) -> None:
        """Prepare the next attempt after `error`, or raise the error with advice if no further attempt can help."""
        newest = max(checkpoint_steps(self.run_dir.path), default=0)
        if newest != self._counted_since:  # The run has made progress, so this is not a crash loop.
            self._counted_since = newest
            self._responses.clear()
        situation = self._situation()
        action = choose_action(error, situation)
        # The reduction is stored even if the run stops, so that a resume benefits from it.
        if isinstance(error, LearnerOutOfMemory) and can_reduce_memory(error, situation):
            changes = describe_choices(self.settings.reduce_learner_memory(error))
            _LOG.warning(f"{' '.join(changes)} Later updates may round differently.")
        if action is Action.STOP:
            for note in advice(error, situation):
                error.add_note(note)
            raise error
        self.signals.check()
        self._responses.append(Response(error.kind, action))
        self.run_dir.count_restart()
        problem = str(error).rstrip(".")
        if action in SAFE_PARTS:
            self._enter_safe_mode(SAFE_PARTS[action], error)
        elif action is Action.SPLIT_SAMPLERS:
            choices = self.settings.split_samplers(f"the run failed with tensor parallelism ({first_line(error)})")
            _LOG.warning(f"{' '.join(describe_choices(choices))} Restarting all workers.")
        elif action is Action.RESTART_ALL:
            _LOG.warning(f"{problem}. Restarting all workers with unchanged settings.")
        else:
            count = f"restart {situation.num_learner_restarts + 1} of at most {situation.config.learner.max_restarts}"
            _LOG.warning(f"{problem}. Restarting the learner ({count}).")
        if self._run is not None and isinstance(error, RESTARTABLE):
            self.display.phase("restart", "learner ranks")
            self.run_dir.begin_incarnation()
        else:
            self.__exit__(type(error), error, error.__traceback__)
            self.run_dir.begin_with_new_actors()

    def _enter_safe_mode(self, part: SafePart, error: QuorumError) -> None:
        parts = (*self.settings.config.safe_parts, part)
        self.settings.choose(Choice("run.safe_mode", parts, f"a worker failed ({first_line(error)})", "fallback"))
        _LOG.warning(
            f"The run restarts in safe mode, in which {EFFECTS[part]}. To try the faster settings again, resume with "
            f"run.safe_mode=auto. The failure was: {first_line(error)}"
        )

    def _situation(self) -> Situation:
        return Situation(
            config=self.settings.config,
            phase=Phase.START if self._run is None else self._run.phase,
            can_halve_micro_batch=self.settings.can_halve_micro_batch,
            earlier=tuple(self._responses),
            can_split_samplers=self.settings.can_split_samplers,
            can_start_recomputing=self.settings.can_start_recomputing,
        )

    def _escalates(self, error: QuorumError) -> bool:
        """Return whether a sampler's `error` should end the attempt, because other settings may avoid it."""
        return choose_action(error, self._situation()) in (*SAFE_PARTS, Action.SPLIT_SAMPLERS)

    def _start_actors(self, checkpoint: Path | None) -> Run:
        config = self.settings.config
        run_dir = self.run_dir
        plan = self.settings.make_plan()
        counts = {"sampler": plan.num_samplers, "learner rank": plan.num_ranks, "voting worker": plan.num_replicas}
        self.display.phase("start", "workers")
        _LOG.info(
            f"Starting Ray, {', '.join(counted(count, noun) for noun, count in counts.items())} "
            f"(takes a minute or two, longer for a large model; timeout {config.deadlines.start_seconds:.0f} s)"
        )
        namespace = run_dir.info.namespace
        request = ActorsRequest(config, plan, namespace, None, self.checked.teacher, checkpoint, self.times)
        status = StatusExporter(config, run_dir, self.display)

        def export_end(error: BaseException | None) -> None:
            status.end(self.signals.hidden_stop(error) or error)

        request = replace(request, on_connect=status.start, on_failed_start=export_end)
        self.signals.check()
        actors = self._cleanup.enter_context(self.open_stack(request, self.signals))
        status.mark_running(actors.pool)
        self._cleanup.push(lambda kind, error, trace: export_end(error))
        for pool in actors.pools:
            pool.supervisor.escalates = self._escalates
        run_dir.set_address(actors.cluster.address)
        if run_dir.info.incarnation:
            actors.cluster.inherit_request()
        _LOG.info(
            "started: " + ", ".join(f"{k} {v:.0f} s" for k, v in sorted(self.times.parts.items())), extra=LOG_ONLY
        )
        audit = AuditProcess.start(run_dir.path) if config.report.audit else None
        if audit is not None:
            self._cleanup.callback(_end_audit, audit, config.deadlines.stop_seconds)
        scaling = Scaling.open(config, actors, namespace, self.display.describe_phase, self.settings.keep_samplers)
        if scaling is not None:
            self._cleanup.callback(scaling.close)
        clock = StepClock()
        return Run(
            settings=self.settings,
            run_dir=run_dir,
            checked=self.checked,
            display=self.display,
            signals=self.signals,
            actors=actors,
            handover=Handover(actors, self._escalates, clock),
            weight_check=WeightCheck(config, actors, run_dir.path, self.checked.train),
            clock=clock,
            accountant=self.accountant,
            audit=audit,
            scaling=scaling,
            times=self.times,
            callbacks=self.callbacks,
        )

    def _restart_learner(self, run: Run, checkpoint: Path | None) -> None:
        namespace = self.run_dir.info.rank_namespace
        run.actors.update_voting(run.config, namespace)
        run.actors.kill_learner()
        run.handover.to_learner(None)
        run.actors.replace_learner(run.config, namespace, checkpoint)


def _abandon(run: Run, rollout: RolloutManager, weights: Weights) -> None:
    """Save the finished completions of an attempt that ends early, and free its samplers for the next one."""
    rollout.flush_finished_groups()
    for pool in run.actors.pools:
        pool.abandon()
    for sync in weights.syncs:
        sync.replace_blocked_samplers()


def _end_audit(audit: AuditProcess, seconds: float) -> None:
    has_finished = audit.stop(seconds)
    audit.show_warnings()
    if not has_finished:
        why = (audit.failure or "The audit ended before it had scored all groups").rstrip(".")
        _LOG.warning(f"{why}. Run {audit.command} to compare the remaining groups with the ground truth.")
