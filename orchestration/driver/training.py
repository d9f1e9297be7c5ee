"""Takes a new or resumed run from its configuration to a trained model."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from quorum.configs.choices import describe_choices
from quorum.configs.safe_mode import safe_mode_notes
from quorum.configs.schema import RunConfig
from quorum.data.prompts.preview import PromptSample
from quorum.errors import (
    Interrupted,
    LearnerError,
    NothingToLearn,
    QuorumError,
    StageError,
    StoppedByGuard,
    StorageError,
)
from quorum.utils.hub import hub_problem, temporary_offline_mode
from quorum.utils.signals import StopSignals, signals_postponed
from quorum.utils.storage import write_atomic
from quorum.utils.terminal import counted
from quorum.utils.worker_log import LOG_ONLY

from ..cluster.actors import OpenActors
from ..cluster.diagnostics import has_bfloat16_units
from ..monitoring.account import SAVING
from ..monitoring.display import LASTING, LOG_FILE, Display
from ..records.copy_process import background_copy
from ..records.input_record import write_inputs
from ..records.model_history import model_steps
from ..records.run_dir import SAMPLE_FILE, RunDir
from ..records.selection_record import write_selection
from ..records.start_times import CHECKS, IMPORTS, StartTimes
from ..setup.checked_run import CheckedRun, check_run
from ..setup.plan_text import dtype_notes, mode_notes, summary_lines
from ..setup.resume.changed_data import held_out_hash
from ..setup.resume.model_versions import check_base_model
from .attempts import Attempts
from .callbacks import Callbacks
from .export_model import exported_step, saved_steps, select_model, write_model
from .guard_actions import RollbackOrdered
from .loop import TrainingLoop
from .rescoring import update_scores
from .settings import RunSettings, choices_in_force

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
    with StopSignals() as signals, temporary_offline_mode():
        run = check_run(config, overrides, resume)
        resolved = run.config
        checked = run.checked
        run_dir = _open_directory(run)
        with (
            Display(resolved, run_dir.path, live=live) as display,
            background_copy(resolved, run_dir.path, display.phase),
        ):
            display.show_notices_of(signals)
            with run_dir.recording_end(), signals.translate_errors():
                write_inputs(run_dir.path, run.inputs)
                _announce(run, run_dir.path)
                if run.resumed is not None:
                    update_scores(run_dir.path, resolved, held_out_hash(resolved, checked))
                settings = RunSettings(resolved, run_dir, checked)
                times.mark(CHECKS)
                num_steps = _train(Attempts(settings, run_dir, checked, display, signals, open_stack, times, callbacks))
            yield FinishedRun(run_dir.path, num_steps, resolved.run.seed)


def _open_directory(run: CheckedRun) -> RunDir:
    """Lock the run's directory. It is created for a new run and for a fork."""
    config, path, prompts_hash = run.config, run.resumed, run.checked.prompts_hash
    if path is None:
        return RunDir.create(config, prompts_hash, run.authorship)
    if run.fork is not None:
        path = config.run_path.absolute()
        run.fork.create(path)
    return RunDir.resume(path, config, run.stretch, prompts_hash, run.authorship)


def _announce(run: CheckedRun, path: Path) -> None:
    """Log the run's data, automatic choices and warnings, and store its first prompt in the run directory `path`."""
    config = run.config
    checked = run.checked
    choices = choices_in_force(config, path)
    summary = list(summary_lines(config, checked, run.progress))
    if choices:
        summary.append(f"automatic        {counted(len(choices), 'setting')}, listed with reasons in {LOG_FILE}")
    notes = [*run.resume_notes, *mode_notes(config, checked), *safe_mode_notes(config)]
    warnings = [*checked.notes, *dtype_notes(config, checked.plan.device, has_units=has_bfloat16_units())]
    with signals_postponed():  # A logging handler would catch and discard `Interrupted`.
        for line in (*summary, *notes):
            _LOG.info(line, extra=LASTING)
        for line in describe_choices(choices):
            _LOG.info(line, extra=LOG_ONLY)
        if problem := hub_problem():  # The terminal has shown this before the run's log existed.
            _LOG.info(f"Only cached models and data sets are used, because {problem}.", extra=LOG_ONLY)
        for line in warnings:
            _LOG.warning(f"warning: {line}")
    if checked.sample is not None:
        write_atomic(path / SAMPLE_FILE, TypeAdapter(PromptSample).dump_json(checked.sample, indent=2).decode())


def _train(attempts: Attempts) -> int:
    """Make attempts until one reaches the last step, and return the number of steps."""
    with attempts:
        while True:
            try:
                return _attempt(attempts)
            except RollbackOrdered as order:
                attempts.roll_back(order)
            except QuorumError as error:
                attempts.recover(error)


def _attempt(attempts: Attempts) -> int:
    """Train the remaining steps, export the model to `model/` and return the number of completed steps.

    If the run stops early, a checkpoint is saved where possible, and the exception propagates.
    """
    signals = attempts.signals
    attempts.run_dir.record_final_step(None)  # The export of an earlier attempt may have failed.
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
        attempts.run_dir.record_final_step(loop.state.step)
        if loop.actors.learner is not None:
            with attempts.accountant.spending(SAVING):
                _export(attempts, loop)
        with signals.ignored():
            loop.reporter.write_audited(loop.config.deadlines.vote_seconds)
        return loop.state.step


def _export(attempts: Attempts, loop: TrainingLoop) -> None:
    """Write the last model to `model/`, or the best one if `checkpoint.export` asks for that."""
    path = loop.run_dir.path
    selection = select_model(path, loop.config, exported_step(path))
    attempts.display.phase("export", "model/")
    if selection is not None and selection.step not in (0, *saved_steps(path)):
        _LOG.info(f"model/ keeps the weights of step {selection.step}, because no later model is better.")
        write_selection(path, replace(selection, stop_reason=loop.stop_reason))
        return
    step = loop.state.step if selection is None else selection.step
    if step not in model_steps(path):  # A fork or a resume from a remote copy can have only the step's checkpoint.
        if step == 0:
            check_base_model(loop.config, path)
        attempts.replace_learner(loop, step)
    with attempts.signals.ignored():
        write_model(loop.actors.learner, path, loop.config, step, is_selected=selection is not None)
        write_selection(path, selection and replace(selection, stop_reason=loop.stop_reason))
        loop.evaluator.share(loop.state.step, path / "model")
