"""Fills a data source's `prompt_template` with the columns of a row."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from quorum.configs.schema import DataSource
from quorum.errors import DataError
from quorum.utils.trees import flattened

from .answer_columns import reveals_answer
from .cells import cell_text, decode_cell
from .choices import LIST_COLUMNS, Choices, parse_choices
from .columns import MISSING, Row, describe, fold
from .conversation import is_conversation, restore_backslashes

_FIELD = re.compile(r"\{\{(?P<literal>[^{}]*)\}\}|\{(?P<name>[^\W\d][\w .#/()?-]*)(?P<letters>:choices)?\}")
"""Matches `{column}`, `{column:choices}` or the escaped form `{{text}}`. Other braces are ordinary text."""


@lru_cache(maxsize=256)
def template_fields(template: str | None) -> tuple[str, ...]:
    r"""Return the columns that a template names.

    Example:
        >>> template_fields(r"{story.text} {Question} Use \boxed{} or \frac{{a}}{2}.")
        ('story.text', 'Question')
    """
    return tuple(found["name"] for found in _FIELD.finditer(template or "") if found["name"])


def check_template(source: DataSource, rows: Sequence[Row], *, has_choices: bool) -> None:
    """Raise DataError if a source's template names no column, or a column that none of the `rows` has."""
    names = template_fields(source.prompt_template)
    if not names:
        raise DataError(
            f"{source.path}: prompt_template is {source.prompt_template!r}, which names no column. Put each column's "
            "name in single braces, as in {question}."
        )
    if source.columns.paraphrase and fold(source.columns.prompt) not in map(fold, names):
        raise DataError(
            f"{source.path}: a paraphrase replaces the column {source.columns.prompt!r}, which prompt_template does "
            "not name. Set columns.prompt=COLUMN with the column that is paraphrased."
        )
    for name in names:
        if not (name == "choices" and has_choices) and all(_field(row, name) is MISSING for row in rows):
            raise DataError(
                f"{source.path}: prompt_template names the column {name!r}, which does not exist. Correct the name, "
                f"or write {{{{{name}}}}} for literal braces; {describe(rows[0].columns, name)}"
            )


def fill_template(
    row: Row, source: DataSource, question: str | None, choices: Choices | None
) -> tuple[str, Choices | None]:
    """Return a row's filled template and its choices.

    Args:
        question: The text of the prompt column, or None to treat that column like any other.
        choices: The choices that were found in a known layout. `{choices}` stands for them.

    Raises:
        DataError: The template names a column that can reveal the answer.
    """
    template = restore_backslashes(source.prompt_template or "")
    text, position = "", 0
    for found in _FIELD.finditer(template):
        name = found["name"]
        if name is None:
            value = f"{{{found['literal']}}}"
        else:
            _refuse_answer(name, row, source)
            cell = _field(row, name)
            if question is not None and fold(name) == fold(source.columns.prompt):
                value = question
            elif name == "choices" and cell is MISSING:
                value = choices.render() if choices else ""
            elif (found["letters"] or fold(name).split(".")[-1] in LIST_COLUMNS) and (own := parse_choices(cell)):
                choices, value = own, own.render()
            else:
                value = _text(cell, name, row, source)
        before, position = template[position : found.start()], found.end()
        text += before + value if value.strip() or before.strip() else ""  # An empty cell leaves no blank lines.
    return text + template[position:], choices


def _field(row: Row, name: str) -> Any:
    """Return the value of a dotted name, in which a number selects a list item. Return MISSING if there is none."""
    cells = {fold(key): value for key, value in row.values.items()}
    if fold(name) in cells:
        return row.values.get(name, cells[fold(name)])
    column, *parts = name.split(".")
    value = cells.get(fold(column), MISSING)
    for part in parts:
        if isinstance(value := decode_cell(value), list):
            # A turn of a chat may be the answer.
            value = {} if is_conversation(value) else {str(index): item for index, item in enumerate(value)}
        value = value.get(part, MISSING) if isinstance(value, Mapping) else MISSING
    return value


def _text(cell: Any, name: str, row: Row, source: DataSource) -> str:
    if is_conversation(value := decode_cell(cell)):
        raise DataError(
            f"{row.where}: prompt_template names the chat {name!r}, which can include the answer. Set "
            f"columns.prompt={name}, so that the template applies to the chat's last user turn."
        )
    for field, _ in flattened(value, name):
        _refuse_answer(field, row, source)
    return "" if cell is MISSING else cell_text(cell)


def _refuse_answer(name: str, row: Row, source: DataSource) -> None:
    if reveals_answer(name, source.columns.answer, row.columns):
        raise DataError(
            f"{source.path}: prompt_template includes {name!r}, which can reveal the answer. Name only the columns "
            "or fields of the question, and use {choices} for its choices. If this column is part of the question, "
            "rename it."
        )
