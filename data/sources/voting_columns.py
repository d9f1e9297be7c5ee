"""Reads the extra data columns that the setting `voting.columns` names, for example for reward functions.

Columns that can hold the ground-truth answer are rejected, so that answers cannot leak into training.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from quorum.configs.schema import DataSource, RunConfig
from quorum.errors import DataError

from .answer_columns import find_answer_field, overlaps_answer
from .columns import MISSING, Row, describe, detect_prompt_column, lookup, top_level
from .conversation import parsed
from .identity import resolved, row_ids, source_identities
from .rows import columns_of, read_rows


def columns_to_read(source: DataSource, names: Sequence[str]) -> frozenset[str]:
    """Return the columns to read from a data set to get the fields `names`. A name such as "a.b" needs column "a".

    Raises:
        DataError: A name selects the ground-truth answer or the prompt, whose chat messages can include the answer.
    """
    for name in names:
        if overlaps_answer(name, (source.columns.answer, source.columns.prompt)):
            raise DataError(
                f"{source.path}: voting.columns names the column {name!r}, which can hold the ground-truth answer. "
                "Answers must stay out of training, so remove this name. Reward functions receive the prompt and the "
                "pseudo-label in any case."
            )
    return top_level(names)


def encode_columns(row: Row, names: Sequence[str]) -> str | None:
    """Return a row's values in the columns `names` as JSON text, keyed by column. Return None if `names` is empty.

    A column that the row lacks has the value null. A value that JSON cannot represent, such as a date, becomes text.

    Raises:
        DataError: A value contains a record with a field such as `answer`.
    """
    values = {name: None if (value := lookup(row.values, name)) is MISSING else value for name in names}
    for name, value in values.items():
        if field := find_answer_field(parsed(value) if isinstance(value, str) else value):
            raise DataError(
                f"{row.where}: voting.columns names the column {name!r}, whose field {field!r} can hold the "
                "ground-truth answer. Answers must stay out of training. Name only the fields that you need, in the "
                f"form {name}.FIELD."
            )
    return json.dumps(values, default=str) if names else None


def require_columns(sources: Sequence[DataSource], names: Sequence[str], values: Iterable[Mapping[str, Any]]) -> None:
    """Raise DataError if any column in `names` is empty for all prompts, which suggests a misspelled name.

    `values` holds one {column: value} mapping per prompt. `sources` is used to list the available columns in the error.
    """
    empty = list(names)
    for one in values:
        if not (empty := [name for name in empty if one.get(name) is None]):
            return
    raise DataError(
        f"voting.columns names the column {empty[0]!r}, but no training prompt has a value for it. Correct the name; "
        f"{describe(columns_of(sources[0]), empty[0])}"
    )


def columns_by_prompt(config: RunConfig | None) -> dict[str, dict[str, Any]]:
    """Return {prompt ID: {column: value}} for the data columns that the setting `voting.columns` names.

    The result covers training and evaluation prompts, and is empty if the setting is empty. A run does not save these
    values with its completions, so commands that vote on saved completions call this function to reload them.
    """
    found: dict[str, dict[str, Any]] = {}
    if config is None or not (names := config.voting.columns):
        return found
    for sources in (config.data.train, config.evaluation.data):
        for given, identity in zip(map(resolved, sources), source_identities(sources), strict=True):
            source = detect_prompt_column(given, columns_of(given))
            wanted = columns_to_read(source, names) | top_level([source.columns.id] if source.columns.id else [])
            for row in read_rows(source, wanted):
                found |= dict.fromkeys(row_ids(row, source, identity), json.loads(encode_columns(row, names) or "{}"))
    return found
