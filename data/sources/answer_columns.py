"""Decides from their names which columns can hold the answer, so that prompts and rewards never receive them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from .choices import CORRECT_COLUMN, SCORED_COLUMNS, WRONG_COLUMNS
from .columns import ANSWER_COLUMNS, fold

FALLBACK_COLUMNS = ("answers", "label")
"""These names are not in `ANSWER_COLUMNS`, because a configuration may use such a column for another purpose."""
TARGET_COLUMNS = ("target", "targets")
"""These columns hold the answer beside a column `input`. Elsewhere, a target may be part of the question."""
KEY_COLUMNS = (
    *("answerkey", "answer_key", "answer_index", "answer_idx", CORRECT_COLUMN, "correct_answer_num"),
    *("correct_option", "correct", "cop", "gold", *SCORED_COLUMNS),
)
"""Columns that identify the correct choice of a multiple-choice question."""
_ANSWER_FIELDS = frozenset(name.rpartition(".")[2] for name in ANSWER_COLUMNS)


def overlaps_answer(name: str, others: Iterable[str | None]) -> bool:
    """Return whether a dotted name is, contains or lies inside a usual answer column or one of the columns `others`."""
    path, hidden = fold(name), [fold(one) for one in (*others, *ANSWER_COLUMNS) if one]
    overlaps = any(f"{path}.".startswith(f"{one}.") or one.startswith(f"{path}.") for one in hidden)
    return overlaps or path.rpartition(".")[2] in _ANSWER_FIELDS


def reveals_answer(name: str, configured: str | None, there: Iterable[str]) -> bool:
    """Return whether the column or field `name` can reveal the answer, in a data set with the columns `there`.

    `configured` is the value of `columns.answer`. Setting it frees the ambiguous names, such as `label`.
    """
    hidden, columns = {*_ANSWER_FIELDS, *KEY_COLUMNS, *WRONG_COLUMNS, "multiple_choice_scores"}, set(map(fold, there))
    if configured is None:
        hidden.update(FALLBACK_COLUMNS)
        if columns & {"input", "inputs", "instruction", "choices", "options"}:
            hidden.update(TARGET_COLUMNS, ("output", "response"))
    return overlaps_answer(name, [configured]) or not hidden.isdisjoint(fold(name).split("."))


def find_answer_field(value: Any) -> str | None:
    """Return the name of a field such as `answer` at any depth of a list or record, or None if there is none."""
    if isinstance(value, (list, tuple)):
        return next(filter(None, map(find_answer_field, value)), None)
    if not isinstance(value, Mapping):
        return None
    if "name" in value and "parameters" in value and ("description" in value or "properties" in str(value)):
        value = {**value, "parameters": None}  # A tool's definition may declare a parameter named `answer`.
    found = (key if fold(key) in _ANSWER_FIELDS else find_answer_field(inner) for key, inner in value.items())
    return next(filter(None, found), None)
