"""Reads tool definitions and tool calls from a data set, in the form that chat templates expect."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorum.errors import DataError
from quorum.types import Message

from .conversation import DetailedMessage, parsed

Tools = tuple[Mapping[str, Any], ...]
"""Tool definitions, each of the form {"type": "function", "function": {"name": ..., "parameters": ...}}."""


def read_tools(value: Any, where: str) -> Tools:
    """Parse the tool definitions in one cell of a data set. An empty cell gives no tools.

    Args:
        value: A list of definitions or a single one. The list, each definition and its `parameters` may be JSON text.
        where: Location of the row, for error messages.

    Raises:
        DataError: The cell holds something other than tool definitions with names.
    """
    if (
        value is None or value != value or (isinstance(value, str) and value.strip() in ("", "null"))
    ):  # NaN is empty too
        return ()
    decoded = _decode(value)
    tools = []
    for item in map(_decode, decoded if isinstance(decoded, list) else [decoded]):
        function = _decode(item.get("function", item)) if isinstance(item, dict) else None
        if not isinstance(function, dict) or not isinstance(function.get("name"), str):
            raise DataError(
                f"{where}: the column named by columns.tools must hold a list of tool definitions, each with a name, "
                f'as in [{{"name": "add", "parameters": {{...}}}}]. Got {item!r:.80}. Correct or remove this row.'
            )
        function = {key: _decode(one) if key == "parameters" else one for key, one in function.items() if key != "type"}
        tools.append({"type": "function", "function": function})
    return tuple(tools)


def as_turn(message: Message) -> dict[str, Any]:
    """Return a chat turn with all its fields, and with the arguments of its tool calls decoded from JSON text."""
    given = message.fields if isinstance(message, DetailedMessage) else {}
    fields = {name: _decode(value) if name == "tool_calls" else value for name, value in given.items()}
    for call in fields["tool_calls"] if isinstance(fields.get("tool_calls"), list) else ():
        function = call.get("function", call) if isinstance(call, dict) else None
        if isinstance(function, dict) and "arguments" in function:
            function["arguments"] = _decode(function["arguments"])
    return {"role": message.role, "content": message.content} | fields


def _decode(value: Any) -> Any:
    """Parse `value` if it is a list or dict stored as text. If it is not text, return a copy without null fields.

    Parquet gives all records of a column the same fields, and fills the missing ones with null. Those nulls would
    otherwise appear in the prompt, for example as parameters that belong to another tool.
    """
    if not isinstance(value, str):
        return without_nulls(value)
    decoded = parsed(value)
    return value if decoded is None else decoded


def without_nulls(value: Any) -> Any:
    """Remove null fields from nested records. Parquet adds a null for every field that only other rows have."""
    if isinstance(value, Mapping):
        return {key: without_nulls(one) for key, one in value.items() if one is not None}
    return [without_nulls(one) for one in value] if isinstance(value, (list, tuple)) else value
