"""Parses an answer as a single exact number, and compares numbers within a tolerance, for the `numeric` equivalence.

Parsing runs in linear time and never raises. Values are kept as `Decimal` or `Fraction`, so nothing is rounded.
"""

from __future__ import annotations

import math
import re
from decimal import Decimal
from fractions import Fraction
from typing import Literal

from .spelling import MATH

Number = Decimal | Fraction

MAX_CHARACTERS = 1000
"""Longer answers are not parsed as numbers. This avoids arithmetic on huge literals."""
MAX_EXPONENT = 1000
"""Numbers with a larger absolute exponent are rejected. Arithmetic on 1e999999999 would need a billion digits."""

_SPACE = "[ \u00a0\u2009\u202f]"
_SIGN = "[+\\-\u2212]"
_MARK_CHARACTERS = "%$\\ \u20ac\u00a3\u00a5"
_CURRENCY = "\\\\?\\$|[\u20ac\u00a3\u00a5]"
_COMMA = r"\{,\}|,\\!|,"


def _integer_pattern(name: str, separator: str) -> str:
    """Build a regular expression for an integer such as "1234567" or "1,234,567".

    An integer with thousands separators must use the same separator throughout.
    """
    thousands = rf"[1-9][0-9]{{0,2}}(?P<{name}>{separator})[0-9]{{3}}(?:(?P={name})[0-9]{{3}})*"
    return rf"(?:{thousands}|[0-9]+)"


_HEAD = re.compile(rf"(?P<sign>{_SIGN}?)\s*(?P<currency>(?:{_CURRENCY})?)\s*(?P<inner>{_SIGN}?)\s*")
_TAIL = re.compile(rf"\s*(?P<mark>\\?%|{_CURRENCY})")
_INTEGER = _integer_pattern("separator", rf"{_COMMA}|\\,|{_SPACE}")
_E = rf"[eE](?P<e>{_SIGN}?[0-9]+)"
_TIMES = r"\s*(?:\\times|\\cdot|\*|x|" + "\u00d7" + r")\s*10\s*(?:\^|\*\*)\s*"
_POWER = rf"{_TIMES}(?:\{{\s*(?P<braced>{_SIGN}?[0-9]+)\s*\}}|(?P<bare>{_SIGN}?[0-9]+))"
_DECIMAL = re.compile(rf"(?P<whole>{_INTEGER})?(?P<point>\.(?P<part>[0-9]*))?(?:{_E}|{_POWER})?")
_RATIO = re.compile(
    rf"(?:(?P<whole>{_integer_pattern('w', _COMMA)})\s+(?!0|[0-9]{{3}}\s*/))?"
    rf"(?P<n>{_integer_pattern('a', _COMMA)})\s*/\s*(?P<d>{_integer_pattern('b', _COMMA)})"
)
"""Matches `1/2` and `1 1/2`. It rejects `1 200/3`, where the space could also be a thousands separator."""
_FRAC = re.compile(
    rf"(?:(?P<whole>{_integer_pattern('w', _COMMA)})\s*)?\\[dt]?frac\s*"
    rf"\{{\s*(?P<n>{_SIGN}?\s*{_integer_pattern('a', _COMMA)})\s*\}}"
    rf"\s*\{{\s*(?P<d>{_SIGN}?\s*{_integer_pattern('b', _COMMA)})\s*\}}"
)
_NOT_OF_AN_INTEGER = re.compile(r"[^0-9\-]+")


def numeric_value(answer: str, *, percent: Literal["share", "number"] = "share") -> Number | None:
    r"""Parse a whole answer as one number, or return None if it is anything else.

    The following forms are accepted, with an optional sign, percent sign, currency sign or math delimiters:

    - Integers and decimals: `7`, `.5`, `5.`.
    - Groups of three digits separated by a comma, a space, `{,}`, `,\!` or `\,`. A comma is never a decimal separator,
      and `1,2,3` is not a number.
    - Fractions and mixed numbers: `1/2`, `\frac{1}{2}`, `1 1/2`.
    - Scientific notation: `1e5`, `1.5 \times 10^{5}`, `1.5*10^5`.

    Args:
        answer: The answer. Surrounding whitespace is ignored.
        percent: "share" reads `50%` as 0.5, and "number" reads it as 50.

    Returns:
        A `Fraction` if the answer is written as a fraction, and otherwise a `Decimal`. The result is also None for a
            zero denominator, or if the answer exceeds `MAX_CHARACTERS` or `MAX_EXPONENT`.

    Example:
        >>> numeric_value("1,000.50"), numeric_value(r"$-\frac{1}{2}$"), numeric_value("5 apples")
        (Decimal('1000.50'), Fraction(-1, 2), None)
        >>> numeric_value("50%"), numeric_value("50%", percent="number")
        (Decimal('0.50'), Decimal('50'))
    """
    text = answer.strip()
    if len(text) > MAX_CHARACTERS:
        return None
    text = _strip_math_delimiters(text)
    head = _HEAD.match(text)
    assert head is not None
    if head["sign"] and head["inner"]:
        return None
    body, marks = text[head.end() :], [head["currency"]] if head["currency"] else []
    if tail := _TAIL.fullmatch(body, len(body.rstrip(_MARK_CHARACTERS))):
        body, marks = body[: tail.start()], [*marks, tail["mark"]]
    if len(marks) > 1:
        return None
    shift = -2 if marks and marks[0].endswith("%") and percent == "share" else 0
    return _parse_magnitude(body, is_negative=(head["sign"] + head["inner"]) in ("-", "\u2212"), shift=shift)


def numbers_equal(a: Number, b: Number, *, relative_tolerance: float, absolute_tolerance: float) -> bool:
    """Return whether `|a - b| <= max(absolute_tolerance, relative_tolerance * max(|a|, |b|))`, computed exactly.

    The relation is reflexive and symmetric, but not transitive unless both tolerances are 0.

    Raises:
        ValueError: A tolerance is negative, infinite or NaN.

    Example:
        >>> numbers_equal(Fraction(1, 3), Decimal("0.3333"), relative_tolerance=1e-3, absolute_tolerance=0.0)
        True
    """
    for tolerance in (relative_tolerance, absolute_tolerance):
        if not (math.isfinite(tolerance) and tolerance >= 0):
            raise ValueError(f"A tolerance must be finite and >= 0, got {tolerance}.")
    one, other = Fraction(a), Fraction(b)
    allowed = max(Fraction(absolute_tolerance), Fraction(relative_tolerance) * max(abs(one), abs(other)))
    return abs(one - other) <= allowed


def _strip_math_delimiters(text: str) -> str:
    for left, right in MATH:
        inner = text[len(left) : len(text) - len(right)]
        if text == left + inner + right and inner and "$" not in inner.replace("\\$", ""):
            return inner.strip()
    return text


def _parse_magnitude(body: str, *, is_negative: bool, shift: int) -> Number | None:
    """Parse an unsigned decimal or fraction, apply the sign and multiply by `10 ** shift`. Return None on failure."""
    if match := _DECIMAL.fullmatch(body):
        return _decimal(match, is_negative, shift)
    match = _RATIO.fullmatch(body) or _FRAC.fullmatch(body)
    if match is None:
        return None
    whole, numerator, denominator = (_integer(match[name] or "0") for name in ("whole", "n", "d"))
    is_proper = 0 <= numerator < denominator
    if denominator == 0 or (match["whole"] is not None and not is_proper):
        return None
    value = (whole + Fraction(numerator, denominator)) * Fraction(10) ** shift
    return -value if is_negative else value


def _decimal(match: re.Match[str], is_negative: bool, shift: int) -> Decimal | None:
    whole, part = match["whole"] or "", match["part"] or ""
    if not whole and not part:
        return None
    exponent = _integer(match["e"] or match["braced"] or match["bare"] or "0")
    if abs(exponent) > MAX_EXPONENT:
        return None
    digits = _NOT_OF_AN_INTEGER.sub("", whole) + part
    return Decimal(f"{'-' if is_negative else ''}{digits}E{exponent - len(part) + shift}")


def _integer(text: str) -> int:
    return int(_NOT_OF_AN_INTEGER.sub("", text.replace("\u2212", "-")))
