"""Converts the tool calls of rollout groups to and from the columns `observations` and `tool_values`.

A released column must keep its type, so each of them is separate from the columns that existed before it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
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


def stored_values(group: RolloutGroup) -> list[str | None] | None:
    """Return `ToolResult.value` for each of a group's calls in order, or None if no call has a value."""
    observations = (observation for completion in group.completions for observation in completion.observations)
    values = [result.value for observation in observations for result in observation.results]
    return values if any(values) else None


def _stored(observation: Observation) -> tuple[Any, ...]:
    results = [(one.name, one.arguments, one.output, one.status.value) for one in observation.results]
    return observation.position, observation.token_ids, observation.turn_text, observation.text, results


def read_observation(stored: Mapping[str, Any], values: Iterator[str | None]) -> Observation:
    """Convert a value of the type OBSERVATION back to an object. Each call takes the next item of `values`.

    Raises:
        DataError: a call has a status that this release does not know.
    """
    if unknown := [one["status"] for one in stored["results"] if one["status"] not in set(CallStatus)]:
        raise DataError(
            f"A group file has a tool call with the unknown status {unknown[0]!r}. Read the run with the release of "
            "Quorum that wrote it."
        )
    results = tuple(
        ToolResult(**one | {"status": CallStatus(one["status"])}, value=next(values, None)) for one in stored["results"]
    )
    return Observation(**{**stored, "token_ids": np.array(stored["token_ids"], np.int32), "results": results})
