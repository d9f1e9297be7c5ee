"""Estimates the time of a whole run on GPUs, with its start, evaluations, checkpoints and export."""

from __future__ import annotations

import math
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


class RunSeconds(NamedTuple):
    """The parts of a run's duration, in seconds."""

    start: float
    steps: float
    evaluations: float
    checkpoints: float
    export: float


def run_seconds(config: RunConfig, planner: Planner) -> RunSeconds:
    """Estimate the duration of the configured run."""
    shape = planner.shape
    num_steps, checkpoint = config.run.num_steps, config.checkpoint
    num_between = config.evaluation.num_scheduled(num_steps - 1)
    num_saves: float = math.ceil(num_steps / (checkpoint.every_steps or num_steps))
    if checkpoint.keep_best:
        num_saves += BEST_SHARE * num_between
    size = checkpoint_bytes(config, shape.num_parameters, shape.num_trained(config.learner.lora))
    shard = size / config.learner.num_ranks if config.learner.stage else size
    return RunSeconds(
        start=START_SECONDS,
        steps=num_steps * planner.step(config).seconds,
        evaluations=(num_between + 2) * _evaluation_seconds(config, planner),
        # Each write but the last is assumed to end before the next checkpoint is due.
        checkpoints=num_saves * shard / COPY_BYTES_PER_SECOND + shard / WRITE_BYTES_PER_SECOND,
        export=HALF * shape.num_parameters / WRITE_BYTES_PER_SECOND,
    )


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
