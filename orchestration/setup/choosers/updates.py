"""Chooses how many updates share one rollout, and the intervals that follow from the run's length.

Every rollout waits for its longest completion and for a weight sync. Several updates per rollout divide these costs.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.utils.terminal import counted

from ...planning.estimate import MEAN_SHARE, Planner
from ...planning.memory import keeps_average
from ...planning.tradeoffs import MIN_SAVED_SHARE, more_updates, smaller_cache
from .draft import Draft
from .length import UNKNOWN_LENGTH, has_open_end

UPDATES = "learner.updates_per_step"
RECOMPUTE: dict[str, Any] = {"learner.old_logprobs": "recompute"}
"""Importance weights need this extra forward pass if a step has several updates."""
UPDATE_COUNTS = (4, 2)
"""The numbers of updates per rollout that are tried. Each divides the default number of steps."""
MIN_CHECKPOINT_STEPS = 10
MIN_PATIENCE_STEPS = 5
"""The shortest automatic intervals. A resume keeps them, even if it makes the run much longer."""
_STEP_SETTINGS = (
    "run.num_steps",
    "rollout.prompts_per_step",
    UPDATES,
    "learner.epochs_per_step",
    "learner.loss",
    "learner.kl.reference",
    "learner.average_decay",
    "evaluation.every_steps",
    "guard.detectors",
    "guard.patience_steps",
    "voting.labels",
)
"""Settings that count steps or depend on a step's updates. Longer steps would change what the user meant by them."""


def choose_updates(draft: Draft) -> None:
    """Merge several steps into one rollout. The run keeps its total numbers of updates and prompts.

    The user's checkpoint interval and profiled steps count the merged steps, so the run must stay long enough for them.
    """
    config = draft.config
    if not draft.with_learner or not draft.are_unset(*_STEP_SETTINGS) or not _can_merge_steps(config):
        return
    is_weighted = bool(config.rollout.quantizing_options) and config.learner.importance.mode != "off"
    for count in UPDATE_COUNTS:
        values = draft.unset(_merged_steps(config, count))
        if is_weighted and (_speedup(draft, values | RECOMPUTE, count) or 0) > 1:
            values |= draft.unset(RECOMPUTE)
        merged = changed(config, values)
        if config.run.num_steps < count or _watches_between(draft.given, merged.run.num_steps, config.run.num_steps):
            continue
        repeats_prompts = 0 < draft.survey.num_prompts < merged.rollout.prompts_per_step
        if not repeats_prompts and (draft.limit is None or draft.limit.fits(merged)):
            draft.propose(values, f"{count} updates can share one rollout and one weight sync")
            return


def choose_intervals(draft: Draft) -> None:
    """Shorten the checkpoint interval to half of a short run, and the guard's patience to a fifth of it."""
    config = draft.config
    if draft.with_learner and not draft.are_unset("checkpoint.every_steps"):
        draft.propose({"checkpoint.every_minutes": 0.0}, "checkpoint.every_steps says when to save")
    if not draft.with_learner or config.run.mode == "rollout_only":
        return
    half = max(MIN_CHECKPOINT_STEPS, math.ceil(config.run.num_steps / 2))
    fifth = max(MIN_PATIENCE_STEPS, config.run.num_steps // 5)
    intervals = {
        "checkpoint.every_steps": min(half, config.checkpoint.every_steps),
        "guard.patience_steps": min(fifth, config.guard.patience_steps),
    }
    length = f"the run has {counted(config.run.num_steps, 'step')}"
    draft.propose(intervals, UNKNOWN_LENGTH if has_open_end(draft) else length)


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
    }


def _speedup(draft: Draft, values: Mapping[str, Any], count: int) -> float | None:
    """Return the planned speedup of `values`, which merge `count` steps into one. Return None without known GPUs."""
    limit = draft.limit
    if draft.machine.device != "cuda" or not (limit and limit.hardware and limit.hardware.device):
        return None
    planner = Planner(limit.shape, limit.hardware)
    merged = changed(draft.config, values)
    return count * planner.step(draft.config).seconds / planner.step(merged).seconds


def _watches_between(config: RunConfig, fewer_steps: int, more_steps: int) -> bool:
    """Return whether only the longer of two runs reaches a first checkpoint or a profiled step that `config` sets."""
    watched = [index + 1 for index in config.report.profile_steps]
    if "every_steps" in config.checkpoint.model_fields_set:
        watched.append(config.checkpoint.every_steps)
    return any(fewer_steps < step <= more_steps for step in watched)


def updates_advice(draft: Draft, num_prompts: int) -> str | None:
    """Name the faster equivalent of a resolved run whose settings prevent four updates per rollout."""
    config = draft.config
    if not _can_merge_steps(config):
        return None
    change = next(more_updates(config, num_prompts), None)
    if change is None:
        return None
    count, num_steps = change.num_steps, change.values.get("run.num_steps", config.run.num_steps)
    if config.learner.updates_per_step > 1 and not _watches_between(config, num_steps, config.run.num_steps):
        return None  # The user or the memory has decided the number of updates.
    change = replace(change, values={**change.values, **_converted_settings(config, count)})
    gain = f"save {count - 1} of every {count} weight syncs and waits for the longest completion"
    if speedup := _speedup(draft, change.values, count):
        gain = f"train {speedup:.1f} times as fast (simulated)"
    action = "Set" if config.run.is_open_ended else f"For {num_steps * change.values[UPDATES]} updates, set"
    return f"{change.title} would {gain}. {action} {' '.join(change.overrides)}"


def cache_advice(draft: Draft) -> str | None:
    """Name the planned gain of an FP8 KV cache for a resolved run, if it is worth the risk."""
    config = draft.config
    limit = draft.limit
    if config.run.mode != "train" or limit is None or limit.hardware is None:
        return None
    change = next(smaller_cache(config, limit.shape, limit.hardware.device), None)
    speedup = change and _speedup(draft, change.values, 1)
    if not change or not speedup or 1 / speedup > 1 - MIN_SAVED_SHARE:
        return None
    return (
        f"{change.title} would train {speedup:.1f} times as fast if completions average "
        f"{MEAN_SHARE * config.rollout.max_completion_tokens:,.0f} tokens (simulated). {change.price} "
        f"Set {' '.join(change.overrides)}"
    )


def _converted_settings(config: RunConfig, count: int) -> dict[str, Any]:
    """Convert the settings that count steps, and that `more_updates` leaves out, to steps `count` times as long."""
    values: dict[str, Any] = {}
    if config.guard.patience_steps > 1:
        values["guard.patience_steps"] = max(1, config.guard.patience_steps // count)
    if keeps_average(config):
        values["learner.average_decay"] = config.learner.average_decay**count
    if config.report.profile_steps:
        merged = {step // count for step in config.report.profile_steps}
        values["report.profile_steps"] = tuple(sorted(merged))
    return values
