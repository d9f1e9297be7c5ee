"""Reads what a run's records show about one of its models, for the summary and the model card."""

from __future__ import annotations

import math
from operator import attrgetter

from quorum.configs.schema import DataSource, RunConfig

from .run_reader import RunReader

UNVERIFIED = "This export is unverified, because no held-out answers have scored it."


def had_no_gradient(run: RunReader, num_steps: float = math.inf) -> bool:
    """Return whether the gradient was zero in each of the first `num_steps` steps. Without metrics, return False."""
    signs = [*run.series("learn/grad_norm").items(), *run.series("learn/num_skipped_updates").items()]
    return bool(run.series("learn/num_updates")) and not any(value for step, value in signs if step < num_steps)


def is_verified(run: RunReader, step: int) -> bool:
    """Return whether the model after `step` steps was scored against held-out answers."""
    if not any(row["step"] == step for row in run.evaluations):
        return False
    return any(not _is_trained_on(source, run.config) for source in run.config.evaluation.data)


def _is_trained_on(source: DataSource, config: RunConfig) -> bool:
    """Return whether the run trains on all rows of `source`, as test-time training does."""
    rows = attrgetter("path", "split", "seed", "task_options", "size")
    return any(rows(trained) == rows(source) and trained.part in ("all", source.part) for trained in config.data.train)


def review_command(config: RunConfig, name: str) -> str:
    """Return the command that reviews a run. `name` is the run's path, quoted for a shell."""
    return f"quorum review {name}" if config.evaluation.data else f"quorum review {name} --prompts FILE"
