"""Presents a completion with tool calls to reward functions in the forms that TRL uses."""

from __future__ import annotations

import ast
import json
import re
from typing import Any

from quorum.errors import DataError
from quorum.text.reasoning import ANALYSIS_CHANNEL, split_reasoning
from quorum.text.response_templates import BARE_JSON_CALL
from quorum.types import CallStatus, Completion, ToolResult

Message = dict[str, Any]

_CALLS = re.compile(
    r"<tool_call>.*?</tool_call>|<\|tool_call>.*?<tool_call\|>"
    # In the other formats, and in an unfinished call, the calls extend to the end of the turn.
    r"|(?:<[^<>\s]*tool.call|<function=|\[TOOL_CALLS\]|\bto=[\w.-]++[^\n]{0,80}?<\|message\|>"
    rf"|{BARE_JSON_CALL.pattern}).*",
    re.DOTALL,
)
_TURN_MARKUP = re.compile(r"<\|start\|>assistant|<\|channel\|>\w+|<\|\w+\|?>|<\w+\|>|</s>")
"""Matches the special tokens that end a turn, and the message headers of gpt-oss."""


def transcript_messages(completion: Completion) -> list[Message]:
    """Return a completion as chat messages: one for each of the model's turns, and one for each call's output.

    Raises:
        DataError: The stored value of a call is damaged.
    """
    messages: list[Message] = []
    for observation in completion.observations:
        turn = _assistant_message(observation.turn_text)
        turn["content"] = _TURN_MARKUP.sub("", _CALLS.sub("", turn["content"])).strip()
        turn["tool_calls"] = list(map(_tool_call, observation.results))
        messages.append(turn)
        messages += [{"role": "tool", "name": one.name, "content": _content(one)} for one in observation.results]
    return [*messages, _assistant_message(completion.text)]


def _assistant_message(text: str) -> Message:
    parts = split_reasoning(text)
    message = {"role": "assistant", "content": (parts.preamble + parts.reply).strip()}
    if reasoning := parts.reasoning.strip():
        message["reasoning_content"] = reasoning
        if ANALYSIS_CHANNEL in text:  # TRL uses this name for gpt-oss.
            message["thinking"] = reasoning
    return message


def _content(result: ToolResult) -> Any:
    """Return a call's result as a list or a string. A failure becomes the text of a dictionary with the key `error`."""
    if result.value is None:
        is_ok = result.status is CallStatus.OK
        return result.output if is_ok else str({"error": result.output.removeprefix("Error: ")})
    try:
        return ast.literal_eval(result.value)
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError) as error:
        raise DataError(
            f"The stored result of the tool {result.name!r} is not a Python literal: {result.value[:80]!r}. Restore "
            "the run's group files from a copy."
        ) from error


def _tool_call(result: ToolResult) -> dict[str, Any]:
    """Return a call's name and arguments. Arguments that are not a JSON object become an empty dictionary."""
    try:
        arguments = json.loads(result.arguments)
    except (ValueError, RecursionError):
        arguments = None
    function = {"name": result.name, "arguments": arguments if isinstance(arguments, dict) else {}}
    return {"type": "function", "function": function}


def encode_messages(messages: list[Message]) -> list[Message]:
    """Prepare messages for transport as JSON, which would otherwise turn the tuples in a tool's result into lists."""
    return [one | {"content": repr(one["content"])} if one["role"] == "tool" else one for one in messages]


def decode_messages(messages: list[Message]) -> list[Message]:
    """Undo `encode_messages`."""
    return [one | {"content": ast.literal_eval(one["content"])} if one["role"] == "tool" else one for one in messages]


def transcript_ids(completion: Completion) -> list[int]:
    """Return a completion's sampled tokens with the tools' output between them."""
    token_ids: list[int] = completion.token_ids.tolist()
    for observation in reversed(completion.observations):
        token_ids[observation.position : observation.position] = observation.token_ids.tolist()
    return token_ids
