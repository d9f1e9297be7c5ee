"""Finds ground truth in columns with ambiguous names, such as `label`, if the data has no usual answer column."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import islice

from quorum.configs.schema import DataSource
from quorum.configs.sections import changed
from quorum.errors import DataError

from ..sources.answer_columns import FALLBACK_COLUMNS, KEY_COLUMNS, TARGET_COLUMNS
from ..sources.columns import ANSWER_COLUMNS, first_column, fold, top_level
from ..sources.identity import resolved
from ..sources.prompt_template import template_fields
from ..sources.rows import SAMPLE_ROWS, columns_of, first_rows_of, read_rows
from .answer_forms import is_no_answer
from .choice_answers import has_choices
from .class_names import class_names


def with_fallback_answers(sources: Sequence[DataSource], voting_columns: Collection[str] = ()) -> list[DataSource]:
    """Set `columns.answer` of each source whose ground truth is in a less usual column that no other setting uses.

    If another source has usual ground truth, a name such as `label` alone is too weak a reason to change the results.
    """
    with suppress(DataError):  # The prompt loader reports unreadable data.
        usual = [_has_usual_answers(resolved(one)) for one in sources]
        return [
            one
            if is_usual or (any(usual) and not _seems_labeled(one))
            else changed(one, {"columns.answer": _find_column(resolved(one), voting_columns)})
            for one, is_usual in zip(sources, usual, strict=True)
        ]
    return list(sources)


def _seems_labeled(source: DataSource) -> bool:
    """Return whether a source without usual ground truth has choices, class names or an empty answer column."""
    has_empty_column = first_column(columns_of(source), ANSWER_COLUMNS) is not None
    return has_empty_column or has_choices(source) or bool(class_names(source, FALLBACK_COLUMNS))


def _has_usual_answers(source: DataSource) -> bool:
    if source.columns.answer or source.references:
        return True
    names, there = top_level(ANSWER_COLUMNS), columns_of(source)
    other_column = first_column(there, (*FALLBACK_COLUMNS, *KEY_COLUMNS, *TARGET_COLUMNS))
    if not other_column:
        return first_column(there, sorted(names)) is not None
    rows = read_rows(source if source.part == "all" else changed(source, {"part": "all", "size": None}), names)
    return any(not is_no_answer(cell) for row in rows for cell in row.values.values())


def _find_column(source: DataSource, voting_columns: Collection[str]) -> str | None:
    named = [*voting_columns, *template_fields(source.prompt_template), *(name for _, name in source.columns if name)]
    used, there, is_choice = set(map(fold, top_level(named))), columns_of(source), has_choices(source)
    names = [*(KEY_COLUMNS if is_choice else ()), *FALLBACK_COLUMNS]
    if is_choice or first_column(there, ("input", "inputs")):
        names += TARGET_COLUMNS
    found = [name for one in names if one not in used and (name := first_column(there, [one]))]
    for name in found:
        rows = read_rows(first_rows_of(source), frozenset([name]))
        cells = (row.values.get(name) for row in islice(rows, SAMPLE_ROWS))
        values = {str(cell).strip().lower().removesuffix(".0") for cell in cells if not is_no_answer(cell)}
        # Preference flags and unnamed class numbers are not what a model writes, so they would give a wrong accuracy.
        codes = {"true", "false"} if fold(name) in ("label", "correct") else set()
        if fold(name) == "label" and not is_choice and not class_names(source, [name]):
            codes.update(map(str, range(-1, len(values) + 1)))
        if not values <= codes:
            return name
    return None
