"""The `last_number` extractor, which returns the last number of a completion or the formula that contains it."""

from __future__ import annotations

import re

from quorum.registry import Options

from ..answers.spelling import MATH
from .boxed import extract_boxed, last_match
from .reply import after_thinking, around_reasoning
from .stated import is_inline_math

NUMBER = re.compile(
    r"[0-9](?:[0-9]{0,2}(?:,[0-9]{3})+(?![0-9])|[0-9]*+)(?>\.[0-9]+)?+(?>[eE][+-]?[0-9]+)?+|(?<![0-9A-Za-z.)\]}])\.[0-9]++"
)
_BEFORE_BINARY_MINUS = re.compile(r"[0-9A-Za-z)\]}]")
_MINUS = "-\u2212"
_MAX_FORMULA_CHARACTERS = 300
"""The maximum number of characters on each side of the last number that can belong to its formula."""
_PLAIN = re.compile(rf"\\?[$\u20ac\u00a3\u00a5]?\s*([-+\u2212]?)\s*\\?\$?({NUMBER.pattern})")
_UNIT = (
    r"(?:\s*(?:\\[,;! ]|~)*(?:\\?%|\^\s*\{?\\circ\}?[CF]?|\u00b0[CF]?"
    r"|\\(?:text|mathrm|textbf|rm)\s*\{[^{}]*\}(?:\^\{?[0-9]\}?)?"
    r"|(?:[kcmd]?m|in|ft|yd|mi)\s?(?:\^\{?[23]\}?|[23\u00b2\u00b3])(?![\w^])))"
)
_WITH_UNIT = re.compile(rf"{_PLAIN.pattern}{_UNIT}?")
_SQUARED_UNIT = re.compile(rf"({NUMBER.pattern})\s?(?:(?:[kcmd]?m|in|ft|yd|mi)\s?\^?\{{?)\Z")
_IS_FORMULA = re.compile(
    r"[0-9)}]/|/[0-9({\\]|[\^\u221a!]|\\[A-Za-z]|[0-9]_\{?[0-9]|[0-9]:[0-9]|[(\[][^()\[\]]*,[^()\[\]]*[)\]]"
)
_RELATION = re.compile(r"<|>|\\(?:le|ge|leq|geq|ne|neq|in|cup|lt|gt)(?![A-Za-z])|[\u2264\u2265\u2260\u2208\u222a]")
_EQUALS = re.compile(r"=|\\approx(?![A-Za-z])|\u2248|\\implies|\\Rightarrow|\\to(?![A-Za-z])")
_OPENING, _CLOSING = "([{", ")]}"
# Characters to strip from both ends of a formula. U+3000 is the last whitespace character in Unicode.
_PADDING = ".,;&" + "".join(filter(str.isspace, map(chr, range(0x3001))))
_STOPS = frozenset("*`|\"'$<>\n\u3002\uff0c\uff1a")
_LIST = re.compile(rf"(?:[-+\u2212]?(?:{NUMBER.pattern}),?\s+)+(?:and|or)\s+[-\u2212]?\Z")
"""Matches the part of a list before its last number. In "2, 3 and 7", it matches everything before the 7."""
_OPERATOR = re.compile(r"[\w)}\]]\s*(?:[+*\u00d7\u00b7\u22c5\u00f7]|\\(?:cdot|times|div|pm))\s*\Z")
"""Matches an operator before the last number, as in "3 + 4". Such a text ends in a calculation without a result."""
_WORD = re.compile(r"(?<![\\A-Za-z])[A-Za-z]{2}")
_GROUPS = re.compile(r"(?<![0-9.,/])[1-9][0-9]{0,2}(?:[ \u00a0\u202f'\u2019][0-9]{3})*[ \u00a0\u202f'\u2019]\Z")
"""Matches the leading digits of a number with spaces or apostrophes as thousands separators: "12 " in "12 500"."""
_DECIMALS = re.compile(r"(?<![0-9.,])(?:[0-9]{1,3}(?:[. \u00a0\u202f][0-9]{3})+|[0-9]+),\Z")
"""Matches the integer part and the decimal comma of a number, such as "34," in "34,15"."""
_WHOLES = re.compile(r"(?<![\w.,/^)])[-\u2212]?[0-9]{1,3} \Z")
"""Matches the integer part of a mixed number, such as "2 " in "2 1/3"."""
_FACTOR = re.compile(r"(?<![\w.,/^)])[-\u2212]?[0-9]+(?:\.[0-9]+)?\s*(?:[xX*\u00d7\u00b7\u22c5]|\\(?:times|cdot))\s*\Z")
"""Matches the factor before a power of ten, such as "3 x " in "3 x 10^8"."""
_FRACTION = re.compile(r"([0-9]{1,9})/([0-9]{1,9})")
_TAIL = re.compile(
    r"[\u00b2\u00b3\u00b9\u00bc-\u00be\u2070-\u2079\u2150-\u215e]+|[\u4e07\u842c\u4ebf\u5104\u5343\u767e]+"
)
"""Matches a suffix that is part of a number: a superscript, a Unicode fraction or a Chinese multiplier."""
_DATE = re.compile(r"[0-9]+/[0-9]+/[0-9]+")


@around_reasoning
def extract_last_number(text: str, options: Options | None = None) -> str | None:
    r"""Extract the last number in the text, with its sign and without thousands separators.

    If the number is part of a formula such as `\frac{3}{5}`, `3/5`, `2^{10}` or `[2, 5)`, the whole formula is
    returned. For an equation, the text after the last equals sign is returned. A minus counts as a sign only if it
    cannot be a subtraction, so "5-3" gives "3" and "is -3" gives "-3".

    Args:
        text: The text of one completion.
        options: Unused.

    Returns:
        The number or formula. Trailing zeros are kept ("7.50"), and ".5" becomes "0.5". The result is None if there is
            no number or its formula is incomplete.

    Example:
        >>> extract_last_number("So 12 + 1,188 = 1,200."), extract_last_number(r"Thus $p = \frac{3}{5}$.")
        ('1200', '\\frac{3}{5}')
    """
    text = after_thinking(text)
    last = last_match(NUMBER, text)
    if last is None:
        return None
    start, end = last.span()
    if (whole := _extend_number(text, last)) is not None:
        return whole
    near = text[max(0, start - _MAX_FORMULA_CHARACTERS) : end + _MAX_FORMULA_CHARACTERS]
    if ("$" in near or "\\" in near) and (formula := _enclosing_math(text, start, end)) is not None:
        return _formula_result(formula)
    before = text[max(0, start - 60) : start]
    if _OPERATOR.search(before):
        return None
    if (others := _LIST.search(before)) and (others.start() or start < 60):
        return before[others.start() :] + last[0]
    if text[start - 1 : start] not in ("", " ") or text[end : end + 1] not in ("", " ", ".", ",", "\n"):
        if (formula := _formula_around(text, start, end)) is not None:
            return _formula_result(formula)
    if len(last[0]) < 3 and (units := _DECIMALS.search(text, max(0, start - 40), start)):
        return format_signed(text, units.start(), re.sub(r"[^0-9]", "", units[0]) + f".{last[0]}")
    return format_signed(text, start, last[0])


def _extend_number(text: str, last: re.Match[str]) -> str | None:
    """Return the whole number if the digits matched by `last` are only a part of it, and None otherwise.

    For example, the match "500" in "12 500" gives "12500", and the match "3" in "3²" gives "3²".
    """
    start, end = last.span()
    if squared := _SQUARED_UNIT.search(text, max(0, start - 40), start):
        return format_signed(text, squared.start(), squared[1])
    if (groups := _GROUPS.search(text, max(0, start - 40), start)) and re.match(r"[0-9]{3}(?![0-9,])", last[0]):
        return format_signed(text, groups.start(), re.sub(r"[^0-9]", "", groups[0]) + last[0])
    if tail := _TAIL.match(text, end):
        factor = _FACTOR.search(text, max(0, start - 30), start) if last[0] == "10" else None
        return factor[0] + last[0] + tail[0] if factor else format_signed(text, start, last[0]) + tail[0]
    return None


def format_signed(text: str, start: int, digits: str) -> str:
    """Return the number `digits`, found at `text[start]`, with its minus sign and without thousands separators."""
    return _sign(text, start) + _plain(digits)


def _plain(digits: str) -> str:
    number = digits.replace(",", "")
    return "0" + number if number.startswith(".") else number


def _sign(text: str, start: int) -> str:
    if start == 0 or text[start - 1] not in _MINUS:
        return ""
    before = text[start - 2] if start >= 2 else ""
    return "" if before and _BEFORE_BINARY_MINUS.match(before) else "-"


def _enclosing_math(text: str, start: int, end: int) -> str | None:
    """Return the content of the math delimiters around `text[start:end]`, or None if there are none."""
    for opening, closing in MATH:
        close = text.find(closing, end, end + _MAX_FORMULA_CHARACTERS)
        begin = text.rfind(opening, max(0, start - _MAX_FORMULA_CHARACTERS), start) if close >= 0 else -1
        if begin < 0 or closing in text[begin + len(opening) : start]:
            continue
        if opening != "$" or is_inline_math(text, begin, close):
            return text[begin + len(opening) : close].strip()
    return None


def _formula_around(text: str, start: int, end: int) -> str | None:
    """Return the formula, written without math delimiters, that contains the number at `text[start:end]`.

    For example, the 5 in "it is 3/5" gives "3/5". The result is None if the number is not part of a formula, and "" if
    the formula is incomplete.
    """
    if (several := _enclosing_tuple(text, start, end)) is not None:
        return several
    run = _contiguous_formula(text, start, end)
    if not _IS_FORMULA.search(run) or _DATE.fullmatch(run):
        return None
    if ("\\begin" in run) != ("\\end" in run):
        return ""
    begin = text.rfind(run, 0, end + len(run))
    is_proper = (fraction := _FRACTION.fullmatch(run)) is not None and int(fraction[1]) < int(fraction[2])
    head = _FACTOR if run.startswith("10^") else _WHOLES if is_proper else None
    if head is not None and (before := head.search(text, max(0, begin - 30), begin)):
        return before[0] + run
    return "" if _OPERATOR.search(text, max(0, begin - 20), begin) else run


def _contiguous_formula(text: str, start: int, end: int) -> str:
    """Return the unbroken stretch of text around the number at `text[start:end]`, such as "2^{10}" around the 10.

    The stretch ends at whitespace outside brackets, at markup such as "*", or at a closing bracket without a partner.
    """
    left, depth = start, 0
    while left > max(0, start - _MAX_FORMULA_CHARACTERS):
        char = text[left - 1]
        if char in _STOPS or (char.isspace() and depth <= 0):
            break
        depth += (char in _CLOSING) - (char in _OPENING)
        left -= 1
    right = end
    depth = sum(map(text[left:end].count, _OPENING)) - sum(map(text[left:end].count, _CLOSING))
    while right < min(len(text), end + _MAX_FORMULA_CHARACTERS):
        char = text[right]
        if char in _STOPS or (char.isspace() and depth <= 0):
            break
        depth += (char in _OPENING) - (char in _CLOSING)
        if depth < 0:
            break
        right += 1
    return text[left:right].rstrip(".,;:!?")


def _enclosing_tuple(text: str, start: int, end: int) -> str | None:
    """Return the tuple, interval or set around the number, such as "(2, 5)". Return None if it contains words."""
    left, depth, num_inside = start, 0, 0
    while depth >= 0:
        left -= 1
        if left < max(0, start - _MAX_FORMULA_CHARACTERS) or text[left] == "\n":
            return None
        if text[left] in _CLOSING:
            depth += 1
        elif text[left] == "{" and not depth and text[left - 1 : left] not in ("", " ", "\\"):
            num_inside += 1  # This brace opens the argument of a command.
        elif text[left] in _OPENING:
            depth -= 1
    right, depth = end, 1 + num_inside
    while depth:
        if right >= min(len(text), end + _MAX_FORMULA_CHARACTERS):
            return None
        depth += (text[right] in _OPENING) - (text[right] in _CLOSING)
        right += 1
    found = text[left - (text[left - 1 : left] == "\\") : right]
    return found if "," in found and not _WORD.search(found) and not _PLAIN.fullmatch(found[1:-1]) else None


def _formula_result(formula: str) -> str | None:
    """Return the answer that a formula gives: the text after its last equals sign, or else the whole formula."""
    if "\\boxed" in formula or "\\fbox" in formula:
        return extract_boxed(formula)
    value = formula if _RELATION.search(formula) else _EQUALS.split(formula)[-1]
    value = value.lstrip(_PADDING).rstrip(_PADDING + "\\")
    if number := _WITH_UNIT.fullmatch(value):
        return ("-" if number[1] and number[1] in _MINUS else "") + _plain(number[2])
    is_closed = value.count("{") == value.count("}") and any(char.isalnum() for char in value)
    return value if is_closed else None
