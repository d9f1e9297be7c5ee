"""Reads CSV files of prompts and review sheets. The header is the first line that names a required column."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice, tee
from pathlib import Path
from typing import NamedTuple

from quorum.errors import DataError

from .columns import ANSWER_COLUMNS, fold

BLANK = " \t\r\n\ufeff"
"""The characters around a name or a line that are no content. Concatenated files contain byte order marks."""
_SEPARATORS = "\t;,|"
_NO_SEPARATOR = "\x1f"
"""The separator of a file with a single column. Text does not contain it, so no line is split."""
_QUOTED = re.compile(r'"[^"]*"')
_MAX_TITLE_LINES = 50
_MAX_CELL_CHARACTERS = 2**31 - 1
_NOTE = re.compile(r"#(?!\s*[,;\t|])|```|sep=|[\s,;|]*$", re.IGNORECASE)
"""Matches a comment, a code fence, Excel's `sep=` line or an empty row. "#,prompt" is a header and does not match."""
_MARKDOWN = re.compile(r":?-{3,}:?|```")


class Record(NamedTuple):
    """A row of cells. `line` counts the file's lines and `row` counts its rows, both from 1."""

    line: int
    row: int
    cells: list[str]


class _Layout(NamedTuple):
    num_above: int
    """The number of lines above the header."""
    separator: str
    is_padded: bool
    """Whether the writer puts spaces around all cells, as the header shows."""


def read_table(
    lines: Iterator[str], path: Path, required: Collection[str], exact: Collection[str] = ()
) -> tuple[list[str], Iterator[Record]]:
    """Return the column names of a CSV file, and its rows that have content.

    Args:
        lines: The file's lines, with their line endings.
        path: The file, for error messages.
        required: Normalized column names. The header has one of them. If no line has any, the header is the first line.
        exact: The normalized names of the columns in which even unquoted text keeps the spaces around it.

    Raises:
        DataError: A row is not valid CSV.
    """
    csv.field_size_limit(_MAX_CELL_CHARACTERS)
    lines, ahead = tee(lines)
    content = ((index, line) for index, line in enumerate(ahead) if not _NOTE.match(line))
    if not (candidates := list(islice(content, _MAX_TITLE_LINES))):
        return [], iter(())
    num_above, header = _find_header(candidates, required)
    separator = _separator(header)
    is_padded = any(name != name.strip(" ") for name in _QUOTED.sub("x", header).rstrip("\r\n").split(separator))
    records = _parse(islice(lines, num_above, None), _Layout(num_above, separator, is_padded), path)
    names = [name.strip(BLANK) for name in next(records)[0].cells]
    keeps_spaces = {place for place, name in enumerate(names) if fold(name) in exact and not is_padded}
    return names, _with_content(records, names, keeps_spaces)


def csv_rows(
    lines: Iterator[str], path: Path, required: Collection[str], keys: Collection[str] = ()
) -> tuple[tuple[str, ...], Iterator[tuple[str, dict[str, str | None]]]]:
    """Return the column names of a data file, and (location, cells by name) for each row. Empty cells are None.

    The columns in `required` keep their spaces. A name in `keys` marks the header too, as in a file of answers alone.
    Raises DataError if a row has another width than the header.
    """
    names, records = read_table(lines, path, {*required, *keys}, exact=required)
    width = max((place + 1 for place, name in enumerate(names) if name), default=0)

    def rows() -> Iterator[tuple[str, dict[str, str | None]]]:
        for line, _, cells in records:
            if len(cells) < width or any(cells[len(names) :]):
                raise DataError(
                    f"{path} line {line}: the header has {len(names)} columns, but this row has {len(cells)}. Give "
                    "every row a cell for each column, and put quotes around text with a separator or a line break."
                )
            yield f"line {line}", {name: cell or None for name, cell in zip(names, cells, strict=False) if name}

    return tuple(filter(None, names)), rows()


def _find_header(lines: Sequence[tuple[int, str]], required: Collection[str]) -> tuple[int, str]:
    """Return the first line with a required name, unless it is a heading such as "Input" right above the header."""
    place = next((place for place, (_, line) in enumerate(lines) if _names(line).intersection(required)), None)
    if place is None:
        return lines[0]
    first, second = lines[place], lines[min(place + 1, len(lines) - 1)]
    above, below = _names(first[1]), _names(second[1])
    known = {*required, *ANSWER_COLUMNS}
    has_more_names = len(below & known) > len(above & known)
    repeats_title = len(above) == 1 and above < below
    is_wider = len(below) >= len(above) and _separator(first[1]) in (_separator(second[1]), _NO_SEPARATOR)
    return second if is_wider and below.intersection(required) and (has_more_names or repeats_title) else first


def _separator(line: str) -> str:
    unquoted = _QUOTED.sub("", line)
    return next((separator for separator in _SEPARATORS if separator in unquoted), _NO_SEPARATOR)


def _names(line: str) -> set[str]:
    cells = next(csv.reader([line], delimiter=_separator(line)))
    return {fold(cell.strip(BLANK + '"')) for cell in cells} - {""}


def _parse(lines: Iterable[str], layout: _Layout, path: Path) -> Iterator[tuple[Record, str]]:
    """Yield each row from the header onwards, with its text as the file has it."""
    lines, copies = tee(lines)
    reader = csv.reader(lines, delimiter=layout.separator, skipinitialspace=layout.is_padded, strict=True)
    num_read = 0
    try:
        for row, cells in enumerate(reader, start=layout.num_above + 1):
            written = "".join(islice(copies, reader.line_num - num_read))
            yield Record(layout.num_above + num_read + 1, row, cells), written
            num_read = reader.line_num
    except csv.Error as error:
        raise DataError(
            f"{path} line {layout.num_above + num_read + 1}: not CSV ({error}). Put quotes around text that contains "
            'quotes or separators, and double each quote inside it ("").'
        ) from error


def _with_content(
    records: Iterable[tuple[Record, str]], names: Sequence[str], keeps_spaces: Collection[int]
) -> Iterator[Record]:
    """Strip unquoted cells. Skip empty rows, the rules and fences of Markdown, and the headers of appended files."""
    header = list(filter(None, names))
    for record, written in records:
        stripped = [cell.strip(BLANK) for cell in record.cells]
        filled = list(filter(None, stripped))
        if filled == header or all(map(_MARKDOWN.fullmatch, filled)):
            continue
        for place, cell in enumerate(record.cells if stripped != record.cells else ()):
            is_quoted = '"{}"'.format(cell.replace('"', '""')) in written
            if stripped[place] and (is_quoted or place in keeps_spaces):
                stripped[place] = cell
        yield Record(record.line, record.row, stripped)
