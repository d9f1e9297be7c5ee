"""The contract that every registered answer extractor must satisfy."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.voting.extract import EXTRACTORS, extract_with
from tests.support.votes import default_extractor

_MAY_BE_EMPTY_OR_PADDED = {"boxed_raw"}
_CHOICES = {"choice"}
_READ_NO_PART_OF_THE_TEXT = {"text"}
_NEED_A_QUERY = {"sql"}
_READ_RECORDS = {"json", "tool_call"}
"""These extractors read no single value. tests/unit/voting/test_records.py checks the same properties for them."""
_READ_THINKING_TOO = {"boxed_raw", "reasoning_gym", "regex", "text"}
_PIECES = [
    *(
        "\\boxed{",
        "\\boxed ",
        "\\fbox",
        "\\text{",
        "}",
        "{",
        "{}",
        "\\",
        "<answer>",
        "</answer>",
        "answer is ",
        "Answer:",
    ),
    *(
        "**",
        "*",
        "_",
        "$",
        "\\(",
        "\\]",
        "(",
        ")",
        "A",
        "b",
        "option ",
        "####",
        '{"answer":',
        '"',
        "[",
        "null",
        "\\ud800",
    ),
    *(
        "7",
        "-",
        ",",
        ".",
        " ",
        "\n",
        "\r",
        "\t",
        "\x00",
        "\x1c",
        "\u0663",
        "\u2212",
        "\uff1a",
        "\u0130",
        "e9",
        "x",
        "<|",
    ),
]
_TEXTS = st.one_of(st.text(max_size=30), st.lists(st.sampled_from(_PIECES), max_size=25).map("".join))
_EVERY_FORM = '<answer>{0}</answer> \\boxed{{{0}}} {{"answer": "{0}"}} The answer is {0}.\n#### {0}\n'

every_extractor = pytest.mark.parametrize("name", sorted(EXTRACTORS))


@every_extractor
@given(text=_TEXTS)
def test_an_extractor_returns_a_stripped_answer_or_abstains(name: str, text: str) -> None:
    answer = default_extractor(name)(text)
    if name in _MAY_BE_EMPTY_OR_PADDED:
        assert answer is None or answer in text
    else:
        assert answer is None or (answer and answer == answer.strip())


@every_extractor
@given(text=_TEXTS)
def test_answer_is_valid_utf8_and_identical_in_a_worker(name: str, text: str) -> None:
    extract = default_extractor(name)
    answer = extract(text)
    assert (answer or "").encode("utf-8").decode("utf-8") == (answer or "")
    assert extract_with(name, json.loads(json.dumps(extract.options.model_dump(mode="json"))), text) == extract.read(
        text
    )


@every_extractor
def test_blank_text_gives_no_answer(name: str) -> None:
    assert [default_extractor(name)(text) for text in ("", " ", "\n\t")] == [None, None, None]


@pytest.mark.parametrize("name", sorted(set(EXTRACTORS) - _READ_NO_PART_OF_THE_TEXT - _NEED_A_QUERY - _READ_RECORDS))
def test_the_last_answer_counts(name: str) -> None:
    first, last = ("B", "D") if name in _CHOICES else ("3", "8")
    text = _EVERY_FORM.format(first) + "No, wait.\n" + _EVERY_FORM.format(last)
    assert default_extractor(name)(text) == last


@pytest.mark.parametrize("name", sorted(set(EXTRACTORS) - _READ_THINKING_TOO - _NEED_A_QUERY - _READ_RECORDS))
def test_draft_inside_a_thinking_block_is_ignored(name: str) -> None:
    draft, answer = ("B", "D") if name in _CHOICES else ("3", "8")
    thinking = f"<think>{_EVERY_FORM.format(draft)}</think>\n"
    extract = default_extractor(name)
    assert extract(thinking + "That is all.") is None
    assert extract(thinking + _EVERY_FORM.format(answer)) == answer


@pytest.mark.parametrize("name", sorted(set(EXTRACTORS) - _NEED_A_QUERY - _READ_RECORDS))
def test_a_long_completion_before_the_answer_changes_nothing(name: str) -> None:
    answer = "D" if name in _CHOICES else "8"
    text = "We think it over, step by step. " * 400 + "\n" + _EVERY_FORM.format(answer)
    expected = text.strip() if name in _READ_NO_PART_OF_THE_TEXT else answer
    assert default_extractor(name)(text) == expected
