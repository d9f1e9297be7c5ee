"""Decides which runs an experiment needs when some arms start from the models of others (`starts_from`)."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

from quorum.configs.experiment import NO_EVALUATION
from quorum.configs.sections import given_settings
from quorum.orchestration.records.run_config import stored_config

from ..errors import ConfigError
from .runner import ArmRun


def needed_runs(runs: Sequence[ArmRun], published: Collection[tuple[str, int]]) -> list[ArmRun]:
    """Return the runs whose (arm, seed) is not in `published`, and the published runs whose models these still need.

    Models are not published, so another machine has to train them again.
    """
    needed: list[ArmRun] = []
    for run in reversed(runs):
        is_parent = any(other.parent is run and other.status() != "done" for other in needed)
        if (run.arm, run.seed) not in published or (is_parent and run.status() != "done"):
            needed.insert(0, run)
    return needed


def without_published_evaluations(runs: Sequence[ArmRun], published: Collection[tuple[str, int]]) -> list[ArmRun]:
    """Return copies of `runs` in which a stage whose (arm, seed) is in `published` is trained only for its model."""
    parents = {run.parent.path for run in runs if run.parent}
    copies: dict[Path, ArmRun] = {}
    for run in runs:
        copy = replace(run, parent=copies[run.parent.path] if run.parent else None)
        if run.path in parents and (run.arm, run.seed) in published and _can_skip_evaluation(run):
            copy = replace(copy, is_model_only=True, overrides=(*run.overrides, NO_EVALUATION))
        copies[run.path] = copy
    return list(copies.values())


def _can_skip_evaluation(run: ArmRun) -> bool:
    """Return whether `run` exports the same model without evaluations, and has not already started with them."""
    config = run.config
    is_decided = {"checkpoint.export", "rollout.max_completion_tokens"} <= given_settings(config)
    if not is_decided or config.selects_model or config.checkpoint.keep_best or config.guard.actions:
        return False
    return not ((run.path / "run.json").is_file() and stored_config(run.path).evaluation.data)


def check_stages(runs: Sequence[ArmRun], selected: Sequence[ArmRun]) -> None:
    """Check that the `selected` runs will have their starting models, and replace none that `runs` have used.

    Raises:
        ConfigError: a stage is missing or outdated.
    """
    problems = []
    for run in runs:
        if (parent := run.parent) is None:
            continue
        if parent.config.run.mode == "rollout_only":
            problems.append(
                f"{run.name} starts from {parent.name}, which exports no model because of run.mode=rollout_only. "
                "Name an arm that trains in `starts_from`."
            )
        elif parent in selected and parent.status() == "new" and run.status() != "new":
            problems.append(
                f"{run.name} was trained from a model of {parent.name}, whose run is gone. "
                f"Restore {parent.path}, or move {run.path} away to train both again."
            )
        elif run in selected and parent not in selected and "done" not in (parent.status(), run.status()):
            problems.append(f"{run.name} starts from {parent.name}, which has not finished. Add --arm {parent.arm}.")
    if problems:
        raise ConfigError(problems)
