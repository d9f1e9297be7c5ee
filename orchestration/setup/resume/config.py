"""Loads the configuration of a resumed run, and rejects changes that a resume cannot make."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import attrgetter
from pathlib import Path

from pydantic_core import to_json, to_jsonable_python

from quorum.configs.choices import Choice, with_choices
from quorum.configs.identity import bit_differences
from quorum.configs.load import read_places, read_tree
from quorum.configs.places import moved_paths
from quorum.configs.saved_functions import without_copy_folders
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import find_secrets
from quorum.configs.sections import changed, given_settings
from quorum.errors import ConfigError
from quorum.learner.checkpoint import read_manifest
from quorum.migration import CHANGED_DEFAULTS
from quorum.utils.ray_job import is_ray_job
from quorum.utils.terminal import counted, shell_quote
from quorum.voting.rewards.function_loader import with_absolute_function_paths, with_answer_parameters

from ...config_loader import registries
from ...records.checkpoint import latest_checkpoint
from ...records.code_record import code_changes
from ...records.remote_fetch import fetch_run
from ...records.run_config import setting_changes, stored_config, with_moved_evaluation_data
from ...records.run_dir import original_of, read_info, resolve_run
from ...records.store import is_url
from ...records.stretches import Stretch
from ..checks.model_checks import check_same_rope
from ..choosers.hardware import HARDWARE_SETTINGS
from ..evaluation_data import with_replaced_files, with_splits_of_run
from .run_split import with_resumed_split
from .same_data import check_same_prompts
from .steering import last_settings, refuse_fixed_changes, with_own_evaluation_limit
from .stretch_text import describe_stretch

_LOG = logging.getLogger(__name__)


def resumed_config(
    config: str | Path | RunConfig | None, overrides: Sequence[str], resume: str | Path
) -> tuple[RunConfig, Path]:
    """Return the configuration and the directory of a resumed run, and warn about code that has changed since."""
    if is_url(str(resume)):
        resume, overrides = fetch_run(str(resume), overrides)
    path = resolve_run(str(resume))
    old = stored_config(path)
    given = stored_config(path, overrides, registries(), source=config)
    _refuse_another_place(path, given, overrides)
    given = _without_store_of_original(path, given, old, overrides)
    given = with_replaced_files(given, old, overrides)
    new = with_moved_evaluation_data(with_defaults_of_run(given, old), old, overrides)
    new = read_places(path).with_prompt_ids(new)
    trained = last_settings(path, old)
    refuse_fixed_changes(path, trained, new, overrides)
    new = with_own_evaluation_limit(path, trained, new, overrides)
    if new.run_path.resolve() != path.resolve():  # The run was moved, or the working directory has changed.
        new = changed(new, {"run.dir": str(path)})
    # Warn before the checks, which can fail because of the change. `resume_notes` repeats this for the run's log.
    for warning in code_changes(path, old, new, read_info(path).started_at):
        _LOG.warning(warning)
    return with_resumed_split(new, old, path), path


def with_defaults_of_run(config: RunConfig, run: RunConfig, choices: Iterable[Choice] = ()) -> RunConfig:
    """Fill the unset settings of `config` that depend on the hardware or the release with an existing run's values.

    `run` is the configuration of that run. Inside a Ray job, an unset `cluster.address` becomes the job's cluster.
    The paths of reward functions become absolute, and a parameter named like the answer column gets the pseudo-label.
    The settings of the run's `choices` are filled too.

    Raises:
        ConfigError: The numbers of samplers and ranks contradict other settings.
    """
    names = [*HARDWARE_SETTINGS, *CHANGED_DEFAULTS, *(choice.setting for choice in choices)]
    if run.learner.gradient_checkpointing:
        names.append("learner.gradient_checkpointing")
    config = with_answer_parameters(with_absolute_function_paths(with_choices(config, job_choices(config))))
    given = given_settings(config)
    for name in names:
        if name not in given:
            config = changed(config, {name: attrgetter(name)(run)})
    config = with_splits_of_run(with_parts_of_run(config, run), run)
    if problems := config.unfixable_problems():
        raise ConfigError(problems)
    return config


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
        raise ConfigError(
            f"Cannot resume into run.dir={given.run.dir}, because a run continues in its own directory, {path}. To "
            f"keep the original unchanged, copy it to {given.run.dir} and resume the copy."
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
    check_same_prompts(path, new, prompts_hash)
    found = latest_checkpoint(path)
    notes = _refuse_to_train_nothing(path, found[1].step, new.run.num_steps) if found is not None else []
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
    notes += _describe_changes(path, old, new, stretch.changes if stretch else ())
    return [*notes, *code_changes(path, old, new, read_info(path).started_at)]


def _check_selection(old: RunConfig, new: RunConfig) -> None:
    """Refuse a change that would let ground truth steer a rollback."""
    if old.checkpoint.best_metric == "auto" and "rollback" in new.guard.actions - old.guard.actions:
        raise ConfigError(
            "The guard's rollback cannot be added to this run, because ground truth may have selected its checkpoints "
            "(checkpoint.best_metric=auto). Start a new run with the rollback action."
        )


def _describe_changes(path: Path, old: RunConfig, new: RunConfig, steered: Collection[str]) -> Iterator[str]:
    """Yield a note for each file that was found at a new path, and for each changed setting that is not `steered`."""
    for before, after in moved_paths(read_tree(path / "config.yaml")[0], old).items():
        yield f"The run's input {before} is now at {after}."
    for change in setting_changes(old, new):
        before, after = to_json(change.old).decode(), to_json(change.new).decode()
        is_told = change.name == "run.dir" or change.name in steered
        if not is_told and without_copy_folders(before) != without_copy_folders(after):
            has_secret = find_secrets({change.name: to_jsonable_python([change.old, change.new])})
            yield f"This resume changes {change.name}{'' if has_secret else f' from {before} to {after}'}."


def _refuse_to_train_nothing(path: Path, step: int, num_steps: int) -> list[str]:
    """Raise `ConfigError` if the run to be resumed has already finished. `step` is the step of its last checkpoint.

    A run that completed all `num_steps` steps but did not export its model may still be resumed. The result is then a
    note that tells the user so. Otherwise the result is empty.
    """
    if step < num_steps:
        return []
    if step > num_steps or read_info(path).state == "done":
        raise ConfigError(
            f"Run {path} has completed {counted(step, 'step')} and run.num_steps is {num_steps}, so there is nothing "
            f"to train. To continue, set run.num_steps to more than {step}. To rebuild the report, run "
            f"`quorum report {shell_quote(path)}`. To export a checkpoint, run `quorum export {shell_quote(path)} OUT`."
        )
    return [f"All {step} steps are complete. Only model/ and the report remain to be written."]
