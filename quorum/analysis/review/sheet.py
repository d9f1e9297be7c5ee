"""Writes the answers to judge as a CSV sheet, and reads the marks back after a spreadsheet program has saved it."""

from __future__ import annotations

import csv
import re
import unicodedata
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ...data.sources.csv_files import read_table
from ...data.sources.file_formats import text_of
from ...errors import ConfigError, DataError
from ...utils.storage import replacing
from ...utils.terminal import escape_control_characters
from ..report.report_page import cut
from .items import Item, Reply, hash_id, shared_ends
from .judgements import Mark
from .prompt_text import readable_prompt

ID, ANSWER, CORRECT = "id", "answer", "correct"
INSTRUCTIONS = (
    f"In the column `{CORRECT}`, write yes or x beside each correct answer. If no answer to a prompt is correct, write "
    "no beside each of them. Write ? if you cannot tell."
)
_MARKS: dict[str, bool | None] = {
    **dict.fromkeys("x yes y true t 1 correct right ok ✓ ✔ ☑ ✅ ja oui si sí sì sim wahr vrai".split(), True),
    **dict.fromkeys("verdadero verdadeiro vero waar".split(), True),
    **dict.fromkeys("no n false f 0 incorrect wrong ✗ ✘ ❌ nein non nee não falsch faux".split(), False),
    **dict.fromkeys(("falso", "onwaar"), False),  # codespell:ignore falso
    **dict.fromkeys(("?", "skip", "unsure"), None),
}
"""The meaning of each mark. Spreadsheet programs translate TRUE and FALSE into the user's language."""
_CELL_CHARACTERS = 25_000
"""Longer texts are cut, because a cell in Excel holds at most 32,767 characters."""
# A program that expects another separator starts a new cell after a semicolon, tab or line break inside a text.
_FORMULA_START = re.compile(r'([;\t\n][ "]*)(?=[=+\-@])')
_WORKBOOK_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_Place = tuple[str, int]
"""An item's key and the index of one of its answers."""


class _Row(NamedTuple):
    number: int
    id: str
    answer: str
    mark: str


def write_sheet(path: Path, items: Sequence[Item]) -> None:
    """Write a CSV file with one row for each distinct answer of `items`, and an empty column for the marks.

    Raises:
        ConfigError: the file exists, or its name is that of a workbook.
        StorageError: the file cannot be written.
    """
    if path.suffix.lower() in (".xlsx", ".xls", ".ods", ".numbers"):
        raise ConfigError(f"The sheet is a CSV file, so it cannot be named {path.name}. Use {path.stem}.csv instead.")
    if path.exists():
        raise ConfigError(f"{path} already exists and may hold your marks. Choose another name for the new sheet.")
    start, end = shared_ends([readable_prompt(item.prompt.text) for item in items])
    # The byte order mark makes Excel read the file as UTF-8.
    with replacing(path) as beside, beside.open("w", encoding="utf-8-sig", newline="") as file:
        writer = csv.writer(file, quoting=csv.QUOTE_ALL)
        writer.writerow(("prompt", ANSWER, CORRECT, ID, "full prompt"))
        for number, item in enumerate(items, 1):
            text, label = readable_prompt(item.prompt.text), f"Q{number:02}"
            short, full = _cell(label, text[start : len(text) - end]), _cell(label, " ".join(text.split()))
            for reply, *_ in item.answers:
                writer.writerow((short, _answer_cell(reply), "", _answer_id(item, reply), full))


def _cell(label: str, text: str) -> str:
    """Prefix untrusted text with `label`, so that a spreadsheet does not read it as a formula, a number or a date."""
    return f"{label}: " + cut(_FORMULA_START.sub(r"\1'", escape_control_characters(text)), _CELL_CHARACTERS)


def _answer_cell(reply: Reply) -> str:
    return _cell("Answer", reply.text if reply.text == reply.canonical else f"{reply.text}\nResult: {reply.canonical}")


def _answer_id(item: Item, reply: Reply) -> str:
    return hash_id(item.key, reply.canonical)


def read_sheet(path: Path, items: Sequence[Item]) -> tuple[list[Mark], list[str]]:
    """Read the marks in a filled sheet. Return the judgements, and notes that tell the user how the sheet was read.

    An unmarked answer counts as wrong if another answer to its prompt is marked as correct. Otherwise it stays
    unjudged. Rows are matched to the answers of `items` by their `id` column, so their order does not matter.

    Raises:
        DataError: the file is not a sheet of this review, has no marks, has an unknown or contradictory mark, or has
            an ID beside the wrong answer.
    """
    by_key = {item.key: item for item in items}
    places = {
        _answer_id(item, reply): (item.key, index)
        for item in items
        for index, spellings in enumerate(item.answers)
        for reply in spellings
    }
    rows = _rows(path)
    _check_alignment(path, rows, items)
    marked, blank, strangers = _read_marks(path, rows, places)
    if not marked:
        raise DataError(
            f"{path}: no marked row has the ID of an answer in this review. Use the run, --prompts and --step with "
            f"which the sheet was written, and leave its column `{ID}` unchanged."
            if strangers
            else f"{path} has no marks. {INSTRUCTIONS} Then save the file as CSV."
        )
    solved = {key for (key, _), is_correct in marked.items() if is_correct}
    implied = {place: False for place in blank if place[0] in solved}
    counts = [[*marked.values()].count(value) for value in (True, False, None)]
    notes = [f"Answers marked in {path}: {counts[0]} correct, {counts[1]} wrong, {counts[2]} cannot tell."]
    if implied:
        notes.append(f"Unmarked answers that count as wrong because another answer is correct: {len(implied)}.")
    if left := len(blank) - len(implied):
        notes.append(
            f"Unmarked answers that were ignored: {left}. If they are wrong, write no beside them. To withdraw a mark "
            "that is already stored, write ?."
        )
    if strangers:
        notes.append(
            f"Marked rows that were ignored because no answer in this review has their ID: {len(strangers)}, starting "
            f"with row {strangers[0]}. The sheet may have been written for another run, other prompts or other steps."
        )
    return [Mark(by_key[key], index, value) for (key, index), value in (marked | implied).items()], notes


def _check_alignment(path: Path, rows: Sequence[_Row], items: Sequence[Item]) -> None:
    """Raise DataError if a row has the ID of one answer and the text of another, as after sorting a single column."""
    written = {
        _answer_id(item, reply): {_answer_cell(one) for one in spellings}
        for item in items
        for spellings in item.answers
        for reply in spellings
    }
    # A text that matches no answer proves nothing, because a spreadsheet program can change characters.
    known = set[str]().union(*written.values())
    for row in rows:
        if row.id in written and row.answer in known and row.answer not in written[row.id]:
            raise DataError(
                f"{path}, row {row.number}: the ID {row.id} belongs to another answer. This happens if only some "
                "columns are sorted. Undo the sorting, and read the sheet again. No mark has been stored."
            )


def _read_marks(
    path: Path, rows: Sequence[_Row], places: Mapping[str, _Place]
) -> tuple[dict[_Place, bool | None], list[_Place], list[int]]:
    """Return a sheet's marks by answer, its unmarked answers, and the numbers of its marked rows with an unknown ID.

    `places` maps each valid ID to the answer that it stands for. `path` is used only in error messages.
    """
    marked: dict[_Place, bool | None] = {}
    listed, strangers, words = [], [], set()
    for number, name, _, cell in rows:
        place, word = places.get(name), re.sub(r"(?<=^[01])[.,]0+$|\ufe0f", "", _plain(cell))
        listed += [place] if place else []
        if not word or (name, word) == (ID, CORRECT):
            continue
        if place is None:
            strangers.append(number)
        elif word not in _MARKS:
            raise DataError(
                f"{path}, row {number}: the mark {cut(cell, 40)!r} is not understood. Write yes, no or ? instead, and "
                "read the sheet again. No mark has been stored."
            )
        elif marked.setdefault(place, _MARKS[word]) != _MARKS[word]:
            raise DataError(
                f"{path}, row {number}: the answer with the ID {name} has a different mark in an earlier row. Remove "
                "one of the rows, and read the sheet again. No mark has been stored."
            )
        else:
            words.add(word)
    if "x" in words and False not in marked.values() and (others := sorted(filter(_MARKS.get, words - {"x"}))):
        raise DataError(
            f"{path} uses both x and {others[0]} but never no, so x could mean correct or wrong. Replace each x with "
            "yes or no, and read the sheet again. No mark has been stored."
        )
    return marked, [place for place in dict.fromkeys(listed) if place not in marked], strangers


def _plain(cell: str) -> str:
    """Normalize a header, ID or mark by removing case, spaces and the quoting that spreadsheets add."""
    return unicodedata.normalize("NFKC", cell).casefold().strip().strip("='\"\ufeff\u200b").strip()


def _rows(path: Path) -> list[_Row]:
    """Return the rows below the sheet's header, with normalized IDs."""
    try:
        if path.read_bytes().startswith(_WORKBOOK_SIGNATURES):
            raise DataError(f"{path} is a spreadsheet workbook. Save it as CSV, and give that file instead.")
        with text_of(path) as text:
            header, records = read_table(text, path, {CORRECT})
            rows = list(records)
    except OSError as error:
        raise DataError(f"Cannot read the sheet {path}: {error.strerror}. Check the path.") from error
    names = list(map(_plain, header))
    if ID not in names or CORRECT not in names:
        raise DataError(
            f"{path} has no header row with the columns `{ID}` and `{CORRECT}`. Give a sheet that --write-sheet wrote, "
            "and keep its header."
        )
    if names.count(ID) > 1 or names.count(CORRECT) > 1:
        raise DataError(f"{path} has several columns named `{ID}` or `{CORRECT}`. Rename all but one of each.")
    found = []
    for record in rows:
        cells = dict(zip(names, record.cells, strict=False))
        found.append(_Row(record.row, _plain(cells.get(ID, "")), cells.get(ANSWER, ""), cells.get(CORRECT, "")))
    return found
