"""Finds the questions on which a run and its ancestors have trained."""

from __future__ import annotations

import math
from pathlib import Path

from quorum.errors import DataError
from quorum.types import Role

from .fork_record import ForkRecord, read_fork
from .group_table import closed_files, row_groups
from .run_dir import read_info
from .run_questions import COLUMNS, RunQuestions


def stored_questions(run_path: Path, *, only_local: bool = False, num_steps: float = math.inf) -> set[str]:
    """Return the hashes of the questions in a run's training steps.

    A prompt without a stored hash gives a derived one, and its rendered text.
    `only_local` skips the steps that only the remote copy holds. `num_steps` limits the result to the first steps.
    """
    questions: set[str] = set()
    derived = RunQuestions(run_path, Role.TRAIN)
    for file in closed_files(run_path).values():
        if file.step >= num_steps or (only_local and not file.path.is_file()):
            continue
        for part in row_groups(file.path, ["question_hash"]):
            questions.update(filter(None, part["question_hash"].to_pylist()))
            if part["question_hash"].null_count:
                for rows in row_groups(file.path, COLUMNS):
                    for row in rows.to_pylist():
                        questions.update((row["prompt_text"], derived.of(row)))
                break
    return questions


def inherited_questions(run_path: Path) -> set[str]:
    """Return what `stored_questions` gives for a fork's ancestors, as far as they had other training data.

    A fork that has not started may still take other data, so all of its inherited steps count.
    """
    fork = read_fork(run_path)
    if fork is None:
        return set()
    questions = questions_of_earlier_data(fork)
    has_started = fork.incarnation < read_info(run_path).incarnation
    return questions if has_started else questions | stored_questions(run_path)


def questions_of_earlier_data(fork: ForkRecord) -> set[str]:
    """Return the questions that ancestors trained on before the data was replaced, from the record or its parent."""
    parent = Path(fork.parent)
    if fork.trained_questions or not fork.first_group_id or not _holds_run(parent, fork.parent_id):
        return set(fork.trained_questions)
    return inherited_questions(parent) | stored_questions(parent, only_local=True, num_steps=fork.step)


def _holds_run(path: Path, run_id: str) -> bool:
    try:
        return read_info(path).run_id == run_id
    except DataError:
        return False
