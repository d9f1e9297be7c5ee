"""Finds JSON records, function calls and SQL queries in the text of a completion.

The default answer extractor, `auto`, must not take one value inside them as the answer. Otherwise the records of two
different people who are both 31 years old would agree on the answer "31".
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Literal, NamedTuple


class Structure(NamedTuple):
    """The position of a JSON record, function call or SQL query in a completion's text."""

    extractor: Literal["json", "tool_call", "sql"]
    """The name of the extractor that reads this kind of structure."""
    start: int
    end: int


_OBJECT = re.compile(
    r"""\{(?:\s*+\\?["'“][^"'“”\n]{1,80}+["'”]\s*+:"""
    r"""|(?<![\\\w}^]\{)\s*+(?:[A-Za-z_]\w{2,40}+:|id:|[0-9]++: ["'\[{]))"""
)
"""Matches the start of a JSON object, a Python dict or an object with unquoted keys, but not a set such as {x: x>0}."""
_ROW = re.compile(r"""[\[(]\s*+(?>["'][^"'\n]{1,80}+["'],\s*+)++-?[0-9]|\[\s*+[0-9.]++,\s*+["'][^"'\n]{1,80}+["']""")
"""Matches the start of a list that mixes strings and numbers, such as ["Ann", 31]."""
_FIELDS = re.compile(
    r"""\s*+(?:"\w++"\s*+:[^\n]{1,200}?,\s*+"\w++"\s*+:|\{[0-9]++: """
    r"|(?=[a-z_ -]++: )(?=[^:]*+(?::[^:]*+)*?: [\"']?[A-Za-z])"
    r"(?>[- ]*+(?!\w*(?:answer|result|total))[a-z_]++: [^\n=]{1,60}+(?:\n|\Z)){2,}+\s*+\Z)"
)
"""Matches a text that consists of fields: JSON without its opening brace, a dict with number keys, or YAML."""
_XML = re.compile(
    r"\s*+(?:<\?xml|<(\w++)>\s*+(?:<(?!answer|result)(\w++)>[^<>\n]*+</\2>\s*+){2}(?!.*<(?:answer|result)))"
)
TOOL_MARKUP = re.compile(
    r"<[|｜]?(?:tool[_▁](?:call|use)|function(?:_call|=)|python_tag|invoke )"
    r"|\[TOOL_CALLS\]|to=functions\.|Action Input:"
)
_TOOL_FIELDS = re.compile(r"""["'](?:arguments|parameters|tool_calls)["']\s*:""")
_FENCE = re.compile(r"```[ \t]*+([A-Za-z+0-9]*+)[ \t]*+\n(.*?)(?:```|\Z)", re.DOTALL)
_RECORD_LANGUAGES = ("yaml", "yml", "xml", "toml", "csv")
_PROGRAM = re.compile(r"(?m)^[ \t]*+(?:def|import|for|while|return|function)\b|\bprint\w*\(|\bconsole\.log\(")

_PARENTHESIS = re.compile(r"\((?<=\w{3}\()")
_NAME = re.compile(r"(?<![\w\\.])[A-Za-z_][\w.]*+\Z")
_MAX_NAME_CHARACTERS = 80
_NOT_A_TOOL = re.compile(
    r"(?i)(?:math\.|np\.)?(?:(?:arc|a)?(?:sin|cos|tan|cot|sec|csc)h?|log[_0-9a-z]{0,3}|exp|sqrt|cbrt|root|abs|max|min"
    r"|sum|prod|lim|gcd|gcf|hcf|lcm|mod|det|floor|ceil|round|pow|factorial|binom(?:ial)?|comb|choose|perm|ncr|npr|var|cov"
    r"|prob(?:ability)?|poisson|normal|uniform|exponential|bernoulli|geometric|gamma|beta|zeta|phi|sigma|frac(?:tion)?"
    r"|(?:final_?)?answer|finish|[a-z]_\w{1,3})"
)
"""Matches the name of a mathematical function, or of a call that submits an answer, such as `final_answer`."""
_KEYWORD_ARGUMENT = re.compile(r"[(,]\s*+[a-z_]\w++\s*+=(?!=)")
_TEXT_ARGUMENT = re.compile(r"""[(,]\s*+(?:["']|[A-Za-z]{3,}+(?> [A-Z]\w++)*+\s*+[,)])""")
_HAS_RESULT = re.compile(r"[`$* ]*+(?:[-+*/=≈→<>^]|(?:is|equals|returns|gives|evaluates)\b)")
_OPENS_LINE = re.compile(r"(?:\A|[\n:`\[;]|\),)[ \t]*+\Z")
_ONLY_CLOSES = re.compile(r"[\s`\];.]*+\Z")

_SQL_HINTS = ("elect ", "ELECT", "nsert into", "NSERT", "pdate ", "PDATE", "elete from", "ELETE", " TABLE")
_COLUMN = r"(?:[a-z_*][\w.*]*+(?>\([^()\n]{0,80}+\))?+(?> as \w++)?+)"
_SQL = re.compile(
    r"\b(?:SELECT\s(?:[^;]{1,400}?\sFROM\s|[-0-9(']|[A-Z]++\()|INSERT INTO\s|UPDATE \S{1,80}+\s++SET\s|DELETE FROM\s"
    r"|(?:CREATE|ALTER|DROP) TABLE\s)|\A\s*+SELECT\s"
    rf"|(?i:\b(?:select (?:distinct )?{_COLUMN}(?>,\s*+{_COLUMN}){{0,30}}+\s++from|delete from) [\w.]++"
    r"(?:\s*+;|(?: (?:as )?\w{1,2})?\s++(?:where [\w.(]++\)? ?(?:[=<>!]|(?:in|like|between|is)\b)"
    r"|(?:\w++ )?join|group by|order by|limit [0-9]))"
    r"|\binsert into \w++ ?(?:\(|values)|\bupdate \w++ set \w++ ?=)"
)
"""Matches the start of an SQL statement. In lower case it needs SQL syntax, unlike "select 2 from 5 people"."""
_SQL_END = re.compile(r";|```|\n\s*\n|\Z")
_BRACKET_OR_STRING = re.compile(r""""(?>[^"\\\n]|\\.)*+"?|(?<!\w)'(?>[^'\\\n]|\\.)*+'?|[()\[\]{}]""")


def find_structures(text: str) -> list[Structure]:
    """Return the position of each JSON record, function call and SQL query in a text.

    One that is cut off extends to the end of the text. Those inside a block of program code are omitted, because they
    are only steps towards an answer.

    Example:
        >>> find_structures("Call weather(Rome, days=3)"), find_structures("f(3) = 7 and gcd(4, 6) is in {1, 2}")
        ([Structure(extractor='tool_call', start=5, end=26)], [])
    """
    found: list[Structure] = []
    if "`" in text:
        text = _FENCE.sub(lambda code: " " * len(code[0]) if _PROGRAM.search(code[2]) else code[0], text)
        found += _fenced(text)
    if ("<" in text or "TOOL" in text or "to=" in text or "Input:" in text) and (tool := TOOL_MARKUP.search(text)):
        closed = text.rfind("</")
        found.append(Structure("tool_call", tool.start(), closed if closed > tool.start() else len(text)))
    if ":" in text:
        found += _bracketed(_OBJECT, text)
    if _FIELDS.match(text) or _XML.match(text):
        found.append(Structure("json", 0, len(text)))
    if ('"' in text or "'" in text) and "," in text:
        found += _bracketed(_ROW, text)
    if "(" in text:
        found += _calls(text)
    for hint in _SQL_HINTS:
        if hint in text:
            return [*found, *_queries(text)]
    return found


def suggest_extractor(text: str) -> str | None:
    """Return "json", "tool_call" or "sql" if a completion contains that kind of output, and None otherwise."""
    names = {found.extractor for found in find_structures(text)}
    return next((name for name in ("sql", "tool_call", "json") if name in names), None)


def closing_bracket(text: str, start: int) -> int:
    """Return the index after the bracket that closes the one at `start`, or the text's length if it is never closed."""
    depth = 0
    for token in _BRACKET_OR_STRING.finditer(text, start):
        depth += (token[0] in "([{") - (token[0] in ")]}")
        if depth == 0:
            return token.end()
    return len(text)


def _fenced(text: str) -> Iterator[Structure]:
    for code in _FENCE.finditer(text):
        if (language := code[1].lower()) in _RECORD_LANGUAGES or "sql" in language:
            yield Structure("sql" if "sql" in language else "json", *code.span())


def _bracketed(opening: re.Pattern[str], text: str) -> Iterator[Structure]:
    """Yield the position of each bracketed record that starts with a match of `opening`. Nested records are skipped."""
    end = 0
    while found := opening.search(text, end):
        end = closing_bracket(text, found.start())
        yield Structure("tool_call" if _TOOL_FIELDS.search(text, found.start(), end) else "json", found.start(), end)


def _queries(text: str) -> Iterator[Structure]:
    end = 0
    while (found := _SQL.search(text, end)) and (closed := _SQL_END.search(text, found.end() - 1)):
        end = closed.end()
        yield Structure("sql", found.start(), end)


def _calls(text: str) -> Iterator[Structure]:
    """Yield the position of each tool call in Python syntax, such as `weather(city="Rome")`.

    Mathematical functions such as `gcd(4, 6)` are skipped, and so are calls that are followed by their value. A call
    without keyword arguments counts only if it stands alone at the end of the text.
    """
    end = 0
    while opening := _PARENTHESIS.search(text, end):
        at, end = opening.span()
        name = _NAME.search(text, max(0, at - _MAX_NAME_CHARACTERS), at)
        if name is None or _NOT_A_TOOL.fullmatch(name[0]):
            continue
        start, end = name.start(), closing_bracket(text, at)
        if _KEYWORD_ARGUMENT.search(text, at, end):
            is_call = not _HAS_RESULT.match(text, end)
        elif _ONLY_CLOSES.match(text, end) and _OPENS_LINE.search(text, max(0, start - _MAX_NAME_CHARACTERS), start):
            is_code = "_" in name[0] or "." in name[0] or not text[:start].strip(" \n`[")
            is_call = name[0][0].islower() and (is_code or _TEXT_ARGUMENT.search(text, at, end) is not None)
        else:
            is_call = False
        if is_call:
            yield Structure("tool_call", start, end)
