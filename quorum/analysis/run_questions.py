"""Lists the questions of a stored evaluation."""

from __future__ import annotations

from quorum.orchestration.records.run_questions import COLUMNS, RunQuestions
from quorum.orchestration.records.run_reader import RunReader

from ..types import Role


def evaluated_questions(run: RunReader, step: int) -> dict[str, str]:
    """Return the question hash of each prompt of the evaluation after `step` steps, by prompt ID."""
    questions = RunQuestions(run.path, Role.EVAL)
    parts = run.groups(COLUMNS, Role.EVAL, range(step, step + 1))
    return {row["prompt_id"]: questions.of(row) for part in parts for row in part.to_pylist()}
