"""Tests the comparison of answers that use international notation and units."""

from __future__ import annotations

import itertools

import pytest

from quorum.voting.answers.comparison import equal

SAME = [
    ("3\u00d710\u2078", r"3 \times 10^8"),
    ("(x+1)\u00b2", "(x+1)^2"),
    ("2\u00bd", "2.5"),
    ("3\u4e07", "30000"),
    ("5 тысяч", "5000"),
    ("5 минут", r"5 \text{ min}"),
    ("\u0664\u0662", "42"),
    ("\u0967\u0968", "12"),
    ("1 234,56", "1234.56"),
    ("DNE", "does not exist"),
    (r"\text{infinity}", r"\infty"),
    ("5 MPa", "5"),
]
APART = [
    ("3\u00d710\u2078", "3\u00d710\u2079"),
    ("(x+1)\u00b2", "(x+1)\u00b3", "x+1"),
    ("2\u00bd", "2\u00be", "2"),
    ("3\u4e07", "3\u4ebf", "3"),
    ("5 млн", "5 млрд", "5 тысяч"),
    ("5 часов", "5 минут"),
    ("3\u4ee5\u4e0a", "3\u4ee5\u4e0b", "3"),
    ("5 MPa", "5 Pa", "5 kPa"),
    (r"5 \text{ GHz}", r"5 \text{ Hz}"),
    (r"5 \text{ kJ/mol}", r"5 \text{ J/mol}"),
    ("5 mW", "5 MW", "5 W"),
    ("2023-05-01", "2023-01-05", "2017"),
]


@pytest.mark.parametrize(("one", "other"), SAME)
def test_equivalent_notations_are_equal(one: str, other: str) -> None:
    assert equal(one, other, True, 6, 15) and equal(other, one, True, 6, 15)


@pytest.mark.parametrize("answers", APART, ids=" ".join)
def test_answers_with_different_symbols_or_units_are_unequal(answers: tuple[str, ...]) -> None:
    assert not [pair for pair in itertools.permutations(answers, 2) if equal(*pair, True, 6, 15)]
