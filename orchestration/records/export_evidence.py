"""Says what a run's records show about one of its models, for the summary and the model card."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from quorum.errors import StorageError

from . import model_folder
from .review_conclusion import OPENING, current_conclusion, is_reviewed
from .run_reader import RunReader

MIN_HELD_OUT = 10
"""The fewest prompts or answers by which a run judges its models. They show a collapse, although not a small loss."""
UNVERIFIED = f"This export is unverified, because fewer than {MIN_HELD_OUT} held-out answers have scored it."
_CARD = "README.md"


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


def verification_line(run: RunReader, step: int) -> str:
    """Return the model card's line on a model that held-out answers have not scored, or "" for any other model."""
    if is_verified(run, step):
        return ""
    if is_reviewed(run.path, step):
        return f"{current_conclusion(run.path)['text']}\n"
    return f"{UNVERIFIED} To check it, run `{review_command(run, 'RUN')}` on the run's directory.\n"


def update_card(run: RunReader) -> None:
    """Give the card in `model/` the outcome of the latest review, unless the card is edited or read-only."""
    if not run.has_export:
        return
    current = verification_line(run, run.judged_step)
    with suppress(OSError, UnicodeDecodeError, StorageError):
        lines = (run.path / model_folder.FOLDER / _CARD).read_text(encoding="utf-8").splitlines(keepends=True)
        updated = [current if line.startswith((UNVERIFIED, OPENING)) else line for line in lines]
        if updated != lines:
            model_folder.rewrite_own_file(run.path, _CARD, "".join(updated))
