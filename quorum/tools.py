"""Tools that come with Quorum. Name one in `rollout.tools`, as in `quorum.tools:calc`."""

from __future__ import annotations

import ast
import math
import operator
from collections.abc import Callable
from decimal import Context, Decimal
from fractions import Fraction
from typing import Any

_MAX_CHARACTERS = 500
_MAX_DIGITS = 1000
_LIMIT = 10**_MAX_DIGITS
_SHOWN_DIGITS = 15
_TOO_LARGE = f"A number is out of range. Use numbers of at most {_MAX_DIGITS} digits."
_UNSUPPORTED = "Use only numbers, parentheses and the operators + - * / // % **."

_Number = Fraction | float


# The model reads this docstring, so changing it changes the prompts of existing runs.
def calc(expression: str) -> str:
    """Evaluate an arithmetic expression.

    Args:
        expression: Numbers, parentheses and the operators + - * / // % **, as in (12 + 3.5) * 4.
    """
    if len(expression) > _MAX_CHARACTERS:
        raise ValueError(f"The expression has {len(expression)} characters. Use at most {_MAX_CHARACTERS}.")
    try:
        value = _evaluate(ast.parse(expression.strip(), mode="eval").body)
    except (SyntaxError, RecursionError, MemoryError):
        raise ValueError(f"The expression cannot be read. {_UNSUPPORTED}") from None
    except OverflowError:
        raise ValueError(_TOO_LARGE) from None
    except ZeroDivisionError:
        raise ZeroDivisionError("The expression divides by zero.") from None
    if isinstance(value, float):
        return f"{value:.{_SHOWN_DIGITS}g}"
    context = Context(prec=_SHOWN_DIGITS + len(str(abs(int(value)))))
    return f"{context.divide(Decimal(value.numerator), Decimal(value.denominator)):f}"


def _power(base: _Number, exponent: _Number) -> _Number:
    """Compute a power exactly if the result is short enough, and otherwise in floating point, which is always fast."""
    if base < 0 and exponent != int(exponent):
        raise ValueError("A fractional power of a negative number has no real value.")
    if isinstance(base, Fraction) and isinstance(exponent, Fraction) and exponent.denominator == 1:
        if math.log10(max(abs(base.numerator), base.denominator)) * abs(exponent) < _MAX_DIGITS:
            return base**exponent.numerator
    return float(float(base) ** float(exponent))


_OPERATORS: dict[type, Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: _power,
    ast.UAdd: operator.pos,
    ast.USub: operator.neg,
}


def _evaluate(node: ast.expr) -> _Number:
    match node:
        case ast.Constant(value=int() | float() as number) if not isinstance(number, bool):
            return _in_range(Fraction(Decimal(repr(number))))
        case ast.UnaryOp(op, operand) if type(op) in _OPERATORS:
            return _in_range(_OPERATORS[type(op)](_evaluate(operand)))
        case ast.BinOp(left, op, right) if type(op) in _OPERATORS:
            return _in_range(_OPERATORS[type(op)](_evaluate(left), _evaluate(right)))
    raise ValueError(f"The expression is not arithmetic. {_UNSUPPORTED}")


def _in_range(value: _Number | int) -> _Number:
    """Return a value as a short fraction if possible, or else as a finite float. Raise OverflowError otherwise."""
    if not isinstance(value, float) and max(abs(value.numerator), value.denominator) < _LIMIT:
        return Fraction(value)
    if not math.isfinite(value):
        raise OverflowError
    return float(value)
