"""`train`: one run from configuration to trained model and report, or its continuation.

A run outlives its learner: ranks that fail are started again, and go on from the last checkpoint.

Samplers, voters and the audit live as long as the run; learner ranks and `TrainingLoop` belong to one attempt. What an
attempt did after its last checkpoint is superseded by the next one, which reads the finished groups from the log and
does the rest again: in the strict schedule to the same bits.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from quorum.configs.schema import RunConfig
from quorum.data.prompts import PromptSample
from quorum.errors import (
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
from quorum.orchestration.cluster.machine import has_bfloat16_units
from quorum.orchestration.cluster.stack import OpenStack, StackRequest, own_stack
from quorum.orchestration.driver.checks import Preflight, preflight
from quorum.orchestration.driver.copying import copying
from quorum.orchestration.driver.export_model import write_model
from quorum.orchestration.driver.guarding import RollbackOrdered, settle_rollback, with_safe_labels
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.driver.resume import (
    budget_note,
    checkpoint_to_load,
    config_of_run,
    dtype_notes,
    learn_from_out_of_memory,
    mode_notes,
    resume_notes,
    with_learned_budgets,
)
from quorum.orchestration.driver.run import Run
from quorum.orchestration.elastic.control import Scaling
from quorum.orchestration.records.checkpoint import checkpoint_steps
from quorum.orchestration.records.group_table import closed_files
from quorum.orchestration.records.guard_record import GuardRecord
from quorum.orchestration.records.mirror import check_copy_to
from quorum.orchestration.records.run_dir import SAMPLE_FILE, RunDir
from quorum.orchestration.records.start_times import CHECKS, IMPORTS, StartTimes
from quorum.orchestration.watch.audit.audit import AuditProcess
from quorum.orchestration.watch.display import Display
from quorum.orchestration.watch.report.report import write_report
from quorum.orchestration.watch.report.run_view import RunView
from quorum.signals import StopSignals
from quorum.storage import write_atomic
from quorum.types import Role

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RunResult:
    """What a finished `train` call leaves."""

    path: Path
    """Run directory."""
    num_steps: int
    model: Path
    """Hugging Face directory of the trained model; not there after run.mode=rollout_only."""
    report: Path
    seconds: float
    """Wall time of this call."""
    seed: int

    def figures(self) -> dict[str, float]:
        """The RESULT line's keys: accuracy (avg@n) and majority accuracy (maj@n) at first and last, and seconds. What
        is said of the last evaluation is left out where the audit did not get to it, and a gain where one evaluation
        alone has the prompts that are evaluated on now."""
        scored = RunView(self.path).evaluations
        found = {"seconds": self.seconds}
        is_compared = len(scored) > 1
        if is_compared or (scored and scored[0]["step"] == 0):
            found["accuracy_before"] = scored[0]["eval/average_accuracy"]
            found["majority_before"] = scored[0]["eval/majority_accuracy"]
        if scored and scored[-1]["step"] == max(closed_files(self.path, Role.EVAL), default=None):
            found["accuracy_after"] = scored[-1]["eval/average_accuracy"]
            found["majority_after"] = scored[-1]["eval/majority_accuracy"]
            if is_compared:
                found["accuracy_gain"] = found["accuracy_after"] - found["accuracy_before"]
                found["majority_gain"] = found["majority_after"] - found["majority_before"]
        return found


def train(
    config: str | Path | RunConfig | None = None,
    overrides: Sequence[str] = (),
    *,
    resume: str | Path | None = None,
    live: bool | None = None,
    times: StartTimes | None = None,
    open_stack: OpenStack = own_stack,
) -> RunResult:
    """Train until `run.num_steps`, or continue a run.

    Args:
        config: preset name, YAML file or a RunConfig; left out with `resume`.
        overrides: `section.field=value`, as on the command line.
        resume: a run's directory or name, or the URL of its copy (`run.copy_to`), which is fetched first; its
            configuration is read from there, `overrides` may change operational fields (samplers, steps, paths,
            deadlines), never the history's identity.
        live: show the live display; None decides by the configuration and the terminal.
        times: of a command, which began before this call.
        open_stack: where the actors come from; by default they are started and stopped for this run.

    Raises:
        ConfigError, DataError, ResourceError: before anything starts.
        StageError: a stage failed; finished groups and the last checkpoint are kept.
        Interrupted: Ctrl-C or SIGTERM, after a checkpoint was saved.
        StoppedByGuard: the policy collapses and the guard was told to stop then; a checkpoint was saved.
    """
    began = time.monotonic()
    times = times or StartTimes()
    times.mark(IMPORTS)
    with StopSignals() as signals:
        resolved, path = config_of_run(config, overrides, resume)
        checked = preflight(resolved, new_run=path is None)
        notes = resume_notes(path, resolved, checked) if path is not None else []
        check_copy_to(resolved, new_run=path is None)
        run_dir = (
            RunDir.create(resolved, checked.prompts_hash, overrides)
            if path is None
            else RunDir.resume(path, resolved, overrides)
        )
        with Display(resolved, run_dir.path, live=live) as display, copying(resolved, run_dir.path, display.phase):
            with run_dir.recording_end(), signals.told():
                found = [*checked.notes, *mode_notes(resolved, checked)]
                found += dtype_notes(resolved, checked.plan.device, has_units=has_bfloat16_units())
                for note in notes + found:
                    _LOG.info(note)
                if checked.sample is not None:
                    sample = TypeAdapter(PromptSample).dump_json(checked.sample, indent=2).decode()
                    write_atomic(run_dir.path / SAMPLE_FILE, sample)
                times.mark(CHECKS)
                with open_attempts(resolved, run_dir, checked, display, signals, times, open_stack) as attempts:
                    num_steps = _drive(attempts)
            report = write_report(run_dir.path)
    seconds = time.monotonic() - began
    return RunResult(run_dir.path, num_steps, run_dir.path / "model", report, seconds, resolved.run.seed)


def _drive(attempts: Attempts) -> int:
    """Make attempts until one gets to the end. Returns the number of steps done."""
    while True:
        try:
            return _attempt(attempts)
        except (*RESTARTABLE, RollbackOrdered) as exc:
            end: LearnerError | RollbackOrdered = exc
        if isinstance(end, RollbackOrdered):
            attempts.roll_back(end)
        else:
            attempts.restart(end)
        del end  # its frames hold the groups of the attempt that it ended


def _attempt(attempts: Attempts) -> int:
    """Train what is left, save, write model/. Returns the number of steps done."""
    signals = attempts.signals
    with attempts.open() as loop:
        try:
            loop.train()
        except (Interrupted, StoppedByGuard, StageError, NothingToLearn) as end:
            if isinstance(end, (LearnerError, StorageError)):  # there is no rank to save, or no disk to save to
                raise
            if isinstance(end, StoppedByGuard):
                loop.checkpoints.spare(end.best_step)
            with signals.deferred():  # a second one ends the save too: the checkpoint before stays
                if loop.can_checkpoint:
                    loop.save()
                else:  # a second signal, in the middle of a step
                    _LOG.info("stopped inside an update: the last checkpoint and the group log stay as they are")
            raise
        with signals.ignored():
            if loop.stack.learner is not None:
                attempts.display.phase("export", "model/")
                write_model(loop.stack.learner, loop.run_dir.path / "model", loop.config)
            loop.reporter.write_audited(loop.config.deadlines.vote_seconds)
        return loop.state.step


# ---- Attempts at a run

RESTARTABLE = (RankFailure, LearnerOutOfMemory)
"""What another attempt may survive. A damaged checkpoint, a loss that is not finite or a full disk it would not."""


@dataclass
class Attempts(Run):
    """The attempts of one `train` call, one after the other."""

    num_restarts: int = 0
    """Since the newest checkpoint."""
    restarted_from: int = 0
    """Steps done in that one."""

    @contextmanager
    def open(self) -> Iterator[TrainingLoop]:
        """The loop of one incarnation, set back to the last checkpoint and ready to train.

        Raises:
            RankFailure, LearnerOutOfMemory: from the body too; see `restart`. No sampler waits for the ranks any more.
            RollbackOrdered: from the body; see `roll_back`.
        """
        with ExitStack() as cleanup:
            loop = TrainingLoop(self, cleanup)
            try:
                yield loop
            except (*RESTARTABLE, RollbackOrdered) as end:
                if isinstance(end, RollbackOrdered):
                    loop.checkpoints.spare(end.step)
                loop.checkpoints.keep_what_is_whole(wait=isinstance(end, RollbackOrdered))
                loop.rollout.flush_finished_groups()
                for pool in self.stack.pools:
                    pool.abandon()
                for sync in loop.weights.syncs:
                    sync.settle()
                raise
            except QuorumError:
                loop.checkpoints.keep_what_is_whole(wait=True)
                raise

    def roll_back(self, order: RollbackOrdered) -> None:
        """Start the ranks again from an earlier checkpoint, on a new branch: with other seeds. It is recorded already.

        Raises:
            LearnerError: as `restart`.
            ResourceError: the voters of a switched vote did not come up.
            Interrupted: a signal came meanwhile.
        """
        self.signals.check()
        self.display.phase("roll back", f"to the policy after {order.step} steps")
        settle_rollback(self.run_dir.path)
        self.run_dir.begin_branch(GuardRecord(self.run_dir.path).branch)
        config = with_safe_labels(self.config, self.run_dir.path)
        if config.voting != self.config.voting:
            self.config = config
            self.stack.restart_voting(config, self.run_dir.info.rank_namespace)
        try:
            self.stack.restart_learner(self.config, self.run_dir.info.rank_namespace, checkpoint_to_load(self.run_dir))
        except RESTARTABLE as error:
            self.restart(error)

    def restart(self, error: LearnerError) -> None:
        """Start the ranks again for a new incarnation; after running out of memory with a smaller micro-batch budget.

        Raises:
            LearnerError: `error` itself, with a note, when no restart is left or none would help.
            Interrupted: a signal came meanwhile.
        """
        while True:
            if isinstance(error, LearnerOutOfMemory):
                device = self.checked.plan.device
                _LOG.info(learn_from_out_of_memory(self.run_dir.path, self.config, device, error))
                self.config = with_learned_budgets(self.config, self.run_dir.path)
            newest, limit = max(checkpoint_steps(self.run_dir.path), default=0), self.config.learner.max_restarts
            if newest != self.restarted_from:  # it got further since: that is no loop
                self.restarted_from, self.num_restarts = newest, 0
            if self.num_restarts >= limit:
                error.add_note(f"no restart of the learner is left (learner.max_restarts={limit})")
                raise error
            self.num_restarts += 1
            self.signals.check()
            what = str(error).rstrip(".")
            _LOG.info(f"{what}; the learner starts again ({self.num_restarts} of at most {limit} times)")
            self.display.phase("restart", "learner ranks")
            self.run_dir.begin_incarnation()
            try:
                namespace = self.run_dir.info.rank_namespace
                self.stack.restart_learner(self.config, namespace, checkpoint_to_load(self.run_dir))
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
    open_stack: OpenStack = own_stack,
) -> Iterator[Attempts]:
    """Start all actors; stop everything on leaving. `times` is told where the seconds went."""
    times, plan = times or StartTimes(), checked.plan
    display.phase(
        "start",
        f"Ray, {plan.num_samplers} samplers, {plan.num_ranks} learner ranks, {plan.num_replicas} voting replicas "
        f"(a minute or two, more for a large model; at most {config.deadlines.start_seconds:.0f} s)",
    )
    for note in budget_note(config, run_dir.path):
        _LOG.info(note)
    config = with_safe_labels(with_learned_budgets(config, run_dir.path), run_dir.path)
    with ExitStack() as cleanup:
        namespace, checkpoint = run_dir.info.namespace, checkpoint_to_load(run_dir)
        request = StackRequest(config, plan, namespace, None, checked.teacher, checkpoint, times)
        stack = cleanup.enter_context(open_stack(request, signals))
        run_dir.set_address(stack.cluster.address)
        if run_dir.info.incarnation:
            stack.cluster.inherit_request()
        _LOG.info("started: " + ", ".join(f"{k} {v:.0f} s" for k, v in sorted(times.parts.items())))
        audit = AuditProcess.start(run_dir.path) if config.report.audit else None
        if audit is not None:
            cleanup.callback(_end_audit, audit, config.deadlines.stop_seconds)
        scaling = Scaling.open(config, stack, run_dir.info.namespace, display.describe_phase)
        if scaling is not None:
            cleanup.callback(scaling.close)
        yield Attempts(config, run_dir, checked, display, signals, stack, audit, scaling, times)


def _end_audit(audit: AuditProcess, seconds: float) -> None:
    if not audit.stop(seconds):
        why = audit.failure or "the audit ended before all was scored"
        _LOG.info(f"{why}; {audit.command} scores the rest")
