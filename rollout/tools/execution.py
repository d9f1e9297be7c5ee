"""Checks the arguments of one tool call and runs it. This code runs in a worker process that can be killed."""

from __future__ import annotations

import asyncio
import inspect
import json
import math
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from traceback import format_exception
from typing import Any, NamedTuple, get_type_hints

from pydantic import TypeAdapter, ValidationError

from quorum.configs.functions import resolve_function
from quorum.types import CallStatus

CUT_NOTE = "[output cut]"
MAX_VALUE_CHARACTERS = 100_000
"""The limit for a result that is stored for reward functions. A longer list loses its last items."""
_MAX_DEPTH = 16
_MAX_FRAMES = 20
_MAX_ENTRY_CHARACTERS = 1000


class Execution(NamedTuple):
    """The outcome of one call. `ToolResult` describes the first three fields."""

    status: CallStatus
    output: str
    value: str | None = None
    exception: str = ""
    """The class name of the exception that the tool raised, if any."""
    traceback: str = ""


def execute(address: str, arguments: str, max_characters: int) -> Execution:
    """Call a tool with the arguments in a JSON object, and return the outcome."""
    function = resolve_function(address)
    try:
        values = _checked_arguments(function, json.loads(arguments))
    except (TypeError, ValueError) as error:
        return Execution(CallStatus.MALFORMED, limited(f"Error: {error}.", max_characters))
    try:
        result = function(**values)
        if inspect.isawaitable(result):
            result = _event_loop().run_until_complete(result)
        output = limited(_as_text(result), max_characters)
        value = _as_literal(result)
        return Execution(CallStatus.OK, output, None if value == repr(output) else value)
    except BaseException as error:  # noqa: BLE001 - a user's function can raise anything, including SystemExit
        output = limited(f"Error: {type(error).__name__}: {error}", max_characters)
        return Execution(
            CallStatus.ERROR, output, _as_literal({"error": str(error)}), type(error).__name__, _traceback(error)
        )


def _traceback(error: BaseException) -> str:
    """Format the innermost frames of a tool's exception and of its causes. A long message is cut."""
    entries = format_exception(error, limit=-_MAX_FRAMES)
    return "\n".join(limited(entry.rstrip(), _MAX_ENTRY_CHARACTERS) for entry in entries)


def limited(text: str, max_characters: int) -> str:
    """Cut a text to at most `max_characters`, including the note that it was cut. A tiny limit leaves out the note."""
    if len(text) <= max_characters:
        return text
    note = CUT_NOTE if max_characters > len(CUT_NOTE) else ""
    return text[: max_characters - len(note)] + note


@cache
def argument_validators(function: Callable[..., Any]) -> dict[str, TypeAdapter[Any]]:
    """Return a validator for each parameter of a function, built from the parameter's type hint."""
    hints = get_type_hints(function, include_extras=True)
    return {name: TypeAdapter(hints[name]) for name in inspect.signature(function).parameters}


def _checked_arguments(function: Callable[..., Any], given: dict[str, Any]) -> dict[str, Any]:
    signature = inspect.signature(function)
    signature.bind(**given)
    values: dict[str, Any] = {}
    for name, value in given.items():
        if value is None and signature.parameters[name].default is None:  # As in `limit: int = None`.
            values[name] = None
            continue
        try:
            values[name] = argument_validators(function)[name].validate_python(value)
        except ValidationError as error:
            raise ValueError(f"the argument {name!r} is invalid: {error.errors()[0]['msg']}") from error
    return values


def _as_text(result: Any) -> str:
    if isinstance(result, dict | list | tuple):
        with suppress(TypeError, ValueError):
            return json.dumps(result, ensure_ascii=False, default=str)
    return str(result)


def _as_literal(result: Any) -> str:
    """Write a result as a Python literal. As in TRL, a list stays a list, and any other value becomes a string."""
    if not isinstance(result, list):
        return repr(limited(str(result), MAX_VALUE_CHARACTERS))
    items = []
    size = 0
    for item in result:
        literal = repr(_plain_data(item))
        size += len(literal) + len(", ")
        if size > MAX_VALUE_CHARACTERS:
            break
        items.append(literal)
    return f"[{', '.join(items)}]"


def _plain_data(value: Any, depth: int = 0) -> Any:
    """Replace every object that has no Python literal, such as a date, with its text."""
    if isinstance(value, dict) and depth < _MAX_DEPTH:
        return {_plain_data(key, depth + 1): _plain_data(item, depth + 1) for key, item in value.items()}
    if isinstance(value, list | tuple) and depth < _MAX_DEPTH:
        items = [_plain_data(item, depth + 1) for item in value]
        return items if isinstance(value, list) else tuple(items)
    if isinstance(value, float) and math.isfinite(value):
        return float(value)
    return value if value is None or type(value) in (bool, int, bytes) else str(value)


@cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """Return this worker's event loop. It is never closed, because a tool may keep a client that is bound to it."""
    return asyncio.new_event_loop()
