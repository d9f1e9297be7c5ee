"""Names the columns of a data set whose text the model does not see."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cache
from typing import Any

from quorum.configs.schema import DataSource

from .answer_columns import reveals_answer
from .cells import decode_cell
from .columns import DATA_SOURCE_COLUMN, PICTURE_COLUMNS, SEPARATE_QUESTION_COLUMNS, Row, fold, lookup
from .questions import layout_template, read_whole_question, whole_question_columns
from .rows import first_rows_of, read_unchecked_rows, source_format

_TOOL_COLUMNS = ("tools", "functions")
# `ability` and `extra_info` belong to verl's data format.
_METADATA_COLUMNS = ("id", "uid", "uuid", "ability", "extra_info", DATA_SOURCE_COLUMN, *PICTURE_COLUMNS)
# The values under these keys, such as a turn's role, describe the content and need not appear in a prompt.
_LABEL_KEYS = ("role", "from", "label", "type")


def question_columns(source: DataSource, there: Sequence[str]) -> list[str]:
    """Return the columns that may hold part of the question but are not used to build the prompt.

    `there` lists all columns of the data set.
    """
    used = {fold(name.partition(".")[0]) for name in source.columns.model_dump(exclude_none=True).values()}
    unused = {fold(name): name for name in there if fold(name) not in used}
    return [unused[name] for names in SEPARATE_QUESTION_COLUMNS if names <= unused.keys() for name in sorted(names)]


def is_missing_from(prompt: str, column: str, value: Any) -> bool:
    """Return whether `value`, a row's entry in `column`, holds text that is missing from `prompt`.

    Differences in spacing are ignored. For a column of tool definitions, only the tools' names must appear.
    """
    texts = _texts(value, only_names=fold(column) in _TOOL_COLUMNS)
    return any(text not in prompt and "".join(text.split()) not in "".join(prompt.split()) for text in texts)


def _texts(value: Any, *, only_names: bool) -> Iterator[str]:
    value = decode_cell(value)
    if isinstance(value, Mapping):
        keys = ("function", "name") if only_names else [key for key in value if key not in _LABEL_KEYS]
        value = [value.get(key) for key in keys]
    if isinstance(value, (list, tuple)):
        for one in value:
            yield from _texts(one, only_names=only_names)
    elif value is not None and value == value:  # NaN is an empty cell
        yield str(value)


def unused_column_note(path: str, column: str, count: int) -> str:
    """Return a warning that the model does not see the content of `column` in `count` prompts of a data set."""
    fix = "If the model needs it, set prompt_template=TEXT with a template that names it."
    if fold(column) in _TOOL_COLUMNS:
        fix = f"To pass the tools to the chat template, set columns.tools={column}."
    return f"{path}: in {count:,} prompts, the model does not see the content of the column {column!r}. {fix}"


def withheld_column_note(row: Row, source: DataSource, withheld: Collection[str], shown: Collection[str]) -> str:
    """Return a note that the prompts omit the columns `withheld`, with a template that adds them to those `shown`."""
    alpaca = ["input"] if fold(source.columns.prompt) == "instruction" and "input" in row.values else []
    template = json.dumps(layout_template(row, source, [*withheld, *shown, *alpaca]), ensure_ascii=False)
    return (
        f"{source.path}: the model does not see {', '.join(map(repr, sorted(withheld)))}, because a column in "
        "voting.columns can give the answer away. If the model needs this content, add the following to each training "
        f"and evaluation source with this path: prompt_template: {template}"
    )


def other_column_notes(source: DataSource, known: Sequence[str]) -> list[str]:
    """Return a note that names the text columns whose content is missing from one of the first prompts.

    Answers, IDs, the columns that a setting names and the columns in `known` are not named.
    """
    if source_format(source) == "reasoning_gym":
        return []
    sample = first_rows_of(source)
    there = list(dict.fromkeys(name for row in read_unchecked_rows(sample, frozenset()) for name in row.columns))
    skipped = {*map(fold, known), *(fold(name) for _, name in source.columns if name), *_METADATA_COLUMNS}

    @cache
    def is_candidate(name: str) -> bool:
        is_known = fold(name) in skipped or fold(name).endswith("_id")
        return not is_known and not reveals_answer(name, source.columns.answer, there)

    missing: set[str] = set()
    wanted = whole_question_columns(source)
    others = set(map(fold, filter(is_candidate, there))) - set(map(fold, wanted))
    for row in read_unchecked_rows(sample, wanted | others):
        question = read_whole_question(row, source)
        prompt = "\n".join(turn.content for turn in question.asked.turns())
        included = {part for name in question.columns for part in name.split(".")}
        for name, value in _cells(row, source).items():
            if name not in missing and is_candidate(name) and fold(name).rpartition(".")[2] not in included:
                words = [text for text in _texts(value, only_names=False) if any(map(str.isalpha, text))]
                missing.update([name] if not isinstance(value, bool) and is_missing_from(prompt, name, words) else [])
    if not missing:
        return []
    spelling = {fold(name): name for name in there}
    names = ", ".join(repr(spelling.get(name, name)) for name in sorted(missing))
    return [
        f"{source.path}: the model does not see these text columns: {names}. If it needs one, set "
        "prompt_template=TEXT with a template that names it."
    ]


def _cells(row: Row, source: DataSource) -> dict[str, Any]:
    """Return a row's cells by name. A record that holds the prompt is replaced by its fields."""
    cells, parent = dict(row.values), source.columns.prompt.rpartition(".")[0]
    if isinstance(record := decode_cell(lookup(cells, parent)), Mapping):
        cells.pop(parent.partition(".")[0], None)
        cells |= {f"{parent}.{name}": value for name, value in record.items()}
    return cells
