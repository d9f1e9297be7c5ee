"""The `sql` extractor, which finds a query in a code block or in plain text. It runs in linear time."""

from __future__ import annotations

import re

from quorum.registry import Options

from .reply import after_thinking, around_reasoning

_QUERY_START = r"(?:select\b|with\s[^;()]{1,200}(?:\([^;()]{0,500}\)\s{0,20}as[^;()]{0,40}|\bas\b[^;()]{0,40})\()"
"""Matches "SELECT", or "WITH name AS (" with an optional list of columns after the name."""
_CODE_BLOCK = re.compile(r"```(?:(?:sqlite3?|\w{0,10}sql)\b)?(.*?)(```|\Z)", re.IGNORECASE | re.DOTALL)
"""Captures the content of a code block and its closing fence, which is empty if the model left it out."""
_STARTS_WITH_QUERY = re.compile(rf"(?>\s|--[^\n]*|/\*.*?\*/)*+{_QUERY_START}", re.IGNORECASE | re.DOTALL)
_BARE_START = re.compile(
    rf"(?:^|:(?:\*\*)?|<\w{{1,20}}>|\bis(?= [SW]))[ \t]*+(?=SELECT|select|WITH|with)(?=(?i:{_QUERY_START}))", re.M
)
"""Matches the place before a query at the start of a line, or after a colon, a tag or the word "is".

"Select" and "With" do not match, because these spellings usually start an English sentence.
"""
_INLINE_CODE = re.compile(r"`(select\s[^`]*)`", re.IGNORECASE)
_PROSE_LINE = r"\n(?=(?:This|The|It|Here) [a-z]|\*{0,2}(?:Explanation|Note|Output|Result)\*{0,2}:)"
"""Matches the line break before the usual openings of an explanation."""
_TOKEN = re.compile(
    rf"""```|'[^']*'?|"[^"]*"?|`[^`]*`?|--[^\n]*|/\*.*?(?:\*/|\Z)|[();]|</\w|{_PROSE_LINE}"""
    r"|\n[ \t\r]*+\n\s*+(?>--[^\n]*+\s*+|/\*.{0,500}?\*/\s*+){0,10}+",
    re.DOTALL,
)
"""Matches the parts of a query that can end it, and the quotes and comments inside which nothing ends it."""
_CLAUSES = (
    "from where join inner left right full cross on and or group having order limit offset union intersect except"
)
_CLAUSE = re.compile(rf"(?:{'|'.join([*_CLAUSES.split(), *_CLAUSES.upper().split()])})\b")
_BEFORE_SELECT = re.compile(r"(?:\b(?:union|all|intersect|except)|\))\s*select\b", re.IGNORECASE)
_FROM = re.compile(r"\bfrom\b", re.IGNORECASE)
_FULL_STOP = re.compile(r"(?<![0-9])\.\Z")


@around_reasoning
def extract_sql(text: str, options: Options | None = None) -> str | None:
    r"""Return the last SQL query in a completion, or None if it has none. A query starts with SELECT or WITH.

    A query in a fenced code block is preferred. Next comes a query at the start of a line or after a colon or a tag,
    and then one in inline code. A query without FROM is used only if there is no other, because explanations often
    quote such fragments.

    Example:
        >>> extract_sql("Try this:\n```sql\nSELECT name FROM staff;\n```\nIt lists all names.")
        'SELECT name FROM staff'
        >>> extract_sql("Query: select count(*) from staff\n\nThis counts the rows.")
        'select count(*) from staff'
    """
    text = after_thinking(text)
    queries = [*_fenced_queries(text)[::-1], *_bare_queries(text)[::-1], *_INLINE_CODE.findall(text)[::-1]]
    if _STARTS_WITH_QUERY.match(text):
        queries.append(text[: _query_end(text, 0)])
    return trim_query(next(filter(_FROM.search, queries), queries[0])) if queries else None


def trim_query(query: str) -> str | None:
    """Remove the whitespace around a query and the semicolons at its end. Return None if nothing is left."""
    return query.strip().rstrip("; \t\r\n").rstrip() or None


def _fenced_queries(text: str) -> list[str]:
    return [
        block if fence else block[: _query_end(block, start.end() - 1)]
        for block, fence in _CODE_BLOCK.findall(text)
        if (start := _STARTS_WITH_QUERY.match(block))
    ]


def _bare_queries(text: str) -> list[str]:
    queries, position = [], 0
    while found := _BARE_START.search(text, position):
        position = _query_end(text, found.end())
        queries.append(_FULL_STOP.sub("", text[found.end() : position].rstrip()))
    return queries


def _query_end(text: str, start: int) -> int:
    """Return the index at which the query that begins at `start` ends.

    A query ends at a semicolon, a code fence, a closing tag, a blank line or a line that opens an explanation. A blank
    line does not end the query inside parentheses, after a comma or before another clause, such as WHERE.
    """
    depth = 0
    for token in _TOKEN.finditer(text, start):
        depth += {"(": 1, ")": -1}.get(token[0], 0)
        if token[0] in (";", "```") or token[0].startswith("</"):
            return token.start()
        if token[0].startswith("\n") and depth <= 0:
            before = text[max(start, token.start() - 12) : token.start()].rstrip()
            around = f"{before} {text[token.end() : token.end() + 7]}"
            if not (before.endswith(",") or _CLAUSE.match(text, token.end()) or _BEFORE_SELECT.search(around)):
                return token.start()
    return len(text)
