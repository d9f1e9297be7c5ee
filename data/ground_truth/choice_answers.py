"""Converts ground truth that points to a choice into the label and the text that the model sees.

A cell such as 2 can be a label, a choice's text, or an index from 0 or from 1. One row cannot tell these apart, so the
reading that fits the most rows of the data set is used.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from quorum.configs.schema import DataSource
from quorum.errors import DataError
from quorum.text.choice_sets import join_labels, named_choices

from ..sources.cells import cell_text, decode_cell, squeeze
from ..sources.choices import LEADING_LABEL, SCORED_COLUMNS, Choices, choice_scores, find_choices
from ..sources.columns import detect_prompt_column, row_key
from ..sources.questions import part_cells, read_whole_question, whole_question_columns
from ..sources.rows import columns_of, first_rows_of, read_rows, source_format
from .answer_forms import accepted_answers

_LOG = logging.getLogger(__name__)
_WHOLE_NUMBER = re.compile(r"(-?\d{1,9})(?:\.0+)?(?:[eE]\+?0+)?")


class ChoiceRow(NamedTuple):
    """A multiple-choice question with its ground truth."""

    where: str
    cell: Any
    choices: Choices
    labels: tuple[str, ...]
    """The label under which the model sees each choice. Empty if it sees no labels."""


def has_choices(source: DataSource) -> bool:
    """Return whether any of a source's first rows has choices."""
    if source_format(source) == "reasoning_gym":
        return False
    return any(read_choices(first_rows_of(source)))


def read_choices(given: DataSource) -> Iterator[tuple[str, Choices, tuple[str, ...]]]:
    """Yield (row ID, choices, labels that the model sees) for each row that has choices."""
    source = detect_prompt_column(given, columns_of(given))
    for row in read_rows(source, whole_question_columns(source)):
        try:
            _, choices, labels, *_ = read_whole_question(row, source)
        except DataError:  # A table of completions or answers needs no prompts.
            choices = find_choices(part_cells(row, source))
            labels = choices.letters if choices and not choices.is_shuffled else ()
        if choices is not None:
            yield row_key(row, source), choices, labels


def whole_number(cell: Any) -> int | None:
    """Return the integer in a cell such as 2, "2" or 2.0, or None if it holds something else."""
    return int(found[1]) if (found := _WHOLE_NUMBER.fullmatch(str(cell).strip())) else None


def _by_label(row: ChoiceRow, item: Any) -> int | None:
    text = cell_text(item).strip()
    if (found := LEADING_LABEL.match(text)) and _by_text(row, text[found.end() :]) is not None:
        text = found[1]
    label = _plain(text).removeprefix("option ").strip("()[].: ").upper()
    letters = () if row.choices.is_shuffled else row.choices.letters
    # Quorum's own numbers for a long list say nothing about how the data set counts.
    shown = () if row.labels == row.choices.letters else row.labels
    columns = tuple(map(str.upper, row.choices.columns)) if letters and len(row.choices.columns) > 1 else ()
    known = (row.choices.keys, shown, letters if label.isalpha() else (), columns[: len(letters)])
    return next((labels.index(label) for labels in known if label in labels), None)


def _by_text(row: ChoiceRow, item: Any) -> int | None:
    if (text := cell_text(item).strip()) in row.choices.texts:  # Choices such as "Aa" and "aa" differ only in case.
        return row.choices.texts.index(text)
    texts = list(map(_plain, row.choices.texts))
    return next((texts.index(one) for one in map(_plain, (text, *accepted_answers(item))) if one in texts), None)


def _by_index(row: ChoiceRow, item: Any, first: int) -> int | None:
    number = whole_number(item)
    if number is None or row.choices.is_shuffled:
        return None
    return number - first if 0 <= number - first < len(row.choices.texts) else None


def _plain(text: str) -> str:
    return squeeze(text).rstrip(".") if (number := whole_number(text)) is None else str(number)


_LABEL, _TEXT, _FROM_0, _FROM_1 = "a choice's label", "a choice's text", "an index from 0", "an index from 1"
_READINGS: dict[str, Callable[[ChoiceRow, Any], int | None]] = {
    _LABEL: _by_label,
    _TEXT: _by_text,
    _FROM_0: partial(_by_index, first=0),
    _FROM_1: partial(_by_index, first=1),
}


def _select(row: ChoiceRow, reading: str) -> tuple[int, ...]:
    """Return the indices of the correct choices under one reading, or an empty tuple if the reading does not fit."""
    value = row.cell if row.cell in row.choices.texts else decode_cell(row.cell)
    if set(row.choices.columns) & set(SCORED_COLUMNS) and (scores := choice_scores(value)):
        value = [text for text, score in scores.items() if score == max(scores.values())]
    if reading == _LABEL and isinstance(value, str) and _by_label(row, value) is None:
        value = _several_labels(row, value) or value
    is_several = isinstance(value, list | tuple) and cell_text(value) not in row.choices.texts
    found = [_READINGS[reading](row, item) for item in (value if is_several else [value])]
    return () if None in found else tuple(index for index in found if index is not None)


def _several_labels(row: ChoiceRow, text: str) -> tuple[str, ...]:
    """Return the labels in a cell such as "AC" or "A, C", or none if it holds something else."""
    labels = row.choices.keys or row.labels or row.choices.letters
    return named_choices(text, dict(zip(labels, row.choices.texts, strict=True)))


def _preferred_readings(row: ChoiceRow) -> tuple[str, ...]:
    """Return the readings in the order in which they win a tie."""
    is_from_1 = row.choices.columns[:1] in (("option1",), ("answera",), ("mc_answer1",))
    indices = (_FROM_1, _FROM_0) if is_from_1 else (_FROM_0, _FROM_1)
    return (_LABEL, *indices, _TEXT) if isinstance(row.cell, int) else (_LABEL, _TEXT, *indices)


def choice_answers(rows: Mapping[str, ChoiceRow], class_names: Sequence[str] = ()) -> dict[str, tuple[str, ...]]:
    """Return the accepted answers of one data set's multiple-choice questions, under the keys of `rows`.

    A row with the index -1 gets no answers. Neither does a row whose ground truth matches no choice. If most rows match
    none, the choices may be unrelated to the answers, and such rows are omitted instead.
    `class_names` holds the names of the answer column's classes, if it is a `datasets.ClassLabel`.
    """
    if not rows:
        return {}
    first = next(iter(rows.values()))
    order = (_FROM_0,) if class_names else _preferred_readings(first)
    if set(class_names) == set(first.choices.texts) and not all(len(one) == 1 for one in class_names):
        names = dict(enumerate(class_names))
        rows, order = {key: row._replace(cell=names.get(row.cell, row.cell)) for key, row in rows.items()}, (_TEXT,)
    selected = {name: {key: found for key, row in rows.items() if (found := _select(row, name))} for name in order}
    best = max(order, key=lambda name: len(selected[name]))
    rivals = [name for name in order if len(selected[name]) == len(selected[best]) and selected[name] != selected[best]]
    if rivals and best != _LABEL:
        _LOG.warning(
            f"{first.where}: the ground truth is read as {best}, but it could also be {rivals[0]}. "
            "To remove the doubt, write the letters of the correct choices."
        )
    answers = {key: tuple[str, ...]() for key, row in rows.items() if whole_number(row.cell) == -1}
    is_trusted = 2 * len(selected[best]) > len(rows) - len(answers)  # A few small numbers fit an index by chance.
    for name in (_TEXT, _LABEL, *([best] if is_trusted else [])):  # A later reading replaces an earlier one.
        answers |= {key: _accepted(rows[key], found, name) for key, found in selected.get(name, {}).items()}
    unmatched = {key: row.where for key, row in rows.items() if key not in answers}
    if unmatched:
        effect = "the prompt is not scored" if is_trusted else "it is compared as it is"
        _LOG.warning(
            f"{next(iter(unmatched.values()))}: the ground truth matches none of the choices, so {effect}. "
            f"Write the letter of the correct choice. Rows affected: {len(unmatched)}."
        )
    return answers | dict.fromkeys(unmatched if is_trusted else (), ())


def _accepted(row: ChoiceRow, indices: Sequence[int], reading: str) -> tuple[str, ...]:
    """Return the labels and texts of the correct choices. The form that the model is likely to write comes first.

    Several choices form one answer, unless the data set scores each choice separately.
    """
    texts = [row.choices.texts[index] for index in indices]
    labels = row.labels or (row.choices.letters if reading == _LABEL else ())
    if len(set(texts)) > 1 and not set(row.choices.columns) & set(SCORED_COLUMNS):
        return (join_labels((labels or row.choices.texts)[index] for index in sorted(set(indices))),)
    if not labels:
        return tuple(texts)
    correct = [label for label, text in zip(labels, row.choices.texts, strict=True) if text in texts]
    # A text such as the blood type "A" would also accept the wrong choice with that label.
    starts = {text: found[1] if (found := LEADING_LABEL.match(text)) else text for text in texts}
    safe = [text for text, start in starts.items() if text and start.strip("$ ").upper() not in labels]
    return tuple(dict.fromkeys([*(labels[index] for index in indices), *correct, *safe]))
