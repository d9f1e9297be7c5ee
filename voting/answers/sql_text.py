"""Reads the clauses of a SQL query, as far as the comparison of results needs them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

_TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|((?>'[^']*'?)++|(?>"[^"]*"?)++|`[^`]*`?|\[[^\]]*\]?|\w+|\|\||\S)""", re.DOTALL
)
"""Matches a comment, or captures a token."""
_CLAUSES = frozenset("select from where group having order limit values".split())
_QUOTED_NAME = re.compile(r'"[^\W\d][^"`]*"')
_BEFORE_OPERAND = frozenset("select distinct all by ( + - * /".split())


class _Token(NamedTuple):
    word: str
    """The token in lower case."""
    start: int
    end: int
    clause: str
    """The keyword of the innermost clause, such as "where"."""
    depth: int
    """The number of open parentheses."""
    is_nested: bool
    """Whether a parenthesis has been opened within the clause."""


def _tokens(query: str) -> Iterator[_Token]:
    clauses = [("", False)]
    for found in _TOKEN.finditer(query):
        if not (word := (found[1] or "").lower()):
            continue
        if word == "(":
            clauses.append((clauses[-1][0], True))
        elif word == ")" and len(clauses) > 1:
            clauses.pop()
        elif word in _CLAUSES:
            clauses[-1] = (word, False)
        clause, is_nested = clauses[-1]
        yield _Token(word, found.start(), found.end(), clause, len(clauses) - 1, is_nested)


def asks_for_order(query: str) -> bool:
    """Return whether a query sorts its result. An ORDER BY in a subquery or a window does not count."""
    return any(token.word == "order" and not token.depth for token in _tokens(query))


def with_strict_names(query: str) -> str:
    """Put backticks around the double-quoted names that a query returns, groups by or sorts by.

    SQLite reads an unknown name in double quotes as a string, but refuses one in backticks. Double quotes stay wherever
    a string is plausible, as in a comparison.

    Example:
        >>> with_strict_names('SELECT "name", max("pay") FROM staff WHERE city = "Rome"')
        'SELECT `name`, max(`pay`) FROM staff WHERE city = "Rome"'
    """
    tokens = list(_tokens(query))
    words = ["", "", *(token.word for token in tokens), ""]
    characters = list(query)
    for index, token in enumerate(tokens):
        if token.clause not in ("select", "group", "order") or not _QUOTED_NAME.fullmatch(token.word):
            continue
        opener, before, _, after = words[index : index + 4]
        is_operand = before in _BEFORE_OPERAND or (before == "," and not token.is_nested)
        may_be_string = after == "||" or (opener, before) == ("in", "(")
        if is_operand and not may_be_string:
            characters[token.start] = characters[token.end - 1] = "`"
    return "".join(characters)
