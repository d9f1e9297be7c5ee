"""Reads what a run's records show about one of its models, for the summary and the model card."""

from __future__ import annotations

import math
from collections.abc import Mapping
from operator import attrgetter
from typing import Any

from quorum.configs.schema import DataSource, RunConfig

from .run_reader import RunReader

MIN_HELD_OUT = 10
"""The fewest prompts or answers by which a run judges its models. They show a collapse, although not a small loss."""
UNVERIFIED = f"This export is unverified, because fewer than {MIN_HELD_OUT} held-out answers have scored it."


def had_no_gradient(run: RunReader, num_steps: float = math.inf) -> bool:
    """Return whether the gradient was zero in each of the first `num_steps` steps. Without metrics, return False."""
    signs = [*run.series("learn/grad_norm").items(), *run.series("learn/num_skipped_updates").items()]
    return bool(run.series("learn/num_updates")) and not any(value for step, value in signs if step < num_steps)


def has_enough_answers(scores: Mapping[str, Any]) -> bool:
    """Return whether an evaluation's scores rest on enough ground-truth answers to judge a model."""
    return bool(scores.get("eval/num_prompts", MIN_HELD_OUT) >= MIN_HELD_OUT)


def is_verified(run: RunReader, step: int) -> bool:
    """Return whether the model after `step` steps was scored against enough held-out answers."""
    is_scored = any(row["step"] == step and has_enough_answers(row) for row in run.evaluations)
    return is_scored and holds_out_prompts(run.config)


def holds_out_prompts(config: RunConfig) -> bool:
    """Return whether a run evaluates any data that it does not train on."""
    return any(not is_trained_on(source, config) for source in config.evaluation.data)


def is_trained_on(source: DataSource, config: RunConfig) -> bool:
    """Return whether the run trains on all rows of `source`, as test-time training does."""
    rows = attrgetter("path", "split", "seed", "task_options", "size")
    return any(rows(trained) == rows(source) and trained.part in ("all", source.part) for trained in config.data.train)


def review_command(config: RunConfig, name: str) -> str:
    """Return the command that reviews a run. `name` is the run's path, quoted for a shell."""
    return f"quorum review {name}" if holds_out_prompts(config) else f"quorum review {name} --prompts FILE"
