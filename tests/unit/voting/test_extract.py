"""Tests the extractor registry: option binding, chains, calls from workers and linear running time."""

from __future__ import annotations

import doctest
import importlib
import pkgutil

import pytest

from quorum.configs.schema import Plugin
from quorum.errors import ConfigError
from quorum.registry import Entry, Options
from quorum.voting import extractors
from quorum.voting.extract import EXTRACTORS, ExtractorEntry, extract_with, make_extractor
from tests.support.scaling import takes_linear_time
from tests.support.votes import default_extractor

_LINEAR = [
    "answer_tags",
    "auto",
    "boxed",
    "boxed_raw",
    "choice",
    "final_answer",
    "last_number",
    "reasoning_gym",
    "text",
]
_LENGTHS = [100_000, 1_000_000]


def extract_shout(text: str, options: Options) -> str | None:
    return text.upper() or None


def test_these_extractors_are_linear_by_default() -> None:
    assert [name for name in sorted(EXTRACTORS) if default_extractor(name).is_linear] == sorted(
        [
            *_LINEAR,
            "json",
            "label",
            "sql",
            "chain",
        ]
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", _LINEAR)
@pytest.mark.parametrize(
    "piece",
    [
        *("\\boxed{", "\\boxed ", "\\fbox{", "box", "<answer>", "</answer>", "answer is ", "Answer:**", "answer is (C"),
        *("final answer\n", "1,000,", "1", "9 ", "((((", "-", "\\", "{", "}", "$", "*.", "__C. ", " ", "\x00\u0663"),
    ],
)
@pytest.mark.parametrize("length", _LENGTHS)
def test_linear_extractors_take_linear_time(name: str, piece: str, length: int) -> None:
    assert takes_linear_time(make_extractor(Plugin(name=name)), piece, length)


@pytest.mark.slow
@pytest.mark.parametrize("opening", ["The answer is ", "The answer is $", "\\boxed{", "**", "<answer>"])
@pytest.mark.parametrize("piece", ["(", "* ", "*.", "$", "} ", "\n", "C and ", "x. "])
@pytest.mark.parametrize("name", ["auto", "boxed", "boxed_raw", "choice", "final_answer"])
@pytest.mark.parametrize("length", _LENGTHS)
def test_a_long_statement_takes_linear_time(name: str, opening: str, piece: str, length: int) -> None:
    if name == "auto" and length == 1_000_000:
        # `auto` reads only the end of a long text. Both compared texts must exceed that limit to take the same path.
        length = 4_000_000
    assert takes_linear_time(make_extractor(Plugin(name=name)), piece, length, opening)


@pytest.mark.slow
def test_a_backtracking_pattern_does_not_take_linear_time() -> None:
    extract = make_extractor(Plugin(name="regex", options={"pattern": r"(\d+)%"}))
    assert not takes_linear_time(extract, "1", 8_000)


@pytest.mark.parametrize(
    ("of", "is_linear"),
    [
        (["boxed", "last_number"], True),
        (["boxed", {"name": "chain", "options": {"of": ["choice", "text"]}}], True),
        (["boxed", "regex"], False),
        (["boxed", {"name": "chain", "options": {"of": ["json_field"]}}], False),
    ],
)
def test_a_chain_is_linear_when_all_its_members_are(of: list[object], is_linear: bool) -> None:
    assert make_extractor(Plugin(name="chain", options={"of": of})).is_linear is is_linear


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        (r"The answer is 3. I write \boxed{7} and 9.", "7"),
        ("The answer is $x$. There are 9.", "x"),
        ("It comes to 9.", "9"),
        (r"\boxed{} and 9", "9"),
        ("I do not know.", None),
    ],
)
def test_a_chain_takes_the_first_extractor_that_finds_an_answer(text: str, answer: str | None) -> None:
    assert make_extractor(Plugin(name="chain"))(text) == answer


def test_chain_skips_an_empty_raw_box() -> None:
    assert make_extractor(Plugin(name="boxed_raw"))(r"7 \boxed{}") == ""
    assert make_extractor(Plugin(name="chain", options={"of": ["boxed_raw", "last_number"]}))(r"7 \boxed{}") == "7"


@pytest.mark.parametrize(
    ("of", "message"),
    [
        (["boxed", "last_numbr"], r"options\.of\.1: no plug-in is called 'last_numbr'; did you mean 'last_number'\?"),
        (["chain", {"name": "chain", "options": {"of": ["bxed"]}}], r"of\.1: .*'bxed'; did you mean 'boxed'"),
        (
            [{"name": "regex", "options": {"pattern": "("}}],
            r"of\.0: regex\.options\.pattern: .*not a valid regular expression",
        ),
        ([{"name": "regex", "options": {"pattern_": "("}}], r"did you mean regex\.options\.pattern"),
        ([], r"options\.of: .*at least 1"),
        ([7], r"options\.of\.0"),
    ],
)
def test_chain_rejects_invalid_members_and_suggests_names(of: list[object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_extractor(Plugin(name="chain", options={"of": of}))


def test_custom_extractor_works_and_is_not_linear_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(EXTRACTORS, "shout", Entry(extract_shout))
    monkeypatch.setitem(EXTRACTORS, "linear_shout", ExtractorEntry(extract_shout, is_linear=True))
    assert make_extractor(Plugin(name="shout"))("yes") == "YES"
    assert make_extractor(Plugin(name="shout")).is_linear is False
    assert make_extractor(Plugin(name="linear_shout")).is_linear is True
    assert make_extractor(Plugin(name="chain", options={"of": ["boxed", "shout"]})).is_linear is False


def test_extract_with_takes_json_options_and_caches_extractors(monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"of": [{"name": "regex", "options": {"pattern": "= (.)"}}, "text"]}
    assert extract_with("chain", options, "x = 7") == ("7", None)
    with monkeypatch.context() as patch:
        patch.setattr("quorum.voting.extract.make_extractor", lambda *_: pytest.fail("The extractor was built again."))
        assert extract_with("chain", options, "x = 8") == ("8", None)
    with pytest.raises(ConfigError, match="boxed"):
        extract_with("boxd", {}, "")


@pytest.mark.parametrize(
    "module",
    [
        "quorum.voting.extract",
        *(
            module.name
            for module in pkgutil.walk_packages(extractors.__path__, "quorum.voting.extractors.")
            if not module.ispkg and not module.name.endswith(".tagged")
        ),
    ],
)
def test_docstring_examples_pass(module: str) -> None:
    failed, attempted = doctest.testmod(importlib.import_module(module))
    assert (failed, attempted > 0) == (0, True)


@pytest.mark.parametrize("blank", [" ", "\r", "\t", "\r\n", "\u00a0", "\u3000"])
def test_whitespace_around_a_formula_is_stripped(blank) -> None:
    extract = make_extractor(Plugin(name="last_number"))
    assert extract(f"0(\\A{blank}") == "0(\\A"
    assert extract(f"So $x ={blank}2^{{10}}{blank}.$") == "2^{10}"
