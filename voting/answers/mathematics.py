"""Parses and compares mathematical answers inside worker processes, using math-verify for expressions.

These functions have no timeouts, because a worker process is killed when a call exceeds its CPU time limit. Equality is
symmetric but not transitive: 50% equals both 0.5 and 50, although 0.5 does not equal 50.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Literal

from .reading import Kind, Reading, Rules, read, same

# ---- Numeric fingerprints, which rule out unequal answers before math-verify runs its slow simplification

FingerprintKind = Literal["value", "interval", "tuple", "set"]
# Expressions with variables are first evaluated at this many points. If their values differ, the slow symbolic
# comparison is skipped.
_NUM_SAMPLE_POINTS = 2
_RELATIVE = 1e-6


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The numeric values of a parsed answer. Comparing them shows quickly that two answers differ."""

    kind: FingerprintKind
    letters: tuple[str, ...] = ()
    values: tuple[complex, ...] = ()
    """The numeric value of a constant expression, or the values at a few fixed points if it has variables."""
    members: tuple[Fingerprint | None, ...] = ()
    """The numeric values of each endpoint of an interval, or of each element of a tuple or set."""
    open_ends: tuple[bool, bool] = (False, False)
    """Whether the left and right ends of an interval are open."""


def fingerprint(expression: Any) -> Fingerprint | None:
    """Evaluate a sympy expression numerically, so that unequal answers can be told apart without symbolic algebra.

    Return None if only math-verify can compare the expression.
    """
    from sympy import Expr, FiniteSet, Interval, Symbol, Tuple

    if isinstance(expression, Interval):
        ends = (fingerprint(expression.start), fingerprint(expression.end))
        return Fingerprint(
            "interval", members=ends, open_ends=(bool(expression.left_open), bool(expression.right_open))
        )
    if isinstance(expression, (FiniteSet, Tuple)):
        kind: FingerprintKind = "set" if isinstance(expression, FiniteSet) else "tuple"
        return Fingerprint(kind, members=tuple(fingerprint(member) for member in expression.args))
    if not isinstance(expression, Expr) or isinstance(expression, Symbol) or _is_special(expression):
        return None
    letters = tuple(sorted(str(symbol) for symbol in expression.free_symbols))
    values = _values(expression, letters)
    return None if values is None else Fingerprint("value", letters, values)


def surely_differ(one: Fingerprint | None, other: Fingerprint | None, *, strict: bool, decimals: int) -> bool:
    """Return True if the numeric values of two answers show that math-verify would find them unequal.

    A True result lets the caller skip the slow symbolic comparison. A False result proves nothing.

    Args:
        one: The values of the first answer, or None if it could not be evaluated.
        other: The values of the second answer, or None if it could not be evaluated.
        strict: The `strict` option of math-verify. If False, variables may be renamed, so expressions with variables
            are never reported as different.
        decimals: The `float_rounding` option of math-verify. Smaller differences are ignored.
    """
    if one is None or other is None:
        return False
    kinds = {one.kind, other.kind}
    if kinds == {"value"}:
        return _values_differ(one, other, strict, decimals)

    def differ(pair: tuple[Fingerprint | None, Fingerprint | None]) -> bool:
        return surely_differ(*pair, strict=strict, decimals=decimals)

    if kinds == {"interval"}:
        pairs = zip(one.members, other.members, strict=True)
        return one.open_ends != other.open_ends or any(differ(pair) for pair in pairs)
    if "interval" in kinds:
        interval, rest = (one, other) if one.kind == "interval" else (other, one)
        is_point = not differ((interval.members[0], interval.members[1]))
        is_pair = all(interval.open_ends) and len(rest.members) == 2 and rest.kind != "value"
        return not is_point and not is_pair
    if "value" in kinds:
        return len((other if one.kind == "value" else one).members) != 1
    if len(one.members) != len(other.members):
        return True
    if kinds == {"tuple"}:
        return any(differ(pair) for pair in zip(one.members, other.members, strict=True))
    return kinds == {"set"} and any(all(differ((a, b)) for b in other.members) for a in one.members)


def _is_special(expression: Any) -> bool:
    """Return whether the expression is a percentage, infinity, text or other special case of math-verify."""
    from sympy import Dummy, UnevaluatedExpr, nan, oo, zoo

    return bool(expression.has(UnevaluatedExpr, Dummy, oo, -oo, zoo, nan)) or not expression.is_commutative


def _values(expression: Any, letters: tuple[str, ...]) -> tuple[complex, ...] | None:
    found = []
    for place in range(_NUM_SAMPLE_POINTS if letters else 1):
        at = {symbol: _sample_value(str(symbol), place) for symbol in expression.free_symbols}
        try:
            found.append(complex((expression.subs(at) if at else expression).evalf(15)))
        except (TypeError, ValueError, ArithmeticError, AttributeError):
            return None
    return tuple(found) if all(abs(value) < float("inf") for value in found) else None


def _sample_value(letter: str, place: int) -> float:
    """Return the value in (1, 2) to substitute for the variable `letter` at evaluation point number `place`.

    The value is pseudo-random, but always the same for the same arguments.
    """
    digest = hashlib.blake2b(f"{place}/{letter}".encode(), digest_size=4).digest()
    return 1 + (int.from_bytes(digest, "big") + 1) / (2**32 + 1)


def _values_differ(one: Fingerprint, other: Fingerprint, strict: bool, decimals: int) -> bool:
    if not strict and (one.letters or other.letters):
        return False
    allowed = 2 * 10.0**-decimals
    num = max(len(one.values), len(other.values))
    pairs = zip((one.values * num)[:num], (other.values * num)[:num], strict=True)
    return any(abs(a - b) > allowed + _RELATIVE * max(abs(a), abs(b)) for a, b in pairs)


# ---- Patches that make math-verify's LaTeX parser several times faster without changing its results
#
# The parser uses ANTLR's full-context (LL) prediction, which takes tens of milliseconds on an interval. The patch
# follows ANTLR's recommended two-stage strategy: try the cheap SLL prediction first, and use LL only if that fails. It
# also converts integers directly instead of passing them to sympy's expression parser.


def use_two_stage_parsing() -> None:
    """Speed up LaTeX parsing in this process by patching `latex2sympy2_extended`. Repeated calls have no effect."""
    from antlr4.atn.PredictionMode import PredictionMode
    from antlr4.error.Errors import ParseCancellationException
    from antlr4.error.ErrorStrategy import BailErrorStrategy
    from latex2sympy2_extended import latex2sympy2

    full: Any = latex2sympy2.PSParser
    if getattr(full, "is_two_stage", False):
        return

    class TwoStageParser(full):  # type: ignore[misc]
        is_two_stage = True

        def math(self) -> Any:
            parser: Any = self
            handler, listeners = parser._errHandler, parser._listeners
            parser._errHandler, parser._listeners = BailErrorStrategy(), []
            parser._interp.predictionMode = PredictionMode.SLL
            try:
                return super().math()
            except ParseCancellationException:
                parser.reset()
            finally:
                parser._errHandler, parser._listeners = handler, listeners
                parser._interp.predictionMode = PredictionMode.LL
            return super().math()

    latex2sympy2.PSParser = TwoStageParser
    _read_integers_directly(latex2sympy2)


def _read_integers_directly(latex2sympy2: Any) -> None:
    """Patch the LaTeX-to-sympy converter to build integers without sympy's slow parser for Python expressions."""
    from sympy import Integer

    converter: Any = latex2sympy2._Latex2Sympy
    parse_number = converter.parse_number

    def parse_quickly(self: Any, text: str) -> Any:
        return Integer(int(text)) if text.isascii() and text.isdigit() else parse_number(self, text)

    converter.parse_number = parse_quickly


# ---- Detecting answers that are too expensive to parse or evaluate
#
# Such an answer still votes, but it is compared only as text. The limits are far above what real answers need, and far
# below what would keep a worker busy until its timeout.

MAX_DEPTH = 20
"""Answers whose brackets nest deeper than this are too expensive to parse.

Parsing takes about 2 s at depth 20 and about 6 s at depth 40.
"""
MAX_DIGITS = 1000
"""Answers with more digits than this are too expensive to parse, and are compared only as text."""
MAX_COMMANDS = 300
r"""Answers with more LaTeX commands than this, counted by their backslashes, are too expensive to parse."""
MAX_CELLS = 400
"""Answers with more separators between matrix cells or list items than this are too expensive to parse."""
MAX_REPEATED = 12
"""An answer is too expensive to parse if it has this many plus or minus signs in a row.

The same limit applies to a run of LaTeX commands with only whitespace between them.
"""
MAX_EXPONENT = 10_000
"""Answers with a larger exponent than this are too expensive to evaluate.

The limit also applies to the upper bound of a sum and to the exponent in scientific notation.
"""
MAX_FACTORIAL = 3_000
"""The largest number allowed in a factorial or binomial coefficient."""

_BAD_CHARACTER = re.compile("[\x00-\x08\x0e-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")
_BRACKET = re.compile(r"\\.|[()\[\]{}]", re.DOTALL)
_STEPS = {"(": 1, "[": 1, "{": 1, ")": -1, "]": -1, "}": -1, r"\{": 1, r"\}": -1}
_REPEATED = re.compile(rf"(?:[-+]\s*){{{MAX_REPEATED},}}|(?:\\[A-Za-z]+\s*){{{MAX_REPEATED},}}")
_POWERS_OF_POWERS = re.compile(r"(?:[)}]\s*(?:\^|\*\*)\s*[{(]?\s*[0-9]+\s*[})]?\s*){3}")
_PART = re.compile(r"[,;&]|\\\\")
_RAISED = re.compile(r"(?:\^|\*\*)[\s{(+-]*([0-9][0-9,]*)")
_TEN_POWER = re.compile(r"[0-9.][eE][+-]?0*([0-9]{4,})")
_FACTORIAL = re.compile(r"([0-9]+)[\s})\]]*!([\s})\]]*!)?")
_BINOMIAL = re.compile(r"\\[dt]?binom|\\choose|![0-9]")
_NUMBER = re.compile(r"[0-9]+")
_TOKEN = re.compile(r"\*\*|\\[A-Za-z]+|\\.|[0-9]+|\S")
_CARETS, _OPENING, _CLOSING = frozenset({"^", "**"}), frozenset("([{"), frozenset(")]}")
_POWER_IN_EXPONENT = re.compile(r"(?:\^|\*\*)\s*[({][^{}^]*?([0-9]+)\s*(?:\^|\*\*)[\s{(+]*([0-9]+)")


def has_balanced_braces(answer: str) -> bool:
    r"""Return whether the curly braces in an answer are balanced. Escaped braces (`\{`) are ignored.

    Example:
        >>> has_balanced_braces(r"\frac{1}{2}"), has_balanced_braces("}{")
        (True, False)
    """
    depth = 0
    for brace in _BRACKET.findall(answer):
        depth += {"{": 1, "}": -1}.get(brace, 0)
        if depth < 0:
            return False
    return depth == 0


def is_too_expensive(answer: str) -> bool:
    """Return whether parsing or evaluating an answer would probably exceed the worker's timeout.

    The check looks for deep nesting, thousands of digits, power towers, huge exponents, factorials and binomials,
    hundreds of matrix cells, and invalid characters such as NUL or surrogates. It runs in linear time and does not
    judge correctness. Expensive answers that it misses are still bounded by the timeout.

    Example:
        >>> [is_too_expensive(a) for a in (r"10^{10^{10}}", "9^{9^{9^9}}", "100000!", "((" * 99, "1e999999999")]
        [True, True, True, True, True]
        >>> [is_too_expensive(a) for a in ("2^{3^2}", "e^{x^2}", "20!", "3^{2024}", "6.02e23", "(1, 2)")]
        [False, False, False, False, False, False]
    """
    if len(answer) <= 64 and answer.isascii() and (answer.isdigit() or answer.isalpha()):
        return False
    return (
        _BAD_CHARACTER.search(answer) is not None
        or answer.count("\\") > MAX_COMMANDS
        or sum(map(len, _NUMBER.findall(answer))) > MAX_DIGITS
        or len(_PART.findall(answer)) > MAX_CELLS
        or _is_too_deep(answer)
        or _REPEATED.search(answer) is not None
        or _has_huge_number(answer)
        or _POWERS_OF_POWERS.search(answer) is not None
        or _has_tower(answer)
    )


def _is_too_deep(answer: str) -> bool:
    depth = deepest = 0
    for bracket in _BRACKET.findall(answer):
        depth += _STEPS.get(bracket, 0)
        deepest = max(deepest, depth, -depth)
    return deepest > MAX_DEPTH


def _has_huge_number(answer: str) -> bool:
    if any(_exceeds(digits.replace(",", ""), MAX_EXPONENT) for digits in _RAISED.findall(answer)):
        return True
    if any(_exceeds(digits, MAX_EXPONENT) for digits in _TEN_POWER.findall(answer)):
        return True
    if "!" in answer:
        if any(_exceeds(digits, 6 if twice else MAX_FACTORIAL) for digits, twice in _FACTORIAL.findall(answer)):
            return True
    if _BINOMIAL.search(answer):
        return any(_exceeds(digits, MAX_FACTORIAL) for digits in _NUMBER.findall(answer))
    return False


def _exceeds(digits: str, limit: int) -> bool:
    return len(digits.lstrip("0")) > 9 or int(digits or 0) > limit


def _has_tower(answer: str) -> bool:
    """Return whether the answer has a power tower that is too large to evaluate, such as `10^{10^{10}}`.

    Three stacked exponents always count. Two stacked exponents count if their value exceeds `MAX_EXPONENT`.
    """
    if answer.count("^") + answer.count("**") < 2:
        return False
    stack: list[bool] = []
    before, last = "", ""
    closed_exponent = False
    for token in _TOKEN.findall(answer.strip("* ")):
        if token in _CARETS:
            if last in _CARETS or closed_exponent or before in _CARETS:
                return True
        elif token in _OPENING:
            stack.append(last in _CARETS)
            if sum(stack) > 2:
                return True
        closed_exponent = token in _CLOSING and bool(stack) and stack.pop()
        before, last = last, token
    return any(_is_large_power(base, exponent) for base, exponent in _POWER_IN_EXPONENT.findall(answer))


def _is_large_power(base: str, exponent: str) -> bool:
    return _exceeds(base, MAX_EXPONENT) or _exceeds(exponent, 14) or int(base) ** int(exponent or 0) > MAX_EXPONENT


# ---- Parsing and comparing

# Each new expression is compared with this arbitrary number once, to find out whether it makes math-verify hang.
_PROBE = "123457"

_COMMAND = re.compile(r"\\[A-Za-z]+")
_POLYNOMIAL = re.compile(r"[-+0-9A-Za-z ^{}]*\^[-+0-9A-Za-z ^{}]*")
_POWER = re.compile(r"(?<![A-Za-z])([A-Za-z](?<![eEiIdCP]))(?=\^)")
"""Matches a one-letter variable before `^`, so that it can be put in braces: `x^2` becomes `{x}^2`.

The braced form parses ten times faster, because the parser does not have to try the letter as a function name.
"""
_MAX_EXPANDED_POWER = 12
"""Expressions with a higher exponent than this are not multiplied out when they are compared."""


def is_comparable(answer: str) -> bool:
    r"""Return whether an answer is safe to parse. Unsafe answers are compared only as text.

    An answer is unsafe if its braces are unbalanced or if parsing it would probably time out (see `is_too_expensive`).
    This check is cheap on any input.

    Example:
        >>> [is_comparable(answer) for answer in (r"\frac{1}{2}", "x y", "Paris", "}{", "10^{10^{10}}")]
        [True, True, True, False, False]
    """
    return has_balanced_braces(answer) and not is_too_expensive(answer)


def check(answer: str, strict: bool, float_rounding: int, numeric_precision: int) -> bool:
    """Return whether an answer can be parsed as mathematics.

    The answer is also evaluated once, or compared with a plain number. An answer that makes math-verify hang therefore
    times out here, and not in every later comparison. The other arguments are described in `equal`.
    """
    if not is_comparable(answer):
        return False
    reading = read_cached(answer)
    if reading.kind is Kind.EXPRESSION and not parsed(reading.text):
        return False
    for expression in _expressions(reading):
        if parsed(expression.text) and _fingerprint(expression.text) is None:
            _expressions_equal(expression.text, _PROBE, strict, float_rounding, numeric_precision)
    return True


def equal(first: str, second: str, strict: bool, float_rounding: int, numeric_precision: int) -> bool:
    """Return whether two answers are mathematically equal. The order of the two does not matter.

    Words are compared as text, numbers by value, and structures such as tuples element by element. Other expressions
    are compared by math-verify. An answer that fails `is_comparable` is compared only as text.

    Args:
        first: The first answer.
        second: The second answer.
        strict: Whether variable names must match and sets are distinguished from tuples.
        float_rounding: The number of decimal places to which two numbers must agree.
        numeric_precision: The number of significant digits used to evaluate expressions.
    """
    ask = partial(_expressions_equal, strict=strict, float_rounding=float_rounding, numeric_precision=numeric_precision)
    return same(read_cached(first), read_cached(second), Rules(ask, strict, float_rounding))


_LISTED = r"""
    \frac{1}{2}; -\frac{3}{4}; 50\%; 2+3I; 5!; \binom{5}{2}; 10^{-3}; 2 \cdot 3^5; \log_2 3; \ln 2;
    2\sqrt{3}; \sqrt{2} \cdot 3; 3 - \sqrt{5}; \frac{2\sqrt{5}}{3}; \sqrt[3]{2}; \frac{1+\sqrt{5}}{2};
    x+1; 3x^2-2x+1; 1 + 2x + x^2; x^3 - 3x; \frac{x+1}{2}; \frac{1}{x} + 2; (x+1)(x-2); (a+b)^2; 2xy;
    \sin x; \cos(2x); \frac{\pi}{2}; 2\pi r; e^{x}; 2^{n+1}; a_{n+1}; x_1; |x|; \frac{\pi^2}{6};
    x=3; 1<x<2; 4x + 3y = 12; (-\infty, 2); [1, 2] \cup (3, 4); \begin{pmatrix} 1 \\ 2 \end{pmatrix}
"""
_SAMPLES = [answer.strip() for answer in _LISTED.split(";")]
"""Example answers that `warm_up` parses to fill the parser's caches. Forked workers inherit the filled caches."""


def warm_up() -> None:
    """Import math-verify, patch its parser and fill its caches, so that workers forked afterwards start quickly."""
    use_two_stage_parsing()
    for answer in _SAMPLES:
        parsed(answer)
    for answer in _SAMPLES[::9]:
        _expressions_equal(answer, _PROBE, strict=True, float_rounding=6, numeric_precision=15)
    for first, second in (("(x+1)^2", "x^2+2x+1"), (r"2\sin x\cos x", r"\sin 2x"), ("2x+y=4", "2x-y=4")):
        _expressions_equal(first, second, strict=True, float_rounding=6, numeric_precision=15)


@lru_cache(maxsize=8192)
def read_cached(answer: str) -> Reading:
    """Parse an answer into its structure (number, list, equation and so on), and cache the result.

    An answer that is unsafe to evaluate is treated as plain words.
    """
    return read(answer) if is_comparable(answer) else Reading(Kind.WORDS, answer)


def _expressions(reading: Reading) -> list[Reading]:
    if reading.kind is Kind.EXPRESSION:
        return [reading]
    return [expression for item in reading.items for expression in _expressions(item)]


def _expressions_equal(first: str, second: str, strict: bool, float_rounding: int, numeric_precision: int) -> bool:
    """Return whether two LaTeX expressions are equal.

    Cheap checks run first. If they do not decide, math-verify is called with both argument orders.
    """
    one, other = parsed(first), parsed(second)
    if not one or not other:
        return first == second
    if first == second:
        return True
    if surely_differ(_fingerprint(first), _fingerprint(second), strict=strict, decimals=float_rounding):
        return False
    if _expand_to_same(one[0], other[0]):
        return True
    if _are_distinct_constants(first, second):
        return False
    if _verify(one[0], other[0], strict, float_rounding, numeric_precision):
        return True
    return _verify(other[0], one[0], strict, float_rounding, numeric_precision)


@lru_cache(maxsize=4096)
def parsed(latex: str) -> tuple[Any, ...]:
    """Parse LaTeX into a sympy object. Return it in a one-element tuple, or an empty tuple if parsing fails."""
    from latex2sympy2_extended.latex2sympy2 import ConversionConfig, NormalizationConfig, latex2sympy

    normalization = NormalizationConfig(
        basic_latex=True, units=False, malformed_operators=True, nits=False, boxed="none", equations=False
    )
    conversion = ConversionConfig(lowercase_symbols=not _has_both_cases(latex))
    if _POLYNOMIAL.fullmatch(latex):
        latex = _POWER.sub(r"{\1}", latex)
    try:
        found = latex2sympy(latex, is_real=True, normalization_config=normalization, conversion_config=conversion)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  (any parser failure means that this is not an expression)
        return ()
    return () if found is None else (found,)


def _has_both_cases(latex: str) -> bool:
    """Return whether a letter appears in both upper and lower case, such as M and m.

    Variable names are compared case-sensitively only if such a letter is present.
    """
    letters = set(_COMMAND.sub("", latex))
    return any(letter.isupper() and letter.lower() in letters for letter in letters)


@lru_cache(maxsize=4096)
def _fingerprint(latex: str) -> Fingerprint | None:
    return fingerprint(parsed(latex)[0])


def _expand_to_same(first: Any, second: Any) -> bool:
    """Return whether the difference of two expressions expands to 0. Expanding is faster than simplifying."""
    from sympy import Expr, Pow, expand

    if not isinstance(first, Expr) or not isinstance(second, Expr):
        return False
    powers = (power.exp for expression in (first, second) for power in expression.atoms(Pow))
    if any(exponent.is_Number and abs(exponent) > _MAX_EXPANDED_POWER for exponent in powers):
        return False
    try:
        return bool(expand(first - second) == 0)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  (if sympy cannot expand it, leave the decision to math-verify)
        return False


def _are_distinct_constants(first: str, second: str) -> bool:
    """Return whether two exact constants provably differ, even by less than math-verify's tolerance of 1e-15."""
    from sympy import Float, Limit
    from sympy.concrete.expr_with_limits import ExprWithLimits

    known = (_fingerprint(first), _fingerprint(second))
    if any(found is None or found.kind != "value" or found.letters for found in known):
        return False
    try:
        difference = parsed(first)[0] - parsed(second)[0]
        return not difference.has(Float, Limit, ExprWithLimits) and bool(difference.evalf(2, strict=True) != 0)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  (the difference could not be evaluated reliably, so it may be 0)
        return False


def _verify(gold: Any, answer: Any, strict: bool, rounding: int, precision: int) -> bool:
    from math_verify import verify

    try:
        return bool(
            verify(
                gold,
                answer,
                float_rounding=rounding,
                numeric_precision=precision,
                strict=strict,
                timeout_seconds=None,
                raise_on_error=True,
            )
        )
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  (if sympy cannot compare them, treat them as unequal)
        return False


# ---- The reward check of the official SRT code, which matches the label against the whole response


def found_in_response(label: str, response: str) -> bool:
    """Return whether math-verify finds an answer equal to `label` in a completion's text.

    This is the reward check of the official SRT code. The result is False if the label cannot be parsed or the
    comparison fails.
    """
    from math_verify import parse, verify
    from math_verify.parser import ExprExtractionConfig, LatexExtractionConfig

    gold = parse("\\boxed{" + label + "}", (LatexExtractionConfig(),), parsing_timeout=None)
    found = parse(response, (ExprExtractionConfig(), LatexExtractionConfig()), parsing_timeout=None)
    return bool(gold and found and verify(gold, found, float_rounding=6, timeout_seconds=None))
