"""Tests that a large data set is divided once, and that the stored split gives the same rows."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.configs.schema import DataSource
from quorum.data.sources import rows
from quorum.data.sources.holdout import find_split
from quorum.data.sources.rows import read_rows

LINES = [json.dumps({"prompt": f"What is {number % 40} + 1?", "answer": number}) for number in range(60)]
LAYOUTS = {
    "lines": "\n".join(LINES),
    "blank lines": "\n\n".join(LINES),
    "list": "[" + ",\n".join(LINES) + "]",
    "strings": "\n".join(json.dumps(f"What is {number}?") for number in range(60)),
}


@pytest.fixture
def divisions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[DataSource]:
    """Treat all data as large, and record each source whose questions are read to divide it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(rows, "MIN_STORED_BYTES", 0)
    divided = []
    monkeypatch.setattr(
        rows, "find_split", lambda source, read, **how: divided.append(source) or find_split(source, read, **how)
    )
    return divided


def read(part: str, **settings: int) -> list:
    return list(read_rows(DataSource(path="p.jsonl", part=part, **settings), None))


@pytest.mark.parametrize("layout", LAYOUTS)
def test_parts_come_from_one_division_and_equal_the_rows_of_the_file(divisions, layout):
    Path("p.jsonl").write_text(LAYOUTS[layout])
    train, held_out, whole = read("train"), read("held_out"), read("all")
    assert len(divisions) == 1
    questions = [row.values["prompt"] for row in held_out]
    assert len(set(questions)) == len(questions) == (6 if layout == "strings" else 4)
    assert train == [row for row in whole if row.values["prompt"] not in questions]
    assert held_out == [next(row for row in whole if row.values["prompt"] == one) for one in questions]


def test_other_data_another_seed_or_a_damaged_file_is_divided_again(divisions):
    Path("p.jsonl").write_text(LAYOUTS["lines"])
    first = read("held_out")
    [stored] = Path("cache").rglob("*.json")
    stored.write_text("{")
    assert read("held_out") == first != read("held_out", seed=1)
    Path("p.jsonl").write_text(LAYOUTS["lines"].replace("+", "-"))
    read("held_out")
    assert len(divisions) == 4


def test_unwritable_cache_is_ignored(divisions):
    Path("cache").touch()
    Path("p.jsonl").write_text(LAYOUTS["lines"])
    assert len(read("held_out")) == 4
