"""A comparison function for tests that need worker processes. Unlike math-verify, it imports instantly."""

from fractions import Fraction


def same_value(first: str, second: str) -> bool:
    return Fraction(first) == Fraction(second)
