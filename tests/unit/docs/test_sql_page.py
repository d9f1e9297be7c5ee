"""The example on the page about SQL prints what the page shows."""

from __future__ import annotations

from pathlib import Path

from tests.unit.docs.pages import blocks, read_page

PAGE = read_page("how-to/vote-on-sql.md")


def test_example_prints_the_documented_output(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    [script], [output] = blocks(PAGE, "python"), blocks(PAGE, "text")
    exec(script, {})
    assert capsys.readouterr().out == output
