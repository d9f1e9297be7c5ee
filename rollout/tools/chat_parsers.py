"""Reads tool calls in the formats of chat models, with the response parser of transformers.

Each parser returns no calls for a final answer, and raises an exception for a call that is malformed or unfinished.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from quorum.text.response_templates import BARE_JSON_CALL, FORMATS, parameter_schemas, parse_calls
from quorum.utils.strict_json import parse_json

Calls = list[tuple[Any, Any]]
"""The name and the arguments of each call."""
Parser = Callable[[str], Calls]

_JSON_IN_TAGS = {"open": "<tool_call>", "close": "</tool_call>", "content": "json", "repeats": True}
_NEXT_CALL = re.compile(r"\s*+[;,]?\s*+(?=\{)")
_BUILT_IN_CALL = re.compile(
    r"(?:\A|assistant|<\|channel\|>\w++) ?to=(?!functions\.)([\w.-]++)[^\n]{0,80}?<\|message\|>"
)
"""Matches a call of a tool that gpt-oss knows from its training, such as `python`."""


def candidate_parsers(tokenizer: Any, schemas: Sequence[Mapping[str, Any]]) -> Iterator[Parser]:
    """Yield a parser for each known format. The last one uses the tokenizer's own response template, if it has one."""
    for name in FORMATS:
        yield partial(_parse_format, name, parameter_schemas(schemas))
    yield partial(_parse_template, {"start_anchor": "assistant", "fields": {"tool_calls": _JSON_IN_TAGS}}, schemas)
    yield _parse_bare_json
    if template := getattr(tokenizer, "response_template", None):
        yield partial(_parse_template, template, schemas)


def _parse_format(name: str, parameters: Mapping[str, Mapping[str, Any]], text: str) -> Calls:
    if name == "gpt-oss" and (built_in := _BUILT_IN_CALL.search(text)):
        return [(built_in[1], {})]  # The model gets an error that says which tools or arguments exist.
    return parse_calls(text, name, parameters) if any(opener in text for opener in FORMATS[name].openers) else []


def _parse_template(template: dict[str, Any], schemas: Sequence[Any], text: str) -> Calls:
    from transformers.utils.chat_parsing import parse_response

    field = template["fields"]["tool_calls"]
    opening, closing = field.get("open"), field.get("close")
    if isinstance(opening, str) and isinstance(closing, str) and text.rfind(opening) > text.rfind(closing):
        raise ValueError("The last call is unfinished.")  # transformers would accept it.
    found = parse_response(text, template, prefix="", tools=list(schemas)).get("tool_calls") or []
    functions = [call.get("function", call) for call in (found if isinstance(found, list) else [found])]
    return [(function["name"], function.get("arguments", {})) for function in functions]


def _parse_bare_json(text: str) -> Calls:
    """Read the format of Llama 3, in which each call is a JSON object. Semicolons separate several calls."""
    calls: Calls = []
    start = BARE_JSON_CALL.search(text)
    while start is not None:
        end = json.JSONDecoder().raw_decode(text, start.end())[1]
        call = parse_json(text[start.end() : end])
        calls.append((call["name"], call["parameters"]))
        start = _NEXT_CALL.match(text, end)
    return calls
