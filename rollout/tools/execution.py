"""Checks the arguments of one tool call and runs it. This code runs in a worker process that can be killed."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, get_type_hints

from pydantic import TypeAdapter, ValidationError

from quorum.configs.functions import resolve_function
from quorum.types import CallStatus

CUT_NOTE = "[output cut]"


def execute(address: str, arguments: str, max_characters: int) -> tuple[CallStatus, str]:
    """Call a tool with the arguments in a JSON object, and return the status and the text for the model."""
    function = resolve_function(address)
    try:
        values = _checked_arguments(function, json.loads(arguments))
    except (TypeError, ValueError) as error:
        return CallStatus.MALFORMED, limited(f"Error: {error}.", max_characters)
    try:
        result = function(**values)
        if inspect.isawaitable(result):
            result = _event_loop().run_until_complete(result)
        return CallStatus.OK, limited(_as_text(result), max_characters)
    except BaseException as error:  # noqa: BLE001 - a user's function can raise anything, including SystemExit
        return CallStatus.ERROR, limited(f"Error: {type(error).__name__}: {error}", max_characters)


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
    inspect.signature(function).bind(**given)
    values = {}
    for name, value in given.items():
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


@cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """Return this worker's event loop. It is never closed, because a tool may keep a client that is bound to it."""
    return asyncio.new_event_loop()
