"""Decodes the lists and records that a table stores as text, and writes cell values into prompts."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

_NUMPY_TOKEN = re.compile(
    r"""(?P<item>'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[0-9.\]})]|True|False|None)(?P<gap>\s+(?=[-\w'"\[{]))?"""
    r"|\b(?:array|list|np\.\w+)(?=\()|,\s*dtype=[^)]*"
)
"""Matches the end of a list item, or one of the type names that NumPy prints around values."""


def decode_cell(value: Any) -> Any:
    """Parse a list or record that JSON, Python or NumPy wrote as text. Return any other value unchanged.

    Example:
        >>> decode_cell("['ash' 'elm']"), decode_cell("[1 -2]"), decode_cell("[sic]")
        (['ash', 'elm'], [1, -2], '[sic]')
    """
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{", "('", '("', "array(")):
        return value
    with suppress(ValueError, RecursionError):
        return json.loads(value)
    literal = _NUMPY_TOKEN.sub(lambda found: (found["item"] or "") + ("," if found["gap"] else ""), value.strip())
    with suppress(ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        if isinstance(decoded := ast.literal_eval(literal), list | tuple | dict):
            return decoded
    return value


def cell_text(value: Any) -> str:
    """Return a value as text. A list or record becomes JSON, and an empty cell becomes ""."""
    if isinstance(value, list | tuple | Mapping):
        return json.dumps(value, ensure_ascii=False, default=str) if value else ""
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    return "" if value is None or value != value else str(value)  # NaN is an empty cell.


def squeeze(text: str) -> str:
    """Return a text in lower case, with one space in place of each run of whitespace."""
    return " ".join(text.casefold().split())


def find_phrase(text: str, phrase: str) -> list[int]:
    """Return the positions at which `phrase` occurs in `text`, except inside a longer word or number."""
    starts, start = [], -1
    while phrase and (start := text.find(phrase, start + 1)) >= 0:
        end = start + len(phrase)
        edges = (text[max(0, start - 1) : start + 1] if start else "", text[end - 1 : end + 1])
        if not any(len(edge) == 2 and edge.isascii() and edge.isalnum() for edge in edges):
            starts.append(start)
    return starts
