"""Describes a typed Python function to a model, as a JSON Schema."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from quorum.errors import ConfigError, one_line

from .execution import argument_validators


def describe_tool(function: Callable[..., Any], name: str) -> dict[str, Any]:
    """Return the definition of a tool for a chat template. Raise ConfigError if the function cannot be a tool."""
    from transformers.utils import get_json_schema

    if problem := _signature_problem(function, name):
        raise ConfigError(f"rollout.tools: the tool {name} {problem}")
    try:
        schema: dict[str, Any] = get_json_schema(function)
        argument_validators(function)
    except Exception as error:  # Evaluating a type hint can raise anything.
        raise ConfigError(
            f"rollout.tools: the tool {name} cannot be described to the model: {one_line(error).rstrip('.!')}. Give "
            "every parameter a JSON type such as str or list[int], and describe it under `Args:` in the docstring."
        ) from error
    schema["function"]["name"] = name
    return schema


def _signature_problem(function: Callable[..., Any], name: str) -> str:
    inner = inspect.unwrap(function)
    if not (inspect.isfunction(inner) or inspect.ismethod(inner)) or not name.isidentifier():
        return "is not a named Python function. Wrap it in a `def` with type hints and a docstring."
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        return "is a generator. Return the whole output instead of yielding it."
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            return f"has the parameter `{parameter}`, which a call cannot pass by name. Use only named parameters."
    return ""
