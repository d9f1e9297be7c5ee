"""Tests the CSV sheet of `quorum review` in the forms that spreadsheet programs save."""

from __future__ import annotations

import csv
import io
import re
from pathlib import Path

import pytest

import quorum
from quorum.analysis.review.session import Review
from quorum.errors import ConfigError, DataError
from tests.support.review_builder import RIGHT, changes, greedy_run

ANSWER, CORRECT, ID = 1, 2, 3


@pytest.fixture
def opened(tmp_path: Path) -> Review:
    return quorum.review(greedy_run(tmp_path, changes(gained=6, lost=2, same=2)))


def filled(opened: Review, yes: str = "yes", no: str = "no") -> list[list[str]]:
    """Write a sheet, and return its rows with every answer marked according to the ground truth."""
    path = opened.path.parent / "empty.csv"
    opened.write_sheet(path)
    head, *rows = csv.reader(io.StringIO(path.read_text("utf-8-sig")))
    for row in rows:
        row[CORRECT] = yes if row[ANSWER] == f"Answer: {RIGHT}" else no
    return [head, *rows]


def save(opened: Review, rows: list[list[str]], encoding: str = "utf-8", **dialect) -> Path:
    path = opened.path.parent / "filled.csv"
    with path.open("w", encoding=encoding, newline="") as file:
        csv.writer(file, **dialect).writerows(rows)
    return path


def counts(opened: Review) -> tuple[int, int, int]:
    result = quorum.review(opened.path).compare()
    return result.final.num_gained, result.final.num_lost, result.num_pending


@pytest.mark.parametrize(
    ("yes", "no", "encoding", "delimiter"),
    [
        ("x", "", "utf-8-sig", ","),
        ("TRUE", "FALSE", "utf-8", "\t"),
        ("WAHR", "FALSCH", "utf-8", ";"),
        ("1", "0", "utf-8", ";"),
        ("1,00", "0,00", "utf-8", ";"),
        (" Yes ", "No", "utf-8", ","),
        ("\uff11", "\uff10", "utf-8", ","),
        ("✔\ufe0f", "✗", "utf-8", ","),
    ],
)
def test_sheet_is_read_as_spreadsheets_save_it(
    opened: Review, yes: str, no: str, encoding: str, delimiter: str
) -> None:
    head, *rows = filled(opened, yes, no)
    rows = [[*reversed(row), "geprüft; é\nß"] for row in sorted(rows, key=lambda row: row[ID])]
    rows = [["My review"], [], [*(name.title() for name in reversed(head)), "Notes"], *rows, [""] * 6]
    opened.read_sheet(save(opened, rows, encoding, delimiter=delimiter))
    assert counts(opened) == (6, 2, 0)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_sheet_in_another_encoding_is_refused(opened: Review, encoding: str) -> None:
    with pytest.raises(DataError, match="filled.csv: not UTF-8 text.*CSV UTF-8"):
        opened.read_sheet(save(opened, [[*row, "geprüft"] for row in filled(opened)], encoding))


def test_unmarked_and_unknown_rows_are_reported(opened: Review) -> None:
    rows = filled(opened)
    rows[1][CORRECT] = rows[2][CORRECT] = rows[4][CORRECT] = ""
    rows[3][CORRECT], rows[5][ID] = "no", "edited"
    notes = " ".join(opened.read_sheet(save(opened, rows)))
    assert "were ignored: 3" in notes and "their ID: 1, starting with row 6" in notes
    assert opened.pending == opened.selected[:3] and opened.compare().final.num_unknown == 3
    assert opened.write_sheet(opened.path.parent / "rest.csv") == 3


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda rows: [*rows[:-1], [*rows[-1][:2], "maybe", *rows[-1][3:]]], "row 17: the mark 'maybe'"),
        (lambda rows: [*rows, [*rows[1][:2], "?", *rows[1][3:]]], "row 18: .* different mark"),
        (lambda rows: [[cell.replace("no", "x") for cell in row] for row in rows], "x could mean correct or wrong"),
        (lambda rows: rows[1:], "no header row"),
        (lambda rows: [rows[0], [*rows[2][:ID], *rows[1][ID:]]], "row 2: the ID .* belongs to another answer"),
        (lambda rows: rows[:1], "has no marks"),
        (lambda rows: [[*row, row[CORRECT]] for row in rows], "several columns"),
        (lambda rows: [rows[0], ["", "", "yes", "other"]], "no marked row has the ID"),
        (lambda rows: [["PK\x03\x04"]], "Save it as CSV"),
    ],
)
def test_invalid_sheet_stores_nothing_and_is_never_overwritten(opened: Review, spoil, message: str) -> None:
    path = save(opened, spoil(filled(opened)))
    content = path.read_bytes()
    with pytest.raises(DataError, match=message):
        opened.read_sheet(path)
    with pytest.raises(ConfigError, match="already exists"):
        opened.write_sheet(path)
    assert counts(opened) == (0, 0, 8) and path.read_bytes() == content


def test_sheet_can_be_read_twice_and_reports_corrections(opened: Review) -> None:
    rows, file = filled(opened), opened.path / "review/judgements.jsonl"
    notes = opened.read_sheet(save(opened, rows))
    stored = file.read_text()
    assert opened.read_sheet(save(opened, rows)) == notes and file.read_text() == stored
    rows[1][CORRECT], rows[2][CORRECT] = rows[2][CORRECT], rows[1][CORRECT]
    assert "Earlier judgements that this sheet changed: 2." in opened.read_sheet(save(opened, rows))
    assert counts(opened) in ((5, 3, 0), (7, 1, 0))


def test_sheet_is_not_written_under_the_name_of_a_workbook(opened: Review, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="Use marks.csv"):
        opened.write_sheet(tmp_path / "marks.xlsx")


def test_no_cell_can_become_a_formula_number_or_date_under_any_separator(tmp_path: Path) -> None:
    hostile = ["=1+1", "+cmd|' /C calc'!A0", "-3", "@SUM(1)", "1/2", "a;=1", "a\n=1", "a\r=1", 'a\t"=1', "9" * 200_000]
    opened = quorum.review(greedy_run(tmp_path, {0: [RIGHT] * len(hostile), 4: hostile}))
    rows = filled(opened)
    assert all(row[ANSWER].startswith("Answer: ") and re.fullmatch("[a-z]{16}", row[ID]) for row in rows[1:])
    assert max(len(cell) for row in rows for cell in row) < 32_767
    text = (tmp_path / "empty.csv").read_text("utf-8-sig")
    assert not [piece for piece in re.split("[,;\t\r\n]", text) if piece.lstrip('" ').startswith(tuple("=+-@"))]
    opened.read_sheet(save(opened, rows))
    assert counts(opened) == (0, len(hostile), 0)
