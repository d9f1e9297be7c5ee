"""Loads the configuration of a resumed run, and rejects changes that a resume cannot make."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

from pydantic_core import to_json, to_jsonable_python

from quorum.configs.choices import Choice, with_choices
from quorum.configs.identity import bit_differences
from quorum.configs.load import read_places
from quorum.configs.places import moved_paths
from quorum.configs.run_sections import RunSection
from quorum.configs.saved_functions import without_copy_folders
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import find_secrets
from quorum.configs.sections import changed, given_settings
from quorum.configs.setting_names import as_unset, setting_changes
from quorum.configs.trust import run_of_config
from quorum.errors import ConfigError
from quorum.learner.checkpoint import read_manifest
from quorum.migration import CHANGED_DEFAULTS
from quorum.utils.ray_job import is_ray_job
from quorum.utils.terminal import counted, shell_quote
from quorum.voting.rewards.function_loader import with_absolute_function_paths, with_answer_parameters

from ...monitoring.account import read_account
from ...records.checkpoint import latest_checkpoint, latest_name
from ...records.code_record import code_changes
from ...records.fork_record import CHECKPOINT_PATH
from ...records.model_history import model_steps
from ...records.remote_fetch import fetch_run
from ...records.run_config import saved_settings, stored_config, with_records
from ...records.run_dir import original_of, read_info, resolve_run
from ...records.setting_rows import NO_STORE
from ...records.store import is_url
from ...records.stretches import Stretch
from ..checks.model_checks import check_same_rope
from ..choosers.hardware import HARDWARE_SETTINGS
from ..choosers.holdout import needs_evaluation_data, watching_training_prompts, with_held_out_parts
from ..evaluation_data import with_moved_evaluation_data, with_replaced_files, with_splits_of_run
from .choose_again import as_given, held_in_resume
from .fork_data import DATA_SETTINGS, may_take_other_data, names_other_data, with_other_data
from .run_split import with_resumed_split
from .same_data import check_same_prompts, has_same_data
from .steering import last_settings, refuse_fixed_changes, with_own_evaluation_limit
from .stretch_text import describe_stretch
from .user_changes import EVALUATION_DATA, UserChanges, find_changes

_LOG = logging.getLogger(__name__)


def resumed_config(
    config: str | Path | RunConfig | None, overrides: Sequence[str], resume: str | Path
) -> tuple[RunConfig, Path]:
    """Return the configuration and the directory of a resumed run, before any setting is chosen again."""
    changes = resumed_changes(config, overrides, resume)
    return changes.config, changes.path


def resumed_changes(source: str | Path | RunConfig | None, overrides: Sequence[str], resume: str | Path) -> UserChanges:
    """Apply the user's changes to a resumed run, and warn about code that has changed since.

    Raises:
        ConfigError: The run cannot continue with the changes.
    """
    path, overrides = _local_run(resume, overrides)
    if (home := run_of_config(source)) and home.samefile(path):
        source = None
    changes = find_changes(path, source, overrides)
    _refuse_another_place(path, changes.config, overrides)
    old, words = changes.last, changes.words
    new = _without_store_of_original(path, with_records(changes.config, path), old, overrides)
    if new.run.copy_to != changes.config.run.copy_to:
        changes = changes.with_origin("run.copy_to", NO_STORE)
    new = _with_values_of_run(with_replaced_files(new, old, words), old)
    trained = last_settings(path, old)
    is_fork = may_take_other_data(path, new)
    has_other_data = is_fork and names_other_data(old, new)
    if not has_other_data:
        new = read_places(path).with_prompt_ids(with_moved_evaluation_data(new, old, words))
        new = with_own_evaluation_limit(changes, trained, new)
    refuse_fixed_changes(path, trained, new, overrides, DATA_SETTINGS if has_other_data else ())
    if new.run_path.resolve() != path.resolve():  # The run was moved, or the working directory has changed.
        new = changed(new, {"run.dir": str(path)})
    changes = replace(changes, config=new)
    if problems := as_given(changes, held_in_resume(changes)).unfixable_problems():
        raise ConfigError(problems)
    # Warn before the checks, which can fail because of the change. `resume_notes` repeats this for the run's log.
    for warning in code_changes(path, old, new, read_info(path).started_at):
        _LOG.warning(warning)
    if not has_other_data:
        new = with_resumed_split(_with_enough_prompts(replace(changes, config=new)), old, path)
        has_other_data = is_fork and not has_same_data(path, new, old)
    if has_other_data:
        new = with_other_data(replace(changes, config=new))
    return replace(changes, config=new, has_other_data=has_other_data)


def _local_run(resume: str | Path, overrides: Sequence[str]) -> tuple[Path, Sequence[str]]:
    """Return the run's directory and the remaining overrides. A run that a URL names is fetched first."""
    if is_url(str(resume)):
        if CHECKPOINT_PATH.fullmatch(str(resume)):
            raise ConfigError(
                f"Cannot fork from {resume}, because a fork needs the run's directory. Download the run's folder from "
                "the store, and give the checkpoint's path in it."
            )
        resume, overrides = fetch_run(str(resume), overrides)
    return resolve_run(str(resume)), overrides


def _with_enough_prompts(changes: UserChanges) -> RunConfig:
    """Keep a resumed run guarded if the user replaces its evaluation data by a few prompts, or deletes it."""
    config = changes.config
    if EVALUATION_DATA in changes.released:  # The run returns to its own hold-out, if it has one.
        config = with_held_out_parts(config)
        return config if config.evaluation.data else watching_training_prompts(config)
    is_replaced = config.evaluation.data != changes.last.evaluation.data and bool(config.evaluation.data)
    if not is_replaced or not changes.last.selects_model or "checkpoint.export" in changes.own:
        return config
    for complete in (with_held_out_parts, watching_training_prompts):
        if needs_evaluation_data(as_unset(config, "checkpoint.export")):
            config = complete(config)
    return config


def with_defaults_of_run(config: RunConfig, run: RunConfig, choices: Iterable[Choice] = ()) -> RunConfig:
    """Fill the unset settings of `config` that depend on the hardware or the release with an existing run's values.

    `run` is the configuration of that run. Inside a Ray job, an unset `cluster.address` becomes the job's cluster.
    The paths of reward functions become absolute, and a parameter named like the answer column gets the pseudo-label.
    The settings of the run's `choices` are filled too.

    Raises:
        ConfigError: The numbers of samplers and ranks contradict other settings.
    """
    config = _with_values_of_run(config, run, choices)
    if problems := config.unfixable_problems():
        raise ConfigError(problems)
    return config


def _with_values_of_run(config: RunConfig, run: RunConfig, choices: Iterable[Choice] = ()) -> RunConfig:
    names = [*HARDWARE_SETTINGS, *CHANGED_DEFAULTS, *(choice.setting for choice in choices)]
    if run.learner.gradient_checkpointing:
        names.append("learner.gradient_checkpointing")
    config = with_answer_parameters(with_absolute_function_paths(with_choices(config, job_choices(config))))
    given = given_settings(config)
    if config.run.num_epochs is not None:  # The epochs replace a number of steps, such as a preset's.
        given -= {"run.num_steps"}
    for name in names:
        if name not in given:
            config = changed(config, {name: attrgetter(name)(run)})
    return with_splits_of_run(with_parts_of_run(config, run), run)


def with_parts_of_run(config: RunConfig, run: RunConfig) -> RunConfig:
    """Give each training source without a `part` the one that it has in the existing run `run`."""
    for index, (source, stored) in enumerate(zip(config.data.train, run.data.train, strict=False)):
        if "part" not in source.model_fields_set:
            config = changed(config, {f"data.train.{index}.part": stored.part})
    return config


def job_choices(config: RunConfig) -> list[Choice]:
    """Choose the job's cluster, if `cluster.address` is unset and this process runs as a Ray job."""
    if is_ray_job() and "cluster.address" not in given_settings(config):
        return [Choice("cluster.address", "auto", "the run is a Ray job")]
    return []


def _refuse_another_place(path: Path, given: RunConfig, overrides: Sequence[str]) -> None:
    """Raise `ConfigError` if an override sets `run.dir` to a directory other than that of the resumed run."""
    is_named = any(word.partition("=")[0].strip() == "run.dir" for word in overrides)
    if is_named and given.run_path.resolve() != path.resolve():
        name = latest_name(path) or "step-N"
        raise ConfigError(
            f"Cannot resume into run.dir={given.run.dir}, because a run continues in its own directory, {path}. To "
            f"fork the run, give one of its checkpoints: --resume {shell_quote(path / 'checkpoints' / name)}"
        )


def _without_store_of_original(path: Path, given: RunConfig, old: RunConfig, overrides: Sequence[str]) -> RunConfig:
    """Unset the `run.copy_to` that a copied directory has inherited. Raise ConfigError if an override names it."""
    url = old.run.copy_to.rstrip("/")
    original = original_of(path)
    if original is None or not url or given.run.copy_to.rstrip("/") != url:
        return given
    if any(word.partition("=")[0].strip() == "run.copy_to" for word in overrides):
        raise ConfigError(
            f"{path} is a copy of {original}, which owns {url}. Resume the copy by its path, without run.copy_to or "
            "with another URL."
        )
    _LOG.warning(
        f"{path} is a copy of {original}, so it is not uploaded to {url}. To upload it, set run.copy_to to another URL."
    )
    return changed(given, {"run.copy_to": ""})


def resume_notes(path: Path, new: RunConfig, prompts_hash: str, stretch: Stretch | None = None) -> list[str]:
    """Check that the run can be resumed, without modifying it. Return notes for the user on what will change.

    Raises:
        DataError: the training prompts differ from those that the run started with.
        ConfigError: the run is already finished, or its new context length would change the position encoding.
    """
    if stretch is None or not stretch.has_other_data:
        check_same_prompts(path, new, prompts_hash)
    found = latest_checkpoint(path)
    if found is None and read_info(path).final_step and model_steps(path):
        raise ConfigError(
            f"Run {path} has finished, but has no checkpoint. A resume would train from the base model and replace "
            "models/. Restore checkpoints/, or start a new run."
        )
    if has_used_its_hours(path, new):
        hours = read_account(path).total_seconds / 3600
        raise ConfigError(
            f"Run {path} has taken {hours:.3g} hours and run.max_hours is {new.run.max_hours:g}, so there is no time "
            "for another step. To continue, raise run.max_hours, which counts all starts together."
        )
    notes = _refuse_to_train_nothing(path, found[1].step, new.run) if found is not None else []
    old = stored_config(path)
    check_same_rope(old, new, "resume")
    if found is not None:
        _check_selection(old, new)
    if different := bit_differences(old, new):
        notes.append(f"Changing {', '.join(different)} ends bitwise reproducibility with the original run.")
    if found is not None and new.run.mode != "rollout_only":
        manifest = read_manifest(found[0])
        layout = (manifest["num_ranks"], manifest["zero_stage"])
        if layout != (new.learner.num_ranks, new.learner.stage):
            notes.append(
                f"Converting checkpoint {found[0].name} from {counted(layout[0], 'rank')} at ZeRO stage {layout[1]} to "
                f"{counted(new.learner.num_ranks, 'rank')} at stage {new.learner.stage}. "
                "Later updates will round differently."
            )
    if stretch is not None and stretch.has_changes:
        notes.append(describe_stretch(stretch))
    told = [*stretch.changes, *(["data.train"] if stretch.has_other_data else [])] if stretch else []
    notes += _describe_changes(path, old, new, told)
    return [*notes, *code_changes(path, old, new, read_info(path).started_at)]


def has_used_its_hours(path: Path, config: RunConfig) -> bool:
    """Return whether the run in `path` is done, and the time limit in `config` leaves it no further step."""
    info, limit = read_info(path), config.run.max_hours
    if info.state != "done" or limit is None:
        return False
    return limit <= max(info.reached_hours, read_account(path).total_seconds / 3600)


def _check_selection(old: RunConfig, new: RunConfig) -> None:
    """Refuse a change that would let ground truth steer a rollback."""
    if old.checkpoint.best_metric == "auto" and "rollback" in new.guard.actions - old.guard.actions:
        raise ConfigError(
            "The guard's rollback cannot be added to this run, because ground truth may have selected its checkpoints "
            "(checkpoint.best_metric=auto). Start a new run with the rollback action."
        )


def _describe_changes(path: Path, old: RunConfig, new: RunConfig, steered: Collection[str]) -> Iterator[str]:
    """Yield a note for each file that was found at a new path, and for each changed setting that is not `steered`."""
    for before, after in moved_paths(saved_settings(path), old).items():
        yield f"The run's input {before} is now at {after}."
    for change in setting_changes(old, new):
        before, after = to_json(change.old).decode(), to_json(change.new).decode()
        is_told = change.name == "run.dir" or change.name in steered
        if not is_told and without_copy_folders(before) != without_copy_folders(after):
            has_secret = find_secrets({change.name: to_jsonable_python([change.old, change.new])})
            yield f"This resume changes {change.name}{'' if has_secret else f' from {before} to {after}'}."


def _refuse_to_train_nothing(path: Path, step: int, section: RunSection) -> list[str]:
    """Raise `ConfigError` if the run to be resumed has already finished. `step` is the step of its last checkpoint.

    A run that completed all `num_steps` steps but did not export its model may still be resumed. The result is then a
    note that tells the user so. Otherwise the result is empty.
    """
    num_steps = section.num_steps
    or_epochs = "" if section.num_epochs is None else ", or raise run.num_epochs"
    if step < num_steps:
        return []
    if step > num_steps or read_info(path).state == "done":
        raise ConfigError(
            f"Run {path} has completed {counted(step, 'step')} and run.num_steps is {num_steps}, so there is nothing "
            f"to train. To continue, set run.num_steps to more than {step}{or_epochs}. To rebuild the report, run "
            f"`quorum report {shell_quote(path)}`. To export a checkpoint, run `quorum export {shell_quote(path)} OUT`."
        )
    return [f"All {step} steps are complete. Only model/ and the report remain to be written."]
