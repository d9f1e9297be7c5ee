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

RESULT = pa.struct([(name, pa.string()) for name in ("name", "arguments", "output", "status")])
OBSERVATION = pa.struct(
    [
        ("position", pa.int32()),
        ("token_ids", pa.list_(pa.field("element", pa.int32()))),
        ("turn_text", pa.string()),
        ("text", pa.string()),
        ("results", pa.list_(pa.field("element", RESULT))),
    ]
)


def stored_observations(group: RolloutGroup) -> list[list[tuple[Any, ...]]] | None:
    """Return each completion's observations as values of the type OBSERVATION, or None if no tool was called."""
    if not any(completion.observations for completion in group.completions):
        return None
    return [list(map(_stored, completion.observations)) for completion in group.completions]


def _stored(observation: Observation) -> tuple[Any, ...]:
    results = [(one.name, one.arguments, one.output, one.status.value) for one in observation.results]
    return observation.position, observation.token_ids, observation.turn_text, observation.text, results


def read_observation(stored: Mapping[str, Any]) -> Observation:
    """Convert a value of the type OBSERVATION back to an object.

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
