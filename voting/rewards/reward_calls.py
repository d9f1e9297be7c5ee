"""Calls a reward function with the arguments that TRL or verl would pass, and validates what it returns.

A TRL function has the parameter `completions` or `completion_ids`, and scores a whole group in one call. A verl
function has the parameter `solution_str`, and scores one completion per call. verl's batch functions have the parameter
`solution_strs`, and score a whole group. Each kind can be a coroutine function.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import reprlib
import threading
import traceback
from collections.abc import Mapping, Sequence
from functools import cache, partial
from numbers import Real
from typing import Any, NotRequired, TypedDict

import numpy as np

from quorum.configs.reward_sections import LABEL_PARAMETERS
from quorum.configs.sections import merged
from quorum.errors import VotingError, one_line

from .reward_signatures import (
    NO_TRAINER_STATE,
    TRL,
    VERL,
    VERL_BATCH,
    accepted,
    convention_of,
    missing_input_advice,
    parameters_of,
)
from .reward_signatures import Function as Function
from .transcripts import decode_messages

Values = list[float | None]

LABEL_ADVICE = (
    'If it expects the label in another form, set its `label_template`: for example, "${label}$" for LaTeX, '
    '"{label:json}" for a number or {target: ["{label}"]} for a dictionary.'
)
MAX_EXTRAS = 32
"""The most values besides the score that are logged from one function's results for one group."""
_LABEL_CHARACTERS = 200
_LARGEST_REWARD = float(np.finfo(np.float32).max)


class ScoringRequest(TypedDict):
    """The JSON data that a reward function needs to score completions of one prompt."""

    prompt: str | list[dict[str, str]]
    """The prompt as text or as chat messages. A TRL function receives the completions in the same form."""
    texts: list[str]
    """The text of each completion, including any tool calls and their output."""
    messages: NotRequired[list[list[dict[str, Any]]]]
    """Each completion as encoded chat messages. Present only if the prompt is a chat and the run has tools."""
    token_ids: list[list[int]] | None
    """The tokens of each completion, or None if only the texts are known."""
    labels: Sequence[Any]
    """The answer to compare each completion with, or None if the function uses no label."""
    label_names: Sequence[str]
    """The arguments that receive the label, besides those of the function's calling convention."""
    data_source: str
    columns: dict[str, Any]
    options: dict[str, Any]
    """Further keyword arguments from the configuration."""
    seconds: float
    """The timeout for a call to an `async` reward function."""


class ScoringResult(TypedDict, total=False):
    """The JSON data that results from scoring completions of one prompt. It has either `values` or `error`."""

    values: Values
    extras: dict[str, Values]
    """Further numbers that the function reports for logging, by name."""
    error: str
    has_advice: bool
    """Whether `error` names a likely mistake, which a retry would not correct."""
    output: str
    """What the function printed in its worker process."""


def is_extra(name: str) -> bool:
    """Return whether stored values are only for logging. Their name then has the form `TERM/KEY`."""
    return "/" in name


def format_label(label: Any) -> str:
    """Format the label that a function received for a message, so that its type is visible."""
    text = f"'{label}'" if isinstance(label, str) and label.isprintable() else repr(label)
    return text if len(text) <= _LABEL_CHARACTERS else f"{text[:_LABEL_CHARACTERS]}..."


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
        if value is not None and not _is_finite(value):
            wanted = 'a finite number. A verl function may put it under the key "score"'
            wanted = wanted if isinstance(value, Mapping) else "a finite number"
            raise VotingError(f"{who} returned {reprlib.repr(value)} for completion {index}. Return {wanted}.")
    return [None if value is None else float(value) for value in numbers]


def _is_finite(value: Any) -> bool:
    return isinstance(value, Real) and bool(value <= _LARGEST_REWARD and not value < -_LARGEST_REWARD)


def _without_arrays(value: Any) -> Any:
    """Convert a NumPy or PyTorch array or scalar to plain Python values, and return anything else unchanged."""
    return value.tolist() if hasattr(value, "tolist") else value


def score(function: Function, request: ScoringRequest, who: str) -> ScoringResult:
    """Call a reward function on the completions in `request`. An error message in the result begins with `who`."""
    try:
        call = _call_trl if convention_of(function) == TRL else _call_verl
        scores, records = call(function, request)
        return {"values": checked_values(scores, len(request["texts"]), who), "extras": _numeric_fields(records)}
    except VotingError as error:
        return {"error": str(error)}
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a user's function can raise anything
        frames = traceback.extract_tb(error.__traceback__)
        source = getattr(inspect.getmodule(function), "__file__", None)
        place = ([frame for frame in frames if frame.filename == source] or frames)[-1]
        message = f"{who} raised {type(error).__name__}: {one_line(error)} ({place.filename}, line {place.lineno})."
        advice = _advice(error, function, request)
        return {"error": " ".join([message, *advice]), "has_advice": bool(advice)}


def _advice(error: BaseException, function: Function, request: ScoringRequest) -> list[str]:
    """Describe the arguments that may have caused an exception, and how to change them."""
    advice, label, source = [], request["labels"][0], request["data_source"]
    key = error.args[0] if isinstance(error, KeyError) and error.args else None
    if key == "trainer_state":
        return [f"It reads {NO_TRAINER_STATE}"]
    if convention_of(function) != TRL and (key == source or re.search("data.source", str(error), re.IGNORECASE)):
        return [f"It received the data source {source!r}. To pass another name, give the prompts a column data_source."]
    if isinstance(key, str) and key != label:
        advice.append(missing_input_advice(function, key))
    if label is not None and isinstance(error, (TypeError, AttributeError, ValueError, LookupError, AssertionError)):
        if not advice or not isinstance(label, str):
            advice.append(f"It received the label {format_label(label)}. {LABEL_ADVICE}")
    if isinstance(error, (TypeError, AttributeError)) and "completions" in parameters_of(function):
        is_text = isinstance(request["prompt"], str)
        given, other = ("strings", "chat") if is_text else ("lists of chat messages", "text")
        advice.append(f"It received the completions as {given}. For the other form, set its `format` to {other}.")
    return advice


def _call_trl(function: Function, request: ScoringRequest) -> tuple[Any, list[dict[Any, Any]]]:
    """Return the function's result, and the values that it logged for each completion."""
    prompt, texts = request["prompt"], request["texts"]
    arguments: dict[str, Any] = {name: [value] * len(texts) for name, value in _nested(request["columns"]).items()}
    names = {*LABEL_PARAMETERS, *request["label_names"]}
    if None in request["labels"]:
        names &= parameters_of(function).keys()
    logged: dict[str, Any] = {}
    single_turns = [text if isinstance(prompt, str) else [{"role": "assistant", "content": text}] for text in texts]
    arguments |= {name: list(request["labels"]) for name in sorted(names)} | {
        "prompts": [prompt] * len(texts),
        "completions": list(map(decode_messages, request["messages"])) if "messages" in request else single_turns,
        "completion_ids": request["token_ids"],
        "log_extra": _ignore,
        "log_metric": partial(_log_metric, logged),
    }
    [result] = _awaited([function(**accepted(function, arguments) | request["options"])], request["seconds"])
    return result, [logged] * len(texts)


def _ignore(*arguments: Any, **keywords: Any) -> None:
    """Discard the text columns that a TRL function logs through `log_extra`."""


def _log_metric(logged: dict[str, Any], name: str = "", value: Any = None, *others: Any, **keywords: Any) -> None:
    logged[str(name)] = value


def _call_verl(function: Function, request: ScoringRequest) -> tuple[Any, list[dict[Any, Any]]]:
    """Return the function's scores, and the other entries of its result for each completion."""
    columns, convention = _nested(request["columns"]), convention_of(function)
    fields = columns.pop("extra_info") if isinstance(columns.get("extra_info"), dict) else {}
    pairs = zip(request["texts"], request["labels"], strict=True)
    rows: list[Sequence[Any]] = [(request["data_source"], text, label, columns | fields) for text, label in pairs]
    if convention == VERL_BATCH:
        rows = [[list(column) for column in zip(*rows, strict=True)]]
    calls = [dict.fromkeys(request["label_names"], row[2]) | dict(zip(convention, row, strict=True)) for row in rows]
    replies = _awaited([function(**accepted(function, one) | request["options"]) for one in calls], request["seconds"])
    results = replies if convention == VERL else _without_arrays(replies[0])
    if not isinstance(results, (list, tuple)):
        return results, []
    records = [dict(result) if isinstance(result, Mapping) else {} for result in results]
    return [record.pop("score", result) for record, result in zip(records, results, strict=True)], records


def _numeric_fields(records: Sequence[Mapping[Any, Any]]) -> dict[str, Values]:
    """Collect the finite numbers of one record per completion, under keys that every experiment tracker accepts."""
    found: dict[str, Values] = {}
    for index, record in enumerate(records):
        for key, value in record.items():
            name, number = re.sub(r"[^A-Za-z0-9_]", "_", str(key)), _without_arrays(value)
            if _is_finite(number) and (name in found or len(found) < MAX_EXTRAS):
                found.setdefault(name, [None] * len(records))[index] = float(number)
    return found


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
