"""Describes a typed Python function to a model, as a JSON Schema."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from quorum.errors import ConfigError, one_line

from .execution import argument_validators

_JSON_HINTS = (int, float, str, bool, NoneType, list, tuple, dict, Any, ...)
_ARGS_SECTION = re.compile(r"(?<=Args:\n).*?(?=Returns:|Raises:|\Z)", re.DOTALL)


def describe_tool(function: Callable[..., Any], name: str) -> dict[str, Any]:
    """Return the definition of a tool for a chat template. Raise ConfigError if the function cannot be a tool."""
    from transformers.utils import get_json_schema

    if problem := _signature_problem(function, name):
        raise ConfigError(f"rollout.tools: the tool {name} {problem}")
    try:
        schema: dict[str, Any] = get_json_schema(_with_json_hints(function))
        argument_validators(function)
    except Exception as error:  # Evaluating a type hint can raise anything.
        raise ConfigError(
            f"rollout.tools: the tool {name} cannot be described to the model: {one_line(error).rstrip('.!')}. Give "
            "every parameter a JSON type such as str or list[int], and describe it under `Args:` in the docstring."
        ) from error
    schema["function"]["name"] = name
    return schema


def _with_json_hints(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a stand-in for `function` whose type hints have `dict` in place of each class, such as a dataclass.

    transformers rejects such classes, although Quorum can build them from a call's JSON arguments.
    """

    def stand_in() -> None: ...

    stand_in.__name__, stand_in.__doc__ = function.__name__, _flatten_arguments(inspect.getdoc(function) or "")
    stand_in.__dict__["__signature__"] = inspect.signature(function)
    stand_in.__annotations__ = {name: _json_hint(hint) for name, hint in get_type_hints(function).items()}
    return stand_in


def _flatten_arguments(docstring: str) -> str:
    """Remove the indentation under `Args:`, so that any line such as `Example: 12` ends an argument's description.

    The definition is part of the prompts, and a stored run can resume only with the prompts that it had.
    """
    return _ARGS_SECTION.sub(lambda section: re.sub(r"(?m)^[ \t]+", "", section[0]), docstring)


def _json_hint(hint: Any) -> Any:
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is None:
        return hint if hint in _JSON_HINTS else dict
    if arguments and origin in (list, tuple, dict, Union, UnionType):
        generic: Any = Union if origin is UnionType else origin
        return generic[tuple(map(_json_hint, arguments))]
    return hint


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
