"""Estimates the disk space that a run needs, and checks it before the run starts."""

from __future__ import annotations

import math
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

from quorum.configs.schema import RunConfig
from quorum.data.model_files import ModelFacts
from quorum.errors import DataError, ResourceError
from quorum.types import Role
from quorum.utils.storage import nearest_folder
from quorum.utils.terminal import counted

from ..records.checkpoint import checkpoint_steps
from ..records.checkpoint_files import is_shared
from ..records.fork_record import read_trial, reference_steps
from ..records.group_table import GroupFile, closed_files
from ..records.model_history import model_steps
from .fit_suggestions import GB
from .memory import FLOAT, HALF, checkpoint_bytes
from .routes import route_bytes
from .shape import ModelShape, read_shape
from .whole_run import HELD_OUT_PROMPTS

STORED_TOKEN_BYTES = 8
"""The approximate size of one token in `groups/`, which holds its ID, log-probability and text in compressed form."""
RECENT_FILES = 10
"""The number of latest group files from which a resumed run estimates the size of the next ones."""


@dataclass(frozen=True, slots=True)
class DiskNeed:
    """The bytes that a run will add to its directory."""

    groups: float
    routes: float = 0.0
    checkpoint: float = 0.0
    """The size of one checkpoint."""
    export: float = 0.0
    num_checkpoints: int = 0
    """The most checkpoints that are on the disk at a time, without those that another run shares."""
    num_models: int = 0
    """The most folders that the run adds to `models/` at a time. `model/` shares the weights of one of them."""
    num_stored: int = 0
    """The number of checkpoints that a resumed run already has."""
    inherited: float = 0.0
    """The files that a fork copies from a parent on another disk."""

    @property
    def weights(self) -> float:
        """The peak of the new checkpoints and models, with the files that a fork copies."""
        checkpoints = (self.num_checkpoints - self.num_stored) * self.checkpoint
        return self.inherited + checkpoints + self.num_models * self.export

    @property
    def total(self) -> float:
        return self.weights + self.groups + self.routes


@dataclass(frozen=True, slots=True)
class _Stored:
    """The checkpoints that a run already has. Those that it shares with a fork or a parent are not counted."""

    last_step: int = 0
    count: int = 0
    num_protected: int = 0
    """The number of a fork's starting points, which it keeps beside `checkpoint.keep` and `checkpoint.keep_best`."""


def _stored_checkpoints(config: RunConfig) -> _Stored:
    path = config.run_path
    steps = checkpoint_steps(path)
    if not steps:
        return _Stored()
    if (trial := read_trial(path)) is not None:
        own = steps if trial.copied_bytes else []
    else:
        own = [step for step in steps if not is_shared(path / "checkpoints" / f"step-{step:06d}")]
    is_protecting = config.evaluation.data or "rollback" in config.guard.actions
    protected = set(own).intersection(reference_steps(path)) if is_protecting else set()
    return _Stored(max(steps), len(own), len(protected))


def planned_need(config: RunConfig, shape: ModelShape) -> DiskNeed:
    """Estimate the need of a new run from its settings alone."""
    num_prompts = len(config.evaluation.data) * (config.evaluation.max_prompts or HELD_OUT_PROMPTS)
    need = DiskNeed(_group_bytes(config, num_prompts, {}, {}), route_bytes(config, shape).on_disk)
    return _with_weights(need, config, shape.num_parameters, shape.num_trained(config.learner.lora), _Stored())


def remaining_need(config: RunConfig, model: ModelFacts | None, num_evaluation_prompts: int = 0) -> DiskNeed:
    """Estimate what a new or resumed run still needs. The weights of a model of unknown size are not counted."""
    path = config.run_path
    groups = _group_bytes(config, num_evaluation_prompts, closed_files(path), closed_files(path, Role.EVAL))
    routes = route_bytes(config, read_shape(config.model)).on_disk if config.replays_routing else 0.0
    trial = read_trial(path)
    need = DiskNeed(groups, routes, inherited=0 if trial is None else trial.copied_bytes)
    if model is None:
        return need
    num_parameters = num_trained = model.num_parameters or 0
    if config.learner.lora.rank or not num_parameters:
        try:
            shape = read_shape(config.model)
        except DataError:
            return need
        num_parameters, num_trained = shape.num_parameters, shape.num_trained(config.learner.lora)
    return _with_weights(need, config, num_parameters, num_trained, _stored_checkpoints(config))


def _with_weights(
    need: DiskNeed, config: RunConfig, num_parameters: int, num_trained: int, stored: _Stored
) -> DiskNeed:
    """Add the checkpoints and the export to `need`."""
    if config.run.mode == "rollout_only":
        return need
    section = config.checkpoint
    num_saves = _num_saves(config, stored.last_step)
    num_made = stored.count + num_saves
    has_spare = bool(section.every_minutes) and "rollback" in config.guard.actions
    num_kept = section.keep + section.keep_best + stored.num_protected + has_spare
    # A new checkpoint is written before an old one is deleted. A slow upload holds on to another.
    num_at_once = max(num_kept, stored.count) + 1 + bool(config.run.copy_to)
    width = FLOAT if config.rollout.dtype == "float32" else HALF
    return replace(
        need,
        checkpoint=checkpoint_bytes(config, num_parameters, num_trained),
        export=width * num_parameters,
        num_checkpoints=min(num_made, num_at_once),
        num_models=_num_models(config, stored.last_step, width * num_parameters),
        num_stored=stored.count,
    )


def _num_models(config: RunConfig, first_step: int, model_bytes: float) -> int:
    """Return the most folders that `models/` gains after `first_step`, without the guard's extra evaluations."""
    evaluation, last_step = config.evaluation, config.run.num_steps
    if first_step >= last_step or not evaluation.data:
        return 1
    num_between = evaluation.num_scheduled(last_step - 1) - evaluation.num_scheduled(first_step)
    num_written = num_between + 1 + (config.selects_model and not first_step)
    num_kept = max(2, int(GB * config.checkpoint.max_models_gb // max(1.0, model_bytes)))
    num_stored = len(model_steps(config.run_path)) if first_step else 0
    # A new model is written before an old one is deleted.
    return min(num_written, max(1, num_kept + 1 - num_stored))


def _num_saves(config: RunConfig, first_step: int) -> int:
    """Return the most checkpoints that the run saves after `first_step`, if nothing interrupts it."""
    last_step, section = config.run.num_steps, config.checkpoint
    if first_step >= last_step:
        return 0
    if section.keep_best or section.every_minutes:  # The guard's extra evaluations and the clock can save any step.
        return last_step - first_step
    interval = section.every_steps or last_step
    return math.ceil(last_step / interval) - first_step // interval


def _group_bytes(
    config: RunConfig, num_evaluation_prompts: int, trained: Mapping[int, GroupFile], evaluated: Mapping[int, GroupFile]
) -> float:
    """Estimate the bytes that the remaining steps and evaluations add to `groups/`.

    The estimate uses the sizes of the run's latest files. Without such files, every completion counts at full length.
    """
    rollout, evaluation = config.rollout, config.evaluation
    num_steps = max(0, config.run.num_steps - len(trained))
    last_step = config.run.num_steps
    num_evaluations = 1 + evaluation.num_scheduled(last_step - 1) - evaluation.num_scheduled(last_step - num_steps)
    num_evaluations = max(1, num_evaluations)
    if not evaluated:  # The base model is evaluated too.
        num_evaluations += 1

    def file_bytes(files: Mapping[int, GroupFile], num_completions: int, length: int) -> float:
        recent = [file.path for file in files.values()][-RECENT_FILES:]
        sizes = [path.stat().st_size for path in recent if path.is_file()]
        return fmean(sizes) if sizes else num_completions * length * STORED_TOKEN_BYTES

    per_step = rollout.prompts_per_step * rollout.completions_per_prompt
    per_evaluation = num_evaluation_prompts * evaluation.completions_per_prompt
    step_bytes = file_bytes(trained, per_step, rollout.max_completion_tokens)
    evaluation_bytes = file_bytes(evaluated, per_evaluation, config.evaluation_completion_tokens)
    return num_steps * step_bytes + num_evaluations * evaluation_bytes


def _folder_on_disk(run: Path) -> Path:
    """Return an existing folder on the disk of a run, or of the fork for which a temporary directory stands."""
    trial = read_trial(run)
    return nearest_folder(run.absolute() if trial is None else trial.directory)


def free_bytes(run: Path) -> float:
    """Return the space for a run. Its unfinished checkpoints count as free, because the next save deletes them."""
    unfinished = [file for file in run.glob("checkpoints/.step-*.tmp/**/*") if file.is_file()]
    return shutil.disk_usage(_folder_on_disk(run)).free + sum(file.stat().st_size for file in unfinished)


def needs_fewer_checkpoints(config: RunConfig, fewer: RunConfig, model: ModelFacts) -> bool:
    """Return whether the run fits its disk better with the settings `fewer`."""
    need, lower = remaining_need(config, model), remaining_need(fewer, model)
    free = free_bytes(config.run_path)
    return lower.weights < need.weights and (need.weights > free or need.total > free >= lower.total)


def check_disk_space(config: RunConfig, model: ModelFacts | None, num_evaluation_prompts: int = 0) -> list[str]:
    """Check that the run directory's disk has space for the run.

    Returns:
        A warning if the completions or routes may not fit. Their size is only an upper bound.

    Raises:
        ResourceError: the checkpoints and the exported model do not fit.
    """
    need, free = remaining_need(config, model, num_evaluation_prompts), free_bytes(config.run_path)
    has_only = f"{_folder_on_disk(config.run_path)} has only {format_size(free)} free"
    if free < need.weights:
        raise ResourceError(
            f"run.dir: the run needs {format_size(need.weights)} for {_describe_weights(need)}, but {has_only}. "
            f"{_ways_to_fit(config)}"
        )
    if free < need.weights + need.groups:
        return [
            f"The run may add {format_size(need.groups)} of completions to groups/ and {format_size(need.weights)} of "
            f"weights, but {has_only}. Free some space, lower run.num_steps, or choose a directory on a larger disk."
        ]
    if free < need.total:
        return [
            f"learner.replay_routing keeps up to {format_size(need.routes)} of routes between checkpoints, beside "
            f"{format_size(need.total - need.routes)} of other files, but {has_only}. Lower checkpoint.every_steps, or "
            "free some space."
        ]
    return []


def _describe_weights(need: DiskNeed) -> str:
    stored = f", of which it has {need.num_stored}," if need.num_stored else ""
    checkpoints = f"up to {counted(need.num_checkpoints, 'checkpoint')} of {format_size(need.checkpoint)}{stored}"
    copied = f"a copy of {format_size(need.inherited)} of the parent's files, " if need.inherited else ""
    return f"{copied}{checkpoints} and {counted(need.num_models, 'exported model')} of {format_size(need.export)}"


def _ways_to_fit(config: RunConfig) -> str:
    section = config.checkpoint
    ways = ["Free some space", "choose a directory on a larger disk"]
    if section.keep > 1:
        ways.append("lower checkpoint.keep")
    if section.keep_best > 1:
        ways.append("lower checkpoint.keep_best")
    if section.max_models_gb and config.evaluation.data:
        ways.append("lower checkpoint.max_models_gb")
    if not config.learner.lora.rank:
        ways.append("start a run with learner.lora.rank=32, whose checkpoints are small")
    return ", or ".join(ways) + "."


def disk_lines(config: RunConfig, model: ModelFacts, num_evaluation_prompts: int = 0) -> list[str]:
    """Describe the space that the run needs, and the space that is free."""
    need = remaining_need(config, model, num_evaluation_prompts)
    free = f"{free_bytes(config.run_path) / GB:.1f} GB free in {nearest_folder(config.run_path.absolute())}"
    lines = [f"up to {format_size(need.total)} in all, with up to {format_size(need.groups)} of completions; {free}"]
    if need.num_checkpoints:
        lines.append(f"checkpoints of {format_size(need.checkpoint)}, up to {need.num_checkpoints} at a time")
        lines.append(f"models of {format_size(need.export)}, up to {need.num_models} at a time")
    if need.routes:
        per_step, on_disk = map(format_size, route_bytes(config, read_shape(config.model)))
        lines.append(f"routes of up to {per_step} per step, {on_disk} between checkpoints")
    return lines


def format_size(num_bytes: float) -> str:
    return f"{num_bytes / GB:.1f} GB" if num_bytes >= GB else f"{num_bytes / 1e6:.1f} MB"
