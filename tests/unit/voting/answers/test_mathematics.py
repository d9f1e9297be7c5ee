"""Tests the normalization, parsing and comparison of mathematical answers."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from collections import Counter
from fractions import Fraction
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorum.voting.answers.exact_numbers import numbers_equal, read_number
from quorum.voting.answers.mathematics import check, equal, is_comparable, is_too_expensive, warm_up
from quorum.voting.answers.reading import Kind, Reading, Rules, expression_latex, read, same, words_key
from quorum.voting.answers.spelling import (
    SEPARATORS,
    respell,
    split,
    split_enclosing_brackets,
    top_level,
    trim_answer,
    unicode_to_latex,
)
from quorum.voting.answers.units import split_unit, units_contradict
from quorum.voting.answers.wording import normalize
from tests.support.hostile import hostile_answers, labelled_answers
from tests.support.rows import rows
from tests.support.scaling import takes_linear_time

_SETTINGS = (True, 6, 15)
logging.getLogger("math_verify").setLevel(logging.ERROR)


@pytest.fixture(scope="module", autouse=True)
def _warm() -> None:
    warm_up()


@pytest.mark.parametrize(("first", "second"), rows("answers/equal"))
def test_different_spellings_of_one_answer_are_equal(first: str, second: str) -> None:
    assert equal(first, second, *_SETTINGS)
    assert equal(second, first, *_SETTINGS)


@pytest.mark.parametrize(("first", "second"), rows("answers/different"))
def test_similar_looking_answers_are_unequal(first: str, second: str) -> None:
    assert not equal(first, second, *_SETTINGS)
    assert not equal(second, first, *_SETTINGS)


@pytest.mark.parametrize(
    "form",
    ["{}", r"\text{{{}}}", r"\mathrm{{{}}}", "${}$", "**{}**", "x = {}", r"3 \text{{ {}}}", "{}^2", "2{} + 1", "{}!"],
)
@pytest.mark.parametrize("strict", [True, False])
def test_anagrams_are_not_equivalent(form: str, strict: bool) -> None:
    assert not equal(form.format("listen"), form.format("silent"), strict, 6, 15)
    assert equal(form.format("listen"), form.format("listen"), strict, 6, 15)


def test_non_strict_mode_equates_sets_with_tuples_and_renamed_variables() -> None:
    assert equal(r"\{1,2\}", "(2,1)", False, 6, 15)
    assert equal("x+1", "y+1", False, 6, 15)
    assert not equal("x+1", "y+1", *_SETTINGS)


def test_decimals_are_compared_to_the_configured_places() -> None:
    assert equal("0.333", r"\frac{1}{3}", True, 3, 15)
    assert not equal("0.333", r"\frac{1}{3}", True, 4, 15)


def test_unparsable_answer_equals_only_its_own_text() -> None:
    broken = r"\frac{1}{"
    assert not is_comparable(broken)
    assert not check(r"x \foo{} ^ ^", *_SETTINGS)
    assert not equal(r"x ++* ) y", "x", *_SETTINGS)


def test_every_readable_answer_passes_the_check() -> None:
    answers = ("7", "Paris", r"\frac{x+1}{2}", "(1, x]", r"\{1, 2\}", "x=3", r"5 \text{ cm}", "1:2", r"3 \pmod 7")
    assert all(check(answer, *_SETTINGS) for answer in answers)


def _never(first: str, second: str) -> bool:
    raise AssertionError(f"the parser was asked about {first!r} and {second!r}")


def _same(first: str, second: str, *, strict: bool = True) -> bool:
    return same(read(first), read(second), Rules(_never, strict, 6))


def _texts(reading: Reading) -> list[str]:
    return [item.text for item in reading.items]


@pytest.mark.parametrize(("answer", "kind"), rows("answers/kinds"))
def test_answers_are_classified_by_kind(answer: str, kind: str) -> None:
    assert read(answer).kind == kind


def test_nested_parts_are_parsed_recursively() -> None:
    assert _texts(read(r"(1,\ x=2, \{3,4\})")) == ["1", "x=2", r"\{3,4\}"]
    assert _texts(read(r"\{0, \pm 1\}")) == ["0", "+ 1", "- 1"]
    assert [_texts(row) for row in read(r"\begin{pmatrix}1&2\\3&4\end{pmatrix}").items] == [["1", "2"], ["3", "4"]]
    assert read(r"\{x \mid x > 0\}").text == "0 < x"
    assert read(r"\textbf{(D)}\ 12").text == read("Option D").text == "D"


@pytest.mark.parametrize(("text", "value", "unit"), rows("answers/units"))
def test_units_are_split_off(text: str, value: str, unit: str) -> None:
    assert split_unit(text) == (value, unit)


@pytest.mark.parametrize("text", rows("answers/without_units"))
def test_variables_and_conjunctions_are_not_units(text: str) -> None:
    assert split_unit(text) == (text, "")


def test_known_and_unknown_units_conflict_only_within_their_kind() -> None:
    assert units_contradict("cm", "m") and units_contradict("cm", "cm^2") and units_contradict("? apple", "? orange")
    assert not any(units_contradict("cm", other) for other in ("", "cm", "? unit"))
    assert not units_contradict("? different way", "? way")


def test_words_are_compared_without_case_fonts_and_articles() -> None:
    keys = {words_key(text) for text in ("ellipse", r"\text{An ellipse}.", "the Ellipse", '"ellipse"')}
    assert keys == {"ellipse"}
    assert words_key("listen") != words_key("silent")


@pytest.mark.parametrize(("first", "second"), rows("answers/equal_readings"))
def test_equal_structures_match_without_the_latex_parser(first: str, second: str) -> None:
    assert _same(first, second) and _same(second, first)


@pytest.mark.parametrize(("first", "second"), rows("answers/different_readings"))
def test_different_structures_differ_without_the_latex_parser(first: str, second: str) -> None:
    assert not _same(first, second) and not _same(second, first)


def test_a_set_equals_a_tuple_only_where_strictness_is_off() -> None:
    assert _same(r"\{1,2\}", "(2,1)", strict=False)


def test_structure_beyond_the_limits_is_an_expression() -> None:
    assert read(",".join(["1"] * 65)).kind is Kind.EXPRESSION
    assert read("(" * 12 + "1" + ", 2)" * 12).kind is Kind.TUPLE


@pytest.mark.parametrize(("spelled", "plain"), rows("answers/spellings"))
def test_respell_removes_layout_and_unifies_synonyms(spelled: str, plain: str) -> None:
    assert " ".join(respell(spelled).split()) == plain


@pytest.mark.parametrize(("spelled", "plain"), rows("answers/thousands"))
def test_respell_removes_thousands_separators(spelled: str, plain: str) -> None:
    assert respell(spelled) == plain


@pytest.mark.parametrize(
    "spelled", ["1,2,3", "(100,200)", "1,23", "12,34", "0,5", r"\{100,200\}", "1, 000", "2 10", "1,000,5"]
)
def test_respell_keeps_other_commas_and_spaces(spelled: str) -> None:
    assert respell(spelled) == spelled


@pytest.mark.parametrize(("typographic", "latex"), rows("answers/typographic"))
def test_typographic_characters_become_latex(typographic: str, latex: str) -> None:
    assert unicode_to_latex(typographic) == latex


@given(st.text(alphabet="\\{}()[],.;$ 012ax^_-=", max_size=30))
def test_trimming_is_idempotent(text: str) -> None:
    assert trim_answer(trim_answer(text)) == trim_answer(text)


@given(st.text(alphabet="\\{}()[],; 1a", max_size=30))
def test_splitting_drops_only_separators_and_spaces(text: str) -> None:
    kept = "".join(split(text, SEPARATORS)).replace(" ", "").replace(",", "").replace(";", "")
    assert kept == text.replace(" ", "").replace(",", "").replace(";", "")


def test_only_the_outermost_level_is_split() -> None:
    assert split(r"f(1, 2), \{3, 4\} and \frac{a,b}{c}", SEPARATORS) == ["f(1, 2)", r"\{3, 4\}", r"\frac{a,b}{c}"]
    assert top_level("(1, 2") == top_level("1), (2") == []
    assert split_enclosing_brackets("(1)+(2)") is None
    assert split_enclosing_brackets(r"\langle 1, 2 \rangle") == (r"\langle", "1, 2", r"\rangle")


@pytest.mark.parametrize(("text", "latex"), rows("answers/latex"))
def test_expression_latex_rewrites_notation_that_the_parser_misreads(text: str, latex: str) -> None:
    assert expression_latex(text) == latex


_integers = st.integers(-(10**12), 10**12)


_exact = st.one_of(
    _integers.map(str),
    _integers.map("{:,}".format),
    st.tuples(_integers, st.integers(1, 10**6)).map(lambda pair: rf"\frac{{{pair[0]}}}{{{pair[1]}}}"),
    st.tuples(st.integers(-999, 999), st.integers(1, 999)).map(lambda pair: f"{pair[0]}/{pair[1]}"),
    st.tuples(st.integers(1, 99), st.integers(1, 98), st.integers(2, 99)).map(
        lambda parts: rf"{parts[0]}\frac{{{parts[1]}}}{{{parts[2]}}}"
    ),
)


def _decimal(digits: int, places: int) -> str:
    sign, text = ("-" if digits < 0 else ""), str(abs(digits)).rjust(places + 1, "0")
    return f"{sign}{text[:-places]}.{text[-places:]}"


_decimals = st.builds(_decimal, st.integers(-(10**9), 10**9), st.integers(1, 6))


def _math_verify(first: str, second: str) -> bool:
    """Return whether math-verify itself finds two answers equal in either direction."""
    from math_verify import parse, verify
    from math_verify.parser import ExprExtractionConfig, LatexExtractionConfig

    targets = (LatexExtractionConfig(boxed_match_priority=0), ExprExtractionConfig())
    one, other = (parse(rf"\boxed{{{text}}}", targets, parsing_timeout=None) for text in (first, second))
    return bool(verify(one, other, timeout_seconds=None) or verify(other, one, timeout_seconds=None))


def _ours(first: str, second: str) -> bool:
    one, other = read(first).number, read(second).number
    assert one is not None and other is not None
    return numbers_equal(one, other, 6)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(_exact | _decimals, _exact | _decimals)
def test_numbers_are_compared_as_math_verify_compares_them(first: str, second: str) -> None:
    assert _ours(first, second) == _math_verify(first, second)
    assert _ours(first, first) and _math_verify(first, first)


@pytest.mark.parametrize(("text", "value"), rows("answers/numbers"))
def test_read_number_returns_the_exact_value(text: str, value: str) -> None:
    number = read_number(text)
    assert number is not None and number.value == Fraction(value)


@pytest.mark.parametrize(
    "text",
    ["", "-", ".", "x", "1+1", "1/0", r"\frac{1}{0}", r"2\frac{1}{0}", "12_1", "19_8", "A_{16}", "a_2", "1 2", "1e9999"]
    + ["\u0663", "\uff11", "1" * 2000, "2!", "(1", "1,000", "()", "\u00bd"],
)
def test_read_number_rejects_other_text(text: str) -> None:
    assert read_number(text) is None


def test_tiny_numbers_must_agree_in_significant_digits() -> None:
    assert not _ours("0.0000001", "0.0000002")
    assert not _ours(r"1.6 \times 10^{-19}", "0")
    assert _ours(r"1.6 \times 10^{-19}", "1.6e-19")


_LIMIT = 1000
"""The default `max_answer_characters` of the equivalence. Longer answers are never parsed."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "piece", ["(", "^{10", "1^", "^ ", "- ", "9", "x", r"\frac{", "!) ", "{}", r"\\", "^{1a", ")^2", "**"]
)
@pytest.mark.parametrize("length", [100_000, 1_000_000])
def test_is_comparable_takes_linear_time(piece: str, length: int) -> None:
    assert takes_linear_time(is_comparable, piece, length)


@pytest.mark.slow
def test_parsing_hostile_answers_never_raises() -> None:
    for answer in hostile_answers(2500, seed=3):
        key = normalize(answer)
        if len(key) <= _LIMIT and is_comparable(key):
            assert read(key) == read(key)


@pytest.mark.slow
def test_expensive_answers_are_rejected_before_parsing() -> None:
    burning = {"nested_brackets": "(" * 21, "towers": "9^{9^{9}}", "huge_numbers": "2^{1000000}", "digits": "1" * 1001}
    assert all(is_too_expensive(answer) for answer in burning.values())
    refused = Counter(family for family, answer in labelled_answers(5000) if not is_comparable(answer))
    assert all(refused[family] > 100 for family in ("nested_brackets", "nested_commands", "towers", "huge_numbers"))


@pytest.mark.parametrize("answer", rows("answers/ordinary"))
def test_ordinary_answers_are_not_rejected(answer: str) -> None:
    assert not is_too_expensive(answer)


_PARSE = """
import json, re, sys, sympy
from quorum.voting.answers import mathematics
if sys.argv[1] == "fast":
    mathematics.use_two_stage_parsing()
else:
    mathematics._POLYNOMIAL = re.compile("(?!)")
print(json.dumps([[sympy.srepr(found) for found in mathematics.parsed(text)] for text in json.loads(sys.argv[2])]))
"""


@pytest.mark.slow
def test_a_fast_parse_gives_the_same_expressions() -> None:
    fast, plain = (
        subprocess.run(
            [sys.executable, "-c", _PARSE, how, json.dumps(rows("answers/parsed"))],
            cwd=Path(__file__).parents[4], check=True, capture_output=True, text=True, timeout=120,
        ).stdout
        for how in ("fast", "plain")
    )  # fmt: skip
    assert json.loads(fast) == json.loads(plain) and all(json.loads(plain))
