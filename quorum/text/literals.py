"""Reads an answer that is a quoted string or a container as a value, with Python's own parser."""

from __future__ import annotations

import ast
import re
import warnings
from functools import lru_cache
from typing import Any, NamedTuple

MAX_CHARACTERS = 10_000
"""A longer answer is no literal."""
_WRAPPED = re.compile(
    r"```(?:\w*\n)?(.*)```|`(.*)`|\*\*(.*)\*\*|\$(.*)\$|\\\((.*)\\\)|\\text(?:tt)?\{(.*)\}|(.*[^.])\.", re.DOTALL
)
_MAX_WRAPPERS = 4
_START = re.compile(r"""[\[({"']|\\\{|[bru]['"]|set\(\)""")
_MAY_START = frozenset("[({\"'\\`*$brus")
_MATHEMATICS = re.compile(r"[^'\"]*\d,0\d\d[^'\"]*|(?=.*, )(?=.*\d,\d{3})[(\[][-\d,. ]+[)\]]|\{[^,:'\"]+\}")
"""Matches numbers with thousands separators in brackets, and a LaTeX group such as `{42}`."""
_JSON_CONSTANTS = {"true": True, "false": False, "null": None}


class Literal(NamedTuple):
    """A string or container. Equal values have the same `text`."""

    text: str
    """Python's notation, with sorted sets and dictionaries, and with whole floats as integers."""
    value: Any

    @property
    def may_be_mathematics(self) -> bool:
        """Whether the value holds only numbers, in a shape that may be an interval, a point, a set or a matrix."""
        is_collection = isinstance(self.value, list | tuple | set) and len(self.value) != 1
        return is_collection and not re.search(r"""['":TFN]""", self.text)


class JsonConstants(ast.NodeTransformer):
    """Replaces the names true, false and null, which models often write in Python, with their values."""

    def visit_Name(self, node: ast.Name) -> ast.expr:
        return ast.Constant(_JSON_CONSTANTS[node.id]) if node.id in _JSON_CONSTANTS else node


def read_literal(answer: str) -> Literal | None:
    """Return the string or container that an answer consists of, or None if it is anything else.

    Example:
        >>> read_literal('{"b": 2.0, "a": [1]}').text, read_literal("`'a  b'`.").value, read_literal("(7)")
        ("{'a': [1], 'b': 2}", 'a  b', None)
    """
    text = answer.strip()
    return _read(text) if text[:1] in _MAY_START and len(text) <= MAX_CHARACTERS else None


@lru_cache(maxsize=4096)
def _read(text: str) -> Literal | None:
    for _ in range(_MAX_WRAPPERS):
        if wrapped := _WRAPPED.fullmatch(text):
            text = "".join(wrapped.groups("")).strip()
    if not _START.match(text) or _MATHEMATICS.fullmatch(text):
        return None
    if text.startswith("\\{") and re.search("""['"]|[0-9]: """, text):  # LaTeX escapes the braces of a dictionary.
        text = text.replace("\\{", "{").replace("\\}", "}")
    try:
        with warnings.catch_warnings(action="ignore"):  # Python warns of an unknown escape, and keeps its backslash.
            tree = ast.parse(text, mode="eval").body
        value = ast.literal_eval(JsonConstants().visit(tree))
        is_bare_list = isinstance(value, tuple) and not _is_parenthesized(tree, text)
        is_literal = isinstance(value, str | bytes | list | tuple | set | dict) and not is_bare_list
        return Literal(_written(value), value) if is_literal else None
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError, OverflowError):
        return None


def _is_parenthesized(tree: ast.expr, text: str) -> bool:
    """Return whether a tuple has its own parentheses, which "(1, 2), (3, 4)" lacks."""
    items = getattr(tree, "elts", ())
    if not items:
        return True
    starts_with_item = (items[0].lineno, items[0].col_offset) == (tree.lineno, tree.col_offset)
    return text.endswith(")") and not starts_with_item


def _written(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(sorted(f"{_written(key)}: {_written(one)}" for key, one in value.items())) + "}"
    if isinstance(value, set) and value:
        return "{" + ", ".join(sorted(map(_written, value))) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_written, value)) + "]"
    if isinstance(value, tuple):
        return "(" + ", ".join(map(_written, value)) + ("," if len(value) == 1 else "") + ")"
    return repr(int(value) if isinstance(value, float) and value.is_integer() else value)
