"""Detects data sets that keep part of each question, such as the answer choices, outside the prompt column."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from quorum.configs.schema import DataSource

from .columns import SEPARATE_QUESTION_COLUMNS, fold
from .conversation import parsed

_TOOL_COLUMNS = ("tools", "functions")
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
    if isinstance(value, str) and (decoded := parsed(value)) is not None:
        value = decoded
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
    fix = "If the model needs it, add it to the prompt column."
    if fold(column) in _TOOL_COLUMNS:
        fix = f"To pass the tools to the chat template, set columns.tools={column} for this data source."
    return f"{path}: in {count:,} prompts, the model does not see the content of the column {column!r}. {fix}"
