"""Describes tool-call formats to the response parser of transformers, and reads calls with that parser.

The parser accepts an unfinished call and skips text that it does not understand. A vote must not reward either, so each
template opens only at a complete call, and every call that a completion begins must be among the parsed ones.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Any, NamedTuple

from ..utils.strict_json import parse_json

CALL_TOKENS = (
    *("<|tool_call>", "<tool_call|>", '<|"|>', "<|channel>", "<channel|>"),  # Gemma 4
    *("<|constrain|>", "<|call|>"),  # gpt-oss
    *("[TOOL_CALLS]", "[CALL_ID]", "[ARGS]"),  # Mistral
)
"""The special tokens that are part of a tool call's syntax, apart from those that decoding always keeps."""
BARE_JSON_CALL = re.compile(r'<\|python_tag\|>\s*+|(?=\{\s*+"(?:name|type)"[^{}]*"parameters"\s*+:)')
"""Matches up to the JSON object of a call in the format of Llama 3."""

_NAME = r"(?P<name>[\w.-]++)"


class CallFormat(NamedTuple):
    """One way in which models write tool calls."""

    sign: re.Pattern[str]
    """Matches text that occurs only in this format."""
    openers: tuple[str, ...]
    """Strings that occur at most once in each call, at its start."""
    field: dict[str, Any]
    """The description of a call in a response template of transformers."""

    @property
    def is_untyped(self) -> bool:
        """Whether the format writes the number 7 and the string "7" alike."""
        return bool(self.field["content"] == "xml-inline")


def _tag_field(opening: str, argument: str, closing: str) -> dict[str, Any]:
    """Describe a call that has one tag per argument. The pattern `argument` has the groups `key` and `value`."""
    return {
        "open_pattern": rf"{opening}(?=(?>\s*+{argument})*+\s*+{closing})",
        "close": closing,
        "content": "xml-inline",
        "content_args": {"tag_pattern": argument, "merge_duplicates": True},
    }


FORMATS = {
    "Qwen3.5": CallFormat(
        re.compile(r"<function=[\w.-]++>\s*+<"),
        ("<function", "<tool_call>"),
        _tag_field(
            f"<function={_NAME}>",
            r"<parameter=(?P<key>[^<>]++)>\n?(?P<value>(?:(?!<parameter=|</function>)[\s\S])*?)\n?</parameter>",
            "</function>",
        ),
    ),
    "GLM-4.5": CallFormat(
        re.compile(r"<tool_call>\s*+[\w.-]++\s*+<(?:arg_key|/tool_call)>"),
        ("<tool_call>",),
        _tag_field(
            rf"<tool_call>\s*+{_NAME}",
            r"<arg_key>(?P<key>[^<>]++)</arg_key>\s*+"
            r"<arg_value>(?P<value>(?:(?!<arg_key>|</tool_call>)[\s\S])*?)</arg_value>",
            "</tool_call>",
        ),
    ),
    "gpt-oss": CallFormat(
        re.compile(r"to=functions\.[^{\n]{1,200}?<\|message\|>"),
        ("to=functions.",),
        {
            # The recipient may come before or after the channel. The closing token is absent if it ended generation.
            "open_pattern": rf"to=functions\.{_NAME}[^{{\n]{{0,80}}?<\|message\|>",
            "close": ["<|call|>", "<|end|>", "<|start|>"],
            "content": "text",
        },
    ),
    "Gemma 4": CallFormat(
        re.compile(r"(?:<\|tool_call>|(?<!\S))call:[\w.-]++\{(?=\w++:|<\|)|<\|tool_call>"),
        ("<|tool_call>",),
        {
            "open_pattern": rf"<\|tool_call>\s*+call:{_NAME}",
            "close": "<tool_call|>",
            "content": "json",
            "content_args": {"unquoted_keys": True, "string_delims": [['<|"|>'] * 2]},
        },
    ),
}
"""The formats, each under the name of one model family that uses it."""


def find_format(text: str) -> str | None:
    """Return the name of the format in `FORMATS` that occurs first in a text, or None if none does."""
    starts = {found.start(): name for name, form in FORMATS.items() if (found := form.sign.search(text))}
    return starts[min(starts)] if starts else None


@cache
def has_parser() -> bool:
    """Return whether transformers is installed in a version that has the response parser."""
    try:
        return tuple(map(int, version("transformers").split(".")[:2])) >= (5, 27)
    except PackageNotFoundError:
        return False


@cache
def load_templates() -> dict[str, Any]:
    """Import transformers, and return the compiled response template of each format."""
    from transformers.utils.chat_parsing.response_templates import load_response_template

    common = {"repeats": True, "transform": {"function": {"name": "{name}", "arguments": "{content}"}}}
    return {  # The anchor is required, but only used to search a prompt.
        name: load_response_template({"start_anchor": "assistant", "fields": {"calls": form.field | common}})
        for name, form in FORMATS.items()
    }


def parse_calls(text: str, format_name: str, tools: Mapping[str, Mapping[str, Any]]) -> list[tuple[str, Any]]:
    """Return the function name and the arguments of each call in a text.

    Args:
        text: A completion without its reasoning.
        format_name: A key of `FORMATS`.
        tools: The JSON Schema of each parameter, by tool name and parameter name.

    Raises:
        ValueError: The text has no call, or has one that is malformed or unfinished.
    """
    form, calls = FORMATS[format_name], _parse(text, format_name, {})
    if not calls or any(text.count(opener) > len(calls) for opener in form.openers):
        raise ValueError("The text has no tool call, or has one that cannot be read.")
    if form.is_untyped:
        if any(isinstance(value, list) for _, arguments in calls for value in arguments.values()):
            raise ValueError("A tool call must name each argument exactly once.")
        calls = [
            (name, {key: guess_type(value, tools.get(name, {}).get(key)) for key, value in arguments.items()})
            for name, arguments in (_parse(text, format_name, tools) if tools else calls)
        ]
    return [(name, parse_json(given if isinstance(given, str) else json.dumps(given))) for name, given in calls]


def _parse(text: str, format_name: str, tools: Mapping[str, Mapping[str, Any]]) -> list[tuple[str, Any]]:
    from transformers.utils.chat_parsing import parse_response

    definitions: list[Any] = [{"name": name, "parameters": {"properties": one}} for name, one in tools.items()]
    message = parse_response(text, load_templates()[format_name], prefix="", tools=definitions)
    return [(call["function"]["name"], call["function"]["arguments"]) for call in message.get("calls", ())]


def guess_type(value: Any, schema: Any) -> Any:
    """Parse an argument that is still text, unless its schema declares a string. Other values are returned as is."""
    return value if _allows_string(schema) else _decode(value)


def _allows_string(schema: Any) -> bool:
    if not isinstance(schema, Mapping):
        return False
    declared = schema.get("type")
    names = declared if isinstance(declared, list) else [declared]
    return (
        any(str(name).lower().startswith("str") for name in names)
        or (declared is None and any(isinstance(one, str) for one in schema.get("enum") or ()))
        or any(map(_allows_string, schema.get("anyOf") or schema.get("oneOf") or ()))
    )


def _decode(value: Any) -> Any:
    """Parse text that is JSON, or a Python constant or container. Any other value is returned unchanged."""
    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            return parse_json(value)
        if value.strip().startswith(("[", "{")) or value.strip() in ("True", "False", "None"):
            with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
                return parse_json(json.dumps(ast.literal_eval(value.strip())))
    return value


def parameter_schemas(tools: Any) -> dict[str, dict[str, Any]]:
    """Return the JSON Schema of each parameter, by tool name and parameter name.

    `tools` is a list of tool definitions or a single one. The list, each definition and its `parameters` may be JSON
    text. Anything else is left out.

    Example:
        >>> parameter_schemas('[{"name": "f", "parameters": {"properties": {"x": {"type": "string"}}}}]')
        {'f': {'x': {'type': 'string'}}}
    """
    decoded, found = _decode(tools), {}
    for item in map(_decode, decoded if isinstance(decoded, list | tuple) else [decoded]):
        function = _decode(item.get("function") or item) if isinstance(item, Mapping) else None
        if isinstance(function, Mapping) and isinstance(function.get("name"), str):
            schema = _decode(function.get("parameters") or function.get("input_schema"))
            properties = schema.get("properties", schema) if isinstance(schema, Mapping) else None
            found[function["name"]] = dict(properties) if isinstance(properties, Mapping) else {}
    return found
