"""Resolves a run from its configuration and its machine. Training, plans and benchmarks all get their settings here.

The choices never depend on timing, so the same hardware, model and data always give the same settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from quorum.configs.choices import Choice, latest_choices, with_choices
from quorum.configs.schema import RunConfig
from quorum.configs.trust import run_of_config
from quorum.errors import ConfigError, QuorumError, ResourceError
from quorum.utils.ray_job import refuse_run_dir_in_upload
from quorum.voting.rewards.function_loader import with_absolute_function_paths, with_answer_parameters

from ..config_loader import load_run_config
from ..records.layout_record import LayoutRecord
from ..records.run_config import stored_config
from .choosers.disk import choose_kept_checkpoints
from .choosers.draft import Draft
from .choosers.evaluation_schedule import choose_evaluation_schedule, choose_evaluation_size
from .choosers.hardware import choose_cpu_defaults, choose_gpu_dtypes, choose_gpu_layout
from .choosers.holdout import with_holdout
from .choosers.host import choose_kl_sample_limit, choose_sync_buckets, choose_voting_workers
from .choosers.memory import (
    choose_cpu_cache,
    choose_for_unknown_gpus,
    choose_for_untraced_model,
    choose_larger_cpu_cache,
    choose_memory_settings,
)
from .choosers.selection import choose_selection, other_signal_choices
from .choosers.speed import choose_fastest_layout
from .choosers.token_limits import choose_thinking_limit, choose_token_limits, choose_upper_limit
from .choosers.training import (
    choose_dithering,
    choose_equivalence,
    choose_implied_settings,
    choose_large_batch,
    choose_learning_rate,
    choose_small_batch,
)
from .choosers.updates import choose_intervals, choose_updates
from .evaluation_data import with_evaluated_splits, with_replaced_files, without_evaluated_questions
from .machine import Machine, detect_machine
from .resume.config import job_choices, resumed_config
from .resume.layout import ResumedLayout, new_layout_record
from .resume.prompt_limit import prompt_limit_choices

Chooser = Callable[[Draft], None]
CHOOSERS: tuple[Chooser, ...] = (
    choose_implied_settings,
    choose_gpu_layout,
    choose_cpu_defaults,
    choose_for_unknown_gpus,
    choose_gpu_dtypes,
    choose_dithering,
    choose_token_limits,
    choose_for_untraced_model,
    choose_large_batch,
    choose_cpu_cache,
    choose_memory_settings,
    choose_small_batch,
    choose_updates,
    choose_intervals,
    choose_larger_cpu_cache,
    choose_learning_rate,
    choose_equivalence,
    choose_evaluation_size,
    choose_selection,
    choose_evaluation_schedule,
    choose_thinking_limit,
    choose_fastest_layout,
    choose_upper_limit,
    choose_voting_workers,
    choose_sync_buckets,
    choose_kl_sample_limit,
    choose_kept_checkpoints,
)
"""The choosers of a new run. Each sees the earlier choices."""
RESIZE_CHOOSERS: tuple[Chooser, ...] = (
    choose_gpu_layout,
    choose_for_unknown_gpus,
    choose_for_untraced_model,
    choose_memory_settings,
    choose_fastest_layout,
    choose_voting_workers,
    choose_sync_buckets,
)
"""The choosers of a resume on other GPUs."""


@dataclass(frozen=True, slots=True)
class ResolvedRun:
    """A run whose settings are final."""

    config: RunConfig
    """The configuration to store. It includes `choices`."""
    machine: Machine | None
    """The run's machine, or None if its detection failed."""
    choices: Sequence[Choice] = ()
    """The values that were chosen for this start. Earlier choices of a resumed run are not included."""
    resumed: Path | None = None
    """The directory of the resumed run, or None for a new run."""
    error: QuorumError | ImportError | None = None
    """The error that left the choices incomplete. The checks report it together with all other problems."""
    usual_limit: int | None = None
    """The completion limit for which the batch was chosen, if the pilot starts from a higher one. Otherwise None."""
    layout: LayoutRecord | None = None
    """The record that lets a resume notice other GPUs. None if the machine is unknown."""
    has_read_prompts: bool = True
    """Whether the prompts could be rendered. If not, the choices assume a model that does not think."""

    def require_complete(self) -> None:
        if self.error is not None:
            raise self.error


def resolve(
    source: str | Path | RunConfig | None,
    overrides: Sequence[str] = (),
    machine: Machine | None = None,
    *,
    resume: str | Path | None = None,
    with_learner: bool = True,
    keep_placement: bool = False,
    with_pilot: bool = False,
) -> ResolvedRun:
    """Load a configuration and choose its unset settings. Raise ConfigError if it cannot be loaded.

    Args:
        source: a preset name, a YAML file or a configuration object. None uses a resumed run's saved configuration.
        overrides: settings in the form `section.field=value`.
        machine: the hardware to resolve the run for. With None, the hardware at `cluster.address` is detected.
        resume: the name, directory or URL of the run to resume. It keeps its choices, except a layout for other GPUs.
        with_learner: False for a standalone evaluation, which has samplers but no learner regardless of `run.mode`.
        keep_placement: True to change the split of the GPUs and the tensor parallel size only if memory requires it.
        with_pilot: True for a training run, whose pilot can lower the completion limit. It starts from an upper limit.
    """
    if resume is not None:
        given, path = resumed_config(source, overrides, resume)
    elif source is None and not overrides:
        raise ConfigError("Nothing to train. Give a preset or a YAML file, or continue a run with --resume RUN.")
    else:
        path = None
        if isinstance(source, RunConfig) and not with_learner:  # An evaluation adapts its loaded configuration.
            given = source
        else:
            given = load_run_config(source, overrides)
        if machine is None or not machine.described:  # A plan creates no directory and calls no function.
            refuse_run_dir_in_upload(given.run_path)
            given = with_answer_parameters(with_absolute_function_paths(given))
        if with_learner:
            given = _with_evaluation_data(given, source, overrides, is_planned=bool(machine and machine.described))
    choices = prompt_limit_choices(given, path) if path else job_choices(given)
    if with_learner and (home := path or run_of_config(source)):
        choices += other_signal_choices(given, home, overrides)
    config = with_choices(given, choices)
    try:
        machine = machine or detect_machine(config)
    except ResourceError as error:
        return ResolvedRun(config, None, choices, path, error)
    if path is not None:
        resumed = _resolve_resume(ResumedLayout(config, path, overrides, machine))
        return replace(resumed, choices=[*choices, *resumed.choices])
    draft = Draft(config, machine, with_learner=with_learner, keep_placement=keep_placement, with_pilot=with_pilot)
    failure = _choose(draft, CHOOSERS)
    choices += [choice for choice in latest_choices(draft.choices) if not choice.holds_in(given)]
    layout = new_layout_record(given, machine)
    run = ResolvedRun(with_choices(given, choices), machine, choices, None, failure, draft.usual_limit, layout)
    return run if failure else replace(run, has_read_prompts=draft.survey.num_prompts > 0)


def _with_evaluation_data(
    config: RunConfig, source: str | Path | RunConfig | None, overrides: Sequence[str], *, is_planned: bool
) -> RunConfig:
    """Decide which prompts a new run evaluates, and keep them out of training. A plan may lack the data."""
    if home := run_of_config(source):
        config = with_replaced_files(config, stored_config(home), overrides)
    config = with_holdout(with_evaluated_splits(config), assumes_data=is_planned)
    return without_evaluated_questions(config)


def _resolve_resume(layout: ResumedLayout) -> ResolvedRun:
    """Resolve a resumed run. Its automatic layout is chosen again only if its GPUs have changed."""
    given, machine = layout.config, layout.machine
    if not layout.has_other_gpus():
        return ResolvedRun(given, machine, resumed=layout.path, layout=layout.record)
    draft = Draft(layout.reopened(), machine)
    failure = _choose(draft, RESIZE_CHOOSERS)
    choices = layout.changes(draft)
    return ResolvedRun(with_choices(given, choices), machine, choices, layout.path, failure, layout=layout.record)


def _choose(draft: Draft, choosers: Iterable[Chooser]) -> QuorumError | ImportError | None:
    """Apply the choosers to `draft` in order. Return the error that stopped them, if any."""
    try:
        for choose in choosers:
            choose(draft)
    except (QuorumError, ImportError) as error:
        return error
    return None
