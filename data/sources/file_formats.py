"""Opens a data file and parses its CSV or JSON rows.

Compression and binary formats are detected from a file's first bytes, regardless of its name.
"""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import Any, BinaryIO, TextIO

from quorum.errors import DataError, one_line
from quorum.utils.text_files import find_encoding

from .columns import (
    ANSWER_COLUMNS,
    DATA_SOURCE_COLUMN,
    PROMPT_COLUMNS,
    RARE_PROMPT_COLUMNS,
    fold,
)
from .conversation import is_conversation
from .json_escapes import escape_latex

# ---- Detecting compression and file type from the content


def _open_zstd(path: Path, mode: str) -> BinaryIO:
    import pyarrow

    return io.BufferedReader(pyarrow.input_stream(str(path), compression="zstd"))


_DECOMPRESSORS: dict[bytes, Callable[..., Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
    b"\x28\xb5\x2f\xfd": _open_zstd,
}
_TABLES = {b"PAR1": "parquet", b"ARROW1": "arrow", b"\xff\xff\xff\xff": "arrow stream"}
"""Maps a file's first bytes to its binary table format. "arrow stream" is the format that `datasets` writes."""
_REFUSED = {
    b"PK\x03\x04": "a ZIP archive or an Excel workbook; unpack it, or save the sheet as CSV (UTF-8)",
    b"\xd0\xcf\x11\xe0": "an old Excel workbook; save the sheet as CSV (UTF-8)",
    b"SQLite format 3": "an SQLite database; export the table as CSV or JSONL",
    b"\x80\x04": "a Python pickle, which could run code; save it as JSONL or Parquet",
    b"version https://git-lfs": "a Git LFS pointer, not the data; fetch it with `git lfs pull`",
    b"<!doctype html": "a web page, not data; download the file itself (on a hub by its /resolve/ address)",
    b"<html": "a web page, not data; download the file itself (on a hub by its /resolve/ address)",
}
"""Maps the first bytes of common unsupported file types, such as ZIP, to the explanation that the error gives."""
HEAD_BYTES = 512


def table_format(path: Path) -> str | None:
    """Detect a file's binary table format from its content: "parquet", "arrow", "arrow stream", or None for text.

    Raises OSError if the file cannot be read, and DataError if it is a known unsupported type.
    """
    with decompression_errors(path), unpacked(path) as file:
        head = file.read(HEAD_BYTES)
    if head[257:262] == b"ustar":
        raise DataError(f"{path}: this is an archive of files; unpack it and pass the data file inside")
    for start, what in _REFUSED.items():
        if head.startswith(start) or head.lower().startswith(start):
            raise DataError(f"{path}: {what}")
    return next((name for start, name in _TABLES.items() if head.startswith(start)), None)


def unpacked(path: Path) -> BinaryIO:
    """Open a file for binary reading, decompressing gzip, bzip2, xz or zstd. Raises OSError on failure."""
    with path.open("rb") as file:
        head = file.read(HEAD_BYTES)
    opener = next((opener for start, opener in _DECOMPRESSORS.items() if head.startswith(start)), open)
    return opener(path, "rb")


@contextmanager
def text_of(path: Path) -> Iterator[TextIO]:
    """Open a file as text, decompressing it and detecting its encoding. Line endings are not translated.

    Raises OSError if the file cannot be opened. Raises DataError, possibly while the caller is reading, if the file is
    damaged or truncated or its encoding is ambiguous.
    """
    with decompression_errors(path):
        try:
            encoding = find_encoding(lambda: unpacked(path))
        except ValueError as error:
            raise DataError(f"{path} {one_line(error)}") from error
        with io.TextIOWrapper(unpacked(path), encoding=encoding, newline="") as text:
            yield text


@contextmanager
def decompression_errors(path: Path) -> Iterator[None]:
    """Convert decompression errors into a DataError."""
    try:
        yield
    except (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
        raise DataError(f"{path}: the file is damaged or truncated ({one_line(error)}). Download it again.") from error


# ---- CSV with any common separator and optional lines above the header

_SEPARATORS = ",;\t|"
# The separator for CSV files with a single column. Normal text never contains it, so no line is split.
_NO_SEPARATOR = "\x1f"
_SAMPLE_LINES = 200
# Characters to strip from cells. Concatenating files can leave a byte order mark in the middle of a file.
BLANK = " \t\r\n\ufeff"
_RULER = re.compile(r":?-{3,}:?").fullmatch
_NOTE = re.compile(r"#(?!\s*[,;\t|])|```|sep=|\s*$", re.IGNORECASE)
"""Matches a line to skip above a CSV header: a comment, a code fence, Excel's `sep=` line or a blank line.

A line such as "#,prompt" does not match, because it is a header whose first column is named "#".
"""
_LONGEST_CELL = 1 << 24
_KNOWN = frozenset(map(fold, (*PROMPT_COLUMNS, *ANSWER_COLUMNS, DATA_SOURCE_COLUMN, "id")))


def csv_rows(text: TextIO, path: Path, wanted: frozenset[str]) -> Iterator[tuple[int, dict[str, str | None]]]:
    """Yield (line number, cells by column name) for each non-empty row. Empty cells are None.

    The column names in `wanted` help to locate the header. Raises DataError if a row has more cells than the header or
    has an unclosed quote.
    """
    csv.field_size_limit(_LONGEST_CELL)
    sample: list[str] = []
    num_content_lines = 0
    while num_content_lines < _SAMPLE_LINES and (line := next(text, None)) is not None:
        sample.append(line)
        num_content_lines += _NOTE.match(line) is None
    is_tsv = not {".tsv", ".tab"}.isdisjoint(map(str.lower, path.suffixes))
    if (layout := _layout(sample, _KNOWN | set(map(fold, wanted)), is_tsv=is_tsv)) is None:
        return
    separator, num_above = layout
    records = _records(chain(sample[num_above:], text), separator, num_above, path)
    names = [name.strip(BLANK) for name in next(records)[1]]
    for number, cells in records:
        filled = [cell.strip(BLANK) for cell in cells if cell.strip(BLANK)]
        # Skip empty lines, Markdown table rules, closing code fences and headers repeated by concatenating files.
        if all(map(_RULER, filled)) or filled in (["```"], [name for name in names if name]):
            continue
        if any(cell.strip() for cell in cells[len(names) :]):
            raise DataError(
                f"{path} line {number}: the row has {len(cells)} cells, but the header has {len(names)} columns. Put "
                "quotes around text that contains the separator."
            )
        row: dict[str, str | None] = {}
        for name, cell in zip_longest(names, cells[: len(names)], fillvalue=""):
            if name:
                row[name] = row.get(name) or cell.strip() or None  # of duplicate columns, the first non-empty one wins
        yield number, row


def _layout(sample: Sequence[str], known: frozenset[str], *, is_tsv: bool) -> tuple[str, int] | None:
    """Detect the separator and the header line of a CSV file from its first lines, given in `sample`.

    Return (separator, number of lines above the header), or None if they cannot be determined. A title, comments or
    Excel's `sep=` line may come before the header. The header is the first line that contains one of the `known` column
    names. If there is no such line, the line with the most non-empty cells is used, with the separator that
    splits the most lines. A TSV file gets another separator than the tab only if its header shows that it is misnamed.
    """
    declared = next((line.strip()[4:5] for line in sample[:1] if line.lower().startswith("sep=")), "")
    first = next((place for place, line in enumerate(sample) if not _NOTE.match(line)), len(sample))
    found: list[tuple[bool, bool, int, int, str, int]] = []
    for separator in (declared or _SEPARATORS) + _NO_SEPARATOR:
        read = _records(sample[first:], separator, first)
        records = [(number - 1, [cell.strip(BLANK) for cell in cells]) for number, cells in read]
        widest = max((sum(map(bool, cells)) for _, cells in records), default=0)
        fewest = 1 if separator == _NO_SEPARATOR else 2
        named = (one for one in records if known.intersection(map(fold, one[1])))
        full = (one for one in records if sum(map(bool, one[1])) == widest >= fewest)
        num_above, cells = next(chain(named, full), (0, []))
        if len(cells) >= fewest:
            is_known = not known.isdisjoint(map(fold, cells))
            is_header = is_known or len(records[0][1]) >= fewest
            is_expected = is_tsv and separator == "\t"
            num_split = 0 if is_known else sum(len(one) > 1 for _, one in records)
            if is_header or is_expected or not is_tsv:
                found.append((is_expected and is_header, is_known, num_split, len(cells), separator, num_above))
    # A rare name such as "Input" may also be a heading above the header, so it is tried last.
    if not any(is_known for _, is_known, *_ in found) and not known.issuperset(RARE_PROMPT_COLUMNS):
        return _layout(sample, known.union(RARE_PROMPT_COLUMNS), is_tsv=is_tsv)
    return max(found, key=lambda one: one[:4])[4:] if found else None


def _records(
    lines: Iterable[str], separator: str, num_above: int, path: Path | None = None
) -> Iterator[tuple[int, list[str]]]:
    """Yield (line number, cells) for each CSV record. `num_above` is the number of lines already skipped.

    On invalid CSV, raise a DataError that names `path`. If `path` is None, stop without an error instead.
    """
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=path is not None)
    number = num_above + 1
    try:
        for cells in reader:
            yield number, cells
            number = num_above + reader.line_num + 1
    except csv.Error as error:
        if path is not None:
            raise DataError(
                f"{path} line {number}: not CSV ({error}). Put quotes around text that contains quotes or separators, "
                'and double each quote inside it ("").'
            ) from error


# ---- JSON in the common layouts: one row per line, a list, concatenated objects, or an object of columns

_FILLER = re.compile(r"(?:[\s,\ufeff]+|//[^\n]*|#[^\n]*|```\w*)*")
"""Matches filler between JSON values: whitespace, commas, comment lines and Markdown code fences."""
_DECODER = json.JSONDecoder()


def json_rows(text: TextIO, path: Path, split: str, named: Iterable[str] = ()) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield (line number, values by column name) for each row of a JSON or JSONL file.

    If the file has several lists of rows, as in {"train": [...], "test": [...]}, `split` names the list to read. Raises
    DataError, with the line number, for invalid JSON or a value that is not a row. `named` holds the prompt columns
    that the user configured, which help to find the rows.
    """
    values = _values(text, path)
    head = list(islice(values, 2))
    if len(head) == 1 and isinstance(head[0][1], dict):
        [(line, holder)] = head
        rows = _rows_in_object(holder, path, split, PROMPT_COLUMNS)
        for names in (tuple(map(fold, named)), RARE_PROMPT_COLUMNS):
            is_row = any(isinstance(one, str) and fold(key) in names for key, one in holder.items())
            if is_row or rows != [holder] or any(fold(key) in PROMPT_COLUMNS for key in holder):
                break
            rows = _rows_in_object(holder, path, split, names)
        head = [(line, row) for row in rows]
    for line, value in chain(head, values):
        if isinstance(value, str) or is_conversation(value):
            yield line, {"prompt": value}
        elif isinstance(value, list) and is_conversation(value[:1]) and isinstance(value[-1], dict):
            answer = value[-1].get("ground_truth")  # a final entry that holds only the ground truth
            yield line, {"prompt": value[:-1]} | ({"answer": answer} if answer is not None else {})
        elif isinstance(value, dict):
            yield line, value
        else:
            raise DataError(
                f"{path} line {line}: a row must be a JSON object, got {type(value).__name__}. Write each row as an "
                "object with a `prompt` key."
            )


def _values(text: TextIO, path: Path) -> Iterator[tuple[int, Any]]:
    """Yield (line number, value) for each top-level JSON value, or for each item of a top-level list.

    If the first value fits on one line, the file is treated as JSONL and streamed line by line.
    """
    is_first = True
    for number, line in enumerate(text, start=1):
        if not line.startswith("{") and _FILLER.fullmatch(line):
            continue
        try:
            value = json.loads(escape_latex(line).strip(BLANK).removesuffix(","))
        except json.JSONDecodeError as error:
            if not is_first:
                raise _no_json(path, number, error) from error
            yield from _values_over_lines("".join(map(escape_latex, chain([line], text))), number, path)
            return
        if isinstance(value, list) and not is_conversation(value[:1]):
            yield from ((number, one) for one in value)
        else:
            yield number, value
        is_first = False


def _values_over_lines(text: str, line: int, path: Path) -> Iterator[tuple[int, Any]]:
    place = counted = _skip_filler(text, 0)
    is_list = text[place] == "[" and not _begins_with_a_turn(text, place)
    place = _skip_filler(text, place + 1) if is_list else place
    while place < len(text) and not (is_list and text[place] == "]"):
        line += text.count("\n", counted, place)
        counted = place
        try:
            value, end = _DECODER.raw_decode(text, place)
        except json.JSONDecodeError as error:
            raise _no_json(path, line + text.count("\n", place, error.pos), error) from error
        yield line, value
        place = _skip_filler(text, end)
    if is_list and place >= len(text):
        raise DataError(f"{path}: the JSON list of rows is not closed. Check whether the file is truncated.")


def _skip_filler(text: str, place: int) -> int:
    """Return the index of the next character that is not whitespace, a comma or a comment."""
    found = _FILLER.match(text, place)
    assert found is not None  # the pattern also matches the empty string
    return found.end()


def _begins_with_a_turn(text: str, place: int) -> bool:
    """Return whether the JSON list at `text[place]` holds chat turns. Such a list is one row, not a list of rows."""
    try:
        return is_conversation([_DECODER.raw_decode(text, _skip_filler(text, place + 1))[0]])
    except json.JSONDecodeError:
        return False


def _no_json(path: Path, line: int, error: json.JSONDecodeError) -> DataError:
    fix = "write each backslash twice" if "escape" in error.msg else "expected one object per line"
    return DataError(f"{path} line {line}: not JSON ({error.msg} at column {error.colno}); {fix}")


def _rows_in_object(holder: dict[str, Any], path: Path, split: str, names: Sequence[str]) -> Sequence[Any]:
    """Return the rows of a JSON file whose whole content is the single object `holder`.

    `names` holds the possible prompt columns. These layouts are supported:

    - one list of rows, as in {"data": [...]};
    - one list per split, as in {"train": [...], "test": [...]};
    - a mapping from IDs to rows;
    - a mapping from column names to their values;
    - a single row.
    """
    if any(isinstance(one, str) and fold(key) in ("prompt", "problem", "question") for key, one in holder.items()):
        return [holder]  # a single row; any lists are its fields, such as choices
    lists = {key: one for key, one in holder.items() if _has_prompts(one, names)}
    if len(lists) > 1 and split not in lists:
        raise DataError(
            f"{path}: the file holds several lists ({', '.join(lists)}); choose one with the `split` setting"
        )
    if lists:
        rows = lists[split] if split in lists else next(iter(lists.values()))
        return [row["row"] if isinstance(row.get("row"), dict) else row for row in rows]  # the Hub viewer's layout
    alone: Any = next(iter(holder.values())) if len(holder) == 1 else None
    if isinstance(alone, list) and all(isinstance(row, dict) for row in alone) and not is_conversation(alone):
        return alone
    if {"columns", "data"} <= holder.keys() and isinstance(holder["data"], list):  # pandas, orient="split"
        return [dict(zip(holder["columns"], row, strict=True)) for row in holder["data"]]
    if _has_prompts(list(holder.values()), names):
        return list(holder.values())
    return _by_column(holder, path, names) or [holder]


def _has_prompts(value: Any, names: Sequence[str]) -> bool:
    """Return whether a value is a list of rows that have a prompt column."""
    if not isinstance(value, list) or not value or not isinstance(value[0], dict) or is_conversation(value):
        return False
    first = value[0]["row"] if isinstance(value[0].get("row"), dict) else value[0]
    return any(fold(key) in names for key in first)


def _by_column(holder: Mapping[str, Any], path: Path, names: Sequence[str]) -> Sequence[dict[str, Any]]:
    """Convert a JSON object that maps column names to their values into rows. Return [] for any other layout.

    Each column is either a list or, as pandas writes it, a mapping from row name to value.
    """
    own = next((value for key, value in holder.items() if fold(key) in names), None)
    if isinstance(own, dict):
        has_names = len(holder) > 1 or all(str(key).isdigit() for key in own)
        if not has_names or any(not isinstance(one, dict) or one.keys() != own.keys() for one in holder.values()):
            return []
    elif not isinstance(own, list) or is_conversation(own):
        return []
    columns = {key: list(one.values()) if isinstance(one, dict) else one for key, one in holder.items()}
    lengths = {len(column) for column in columns.values() if isinstance(column, list)}
    if len(lengths) > 1:
        raise DataError(
            f"{path}: the columns must have equal lengths, but their lengths are {sorted(lengths)}. Give every column "
            "one value per row."
        )
    return [
        {key: column[row] if isinstance(column, list) else column for key, column in columns.items()}
        for row in range(lengths.pop())
    ]
