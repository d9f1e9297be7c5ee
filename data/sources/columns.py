"""Finds values in the rows of a data set: the prompt, the row's ID and the data set's name.

This module never reads answers. `data.ground_truth.references` looks up the answer column separately.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import PurePath
from typing import Any, NamedTuple

from quorum.configs.schema import DataSource
from quorum.configs.sections import changed
from quorum.errors import DataError, join_names, nearest

from .conversation import RECORDS, ParsedPrompt, parsed, read_prompt

ANSWER_COLUMNS = (
    "answer",
    "reward_model.solution_hidden_during_training",
    "reward_model.ground_truth",
    "ground_truth",
    "expected_answer",
    "final_answer",
    "solution",
)
"""Names of the columns that may hold the ground-truth answer, tried in this order when `columns.answer` is unset.

- The `reward_model` columns come from verl's data format.
- The SRT authors' files keep the real answer in `solution_hidden_during_training` and a placeholder in `ground_truth`.
  The column with the real answer therefore comes first.
- `solution` holds a worked solution, from which the final answer is extracted.
"""
PROMPT_COLUMNS = ("prompt", "problem", "question", *RECORDS, "query", "instruction", "text")
"""Prompt columns, tried in this order when `columns.prompt` is unset."""
RARE_PROMPT_COLUMNS = ("question_stem", "ctx", "goal", "sentence", "input", "inputs")
"""Prompt columns that are tried after `PROMPT_COLUMNS`."""
PASSAGE_COLUMNS = ("context", "passage", "body", "article", "story", "paragraph", "premise", "table")
PICTURE_COLUMNS = frozenset(("images", "image", "videos", "video", "audio", "audios"))
_SYSTEM_COLUMNS = ("system_prompt", "system")
"""Names of the columns that may hold a row's system prompt.

The name `system` is ambiguous. That column is read only beside whole conversations and, in `questions.py`, beside an
`instruction`.
"""
_INPUT_COLUMN = "input"
"""Column that holds the input for an `instruction` column, as in Alpaca-style data."""
SEPARATE_QUESTION_COLUMNS = (
    *({one} for one in ("choices", "options", "history", "tools", "functions")),
    *({one} for one in PASSAGE_COLUMNS),
    {"a", "b", "c", "d"},
    {"opa", "opb"},
    {"option_a", "option_b"},
    {"option1", "option2"},
    {"choice1", "choice2"},
)
"""Sets of column names that suggest that the prompt column holds only part of the question.

For example, a data set may keep the answer choices or a reading passage in another column.
"""
DATA_SOURCE_COLUMN = "data_source"
"""Default name of the column that says which data set a row belongs to. verl uses the same name."""
MAX_LISTED_COLUMNS = 12
_MAX_NAME_CHARACTERS = 40


class Row(NamedTuple):
    """One row of a data set, restricted to the requested columns."""

    where: str
    """Location of the row for error messages, such as "train.jsonl line 3"."""
    key: str
    """Default ID of the row, based on its position in the data set. It is used if no ID column is configured."""
    values: Mapping[str, Any]
    columns: tuple[str, ...]
    """Names of all columns in the source, including unread ones. They are listed in error messages."""


MISSING: Any = object()
"""Sentinel for an absent column, as distinct from a null value in the data."""


def lookup(values: Mapping[str, Any], name: str) -> Any:
    """Return a column's value, or MISSING. A dotted name indexes nested records unless a column has that exact name."""
    if name in values:
        return values[name]
    value: Any = values
    for part in name.split("."):
        if isinstance(value, str):  # a record in a CSV cell
            value = parsed(value)
        if not isinstance(value, Mapping) or part not in value:
            return MISSING
        value = value[part]
    return value


@lru_cache(maxsize=4096)
def fold(name: str) -> str:
    """Normalize the case, spaces and hyphens of a column name, so that " Data Source" becomes "data_source"."""
    return "_".join(str(name).casefold().replace("-", " ").split())


def match_columns(columns: Iterable[str], wanted: frozenset[str] | None) -> dict[str, str]:
    """Match the `wanted` column names to a file's `columns`, and return {name in the file: wanted name}.

    If a name has no exact match, case, spaces and hyphens are ignored, so "data_source" finds "Data Source". Ambiguous
    matches are skipped. If `wanted` is None, all columns are returned.
    """
    if wanted is None:
        return {name: name for name in columns}
    columns = list(dict.fromkeys(columns))
    kept = {name: name for name in columns if name in wanted}
    folded = {fold(name): name for name in wanted - kept.keys()}
    matches = [name for name in columns if fold(name) in folded and name not in kept]
    same = [fold(name) for name in matches]
    return kept | {name: folded[fold(name)] for name in matches if same.count(fold(name)) == 1}


def top_level(names: Iterable[str]) -> frozenset[str]:
    """Return the columns to read for the given dotted names. For "a.b", these are "a" and "a.b" itself."""
    return frozenset(part for name in names for part in (name, name.partition(".")[0]))


@lru_cache(maxsize=256)
def _companion_columns(prompt_column: str) -> tuple[str, ...]:
    """Return the names of other columns that may hold part of the prompt, such as `system_prompt` or `input`."""
    instruction_input = (_INPUT_COLUMN,) if fold(prompt_column) == "instruction" else ()
    return (*instruction_input, *(_SYSTEM_COLUMNS if fold(prompt_column) in RECORDS else _SYSTEM_COLUMNS[:1]))


def prompt_columns(source: DataSource) -> frozenset[str]:
    """Return the names of the columns that must be read to build a data set's prompts.

    Raises:
        DataError: A setting such as `columns.prompt` names an answer column, which would leak answers into training.
    """
    answers = {fold(one) for one in (source.columns.answer, *ANSWER_COLUMNS) if one is not None}
    roles = source.columns.model_dump(exclude={"answer"}, exclude_none=True)
    for role, name in roles.items():
        if fold(name) in answers:
            raise DataError(
                f"{source.path}: columns.{role} names the answer column {name!r}, but answers must stay out of the "
                f"data that training sees. Set columns.{role}=COLUMN to use another column."
            )
    return top_level(
        [*roles.values(), DATA_SOURCE_COLUMN, *PICTURE_COLUMNS, *_companion_columns(source.columns.prompt)]
    )


def read_question(
    values: Mapping[str, Any],
    value: Any,
    prompt_column: str,
    where: str,
    *,
    is_continued: bool = False,
) -> ParsedPrompt:
    """Parse a row's prompt, and add the system prompt and the Alpaca-style `input` column if the row has them.

    Args:
        values: The whole row, by column name.
        value: The row's prompt or its paraphrase.
        prompt_column: Name of the prompt column. The `input` column is added only if this is `instruction`.
        where: Location of the row, for error messages.
        is_continued: Treat a final assistant turn as the start of the model's answer.

    Raises:
        DataError: `value` is not a valid prompt.
    """
    beside = {name: values.get(name) for name in _companion_columns(prompt_column)}
    instruction_input = beside.pop(_INPUT_COLUMN, None)
    if isinstance(value, str) and isinstance(instruction_input, str) and instruction_input.strip():
        value = f"{value}\n\n{instruction_input}"
    asked = read_prompt(value, where, is_record=fold(prompt_column) in RECORDS, is_continued=is_continued)
    return asked._replace(system=next((str(one) for one in beside.values() if one), ""))


def first_column(there: Sequence[str], names: Sequence[str]) -> str | None:
    """Return the first of the candidate `names` that a data set has, or None. `there` lists the data set's columns.

    Case, spaces and hyphens are ignored. The result has the data set's spelling.
    """
    known = {fold(name): name for name in reversed(there)}
    return next((known[one] for one in names if one in known), None)


def detect_prompt_column(source: DataSource, there: Sequence[str]) -> DataSource:
    """Return `source` with `columns.prompt` set to a likely prompt column, such as `question` or `problem`.

    `there` lists the data set's columns. The source is unchanged if it already configures a prompt column or has a
    column named `prompt`.
    """
    name = first_column(there, (*PROMPT_COLUMNS, *RARE_PROMPT_COLUMNS))
    if source.columns.prompt != "prompt" or name is None or fold(name) == "prompt":
        return source
    return changed(source, {"columns.prompt": name})


def require(row: Row, name: str, setting: str) -> Any:
    """Return a row's value in the column `name`. Raises DataError if the column is missing or the value is null.

    `setting` is the key under `columns` that names this column, such as "prompt". The error message mentions it.
    """
    value = lookup(row.values, name)
    if value is MISSING:
        raise DataError(
            f"{row.where}: no column {name!r}. Set columns.{setting} of this data set, for example "
            f"data.train.0.columns.{setting}=COLUMN; {describe(row.columns, name)}"
        )
    if value is None:
        raise DataError(
            f"{row.where}: column {name!r} (setting columns.{setting}) is empty. Fill in the value, or remove this row."
        )
    return value


def describe(columns: Sequence[str], name: str) -> str:
    """Return an error hint that lists the available columns and suggests the one closest to `name`."""
    near = nearest(name, columns, 0.5)
    return f"the available columns are {join_names(columns, MAX_LISTED_COLUMNS) or 'none'}" + (
        f"; did you mean {near!r}?" if near else missing_header_hint(columns)
    )


def missing_header_hint(columns: Sequence[str]) -> str:
    """Return a sentence to append to a list of columns if one of them looks like a question, and otherwise ""."""
    if not any(len(name) > _MAX_NAME_CHARACTERS or name.endswith(tuple("?？؟.。=")) for name in columns):
        return ""
    return ". The header seems to be missing, so add a first line with column names such as `prompt` and `answer`"


def row_key(row: Row, source: DataSource) -> str:
    """Return a row's ID within its data set: the value of the ID column if one is configured, else the position.

    Raises DataError if the ID is neither a string nor an integer.
    """
    if source.columns.id is None:
        return row.key
    value = require(row, source.columns.id, "id")
    if isinstance(value, bool) or not isinstance(value, (str, int)):
        raise DataError(
            f"{row.where}: the id column {source.columns.id!r} must be a string or an integer, got {value!r}. Correct "
            "this row, or set columns.id=COLUMN to use another column."
        )
    return str(value)


class NamedSource(DataSource):
    """A data source with an explicit name, used when two sources would get the same name from their file names."""

    distinct_name: str


def data_source_name(row: Row, source: DataSource) -> str:
    """Return the name of the data set that a row belongs to.

    The name comes from the row's `data_source` column, or from the file name if there is no such column. Raises
    DataError if the column's value is not a non-empty string.
    """
    configured = source.columns.data_source
    value = require(row, configured, "data_source") if configured else lookup(row.values, DATA_SOURCE_COLUMN)
    if value is MISSING or value is None:
        return source.distinct_name if isinstance(source, NamedSource) else path_name(source.path)
    if not isinstance(value, str) or not value:
        raise DataError(
            f"{row.where}: the name in the data source column must be a non-empty string, got {value!r}. Correct this "
            "row, or set columns.data_source=COLUMN to use another column."
        )
    return value


@lru_cache(maxsize=256)
def path_name(path: str) -> str:
    """Derive a data set name from a path.

    `dir/math.jsonl` gives "math", `openai/gsm8k:main` gives "gsm8k" and `reasoning_gym:chain_sum` gives "chain_sum".
    """
    if path.startswith("reasoning_gym:"):
        return path.partition(":")[2]
    name = PurePath(path.rstrip("/")).name.partition(":")[0]
    return name.partition(".")[0] or name
