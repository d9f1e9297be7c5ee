"""Makes the evaluations of a resumed run comparable again, before the run trains on.

After a change in how answers are read or graded, the stored completions are graded again. After a change of the
held-out prompts or of their sampling, the base model is evaluated again, and starts a second curve. So is a fork's
starting point. Each repair is stored as a new attempt, so the earlier rows stay on disk.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from quorum.configs.schema import RunConfig
from quorum.types import Prompt, Role
from quorum.utils.terminal import counted

from ..guard.guard import rows_of_run
from ..monitoring.trackers.fan_out import MetricsWriter
from ..records.checkpoint import LoopState, checkpoint_of_step, checkpoint_steps
from ..records.evaluation_identity import attempts_with_other_passes
from ..records.fork_record import reference_steps
from ..records.group_table import GroupFile, closed_files
from ..records.jsonl import is_evaluation
from ..records.log_client import WriteAheadLog
from ..records.stretches import first_graded_attempt
from ..setup.evaluation_passes import evaluated_prompts
from ..setup.resume.model_versions import check_base_model
from .evaluation import Evaluator, record_setup
from .groups.rollout_manager import RolloutManager
from .reporting.step_report import with_audit_scores
from .run import Run
from .weight_sync import Weights

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Gaps:
    """The evaluations that a run must repeat."""

    base_branch: int | None
    """The number of rollbacks under which to evaluate the baseline, or None if its stored completions serve."""
    to_regrade: Sequence[GroupFile]
    checkpoint: tuple[Path, LoopState] | None = None
    """The checkpoint of the baseline, or None for the base model."""


def find_gaps(config: RunConfig, incarnation: int, prompts: Sequence[Prompt], baseline: int = 0) -> Gaps | None:
    """Record how the attempt `incarnation` evaluates `prompts`, and return what the run's curve then lacks.

    `baseline` is one of the run's `reference_steps`.
    """
    path = config.run_path
    step = max(checkpoint_steps(path), default=0)
    if not prompts or not step:  # A run without a checkpoint begins with the base model anyway.
        return None
    record_setup(config, incarnation, prompts)
    measured = _measured_steps(path)
    others = attempts_with_other_passes(path)
    files = closed_files(path, Role.EVAL)
    usable = [file for file in files.values() if file.step <= step and file.incarnation not in others]
    to_regrade = [file for file in usable if file.step not in measured] if first_graded_attempt(path) else []
    has_base = files[baseline] in usable if baseline in files else baseline in measured
    can_load = baseline < step and baseline in (0, *checkpoint_steps(path))  # The loop evaluates the last checkpoint.
    if has_base or not can_load:
        return Gaps(None, to_regrade) if to_regrade else None
    checkpoint = checkpoint_of_step(path, baseline) if baseline else None
    first = files.get(baseline) or closed_files(path).get(baseline)  # A later branch would supersede the later steps.
    saved_branch = checkpoint[1].branch if checkpoint else 0
    return Gaps(first.branch if first else saved_branch, to_regrade, checkpoint)


def has_only_new_baseline(run_path: Path) -> bool:
    """Return whether the run has started a second curve, on which only its baselines are measured so far."""
    measured = _measured_steps(run_path) if attempts_with_other_passes(run_path) else set()
    return bool(measured) and measured.issubset(reference_steps(run_path))


def _measured_steps(run_path: Path) -> set[int]:
    return {step for step, row in rows_of_run(run_path) if is_evaluation(row)}


class CurveRepair:
    """An attempt that only fills the gaps of the curve. Its learner holds the baseline."""

    def __init__(self, run: Run, cleanup: ExitStack) -> None:
        """Prepare the attempt. Resources that need closing are added to `cleanup`."""
        config = run.config
        path = run.run_dir.path
        info = run.run_dir.info
        self._run = run
        self._incarnation = info.incarnation
        self._prompts = evaluated_prompts(config, run.checked.evaluation)
        self._log = WriteAheadLog.start(path, info.incarnation, config.deadlines.save_seconds)
        cleanup.callback(self._log.close)
        self.weights = Weights(config, run.actors, info.incarnation, None, run.scaling)
        self.rollout = RolloutManager(config, run.actors, self._log, run.signals.check, weights=self.weights)
        cleanup.callback(self.rollout.flush_finished_groups)
        self._metrics = MetricsWriter(path, config, info.copy_id or info.run_id)
        cleanup.push(lambda kind, error, trace: self._metrics.close(is_failed=error is not None))

    def fill(self, gaps: Gaps) -> None:
        """Evaluate the baseline if necessary, and then grade the stored evaluations in step order."""
        if gaps.base_branch is not None:
            self._evaluate_baseline(gaps.base_branch, gaps.checkpoint[1] if gaps.checkpoint else None)
        if gaps.to_regrade:
            _LOG.info(f"Grading {counted(len(gaps.to_regrade), 'stored evaluation')} again, without generating.")
        for file in gaps.to_regrade:
            self._run.display.phase("evaluate", f"grading the answers after {counted(file.step, 'step')} again")
            self._report(file.step, file.branch, self._evaluator(file.branch).regrade(file.step))

    def _evaluate_baseline(self, branch: int, state: LoopState | None) -> None:
        run = self._run
        step, version = (state.step, state.version) if state else (0, 0)
        if state is None:
            check_base_model(run.config, run.run_dir.path)
            _LOG.info("No evaluation of the base model has today's prompts and settings, so a new curve begins.")
        run.display.phase("evaluate", "the fork's starting point" if state else "the base model")
        run.weight_check.score_learner()
        run.handover.to_samplers(self.weights, version)
        run.weight_check.verify(step, is_first_sync=True)
        self._report(step, branch, self._evaluator(branch).repeat_baseline(step, version))
        self.weights.finish_joining()

    def _evaluator(self, branch: int) -> Evaluator:
        return Evaluator(self._run.config, self.rollout, self._log, self._prompts, branch, self._incarnation, True)

    def _report(self, step: int, branch: int, values: dict[str, float]) -> None:
        self._metrics.log(step, branch, self._incarnation, with_audit_scores(self._run, step, branch, values))
