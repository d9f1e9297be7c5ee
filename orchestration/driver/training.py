"""The `train` entry point, which takes a new or resumed run from its configuration to a trained model and a report.

A run consists of one or more attempts. If a learner rank fails, the ranks restart from the latest checkpoint as a new
attempt with a new `TrainingLoop`. Samplers, voting workers and the process that measures accuracy keep running. After
a device failure in the first steps, all actors restart in safe mode instead.

The new attempt repeats the steps after the checkpoint, and its records replace the earlier records of those steps. It
reuses the groups that are already in the write-ahead log. In synchronous training, the result is bitwise identical to
that of a fault-free run.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.prompts.preview import PromptSample
from quorum.errors import (
    FailureKind,
    Interrupted,
    LearnerError,
    LearnerOutOfMemory,
    NothingToLearn,
    QuorumError,
    RankFailure,
    StageError,
    StoppedByGuard,
    StorageError,
)
from quorum.utils.machine import gc_reduced
from quorum.utils.signals import StopSignals, signals_postponed
from quorum.utils.storage import write_atomic
from quorum.utils.terminal import counted

from ..cluster.actors import ActorsRequest, OpenActors, open_run_actors
from ..cluster.diagnostics import has_bfloat16_units
from ..cluster.scaling import Scaling
from ..monitoring.audit.audit import AuditProcess
from ..monitoring.display import Display
from ..planning.capacity import with_gpu_budget
from ..records.checkpoint import checkpoint_steps
from ..records.copy_process import background_copy
from ..records.guard_record import GuardRecord
from ..records.remote_copy import check_copy_to
from ..records.run_dir import SAMPLE_FILE, RunDir
from ..records.start_times import CHECKS, IMPORTS, StartTimes
from .callbacks import Callbacks
from .export_model import write_model
from .fallbacks import (
    budget_note,
    enter_safe_mode,
    may_enter_safe_mode,
    reduce_learner_memory,
    safe_mode_notes,
    with_learned_budgets,
)
from .guard_actions import RollbackOrdered, complete_rollback, with_safe_labels
from .loop import TrainingLoop
from .run import Run
from .startup.data_summary import data_lines
from .startup.plan_text import dtype_notes, mode_notes
from .startup.preflight import Preflight, preflight
from .startup.resume import checkpoint_to_load, config_of_run, resume_notes

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """A run whose training has ended successfully."""

    path: Path
    """The run directory."""
    num_steps: int
    seed: int


@contextmanager
def run_training(
    config: str | Path | RunConfig | None,
    overrides: Sequence[str],
    *,
    resume: str | Path | None,
    live: bool | None,
    times: StartTimes | None,
    open_stack: OpenActors,
    callbacks: Callbacks,
) -> Iterator[FinishedRun]:
    """Train to the last step, then yield the finished run.

    The final upload to `run.copy_to` happens on exit, so it includes any files that the caller adds to the run.

    Args:
        config: a preset name, a YAML file or a configuration object.
        overrides: settings in the form `section.field=value`.
        resume: the run to resume, or None for a new run.
        live: whether to show a live progress panel. None chooses automatically.
        times: collects the duration of each startup phase.
        open_stack: starts the run's Ray actors.
        callbacks: receive each finished step.
    """
    times = times or StartTimes()
    times.mark(IMPORTS)
    with StopSignals() as signals:
        with gc_reduced():  # The checks import PyTorch and transformers.
            resolved, path = config_of_run(config, overrides, resume)
            checked = preflight(resolved, new_run=path is None)
        resolved = changed(resolved, checked.overrides)
        notes = resume_notes(path, resolved, checked) if path is not None else []
        check_copy_to(resolved, new_run=path is None)
        run_dir = (
            RunDir.create(resolved, checked.prompts_hash, overrides)
            if path is None
            else RunDir.resume(path, resolved, overrides)
        )
        with (
            Display(resolved, run_dir.path, live=live) as display,
            background_copy(resolved, run_dir.path, display.phase),
        ):
            with run_dir.recording_end(), signals.translate_errors():
                found = [*checked.notes, *mode_notes(resolved, checked), *safe_mode_notes(resolved)]
                found += dtype_notes(resolved, checked.plan.device, has_units=has_bfloat16_units())
                lines = [*data_lines(resolved, checked), *notes, *found]
                with signals_postponed():  # A logging handler would catch and discard `Interrupted`.
                    for line in lines:
                        _LOG.info(line)
                if checked.sample is not None:
                    sample = TypeAdapter(PromptSample).dump_json(checked.sample, indent=2).decode()
                    write_atomic(run_dir.path / SAMPLE_FILE, sample)
                times.mark(CHECKS)
                num_steps = _train(run_dir, checked, display, signals, times, open_stack, callbacks)
            yield FinishedRun(run_dir.path, num_steps, resolved.run.seed)


def _train(
    run_dir: RunDir,
    checked: Preflight,
    display: Display,
    signals: StopSignals,
    times: StartTimes,
    open_stack: OpenActors,
    callbacks: Callbacks,
) -> int:
    """Start the actors, train to the last step and return the number of steps.

    After a device failure during the start or the first steps, this function starts over once, in safe mode.
    """
    while True:
        config, attempts = run_dir.config, None
        try:
            with open_attempts(config, run_dir, checked, display, signals, times, open_stack) as attempts:
                attempts.callbacks = callbacks
                attempts.actors.stop_on_device_failure(config.run.safe_mode == "auto")
                return _drive(attempts)
        except QuorumError as error:
            is_early = attempts is None or attempts.actors.stops_on_device_failure
            if not (is_early and may_enter_safe_mode(config, error)):
                if error.kind is FailureKind.DEVICE and not config.is_safe:
                    error.add_note("Resuming with run.safe_mode=always may avoid this failure.")
                raise
            enter_safe_mode(run_dir, error)
        signals.check()
        checked = replace(checked, plan=with_gpu_budget(run_dir.config, checked.plan, checked.gpus))


def _drive(attempts: Attempts) -> int:
    """Train to the last step, restarting after learner failures and rollbacks. Return the number of steps."""
    while True:
        try:
            return _attempt(attempts)
        except (*RESTARTABLE, RollbackOrdered) as exc:
            end: LearnerError | RollbackOrdered = exc
        if isinstance(end, RollbackOrdered):
            attempts.roll_back(end)
        else:
            attempts.restart(end)
        del end  # The traceback would keep the previous attempt's groups in memory.


def _attempt(attempts: Attempts) -> int:
    """Train the remaining steps, export the model to `model/` and return the number of completed steps.

    If the run stops early, a checkpoint is saved where possible, and the exception propagates.
    """
    signals = attempts.signals
    with attempts.open() as loop:
        try:
            loop.train()
        except BaseException as end:
            is_expected = isinstance(end, (Interrupted, StoppedByGuard, StageError, NothingToLearn))
            if not is_expected and end is not attempts.callbacks.error:
                raise
            if isinstance(end, (LearnerError, StorageError)):  # Saving needs working ranks and a working disk.
                raise
            if isinstance(end, StoppedByGuard):
                loop.checkpoints.protect_from_pruning(end.best_step)
            with signals.deferred():  # A second signal aborts the save. The previous checkpoint is kept.
                if loop.can_checkpoint:
                    loop.save()
                else:  # A second signal interrupted the step.
                    _LOG.info("Stopped during an update. The last checkpoint and all saved completions are kept.")
            raise
        with signals.ignored():
            if loop.actors.learner is not None:
                attempts.display.phase("export", "model/")
                write_model(loop.actors.learner, loop.run_dir.path / "model", loop.config)
            loop.reporter.write_audited(loop.config.deadlines.vote_seconds)
        return loop.state.step


# ---- Restarts and rollbacks

RESTARTABLE = (RankFailure, LearnerOutOfMemory)
"""The errors after which the learner is restarted.

A restart would not fix other errors, such as a damaged checkpoint, a non-finite loss or a full disk.
"""


@dataclass
class Attempts(Run):
    """Creates the training loop of one `train` call, and a new loop after each learner restart or rollback."""

    num_restarts: int = 0
    """The number of learner restarts since the latest checkpoint."""
    restarted_from: int = 0
    """The step of the checkpoint that the last learner restart loaded. A newer checkpoint resets the restart count."""

    @contextmanager
    def open(self) -> Iterator[TrainingLoop]:
        """Yield a training loop that is restored from the latest checkpoint.

        If the `with` block raises an error listed below, this method cleans up before the error propagates. It saves
        the finished completions, abandons the unfinished ones and ends any weight transfer.

        Raises:
            RankFailure, LearnerOutOfMemory: the caller should call `restart`.
            RollbackOrdered: the caller should call `roll_back`.
        """
        with ExitStack() as cleanup:
            loop = TrainingLoop(self, cleanup)
            try:
                yield loop
            except (*RESTARTABLE, RollbackOrdered) as end:
                if isinstance(end, RollbackOrdered):
                    loop.checkpoints.protect_from_pruning(end.step)
                loop.checkpoints.finish_pending_after_failure(wait=isinstance(end, RollbackOrdered))
                loop.rollout.flush_finished_groups()
                for pool in self.actors.pools:
                    pool.abandon()
                for sync in loop.weights.syncs:
                    sync.replace_blocked_samplers()
                raise
            except QuorumError:
                loop.checkpoints.finish_pending_after_failure(wait=True)
                raise

    def roll_back(self, order: RollbackOrdered) -> None:
        """Carry out a rollback that the collapse guard has ordered.

        The learner ranks restart from an earlier checkpoint. The repeated steps sample with new random seeds.

        Raises:
            LearnerError: the ranks could not be restarted. See `restart`.
            ResourceError: the guard switched to `guard.safe_labels`, and the new voting workers did not start.
            Interrupted: a stop signal arrived.
        """
        self.signals.check()
        self.display.phase("roll back", f"restoring the policy from step {order.step}")
        complete_rollback(self.run_dir.path)
        self.run_dir.begin_branch(GuardRecord(self.run_dir.path).branch)
        config = with_safe_labels(self.config, self.run_dir.path)
        if config.voting != self.config.voting:
            self.config = config
            self.actors.restart_voting(config, self.run_dir.info.rank_namespace)
        try:
            self.actors.restart_learner(self.config, self.run_dir.info.rank_namespace, checkpoint_to_load(self.run_dir))
        except RESTARTABLE as error:
            self.restart(error)

    def restart(self, error: LearnerError) -> None:
        """Restart the learner ranks from the latest checkpoint after they have failed with `error`.

        If the ranks ran out of memory, they restart with settings that need less.

        Raises:
            LearnerError: no restarts are left, or the run must restart in safe mode. This is `error`.
            Interrupted: a stop signal arrived.
        """
        while True:
            if isinstance(error, LearnerOutOfMemory):
                self.config = reduce_learner_memory(self.run_dir, self.config, self.checked.plan.device, error)
            elif (
                error.kind is FailureKind.DEVICE
                and self.actors.stops_on_device_failure
                and self.config.learner.max_restarts
            ):
                raise error
            newest, limit = max(checkpoint_steps(self.run_dir.path), default=0), self.config.learner.max_restarts
            if newest != self.restarted_from:  # The run has made progress, so this is not a crash loop.
                self.restarted_from, self.num_restarts = newest, 0
            if self.num_restarts >= limit:
                error.add_note(f"The learner has no restarts left (learner.max_restarts={limit}).")
                raise error
            self.num_restarts += 1
            self.signals.check()
            what = str(error).rstrip(".")
            _LOG.info(f"{what}. Restarting the learner (restart {self.num_restarts} of at most {limit}).")
            self.display.phase("restart", "learner ranks")
            self.run_dir.begin_incarnation()
            try:
                namespace = self.run_dir.info.rank_namespace
                self.actors.restart_learner(self.config, namespace, checkpoint_to_load(self.run_dir))
                return
            except RESTARTABLE as another:
                error = another


@contextmanager
def open_attempts(
    config: RunConfig,
    run_dir: RunDir,
    checked: Preflight,
    display: Display,
    signals: StopSignals,
    times: StartTimes | None = None,
    open_stack: OpenActors = open_run_actors,
) -> Iterator[Attempts]:
    """Start the run's Ray actors, yield an object that creates training loops on them, and stop them on exit.

    `checked` holds the results of the pre-run checks. `open_stack` is the function that starts the actors. The duration
    of each startup phase is added to `times`.
    """
    times, plan = times or StartTimes(), checked.plan
    counts = {"sampler": plan.num_samplers, "learner rank": plan.num_ranks, "voting worker": plan.num_replicas}
    display.phase(
        "start",
        f"Ray, {', '.join(counted(count, noun) for noun, count in counts.items())} "
        f"(takes a minute or two, longer for a large model; timeout {config.deadlines.start_seconds:.0f} s)",
    )
    for note in budget_note(config, run_dir.path):
        _LOG.info(note)
    config = with_safe_labels(with_learned_budgets(config, run_dir.path), run_dir.path)
    with ExitStack() as cleanup:
        namespace, checkpoint = run_dir.info.namespace, checkpoint_to_load(run_dir)
        request = ActorsRequest(config, plan, namespace, None, checked.teacher, checkpoint, times)
        signals.check()
        actors = cleanup.enter_context(open_stack(request, signals))
        run_dir.set_address(actors.cluster.address)
        if run_dir.info.incarnation:
            actors.cluster.inherit_request()
        _LOG.info("started: " + ", ".join(f"{k} {v:.0f} s" for k, v in sorted(times.parts.items())))
        audit = AuditProcess.start(run_dir.path) if config.report.audit else None
        if audit is not None:
            cleanup.callback(_end_audit, audit, config.deadlines.stop_seconds)
        scaling = Scaling.open(config, actors, run_dir.info.namespace, display.describe_phase)
        if scaling is not None:
            cleanup.callback(scaling.close)
        yield Attempts(config, run_dir, checked, display, signals, actors, audit, scaling, times)


def _end_audit(audit: AuditProcess, seconds: float) -> None:
    has_finished = audit.stop(seconds)
    audit.show_warnings()
    if not has_finished:
        why = (audit.failure or "The audit ended before it had scored all groups").rstrip(".")
        _LOG.info(f"{why}. Run {audit.command} to compare the remaining groups with the ground truth.")
