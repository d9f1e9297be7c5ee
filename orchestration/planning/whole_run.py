"""Estimates the time of a whole run, with its start, evaluations, checkpoints and export."""

from __future__ import annotations

import math
from bisect import bisect_right
from typing import NamedTuple

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed

from .estimate import Planner, expected_step
from .memory import HALF, checkpoint_bytes

START_SECONDS = 120.0
"""The assumed time to start Ray, vLLM and DeepSpeed."""
HELD_OUT_PROMPTS = 200
"""The assumed size of an evaluation set, unless `evaluation.max_prompts` gives it."""
WRITE_BYTES_PER_SECOND = 1e9
"""The assumed rate at which one learner rank writes to storage."""
COPY_BYTES_PER_SECOND = 4e9
"""The assumed rate at which one learner rank copies its state to newly allocated host memory."""
BEST_SHARE = 0.5
"""The assumed fraction of the evaluations that find a new best model, which `checkpoint.keep_best` saves."""


class UnitSeconds(NamedTuple):
    """The seconds for which each kind of work holds up a run once. They are estimated or measured."""

    start: float
    step: float
    evaluation: float
    capture: float
    """The time in which the ranks copy a checkpoint to the host's memory."""
    write: float
    """The time in which they then write it. A run waits only for its last write."""
    export: float


class RunSeconds(NamedTuple):
    """The parts of a run's duration, in seconds."""

    start: float
    steps: float
    evaluations: float
    checkpoints: float
    export: float


class WholeRun(NamedTuple):
    """The length of a run, which is below `run.num_steps` if `run.max_hours` ends it."""

    num_steps: int
    parts: RunSeconds

    @property
    def hours(self) -> float:
        return sum(self.parts) / 3600


def whole_run(config: RunConfig, units: UnitSeconds) -> WholeRun:
    """Add up a run's work, for as many steps as its limits allow. A run takes at least one step."""
    max_seconds = 3600 * (config.run.max_hours or math.inf)

    def seconds_to_last_evaluation(num_steps: int) -> float:
        return sum(_parts(config, units._replace(write=0.0, export=0.0), num_steps))

    lengths = range(1, config.run.num_steps + 1)
    num_steps = max(1, bisect_right(lengths, max_seconds, key=seconds_to_last_evaluation))
    return WholeRun(num_steps, _parts(config, units, num_steps))


def _parts(config: RunConfig, units: UnitSeconds, num_steps: int) -> RunSeconds:
    checkpoint = config.checkpoint
    num_between = config.evaluation.num_scheduled(num_steps - 1)
    num_saves: float = math.ceil(num_steps / (checkpoint.every_steps or num_steps))
    if checkpoint.every_minutes:
        num_saves = max(num_saves, min(num_steps, num_steps * units.step / 60 / checkpoint.every_minutes))
    if checkpoint.keep_best:
        num_saves += BEST_SHARE * num_between
    return RunSeconds(
        start=units.start,
        steps=num_steps * units.step,
        evaluations=(num_between + 2) * units.evaluation,
        checkpoints=num_saves * units.capture + units.write,
        export=units.export,
    )


def estimate_whole_run(config: RunConfig, planner: Planner) -> WholeRun:
    """Estimate the length and the duration of the configured run on GPUs."""
    shape = planner.shape
    size = checkpoint_bytes(config, shape.num_parameters, shape.num_trained(config.learner.lora))
    shard = size / config.learner.num_ranks if config.learner.stage else size
    units = UnitSeconds(
        start=START_SECONDS,
        step=planner.step(config).seconds,
        evaluation=_evaluation_seconds(config, planner),
        capture=shard / COPY_BYTES_PER_SECOND,
        write=shard / WRITE_BYTES_PER_SECOND,
        export=HALF * shape.num_parameters / WRITE_BYTES_PER_SECOND,
    )
    return whole_run(config, units)


def _evaluation_seconds(config: RunConfig, planner: Planner) -> float:
    section = config.evaluation
    if not section.data:
        return 0.0
    batch = {
        "rollout.prompts_per_step": len(section.data) * (section.max_prompts or HELD_OUT_PROMPTS),
        "rollout.completions_per_prompt": section.completions_per_prompt + (section.greedy != "never"),
        "rollout.max_completion_tokens": config.evaluation_completion_tokens,
        "rollout.max_off_policy_steps": 0,
    }
    return expected_step(changed(config, batch), planner.rates(config), sync=0.0).rollout_seconds
