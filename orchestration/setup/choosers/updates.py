"""Chooses how many updates share one rollout in a run with `run.auto`.

Every rollout waits for its longest completion and for a weight sync. Several updates per rollout divide these costs.
"""

from __future__ import annotations

import math
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed

from ...planning.estimate import Planner
from ...planning.tradeoffs import more_updates
from .draft import Draft

UPDATES = "learner.updates_per_step"
UPDATE_COUNTS = (4, 2)
"""The numbers of updates per rollout that are tried. Each divides the default number of steps."""
_STEP_SETTINGS = (
    "run.num_steps",
    "rollout.prompts_per_step",
    UPDATES,
    "learner.epochs_per_step",
    "learner.loss",
    "learner.kl.reference",
    "learner.average_decay",
    "evaluation.every_steps",
    "checkpoint.every_steps",
    "guard.detectors",
    "guard.patience_steps",
    "report.profile_steps",
    "voting.labels",
)
"""Settings that count steps or depend on a step's updates. Longer steps would change what the user meant by them."""


def choose_updates(draft: Draft) -> None:
    """Merge several steps into one rollout. The run keeps its total numbers of updates and prompts."""
    config = draft.config
    if not draft.with_learner or not draft.are_unset(*_STEP_SETTINGS) or not _can_merge_steps(config):
        return
    for count in UPDATE_COUNTS:
        values = _merged_steps(config, count)
        merged = changed(config, values)
        repeats_prompts = 0 < draft.survey.num_prompts < merged.rollout.prompts_per_step
        if not repeats_prompts and (draft.limit is None or draft.limit.fits(merged)):
            draft.propose(values, f"{count} updates can share one rollout and one weight sync")
            return


def _can_merge_steps(config: RunConfig) -> bool:
    """Return whether the run trains synchronously, and has no filter whose schedule counts steps."""
    filters = config.voting.gate.min_agreement, config.voting.gate.max_agreement
    has_schedule = any(one.start != one.end for one in filters)
    return config.run.mode == "train" and not config.rollout.max_off_policy_steps and not has_schedule


def _merged_steps(config: RunConfig, count: int) -> dict[str, Any]:
    return {
        UPDATES: count,
        "rollout.prompts_per_step": count * config.rollout.prompts_per_step,
        "run.num_steps": config.run.num_steps // count,
        "checkpoint.every_steps": math.ceil(config.checkpoint.every_steps / count),
        "guard.patience_steps": config.guard.patience_steps // count,
    }


def updates_advice(draft: Draft, num_prompts: int) -> str | None:
    """Say what several updates per rollout would gain, if a resolved run with `run.auto` makes only one."""
    config = draft.config
    if not config.run.auto or config.learner.updates_per_step > 1 or not _can_merge_steps(config):
        return None
    if (change := next(more_updates(config, num_prompts), None)) is None:
        return None
    count = change.num_steps
    gain = f"save {count - 1} of every {count} weight syncs and waits for the longest completion"
    if draft.machine.device == "cuda" and (limit := draft.limit) and limit.hardware and limit.hardware.device:
        planner = Planner(limit.shape, limit.hardware)
        speedup = count * planner.step(config).seconds / planner.step(changed(config, change.values)).seconds
        gain = f"train {speedup:.1f} times as fast (simulated)"
    total = count * change.values["run.num_steps"]
    return f"{change.title} would {gain}. For {total} updates, set {' '.join(change.overrides)}"
