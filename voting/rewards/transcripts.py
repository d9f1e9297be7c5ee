"""Presents a completion with tool calls to reward functions in the forms that TRL uses."""

from __future__ import annotations

import json
from typing import Any

from quorum.types import Completion, ToolResult


def transcript_messages(completion: Completion) -> list[dict[str, Any]]:
    """Return a completion as chat messages: one for each of the model's turns, and one for each call's output."""
    messages: list[dict[str, Any]] = []
    for observation in completion.observations:
        calls = [{"type": "function", "function": _function(one)} for one in observation.results]
        messages.append({"role": "assistant", "content": observation.turn_text, "tool_calls": calls})
        messages += [{"role": "tool", "name": one.name, "content": one.output} for one in observation.results]
    return [*messages, {"role": "assistant", "content": completion.text}]


def _function(result: ToolResult) -> dict[str, Any]:
    """Return a call's name and arguments. Arguments that are not a JSON object become an empty dictionary."""
    try:
        arguments = json.loads(result.arguments)
    except (ValueError, RecursionError):
        arguments = None
    return {"name": result.name, "arguments": arguments if isinstance(arguments, dict) else {}}


def transcript_ids(completion: Completion) -> list[int]:
    """Return a completion's sampled tokens with the tools' output between them."""
    token_ids: list[int] = completion.token_ids.tolist()
    for observation in reversed(completion.observations):
        token_ids[observation.position : observation.position] = observation.token_ids.tolist()
    return token_ids
