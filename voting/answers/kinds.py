"""Decides whether an answer is a literal, mathematics or text, and which answers each kind keeps apart.

The vote and the grader share these decisions, and each depends only on the answer and its prompt. An answer that names
the prompt's choices is rewritten as their labels before it gets here (see `quorum.text.choice_sets`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import lru_cache
from itertools import combinations

from quorum.text.letter_case import variables_in
from quorum.text.literals import read_literal

from .amounts import has_value_in_words
from .numeric import numeric_value
from .plain_text import is_code, is_only_words, text_form

_CONSTANTS = ("True", "False", "None")
_LETTERS = re.compile(r"[^\W\d_]")


class Kind(Enum):
    """The way in which an answer is compared."""

    LITERAL = auto()
    """A quoted string or a container, which is compared by its value in Python."""
    MATHEMATICS = auto()
    """A number or a formula, which math-verify compares. A container of numbers, such as an interval, is one."""
    WORDS = auto()
    """Text that may also be a product of variables, such as "ab"."""
    TEXT = auto()
    """A code, a range, a date or a phrase, which is never evaluated."""


@lru_cache(maxsize=4096)
def kind_of(answer: str) -> Kind:
    """Return the kind of a normalized answer.

    Example:
        >>> [kind_of(answer).name for answer in ("'1+2'", "[1]", "[1, 2]", "073", "New York", "B12")]
        ['LITERAL', 'LITERAL', 'MATHEMATICS', 'MATHEMATICS', 'WORDS', 'TEXT']
    """
    if literal := read_literal(answer):
        return Kind.MATHEMATICS if literal.may_be_mathematics else Kind.LITERAL
    if is_code(answer) or has_value_in_words(answer):
        return Kind.TEXT
    return Kind.WORDS if is_only_words(answer) else Kind.MATHEMATICS


def is_literal(answer: str) -> bool:
    """Return whether an answer has the kind `Kind.LITERAL`."""
    return (literal := read_literal(answer)) is not None and not literal.may_be_mathematics


def unquoted(answer: str) -> str | None:
    """Return the content of a quoted string, if the same text without quotes is no other value.

    Example:
        >>> [unquoted(answer) for answer in ("'Paris'", "'7'", "'None'", "Paris")]
        ['Paris', None, None, None]
    """
    literal = read_literal(answer)
    if literal is None or not isinstance(text := literal.value, str):
        return None
    is_value = text in _CONSTANTS or numeric_value(text) is not None or read_literal(text) is not None
    return None if is_value or not text.strip() else text


def compared_text(answer: str) -> str:
    """Return the form in which an answer is compared as text. A quoted string may equal its content."""
    if not is_literal(answer):
        return text_form(answer)
    content = unquoted(answer)
    return answer if content is None else text_form(content)


def compare_literals(answers: Sequence[str]) -> Mapping[tuple[int, int], bool]:
    """Return whether two literals have the same value, for each pair (i, j) of literals with i < j."""
    texts = {i: literal.text for i, answer in enumerate(answers) if (literal := read_literal(answer))}
    return {(i, j): texts[i] == texts[j] for i, j in combinations(texts, 2)}


def differ_in_case(one: str, other: str, letters: str) -> bool:
    """Return whether one formula has only the capital of a variable, and the other only its lowercase letter.

    `letters` holds the lowercase letters that the prompt uses in both cases.

    Example:
        >>> differ_in_case("2R", "2r", "r"), differ_in_case("2R", "2r", ""), differ_in_case("2R", "R+R", "r")
        (True, False, False)
    """
    if not letters or not _LETTERS.search(one) or Kind.MATHEMATICS not in (kind_of(one), kind_of(other)):
        return False
    first, second = (variables_in(answer, longest=3) for answer in (one, other))
    cases = (({letter, letter.upper()} & first, {letter, letter.upper()} & second) for letter in letters)
    return any(own and others and own.isdisjoint(others) for own, others in cases)
