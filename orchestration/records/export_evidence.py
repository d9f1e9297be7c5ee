"""Reads what a run's records show about one of its models, for the summary and the model card."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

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
    return is_scored and run.holds_out_prompts


def review_command(run: RunReader, name: str) -> str:
    """Return the command that reviews a run. `name` is the run's path, quoted for a shell."""
    return f"quorum review {name}" if run.holds_out_prompts else f"quorum review {name} --prompts FILE"
