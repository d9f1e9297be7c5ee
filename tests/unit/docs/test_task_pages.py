"""Runs the examples of the documentation on JSON records, tool calls, class labels and free text."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorum import vote
from quorum.voting.extractors.tool_call import extract_tool_call
from tests.unit.docs.pages import blocks, read_page


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, 1])
def test_example_prints_the_documented_output(number: int, capsys: pytest.CaptureFixture[str]) -> None:
    page = read_page("how-to/vote-on-other-answers.md")
    exec(blocks(page, "python")[number], {})
    assert capsys.readouterr().out == blocks(page, "text")[number]


def section(heading: str) -> str:
    return read_page("reference/voting.md").partition(f"### {heading}")[2].partition("\n#")[0]


def test_every_documented_tool_call_format_gives_the_same_answer() -> None:
    rows = re.findall(r"^\|.*", section("How tool calls are read"), re.MULTILINE)
    examples = re.findall(r"`(.+?)`", "\n".join(rows))
    assert [extract_tool_call(example) for example in examples] == ['[{"arguments":{"x":1},"name":"f"}]'] * 9


def test_documented_similarity_function_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "my_similarity.py").write_text(blocks(section("Text similarity"), "python")[0])
    monkeypatch.syspath_prepend(tmp_path)
    [result] = vote([["a b", "A c", "d"]], extractor="text", rule="consensus", similarity="my_similarity:shared_words")
    assert result.rewards.tolist() == pytest.approx([1 / 6, 1 / 6, 0])
