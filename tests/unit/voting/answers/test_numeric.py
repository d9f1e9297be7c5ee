"""Tests parsing an answer as one number, and comparing numbers within a tolerance."""

from __future__ import annotations

import math
from decimal import Decimal
from fractions import Fraction

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from quorum.voting.answers.numeric import MAX_CHARACTERS, MAX_EXPONENT, numbers_equal, numeric_value
from tests.support.rows import rows
from tests.support.scaling import takes_linear_time

MINUS = "\u2212"

ordinary_floats = st.one_of(st.just(0.0), st.floats(1e-60, 1e60), st.floats(-1e60, -1e-60))
texts = st.one_of(st.text(), st.text("0123456789.,+-eE/%$ {}\\()^*xfrac" + MINUS))


@pytest.mark.parametrize(("answer", "value"), rows("answers/numeric_values"))
def test_a_number_is_read_exactly(answer: str, value: int | str) -> None:
    assert numeric_value(answer) == Fraction(value)


@pytest.mark.parametrize("answer", rows("answers/not_numeric"))
def test_non_numeric_answers_give_none(answer: str) -> None:
    assert numeric_value(answer) is None


@pytest.mark.parametrize("answer", ["50%", r"50\%", "50 %", r"$50\%$", "5e1%", r"\frac{100}{2}%"])
def test_percent_option_selects_fraction_or_bare_number(answer: str) -> None:
    assert numeric_value(answer) == Fraction(1, 2)
    assert numeric_value(answer, percent="number") == 50


def test_a_mixed_percent_is_exact() -> None:
    assert numeric_value(r"33 1/3 \%") == Fraction(1, 3)


@pytest.mark.parametrize("exponent", ["999999999", "-999999999", str(MAX_EXPONENT + 1), "9" * 900])
def test_exponent_beyond_the_limit_gives_none(exponent: str) -> None:
    assert numeric_value(f"1e{exponent}") is None
    assert numeric_value(rf"1 \times 10^{{{exponent}}}") is None


def test_numbers_at_the_bounds_are_read_and_compared() -> None:
    largest, smallest = numeric_value(f"9e{MAX_EXPONENT}"), numeric_value(f"1e-{MAX_EXPONENT}")
    assert largest is not None and smallest is not None
    assert numbers_equal(largest, largest, relative_tolerance=0, absolute_tolerance=0)
    assert not numbers_equal(largest, smallest, relative_tolerance=0.5, absolute_tolerance=1e300)
    longest = numeric_value("7" * MAX_CHARACTERS)
    assert longest == int("7" * MAX_CHARACTERS)
    assert numeric_value("7" * (MAX_CHARACTERS + 1)) is None


@pytest.mark.parametrize("piece", ["7", "1,", "$", "-", " ", "1 ", "\\(", "1/", "{", r"\frac{", "%", "\u20ac"])
def test_long_texts_take_linear_time(piece: str) -> None:
    assert takes_linear_time(numeric_value, piece, 1_000_000)
    assert takes_linear_time(numeric_value, piece, MAX_CHARACTERS)
    assert takes_linear_time(lambda text: numeric_value(f"1{text}x"), piece, 300 * len(piece))


@pytest.mark.slow
@given(texts)
def test_parsing_never_raises_and_equality_is_reflexive(text: str) -> None:
    for percent in ("share", "number"):
        value = numeric_value(text, percent=percent)
        assert value is None or numbers_equal(value, value, relative_tolerance=0, absolute_tolerance=0)


@given(st.decimals(allow_nan=False, allow_infinity=False, min_value=-(10**40), max_value=10**40), st.sampled_from("$ "))
def test_a_decimal_is_read_back_as_written(value: Decimal, wrapper: str) -> None:
    assert numeric_value(f"{wrapper}{value:f}{wrapper}") == value
    assert numeric_value(str(value).replace("-", MINUS)) == value
    assert numeric_value(f"{value:,f}") == value


@given(ordinary_floats, ordinary_floats | st.none(), st.floats(-3, 3), st.floats(1e-9, 0.9), st.floats(1e-12, 1e3))
def test_equality_agrees_with_math_isclose(
    a: float, other: float | None, steps: float, relative: float, absolute: float
) -> None:
    b = a * (1 + steps * relative) if other is None else other
    distance, allowed = abs(Fraction(a) - Fraction(b)), max(relative * max(abs(a), abs(b)), absolute)
    assume(abs(distance - Fraction(allowed)) > Fraction(allowed) / 10**6 or a == b)
    expected = math.isclose(a, b, rel_tol=relative, abs_tol=absolute)
    assert numbers_equal(Decimal(a), Fraction(b), relative_tolerance=relative, absolute_tolerance=absolute) is expected


@pytest.mark.parametrize("tolerance", [-1e-9, math.inf, math.nan])
def test_invalid_tolerance_is_rejected(tolerance: float) -> None:
    with pytest.raises(ValueError, match="finite and >= 0"):
        numbers_equal(Decimal(1), Decimal(1), relative_tolerance=tolerance, absolute_tolerance=0)
    with pytest.raises(ValueError, match="finite and >= 0"):
        numbers_equal(Decimal(1), Decimal(1), relative_tolerance=0, absolute_tolerance=tolerance)
