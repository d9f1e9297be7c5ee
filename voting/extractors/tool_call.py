"""The `tool_call` extractor, which reads all function calls in a completion as one answer.

The formats in `response_templates.py` go to the response parser of transformers, if that is installed. All other calls
are recognized by their own syntax, because a text may lack markers such as `<|python_tag|>`. Nothing is executed.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from quorum.registry import Options
from quorum.text.literals import JsonConstants
from quorum.text.response_templates import (
    FORMATS,
    find_format,
    has_parser,
    load_templates,
    parameter_schemas,
    parse_calls,
)
from quorum.types import Declarations
from quorum.utils.strict_json import parse_json

from ..ineligible import NOTHING
from .json_record import MAX_CHARACTERS, RECORD_START, bracket_end, canonical_json
from .repetition import without_loop
from .reply import around_reasoning, current_parts
from .structure import TOOL_MARKUP

Call = dict[str, Any]
"""One function call, as `{"name": ..., "arguments": {...}}`."""

_START = re.compile(
    r"<function=(?P<tagged>[\w.-]++)>\s*+"
    r"|(?<![\w`-])(?P<prefixed>(?<=\[TOOL_CALLS\])[A-Za-z_][\w.-]*+|[A-Za-z_][\w-]*+)"
    r"(?:\[CALL_ID\]\w++)?(?:\[ARGS\])?(?=\{)"
    r"|(?P<python_list>\[)\s*+[A-Za-z_][\w.]*+\("
    r"|(?:(?:^|(?<=:))[ \t]*+`{0,3}|(?<=[>;,])[ \t]*+)(?P<python>[A-Za-z_][\w.]*+)(?=\()"
    rf"|{RECORD_START}",
    re.MULTILINE,
)
_PARAMETER = re.compile(r"<parameter=([^<>]++)>(.*?)</parameter>\s*+", re.DOTALL)
_PYTHON_CALL = re.compile(r"\w\(\s*+(?:\w++\s*+=|\))")
_PYTHON_CALL_END = re.compile(r"[ \t`.]*+(?:[;,<#\r\n]|\Z)")
_OPENING_MARKERS = ("[TOOL_CALLS]", "<function")
_ATTEMPTED_CALL = re.compile(
    r"""\w\(\s*+(?:\w++\s*+=|["'{])|\[\s*+[A-Za-z_][\w.]*+\(|^[ \t`]*+[A-Za-z_][\w.]*+\([^()\n]*+\)?[ \t`.;]*+$"""
    r"""|\{\s*+(?!"tool_calls"\s*+:\s*+\[\s*+\])(?:["']|\w++\s*+:|\Z)"""
    rf"|</tool_call>|<function|{TOOL_MARKUP.pattern}",
    re.MULTILINE,
)
"""Matches the start of a Python-style call, of a JSON object or of a call's markup, even if the call cannot be read.

It does not match mathematics in a reply, such as `f(x) = 2x` or a LaTeX fraction.
"""
_SHORTEST_CALL = canonical_json({"name": "f", "arguments": {}})
_MAX_CALLS = MAX_CHARACTERS // len(_SHORTEST_CALL)
"""An answer with more calls than this always exceeds `MAX_CHARACTERS`."""


class ToolCallOptions(Options):
    """Options of the `tool_call` extractor."""

    ordered: bool = False
    """Whether the same calls in a different order count as a different answer."""
    tools: str | list[dict[str, Any]] = "tools"
    """The tool definitions, which give the types of the arguments, or the name of a column in `voting.columns` that
    holds them. Without either, the definitions in the data source's `columns.tools` apply.
    """

    def for_prompt(self, columns: Mapping[str, Any], declared: Declarations) -> ToolCallOptions:
        """Return these options with the tool definitions of one prompt, given its data columns and declarations."""
        if not isinstance(self.tools, str):
            return self
        schemas = parameter_schemas(columns.get(self.tools)) or declared.tools
        tools = [{"name": name, "parameters": {"properties": one}} for name, one in schemas.items()]
        return self.model_copy(update={"tools": tools})


def tool_call_preload(options: ToolCallOptions) -> tuple[str, ...]:
    """Return the setup that worker processes need."""
    return (f"{load_templates.__module__}:{load_templates.__name__}",) if has_parser() else ()


def tool_call_advice(texts: Sequence[str], options: ToolCallOptions) -> str | None:
    """Return a warning if the completions need a package or tool definitions that are missing."""
    name = next(filter(None, map(find_format, texts)), None)
    if name and not has_parser():
        return (
            f"The completions call tools in the format of {name}, which needs the response parser of transformers. "
            "Run pip install 'transformers>=5.27'."
        )
    if name and FORMATS[name].is_untyped and not parameter_schemas(options.tools):
        return (
            f"The tool-call format of {name} writes strings and numbers alike, and a prompt has no tool definitions, "
            "so the vote guesses the types. Name their column in the data source's columns.tools, or list the "
            "definitions in voting.extractor.options.tools."
        )
    return None


@around_reasoning
def extract_tool_call(text: str, options: ToolCallOptions | None = None) -> str | None:
    """Extract all function calls from a completion, and return them as a canonical JSON list.

    If the completion has `<tool_call>` tags, the text outside them is ignored. An argument that repeats its
    declared default is left out.

    Returns:
        The calls, or None if there is no call or if any call is malformed or unfinished.

    Example:
        >>> extract_tool_call('<tool_call>{"name": "weather", "arguments": {"city": "Rome"}}</tool_call>')
        '[{"arguments":{"city":"Rome"},"name":"weather"}]'
        >>> extract_tool_call("[weather(city='Rome')]")
        '[{"arguments":{"city":"Rome"},"name":"weather"}]'
    """
    calls: list[str] = []
    size = 0
    try:
        schemas = parameter_schemas(options.tools) if options else {}
        for call in _all_calls(_reply(text), schemas):
            calls.append(canonical_json(_without_defaults(call, schemas.get(call["name"], {}))))
            size += len(calls[-1])
            if size > MAX_CHARACTERS:
                return None
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):  # Python's parser raises all of these.
        return None
    return f"[{','.join(calls if options and options.ordered else sorted(calls))}]"


def read_declined_call(text: str, options: ToolCallOptions | None = None) -> str | None:
    """Return `NOTHING` if a completion replies without trying to call a tool, and None otherwise.

    A blank reply, a loop, an unfinished reasoning block and a malformed call all give None.

    Example:
        >>> [read_declined_call(text) for text in ("No tool can do that.", "[]", "weather(city=", " ")]
        ['', '', None, None]
    """
    reply = _reply(text)
    has_content = "[]" in reply or any(map(str.isalnum, reply))
    return NOTHING if has_content and not _ATTEMPTED_CALL.search(reply) and without_loop(reply) is None else None


def _reply(text: str) -> str:
    """Return a completion without its reasoning."""
    parts = current_parts(text)
    return parts.reply and parts.preamble + parts.reply


def _without_defaults(call: Call, parameters: Mapping[str, Any]) -> Call:
    """Remove the arguments that only repeat the default in their parameter's schema."""
    declared = {name: one for name, one in parameters.items() if isinstance(one, Mapping) and "default" in one}
    defaults = {name: canonical_json(parse_json(json.dumps(one["default"]))) for name, one in declared.items()}
    given = call["arguments"].items()
    kept = {name: value for name, value in given if name not in defaults or canonical_json(value) != defaults[name]}
    return call | {"arguments": kept}


def _all_calls(reply: str, schemas: Mapping[str, Mapping[str, Any]]) -> Iterator[Call]:
    """Yield each tool call in a reply, using the parser for its format."""
    if (name := find_format(reply)) and has_parser():
        # The parser reads the whole reply before it returns a call, which takes seconds for a long loop.
        num_calls = max(reply.count(opener) for opener in FORMATS[name].openers)
        if num_calls > _MAX_CALLS:
            raise ValueError(f"The text has {num_calls} tool calls, but an answer can hold at most {_MAX_CALLS}.")
        yield from (_call(*call) for call in parse_calls(reply, name, schemas))
        return
    first, *tagged = reply.split("<tool_call>")
    # The first opening tag is missing if the prompt ends with it.
    for block in tagged if tagged and "</tool_call>" not in first else [first, *tagged]:
        yield from _calls_in(block.partition("</tool_call>")[0] if tagged else block)


def _calls_in(text: str) -> Iterator[Call]:
    """Yield each tool call in a text. Raise `ValueError` if there is none, or if any of them is malformed."""
    position, has_call, has_python_call, has_unread_call = 0, False, False, False
    while start := _START.search(text, position):
        has_python_call |= bool(start["python"] or start["python_list"])
        has_unread_call |= bool(_PYTHON_CALL.search(text, position, start.start()))
        calls, position = _read_calls(text, start)
        has_call |= bool(calls)
        yield from calls
    rest = text[position:]
    is_incomplete = has_python_call and (has_unread_call or _PYTHON_CALL.search(rest))
    if not has_call or is_incomplete or any(marker in rest for marker in _OPENING_MARKERS):
        raise ValueError("The text has no tool call, or has one that cannot be read.")


def _read_calls(text: str, start: re.Match[str]) -> tuple[list[Call], int]:
    """Read the calls that begin at the match `start`. Return them with the index at which they end."""
    if name := start["tagged"] or start["prefixed"]:
        if not text.startswith("{", start.end()):
            return _read_parameter_tags(text, name, start.end())
        end = bracket_end(text, start.end())
        return [_call(name, parse_json(text[start.end() : end]))], end
    if start["python"] or start["python_list"]:
        end = bracket_end(text, start.end() if start["python"] else start.start())
        if start["python"] and not _PYTHON_CALL_END.match(text, end):
            raise ValueError("A Python-style tool call must not be part of a sentence.")
        tree = ast.parse(text[start.start() : end].strip(" \t`"), mode="eval").body
        return [_python_call(node) for node in (tree.elts if isinstance(tree, ast.List) else [tree])], end
    end = bracket_end(text, start.start())
    span = text[start.start() : end]
    return (_json_calls(parse_json(span)) if "{" in span else []), end


def _json_calls(value: Any) -> list[Call]:
    """Convert parsed JSON to calls. It may be one call, a list of calls or an assistant message of the OpenAI API."""
    if isinstance(value, list):
        return [call for item in value for call in _json_calls(item)]
    if not isinstance(value, dict):
        raise ValueError("A tool call must be a JSON object.")
    if isinstance(inner := value.get("tool_calls", value.get("function")), dict | list):
        return _json_calls(inner)
    arguments = value.get("arguments", value.get("parameters"))
    if isinstance(schema := value.get("parameters"), dict) and ("description" in value or _is_schema(schema)):
        raise ValueError("The JSON object describes a tool's parameters instead of calling the tool.")
    if "arguments" in value and arguments in (None, ""):
        arguments = {}
    return [_call(value.get("name"), parse_json(arguments) if isinstance(arguments, str) else arguments)]


def _is_schema(value: dict[str, Any]) -> bool:
    return value.get("type") == "object" and "properties" in value


def _read_parameter_tags(text: str, name: str, position: int) -> tuple[list[Call], int]:
    """Parse the arguments of a call to the tool `name`, written as `<parameter=KEY>VALUE</parameter>` tags.

    The tags start at `text[position]`. A value that is not valid JSON is kept as a string. Return a list that holds the
    one call, and the position after the last tag.
    """
    arguments = {}
    while (tag := _PARAMETER.match(text, position)) and tag[1] not in arguments:
        try:
            arguments[tag[1]] = parse_json(tag[2])
        except ValueError:
            arguments[tag[1]] = tag[2].strip("\n")
        position = tag.end()
    if not text.startswith("</function>", position):
        raise ValueError(f"The call to the tool {name} has no closing tag or repeats a parameter.")
    return [_call(name, arguments)], position


def _python_call(node: ast.expr) -> Call:
    if not isinstance(node, ast.Call) or node.args or not isinstance(node.func, ast.Name | ast.Attribute):
        raise ValueError("A Python-style tool call must be a function name with keyword arguments.")
    arguments = {keyword.arg: ast.literal_eval(JsonConstants().visit(keyword.value)) for keyword in node.keywords}
    if None in arguments or len(arguments) < len(node.keywords):
        raise ValueError("A Python-style tool call must name each argument exactly once.")
    return _call(ast.unparse(node.func), parse_json(json.dumps(arguments)))


def _call(name: Any, arguments: Any) -> Call:
    if not (isinstance(name, str) and name and isinstance(arguments, dict)):
        raise ValueError("A tool call needs a function name and an object of arguments.")
    return {"name": name, "arguments": arguments}
