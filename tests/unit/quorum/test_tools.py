"""The calculator is exact, and refuses everything but small arithmetic."""

import pytest

from quorum.tools import calc

pytestmark = pytest.mark.timeout(20)
RESULTS = {
    " 312*457\n": "142584",
    "0.1 + 0.2": "0.3",
    "1/3*3": "1",
    "2/3": "0.6666666666666667",
    "-7 // 2 + 7 % 4": "-1",
    "2**-2": "0.25",
    "16**.5": "4",
    "(10**30 + 1) / 2": f"5{'0' * 29}.5",
    "(-1)**9**99": "-1",
    "2**200": str(2**200),
    "1.001**1000": f"{1.001**1000:.15g}",
}


@pytest.mark.parametrize("expression", RESULTS)
def test_arithmetic(expression):
    assert calc(expression) == RESULTS[expression]


@pytest.mark.parametrize("expression", ["9**9**9", "(1/9)**-9**9", "9**999*9**999", "1e999", "2**9**999", "9.5**9e9"])
def test_huge_numbers_are_refused(expression):
    with pytest.raises(ValueError, match="out of range"):
        calc(expression)


@pytest.mark.parametrize(
    "expression", ["", "x", "abs(1)", "'a'*9", "True", "1j", "1<<9", "2^3", "1,000", "(-1)**.5", "(" * 400, "1+" * 999]
)
def test_other_input_is_refused(expression):
    with pytest.raises(ValueError, match=r"Use |no real value"):
        calc(expression)


@pytest.mark.parametrize("expression", ["1/0", "1%0", "0**-1"])
def test_division_by_zero_is_explained(expression):
    with pytest.raises(ZeroDivisionError, match="divides by zero"):
        calc(expression)
