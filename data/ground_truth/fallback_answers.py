"""Finds ground truth in columns with ambiguous names, such as `label`, if the data has no usual answer column."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import islice

from quorum.configs.schema import DataSource
from quorum.configs.sections import changed
from quorum.errors import DataError

from ..sources.columns import ANSWER_COLUMNS, first_column, fold, top_level
from ..sources.identity import resolved
from ..sources.rows import columns_of, read_rows
from .answer_forms import is_no_answer

FALLBACK_COLUMNS = ("answers", "label")
"""These names are not in `ANSWER_COLUMNS`, because a configuration may use such a column for another purpose."""
_ROWS_CHECKED = 1000


def with_fallback_answers(sources: Sequence[DataSource], voting_columns: Collection[str] = ()) -> list[DataSource]:
    """Set `columns.answer` of each source that has a column in `FALLBACK_COLUMNS` which no other setting uses.

    Nothing changes if any source has other ground truth, because further answers would change its run's results.
    """
    with suppress(DataError):  # The prompt loader reports unreadable data.
        if not any(map(_has_usual_answers, map(resolved, sources))):
            return [changed(one, {"columns.answer": _find_column(resolved(one), voting_columns)}) for one in sources]
    return list(sources)


def _has_usual_answers(source: DataSource) -> bool:
    is_configured = source.columns.answer or source.references
    return bool(is_configured or first_column(columns_of(source), sorted(top_level(ANSWER_COLUMNS))))


def _find_column(source: DataSource, voting_columns: Collection[str]) -> str | None:
    used = set(map(fold, top_level([*voting_columns, *source.columns.model_dump(exclude_none=True).values()])))
    name = first_column(columns_of(source), [one for one in FALLBACK_COLUMNS if one not in used])
    if name is None:
        return None
    cells = (row.values.get(name) for row in islice(read_rows(source, frozenset([name])), _ROWS_CHECKED))
    values = {str(cell).strip().lower().removesuffix(".0") for cell in cells if not is_no_answer(cell)}
    # Class numbers and preference flags are not what a model writes, so they would give a wrong accuracy.
    codes = {"true", "false", *map(str, range(-1, len(values) + 1))} if fold(name) == "label" else set()
    return None if values <= codes else name
