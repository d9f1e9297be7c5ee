"""Decides which runs an experiment needs when some arms start from the models of others (`starts_from`)."""

from __future__ import annotations

from collections.abc import Collection, Sequence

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
                f"Restore {parent.path}, or remove {run.path} to train both again."
            )
        elif run in selected and parent not in selected and "done" not in (parent.status(), run.status()):
            problems.append(f"{run.name} starts from {parent.name}, which has not finished. Add --arm {parent.arm}.")
    if problems:
        raise ConfigError(problems)
