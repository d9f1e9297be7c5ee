"""Converts the tool calls of rollout groups to and from the `observations` column of a group table.

The column is separate from `completions`, so that files from releases without tools still match the schema.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa

from quorum.errors import DataError
from quorum.types import CallStatus, Observation, RolloutGroup, ToolResult


def _column_type(*result_fields: str) -> pa.DataType:
    """Return the type of the column, which holds a list of observations for each completion."""
    result = pa.struct([(name, pa.string()) for name in result_fields])
    observation = pa.struct(
        [
            ("position", pa.int32()),
            ("token_ids", pa.list_(pa.field("element", pa.int32()))),
            ("turn_text", pa.string()),
            ("text", pa.string()),
            ("results", pa.list_(pa.field("element", result))),
        ]
    )
    return pa.list_(pa.field("element", pa.list_(pa.field("element", observation))))


OBSERVATIONS = pa.field("observations", _column_type("name", "arguments", "output", "status", "value"))
EARLIER_OBSERVATIONS = pa.field("observations", _column_type("name", "arguments", "output", "status"))
"""The column as the first release with tools wrote it."""


def with_current_observations(rows: Any) -> Any:
    """Return a table or record batch in which a column EARLIER_OBSERVATIONS has the current type."""
    if EARLIER_OBSERVATIONS not in rows.schema:
        return rows
    index = rows.schema.get_field_index(OBSERVATIONS.name)
    return rows.set_column(index, OBSERVATIONS, pa.array(rows.column(index).to_pylist(), OBSERVATIONS.type))


def stored_observations(group: RolloutGroup) -> list[list[tuple[Any, ...]]] | None:
    """Return each completion's observations in their stored form, or None if no tool was called."""
    if not any(completion.observations for completion in group.completions):
        return None
    return [list(map(_stored, completion.observations)) for completion in group.completions]


def _stored(observation: Observation) -> tuple[Any, ...]:
    results = [(one.name, one.arguments, one.output, one.status.value, one.value) for one in observation.results]
    return observation.position, observation.token_ids, observation.turn_text, observation.text, results


def read_observation(stored: Mapping[str, Any]) -> Observation:
    """Convert a stored observation back to an object.

    Raises:
        DataError: a call has a status that this release does not know.
    """
    if unknown := [one["status"] for one in stored["results"] if one["status"] not in set(CallStatus)]:
        raise DataError(
            f"A group file has a tool call with the unknown status {unknown[0]!r}. Read the run with the release of "
            "Quorum that wrote it."
        )
    results = tuple(ToolResult(**one | {"status": CallStatus(one["status"])}) for one in stored["results"])
    return Observation(**{**stored, "token_ids": np.array(stored["token_ids"], np.int32), "results": results})
