"""Compares two answers for `math_verify` and `value`, and detects answers that were probably misextracted.

`check` and `equal` run in worker processes. They rewrite answers into standard notation with the `wording` module and
compare them with the `mathematics` module. Answers that still differ are compared again under other conventions, such
as degrees versus radians.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache, partial
from typing import Any

from . import mathematics
from .reading import Kind
from .spelling import RELATIONS, SEPARATORS, respell, split, top_level
from .wording import alternative_reading, convert_to_base_unit, standardize_wording

_BASED = re.compile(r"\(?([0-9]+)\)?\s*_\s*\{?([0-9]{1,2})\}?")
_DEGREES = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*(?:\^\s*\{?\\circ\}?|\u00b0)")
_PI = re.compile(r"\\pi|\u03c0|(?<![a-z])pi(?![a-z])")
_ROOT = re.compile(r"\\sqrt|\u221a|sqrt|\^\{?-?\(?1/2")
_HOUR = re.compile(r"([01]?[0-9])(:[0-5][0-9])?\s*(?:\\text\{\s*)?([AaPp])\.?\s*[Mm]\.?\s*\}?")
_plain = lru_cache(maxsize=8192)(standardize_wording)


def check(answer: str, strict: bool, float_rounding: int, numeric_precision: int) -> bool:
    """Return whether an answer can be parsed as mathematics, after it is rewritten in standard notation.

    The other arguments are math-verify's comparison options, as described in `equal`.
    """
    return mathematics.check(_plain(answer), strict, float_rounding, numeric_precision)


def equal(first: str, second: str, strict: bool, float_rounding: int, numeric_precision: int) -> bool:
    """Return whether two answers are mathematically equal. The order of the two does not matter.

    In addition to the rules of `mathematics.equal`, the following count as equal:

    - The same amount in different units: "3 hours" and "180 minutes".
    - A numeral with and without its base: "101_2" and "101".
    - An angle in degrees and in radians, and a time in 12-hour and in 24-hour format.
    - Either interpretation of an ambiguous text, such as "34,15".
    - Expressions with roots that agree if variables are positive wherever a real root requires it.

    Args:
        first: The first answer.
        second: The second answer.
        strict: Whether variable names must match and sets are distinguished from tuples.
        float_rounding: The number of decimal places to which two numbers must agree.
        numeric_precision: The number of significant digits used to evaluate expressions.
    """
    one, other = _plain(first), _plain(second)
    if amounts := convert_to_base_unit(one, other):
        return mathematics.equal(*amounts, strict, float_rounding, numeric_precision)
    if mathematics.equal(one, other, strict, float_rounding, numeric_precision):
        return True
    for left, right in (*_alternative_pairs(one, other), *_alternative_pairs(other, one)):
        if mathematics.equal(left, right, strict, float_rounding, numeric_precision):
            return True
    return bool(_ROOT.search(one) and _ROOT.search(other)) and _equal_with_positive_variables(one, other)


def equal_in_order(first: str, second: str, strict: bool, float_rounding: int, numeric_precision: int) -> bool:
    """Return whether two answers are `equal`, without ignoring the order of a plain list or the base of a numeral."""
    is_equal = partial(equal, strict=strict, float_rounding=float_rounding, numeric_precision=numeric_precision)
    one, other = _plain(first), _plain(second)
    if _BASED.fullmatch(one) or _BASED.fullmatch(other):
        return mathematics.equal(one, other, strict, float_rounding, numeric_precision)
    items, other_items = _ordered_items(one), _ordered_items(other)
    if len(items) < 2 or len(items) != len(other_items):
        return is_equal(first, second)
    if all(map(is_equal, items, other_items)):
        return True
    decimal, other_decimal = alternative_reading(one), alternative_reading(other)  # "2,5" and "2,50" may be decimals.
    return decimal is not None and other_decimal is not None and is_equal(decimal, other_decimal)


@lru_cache(maxsize=8192)
def _ordered_items(text: str) -> tuple[str, ...]:
    """Return the items of a list whose order counts. Equations, and items joined by "and" or "or", have no order."""
    text = respell(text)
    tokens = {token for token, _, _ in top_level(text)}
    is_unordered = not tokens.isdisjoint({*RELATIONS, "and", "or", r"\pm", r"\mp"})
    return () if is_unordered else tuple(split(text, SEPARATORS))


def _alternative_pairs(one: str, other: str) -> Iterator[tuple[str, str]]:
    if (based := _BASED.fullmatch(one)) and other.strip().isdigit():
        yield based[1], other
    if (reading := alternative_reading(one)) is not None:
        yield reading, other
    if ":" in other and other[-1:].isdigit() and (hour := _HOUR.fullmatch(one)):
        yield f"{int(hour[1]) % 12 + 12 * (hour[3] in 'pP')}{hour[2] or ':00'}", other
    if _DEGREES.search(one) and _PI.search(other) and not _PI.search(one):
        yield _DEGREES.sub(r"\\frac{\1\\pi}{180}", one), other


def _equal_with_positive_variables(one: str, other: str) -> bool:
    """Return whether two expressions are equal if variables under a square root or other even root are positive."""
    if {mathematics.read_cached(one).kind, mathematics.read_cached(other).kind} != {Kind.EXPRESSION}:
        return False
    parsed = [mathematics.parsed(text) for text in (one, other)]
    if not all(parsed):
        return False
    from sympy import Dummy, Expr, simplify

    first, second = (found[0] for found in parsed)
    if not isinstance(first, Expr) or not isinstance(second, Expr):
        return False
    letters = _variables_under_even_roots(first) | _variables_under_even_roots(second)
    if not letters:
        return False
    positive = {letter: Dummy(letter.name, positive=True) for letter in sorted(letters, key=str)}
    try:
        difference = first.subs(positive) - second.subs(positive)
        points = {letter: 2 + 0.37 * index for index, letter in enumerate(sorted(difference.free_symbols, key=str))}
        return abs(complex(difference.subs(points))) < 1e-9 and bool(simplify(difference) == 0)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  (if sympy cannot compare them, treat them as unequal)
        return False


def _variables_under_even_roots(expression: Any) -> set[Any]:
    """Return the variables that appear with an odd exponent as a factor under an even root, such as x in sqrt(2x)."""
    from sympy import Pow, Rational

    found = set()
    for power in expression.atoms(Pow):
        if isinstance(power.exp, Rational) and power.exp.q % 2 == 0:
            for factor, exponent in power.base.as_powers_dict().items():
                if factor.is_Symbol and exponent.is_Integer and exponent % 2:
                    found.add(factor)
    return found


# ---- Detecting misextracted answers without ground truth. These checks are pure and run in linear time.

_MARKUP = re.compile(r"[`~]{3}|<\w|\\begin\b(?!.*\\end\b)", re.DOTALL)
_OPENS_COMPLETE_VALUE = re.compile(r"(?:box|boxed|text[a-z]*|math[a-z]*|rm|bf|color\{\w+\}|\\|[\s($\[,:=]|\A)\{\s*\Z")
_BEFORE = re.compile(r"(?:[\^_]|(?<=[0-9)}])/|\\frac|\\sqrt)\s*\Z")
_AFTER = re.compile(r"\s*(?:/[0-9({\\]|\^(?!\s*\{?\\circ)|_[0-9{])")
_MAX_OCCURRENCES = 50
"""`is_doubtful` inspects at most this many occurrences of an answer, starting from the end of the completion."""


def is_no_answer(answer: str) -> bool:
    r"""Return whether extracted text cannot be an answer.

    Text is rejected if it is markup such as a code fence, if its braces are unbalanced, or if it contains no letter or
    digit.

    Example:
        >>> is_no_answer("```"), is_no_answer(r"\frac{1"), is_no_answer("24")
        (True, True, False)
    """
    has_content = any(char.isalnum() for char in answer)
    return not has_content or _MARKUP.match(answer) is not None or answer.count("{") != answer.count("}")


def is_doubtful(answer: str, text: str) -> bool:
    r"""Return whether an answer was probably extracted incorrectly from the completion `text`.

    An answer is suspect if it cannot be an answer at all, such as a code fence. It is also suspect if it occurs in the
    completion only inside a longer expression, such as the 5 in the fraction 3/5.

    Example:
        >>> is_doubtful("```", "The answer is:\n```\n24\n```"), is_doubtful("5", r"It is $\frac{3}{5}$.")
        (True, True)
        >>> is_doubtful("24", "It is 24."), is_doubtful("5", r"\boxed{5}, for 2^5 = 32")
        (False, False)
    """
    if is_no_answer(answer):
        return True
    places, end = 0, len(text)
    while places < _MAX_OCCURRENCES and (start := text.rfind(answer, 0, end)) >= 0:
        if not _is_inside_expression(text, start, start + len(answer)):
            return False
        places, end = places + 1, start + len(answer) - 1
    return places > 0


def _is_inside_expression(text: str, start: int, end: int) -> bool:
    before = text[max(0, start - 20) : start]
    if before.rstrip().endswith("{") and not _OPENS_COMPLETE_VALUE.search(before):
        return True
    return _BEFORE.search(before) is not None or _AFTER.match(text, end) is not None
