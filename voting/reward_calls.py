"""Calls a reward function with the arguments that TRL or verl would pass, and validates what it returns.

A TRL function has the parameter `completions` or `completion_ids`, and scores a whole group in one call. A verl
function has the parameter `solution_str`, and scores one completion per call. Either kind can be a coroutine function.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import reprlib
import threading
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache, partial
from numbers import Real
from typing import Any, TypedDict

import numpy as np

from quorum.configs.sections import merged
from quorum.errors import VotingError, one_line

Function = Callable[..., Any]
Values = list[float | None]

LABEL_PARAMETERS = ("solution", "ground_truth", "answer")
"""The parameter names under which a reward function receives the pseudo-label."""
TRL_PARAMETERS = ("prompts", "completions", "completion_ids", "log_extra", "log_metric", *LABEL_PARAMETERS)
VERL_PARAMETERS = ("data_source", "solution_str", "ground_truth", "extra_info")
_LARGEST_REWARD = float(np.finfo(np.float32).max)


class ScoringRequest(TypedDict):
    """The JSON data that a reward function needs to score completions of one prompt."""

    prompt: str | list[dict[str, str]]
    """The prompt as text or as chat messages. A TRL function receives the completions in the same form."""
    texts: list[str]
    token_ids: list[list[int]] | None
    """The tokens of each completion, or None if only the texts are known."""
    labels: Sequence[str | None]
    """The answer to compare each completion with, or None if the function uses no label."""
    data_source: str
    columns: dict[str, Any]
    options: dict[str, Any]
    """Further keyword arguments from the configuration."""
    seconds: float
    """The timeout for a call to an `async` reward function."""


def parameters_of(function: Function) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function, except those to which `functools.partial` has given a value.

    The mapping is empty if Python cannot determine the parameters.
    """
    try:
        parameters = inspect.signature(function).parameters
    except (TypeError, ValueError):
        return {}
    return {name: parameter for name, parameter in parameters.items() if name not in _bound_names(function)}


def _bound_names(function: Function) -> Collection[str]:
    return function.keywords if isinstance(function, partial) else ()


def _takes_any_keyword(function: Function) -> bool:
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters_of(function).values())


def label_read_from_kwargs(function: Function) -> str | None:
    """Guess whether a reward function reads the label from its `**kwargs`, and return the key that it uses, or None.

    The guess is based on finding a string such as "solution" in the function's code.
    """
    inner = inspect.unwrap(function.func if isinstance(function, partial) else function)
    code = getattr(inner if inspect.isroutine(inner) else type(inner).__call__, "__code__", None)
    constants = code.co_consts if code and _takes_any_keyword(function) else ()
    return next((name for name in LABEL_PARAMETERS if name in constants and name not in _bound_names(function)), None)


def _is_trl_style(function: Function) -> bool:
    return bool(parameters_of(function).keys() & {"completions", "completion_ids"})


def signature_problem(function: Function, columns: Collection[str], options: Collection[str]) -> str | None:
    """Explain why a reward function cannot be called, or return None if it can.

    `columns` holds the names of the data columns that are passed to voting. `options` holds the names of the extra
    keyword arguments that the configuration gives to this function.
    """
    parameters = parameters_of(function)
    if _is_trl_style(function):
        given = [*TRL_PARAMETERS, *(name.partition(".")[0] for name in columns)]
    elif "solution_str" in parameters:
        given = list(VERL_PARAMETERS)
    else:
        return (
            f"has the parameters ({', '.join(parameters)}), which match neither TRL's signature (completions, "
            "**kwargs) nor verl's (data_source, solution_str, ground_truth, extra_info). Rename its parameters. If it "
            "creates a reward function, call it in your own module and name the result."
        )
    for name, parameter in parameters.items():
        is_required = parameter.default is parameter.empty and not str(parameter).startswith("*")
        if is_required and name == "trainer_state" and name not in options:
            return (
                "requires TRL's argument 'trainer_state', which is not available because groups can be scored before "
                "their training step is known. Remove the parameter, or give it a default value."
            )
        if is_required and (name not in (*given, *options) or parameter.kind is parameter.POSITIONAL_ONLY):
            return (
                f"requires the argument {name!r}, but receives only these keyword arguments: {', '.join(given)}. Add "
                "the name to voting.columns if it is a data column, or give it a value in the term's `options`."
            )
    unknown = sorted(set(options) - {*parameters, *_bound_names(function)})
    if unknown and not _takes_any_keyword(function):
        return f"has no parameter {unknown[0]!r}. Remove that name from the term's `options`."
    return None


def checked_values(result: Any, count: int, who: str) -> Values:
    """Convert the result of a reward function to a list of `count` floats, in which None means "not applicable".

    Raises:
        VotingError: The result has another length, or contains something other than None and finite numbers. The
            message begins with `who`, which names the function.
    """
    values = _without_arrays(result)
    if not isinstance(values, (list, tuple)) or len(values) != count:
        got = f"{len(values)} values" if isinstance(values, (list, tuple)) else reprlib.repr(values)
        raise VotingError(f"{who} returned {got} for {count} completions. Return one number per completion.")
    numbers = list(map(_without_arrays, values))
    for index, value in enumerate(numbers):
        if value is not None and not (isinstance(value, Real) and abs(float(value)) <= _LARGEST_REWARD):
            wanted = 'a finite number. A verl function may put it under the key "score"'
            wanted = wanted if isinstance(value, Mapping) else "a finite number"
            raise VotingError(f"{who} returned {reprlib.repr(value)} for completion {index}. Return {wanted}.")
    return [None if value is None else float(value) for value in numbers]


def _without_arrays(value: Any) -> Any:
    """Convert a NumPy or PyTorch array or scalar to plain Python values, and return anything else unchanged."""
    return value.tolist() if hasattr(value, "tolist") else value


def score(target: Function, request: ScoringRequest, who: str) -> Values | str:
    """Call a reward function on the completions in `request`.

    Returns:
        One value per completion. If the call fails or its result is invalid, an error message that begins with `who`.
    """
    try:
        call = _call_trl if _is_trl_style(target) else _call_verl
        return checked_values(call(target, request), len(request["texts"]), who)
    except VotingError as error:
        return str(error)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a user's function can raise anything
        frames = traceback.extract_tb(error.__traceback__)
        source = getattr(inspect.getmodule(target), "__file__", None)
        place = ([frame for frame in frames if frame.filename == source] or frames)[-1]
        message = f"{who} raised {type(error).__name__}: {one_line(error)} ({place.filename}, line {place.lineno})."
        if isinstance(error, (TypeError, AttributeError)) and "completions" in parameters_of(target):
            is_text = isinstance(request["prompt"], str)
            given, other = ("strings", "chat") if is_text else ("lists of chat messages", "text")
            message += f" It received the completions as {given}. For the other form, set its `format` to {other}."
        return message


def _call_trl(function: Function, request: ScoringRequest) -> Any:
    prompt, texts = request["prompt"], request["texts"]
    arguments: dict[str, Any] = {name: [value] * len(texts) for name, value in _nested(request["columns"]).items()}
    if None not in request["labels"]:
        arguments |= {name: list(request["labels"]) for name in LABEL_PARAMETERS}
    elif labels := parameters_of(function).keys() & LABEL_PARAMETERS:
        arguments |= {name: [None] * len(texts) for name in labels}
    arguments |= {
        "prompts": [prompt] * len(texts),
        "completions": [
            text if isinstance(prompt, str) else [{"role": "assistant", "content": text}] for text in texts
        ],
        "completion_ids": request["token_ids"],
        "log_extra": _ignore,
        "log_metric": _ignore,
    }
    [result] = _awaited([function(**_accepted(function, arguments) | request["options"])], request["seconds"])
    return result


def _call_verl(function: Function, request: ScoringRequest) -> Any:
    columns = _nested(request["columns"])
    fields = columns.pop("extra_info") if isinstance(columns.get("extra_info"), dict) else {}
    results = []
    for text, label in zip(request["texts"], request["labels"], strict=True):
        arguments = dict(zip(VERL_PARAMETERS, (request["data_source"], text, label, columns | fields), strict=True))
        results.append(function(**_accepted(function, arguments) | request["options"]))
    awaited = _awaited(results, request["seconds"])
    return [result.get("score", result) if isinstance(result, Mapping) else result for result in awaited]


def _ignore(*arguments: Any, **keywords: Any) -> None:
    """Discard what a TRL function logs through `log_extra` or `log_metric`."""


def _accepted(function: Function, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments that `function` accepts, except those that `functools.partial` has already set."""
    names = arguments.keys() - _bound_names(function) if _takes_any_keyword(function) else parameters_of(function)
    return {name: value for name, value in arguments.items() if name in names}


def _nested(columns: Mapping[str, Any]) -> dict[str, Any]:
    """Turn dotted column names into nested dictionaries.

    Example:
        >>> _nested({"info.a": 1, "info.b": 2, "unit": "km"})
        {'info': {'a': 1, 'b': 2}, 'unit': 'km'}
    """
    tree: dict[str, Any] = {}
    for name, value in columns.items():
        for part in reversed(name.split(".")):
            value = {part: value}
        tree = merged(tree, value)
    return tree


def _awaited(results: list[Any], seconds: float) -> list[Any]:
    """Return the return values of a reward function's calls. If `results` holds coroutines, await them first.

    The coroutines run concurrently, with a timeout of `seconds`.
    """
    if not all(map(inspect.isawaitable, results)):
        return results

    async def gather() -> list[Any]:
        return await asyncio.wait_for(asyncio.gather(*results), seconds)

    return asyncio.run_coroutine_threadsafe(gather(), _event_loop(os.getpid())).result(timeout=seconds)


@cache
def _event_loop(pid: int) -> asyncio.AbstractEventLoop:
    """Return the event loop on which the process `pid` runs asynchronous reward functions.

    The loop is never closed, because a function may keep an HTTP client that is bound to it.
    """
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="reward-functions", daemon=True).start()
    return loop
