"""Tests that the search of a JSON Lines file does not depend on where its blocks end."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorum.orchestration.records import jsonl

LINE_BYTES = len('{"step": 0}\n')


@pytest.mark.parametrize("block_bytes", [1, LINE_BYTES - 1, LINE_BYTES, LINE_BYTES + 1, 1000])
def test_marked_rows_and_their_offsets_are_found_in_any_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, block_bytes: int
) -> None:
    monkeypatch.setattr(jsonl, "_BLOCK_BYTES", block_bytes)
    path = tmp_path / "rows.jsonl"
    jsonl.append_rows(path, ({"step": step} for step in (7, 1, 2, 3, 4, 7, 7, 5)))
    with path.open("a") as file:
        file.write('{"step": 7}')
    found = list(jsonl.rows_from(path, LINE_BYTES, '"step": 7'))
    assert found == [(6 * LINE_BYTES, {"step": 7}), (7 * LINE_BYTES, {"step": 7})]


def test_reading_stops_at_a_line_that_was_unfinished(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text('{"step": 0}\n{"step"')
    tail = jsonl.RowTail(path)
    rows = tail.new()
    assert next(rows) == {"step": 0}
    with path.open("a") as file:
        file.write(': 1}\n{"step": 2}\n')
    assert [*rows, *tail.new()] == [{"step": 1}, {"step": 2}]
