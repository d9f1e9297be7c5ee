"""Resolves a run from its configuration and its machine. Training, plans and benchmarks all get their settings here.

The choices never depend on timing, so the same hardware, model and data always give the same settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from quorum.configs.choices import Choice, latest_choices, with_choices
from quorum.configs.identity import RESIZABLE
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.configs.setting_names import as_unset
from quorum.configs.trust import run_of_config
from quorum.errors import ConfigError, QuorumError, ResourceError
from quorum.utils.ray_job import refuse_run_dir_in_upload
from quorum.voting.rewards.function_loader import with_absolute_function_paths, with_answer_parameters

from ..config_loader import load_run_config
from ..records.checkpoint import latest_checkpoint
from ..records.fork_record import first_group_id, origin_step
from ..records.settings_log import Authorship
from .choosers.disk import choose_kept_checkpoints
from .choosers.draft import COMPLETION, Draft, Progress
from .choosers.evaluation_schedule import choose_evaluation_schedule, choose_evaluation_size
from .choosers.hardware import choose_cpu_defaults, choose_gpu_dtypes, choose_gpu_layout
from .choosers.holdout import with_holdout
from .choosers.host import choose_kl_sample_limit, choose_sync_buckets, choose_voting_workers
from .choosers.length import choose_length, choose_open_end, choose_steps_of_epochs
from .choosers.memory import (
    choose_cpu_cache,
    choose_for_unknown_gpus,
    choose_for_untraced_model,
    choose_larger_cpu_cache,
    choose_larger_micro_batch,
    choose_memory_settings,
    choose_micro_batch_of_longest,
)
from .choosers.selection import EXPORT, choose_selection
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
from .evaluation_data import with_evaluated_splits, without_evaluated_questions
from .machine import Machine, detect_machine
from .resume.choose_again import as_given, choose_again, held_in_new_run, held_in_resume
from .resume.config import job_choices, resumed_changes
from .resume.layout import ResumedLayout, run_gpus, without_outdated_scale
from .resume.prompt_limit import prompt_limit_choices
from .resume.repeated_run import kept_choices, repeated_changes
from .resume.user_changes import EVALUATION_DATA, UserChanges, new_authorship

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
    choose_steps_of_epochs,
    choose_updates,
    choose_length,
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
    choose_micro_batch_of_longest,
    choose_larger_micro_batch,
    choose_voting_workers,
    choose_sync_buckets,
    choose_kl_sample_limit,
    choose_kept_checkpoints,
    choose_open_end,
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
    has_read_prompts: bool = True
    """Whether the prompts could be rendered. If not, the choices assume a model that does not think."""
    authorship: Authorship | None = None
    """The author of each setting that is not in `choices`. It is None after an error."""
    progress: Progress = field(default_factory=Progress)
    has_other_data: bool = False
    """Whether the run is a fork that takes other training prompts."""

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
        resume: the name, directory or URL of the run to resume. It keeps its choices, except those that follow from
            a changed setting or from other GPUs.
        with_learner: False for a standalone evaluation, which has samplers but no learner regardless of `run.mode`.
        keep_placement: True to change the split of the GPUs and the tensor parallel size only if memory requires it.
        with_pilot: True for a training run, whose pilot can lower the completion limit. It starts from an upper limit.
    """
    if resume is not None:
        return _resolve_resume(resumed_changes(source, overrides, resume), machine)
    if source is None and not overrides:
        raise ConfigError("Nothing to train. Give a preset or a YAML file, or continue a run with --resume RUN.")
    changes = None
    if isinstance(source, RunConfig) and not with_learner:  # An evaluation adapts its loaded configuration.
        given, authorship = source, new_authorship(source, source)
    elif with_learner and (home := run_of_config(source)):
        changes = repeated_changes(home, overrides)
        given, authorship = changes.config, changes.authorship
    else:
        given = load_run_config(source, overrides)
        authorship = new_authorship(given, source, overrides)
    is_planned = bool(machine and machine.described)
    if not is_planned:  # A plan creates no directory and calls no function.
        refuse_run_dir_in_upload(given.run_path)
        given = with_answer_parameters(with_absolute_function_paths(given))
    if changes is not None and EVALUATION_DATA in changes.settings and EXPORT not in changes.own:
        given = as_unset(given, EXPORT)  # Too few evaluation prompts then get a hold-out, as in any new run.
    if with_learner:  # Decide which prompts the run evaluates, and keep them out of training.
        given = without_evaluated_questions(with_holdout(with_evaluated_splits(given), assumes_data=is_planned))
    choices = job_choices(given)
    try:
        machine = machine or detect_machine(with_choices(given, choices))
    except ResourceError as error:
        return ResolvedRun(with_choices(given, choices), None, choices, None, error)
    new_draft = partial(
        Draft, machine=machine, with_learner=with_learner, keep_placement=keep_placement, with_pilot=with_pilot
    )
    if changes is not None:
        changes = replace(changes, config=given)
        again = choose_again(changes, held_in_new_run(changes), partial(_choices_for, new_draft))
        choices += [*kept_choices(changes), *again]
    draft = new_draft(with_choices(given, choices))
    failure = _choose(draft, CHOOSERS)
    choices += [choice for choice in latest_choices(draft.choices) if not choice.holds_in(given)]
    choices = latest_choices(choices)
    authorship = replace(authorship, gpus=run_gpus(given, machine, authorship.request))
    run = ResolvedRun(with_choices(given, choices), machine, choices, None, failure, draft.usual_limit)
    return run if failure else replace(run, has_read_prompts=draft.survey.num_prompts > 0, authorship=authorship)


def _resolve_resume(changes: UserChanges, machine: Machine | None) -> ResolvedRun:
    """Resolve a resumed run. It keeps each choice that follows neither from a changed setting nor from other GPUs."""
    path = changes.path
    choices = [] if changes.has_other_data else prompt_limit_choices(changes.config, path)
    choices += changes.restored
    config = with_choices(changes.config, choices)
    try:
        machine = machine or detect_machine(config)
    except ResourceError as error:
        return ResolvedRun(config, None, choices, path, error)
    changes = without_outdated_scale(changes, machine)
    held = held_in_resume(changes)
    # The layout's choosers reject every candidate that has a conflict, so the implied settings come first.
    implied = {
        name: value for values, _ in as_given(changes, held).implied_settings() for name, value in values.items()
    }
    layout = ResumedLayout(changes, changed(config, implied), machine)
    failure = None
    if layout.has_other_gpus():
        draft = Draft(layout.reopened(), machine)
        failure = _choose(draft, RESIZE_CHOOSERS)
        choices += layout.changes(draft)
        held |= RESIZABLE
    config = with_choices(config, choices)
    of_machine = [choice for choice in choices if choice not in changes.restored]
    changes = replace(changes, last=with_choices(changes.last, of_machine), config=config)
    progress = _progress(changes)
    with_pilot = changes.has_other_data or COMPLETION in changes.released  # No pilot would find a limit too low.
    new_draft = partial(Draft, machine=machine, progress=progress, with_pilot=with_pilot)
    again = choose_again(changes, held, partial(_choices_for, new_draft))
    is_new = {*changes.released, *(choice.setting for choice in again if choice.kind == "provisional")}
    choices += [choice for choice in again if choice.setting in is_new or not choice.holds_in(config)]
    authorship = replace(changes.authorship, gpus=layout.gpus)
    run = ResolvedRun(with_choices(config, choices), machine, choices, path, failure)
    return replace(run, authorship=authorship, progress=progress, has_other_data=changes.has_other_data)


def _progress(changes: UserChanges) -> Progress:
    if (found := latest_checkpoint(changes.path)) is None:
        return Progress()
    _, state = found
    if changes.has_other_data:
        return Progress(state.step, 0, state.step)
    return Progress(state.step, state.next_group_id - first_group_id(changes.path), origin_step(changes.path))


def _choices_for(new_draft: Callable[[RunConfig], Draft], config: RunConfig) -> list[Choice] | None:
    """Return the choices of a new run with `config`, or None after an error. The checks report that error."""
    draft = new_draft(config)
    return None if _choose(draft, CHOOSERS) else draft.choices


def _choose(draft: Draft, choosers: Iterable[Chooser]) -> QuorumError | ImportError | None:
    """Apply the choosers to `draft` in order. Return the error that stopped them, if any."""
    try:
        for choose in choosers:
            choose(draft)
    except (QuorumError, ImportError) as error:
        return error
    return None
