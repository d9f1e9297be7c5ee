"""Reads rows from JSON, CSV, Parquet, a `datasets` directory, the Hugging Face Hub or a generated task.

This module only reads rows; `columns.py` finds the prompt in them. Compression and binary formats are detected from a
file's first bytes, regardless of its name. `datasets` and reasoning-gym are imported only when needed.
"""

from __future__ import annotations

import bz2
import csv
import glob
import gzip
import hashlib
import io
import json
import lzma
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from importlib import metadata
from itertools import chain, islice, takewhile, zip_longest
from pathlib import Path
from typing import Any, BinaryIO, TextIO

from quorum.configs.schema import ColumnNames, DataSource
from quorum.configs.sections import changed
from quorum.configs.trust import check_name, is_hub_name
from quorum.errors import DataError, nearest, one_line
from quorum.utils.progress import Task
from quorum.utils.text_files import find_encoding

from ..prepare.catalog import CATALOG
from ..prepare.hints import how_to_make
from .choices import find_choices
from .columns import (
    ANSWER_COLUMNS,
    DATA_SOURCE_COLUMN,
    PROMPT_COLUMNS,
    RARE_PROMPT_COLUMNS,
    Row,
    detect_prompt_column,
    fold,
    match_columns,
    top_level,
)
from .conversation import is_conversation
from .holdout import MIN_STORED_BYTES, Split, find_split, read_split, split_path, write_split
from .hub_datasets import load_hub_dataset
from .json_escapes import escape_latex
from .prompt_template import check_template, template_fields
from .questions import PART_COLUMNS, part_cells, whole_question_columns
from .reasoning_gym_source import PREFIX, generate_rows, has_wrong_answer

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
_HEAD_BYTES = 512


def table_format(path: Path) -> str | None:
    """Detect a file's binary table format from its content: "parquet", "arrow", "arrow stream", or None for text.

    Raises OSError if the file cannot be read, and DataError if it is a known unsupported type.
    """
    with _decompression_errors(path), unpacked(path) as file:
        head = file.read(_HEAD_BYTES)
    if head[257:262] == b"ustar":
        raise DataError(f"{path}: this is an archive of files; unpack it and pass the data file inside")
    for start, what in _REFUSED.items():
        if head.startswith(start) or head.lower().startswith(start):
            raise DataError(f"{path}: {what}")
    return next((name for start, name in _TABLES.items() if head.startswith(start)), None)


def unpacked(path: Path) -> BinaryIO:
    """Open a file for binary reading, decompressing gzip, bzip2, xz or zstd. Raises OSError on failure."""
    with path.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    opener = next((opener for start, opener in _DECOMPRESSORS.items() if head.startswith(start)), open)
    return opener(path, "rb")


@contextmanager
def text_of(path: Path) -> Iterator[TextIO]:
    """Open a file as text, decompressing it and detecting its encoding. Line endings are not translated.

    Raises OSError if the file cannot be opened. Raises DataError, possibly while the caller is reading, if the file is
    damaged or truncated or its encoding is ambiguous.
    """
    with _decompression_errors(path):
        try:
            encoding = find_encoding(lambda: unpacked(path))
        except ValueError as error:
            raise DataError(f"{path} {one_line(error)}") from error
        with io.TextIOWrapper(unpacked(path), encoding=encoding, newline="") as text:
            yield text


@contextmanager
def _decompression_errors(path: Path) -> Iterator[None]:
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
_BLANK = " \t\r\n\ufeff"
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
    names = [name.strip(_BLANK) for name in next(records)[1]]
    for number, cells in records:
        filled = [cell.strip(_BLANK) for cell in cells if cell.strip(_BLANK)]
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
        records = [(number - 1, [cell.strip(_BLANK) for cell in cells]) for number, cells in read]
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
            value = json.loads(escape_latex(line).strip(_BLANK).removesuffix(","))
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


# ---- Rows of any source

SUFFIXES = {
    "jsonl": (".jsonl", ".ndjson", ".json"),
    "parquet": (".parquet", ".pq", ".arrow", ".feather"),
    "csv": (".csv", ".tsv", ".tab"),
}
"""File name extensions of each format."""
PACKED_SUFFIXES = (".gz", ".zst", ".bz2", ".xz")
DATASETS_MARKERS = ("dataset_dict.json", "state.json")
"""A directory that contains any of these files was saved by `datasets`."""
_GENERATED_COLUMNS = ("prompt", "answer")
BATCH_ROWS = 1024
SAMPLE_ROWS = 1000
"""The number of rows from which the layout of a data set is inferred."""
ROW_BYTES = 128
"""Assumed size of a row, for estimating the size of Hub and generated data sets."""


def read_rows(source: DataSource, wanted: frozenset[str] | None) -> Iterator[Row]:
    """Yield at most `source.size` rows of a source, in file order.

    Args:
        source: Location and format of the data.
        wanted: Top-level columns to include in `Row.values`. None includes all.

    Raises:
        DataError: The source is missing, unreadable or empty.
    """
    read = READERS[source_format(source)] if source.part == "all" else _rows_of_part
    rows = read(source, wanted)
    rows = islice(rows, source.size)
    if (first := next(rows, None)) is None:
        raise DataError(
            f"{source.path}: the data has no rows. Check the path, and that the file holds at least one prompt."
        )
    yield first
    yield from rows


def _rows_of_part(source: DataSource, wanted: frozenset[str] | None) -> Iterator[Row]:
    kind, split = source_format(source), _split_of(source)
    is_held_out = source.part == "held_out"
    indices = frozenset(split.evaluated_rows(source) if is_held_out else split.held_out)
    is_one_file = kind == "jsonl" and not glob.has_magic(source.path)
    if is_held_out and is_one_file and split.is_by_line and (rows := _rows_on_lines(source, wanted, indices)):
        return iter(rows)
    return (row for index, row in enumerate(READERS[kind](source, wanted)) if (index in indices) == is_held_out)


def _split_of(source: DataSource) -> Split:
    """Return a source's held-out rows. A large source is divided only once, because that reads every question."""
    named = with_prompt_column(source)
    size, content = content_fingerprint(source)
    path = split_path(named, content) if size >= MIN_STORED_BYTES else None
    if path and (stored := read_split(path)):
        return stored
    rows = READERS[source_format(source)](source, whole_question_columns(named))
    with Task(estimate_rows(source), "rows read to hold out prompts") as task:
        split = find_split(named, task.counting(rows))
    if path:
        write_split(path, split)
    return split


def _rows_on_lines(source: DataSource, wanted: frozenset[str] | None, indices: frozenset[int]) -> list[Row]:
    """Parse only the given rows of a file with one row per line. Return [] unless each is a plain JSON object."""
    path, rows = Path(source.path), []
    with text_of(path) as text:
        lines = {index: line for index, line in enumerate(text) if index in indices}
    for index, line in lines.items():
        try:
            values = json.loads(escape_latex(line))
        except json.JSONDecodeError:
            return []
        if not isinstance(values, dict):
            return []
        columns = tuple(values)
        kept = {new: values[name] for name, new in match_columns(columns, wanted).items()}
        rows.append(Row(f"{path} line {index + 1}", str(index), kept, columns))
    return rows


def estimate_rows(source: DataSource) -> int:
    """Return roughly how many rows a whole data set has, for a progress line. A text file counts its lines."""
    kind = source_format(source)
    if kind in ("hub", "datasets"):
        return len((_load_hub if kind == "hub" else _load_saved)(source.path, source.split))
    if kind == "reasoning_gym":
        return source.size or 0
    return sum(map(_estimate_file_rows, _matching_files(source)))


def _estimate_file_rows(path: Path) -> int:
    try:
        if (kind := table_format(path)) is not None:
            return sum(1 for _ in _table_rows(path, kind, frozenset()))
        with _decompression_errors(path), unpacked(path) as file:
            return sum(1 for _ in file)
    except OSError:  # Reading the rows reports the error.
        return 0


def columns_of(source: DataSource) -> tuple[str, ...]:
    """Return a source's column names. Raises DataError if the source is missing, unreadable or empty."""
    first = changed(source, {"size": 1, "part": "all"})
    if source_format(source) == "reasoning_gym":  # `read_rows` could leave the only problem out.
        _generate_problems(first)  # Checks the task and its options.
        return _GENERATED_COLUMNS
    return next(read_rows(first, frozenset())).columns


def first_rows_of(source: DataSource) -> DataSource:
    """Return a source for the first rows of a data set. Its training and held-out parts give the same rows."""
    size = min(source.size, SAMPLE_ROWS) if source.size and source.part == "all" else SAMPLE_ROWS
    return changed(source, {"part": "all", "size": size})


def with_prompt_column(given: DataSource) -> DataSource:
    """Return a source with its prompt column detected. Raises DataError if its template does not fit the data."""
    source = detect_prompt_column(given, columns_of(given))
    if source.prompt_template is not None:
        rows = list(read_rows(first_rows_of(source), whole_question_columns(source)))
        check_template(source, rows, has_choices=any(find_choices(part_cells(row, source)) for row in rows))
    return source


def arrow_schema(source: DataSource) -> Any:
    """Return the Arrow schema of a source, or None if its format stores none. A glob gives that of its first file."""
    kind = source_format(source)
    if kind in ("hub", "datasets"):
        return (_load_hub if kind == "hub" else _load_saved)(source.path, source.split).features.arrow_schema
    if kind not in SUFFIXES or (table := table_format(path := _matching_files(source)[0])) is None:
        return None
    from pyarrow import ipc, parquet

    if table == "parquet":
        return parquet.read_schema(path)
    with (ipc.open_stream if table == "arrow stream" else ipc.open_file)(str(path)) as reader:
        return reader.schema


def content_fingerprint(source: DataSource) -> tuple[float, list[str]]:
    """Return (approximate size in bytes, strings that identify the content) for a data set, to build a cache key.

    The fingerprint of local files stays the same when they move to another directory. Raises DataError if the source is
    missing or cannot be loaded.
    """
    kind = source_format(source)
    if kind in ("hub", "reasoning_gym"):
        is_hub = kind == "hub"
        version = _load_hub(source.path, source.split)._fingerprint if is_hub else metadata.version("reasoning-gym")
        return (source.size or float("inf")) * ROW_BYTES, [str(version)]
    saved = Path(source.path).rglob("*") if kind == "datasets" else _matching_files(source)
    files, hashes = sorted(path for path in saved if path.is_file()), []
    for path in files:
        with path.open("rb") as file:
            hashes += [_name_inside(source, path), hashlib.file_digest(file, "blake2b").hexdigest()]
    return sum(path.stat().st_size for path in files), hashes


def source_format(source: DataSource) -> str:
    """Return a source's format, detecting it if it is `auto`. Raises DataError if it is missing or unrecognized."""
    if source.format != "auto":
        return source.format
    if source.path.startswith(PREFIX):
        return "reasoning_gym"
    path = Path(source.path)
    if path.is_dir():
        if any((path / marker).exists() for marker in DATASETS_MARKERS):
            return "datasets"
        raise DataError(
            f"{source.path}: this directory was not saved by `datasets`. To read the files in it, use a glob such as "
            f"{source.path.rstrip('/')}/*.parquet"
        )
    if (known := format_of_name(path) or (_format_of_content(path) if path.is_file() else None)) is not None:
        return known
    if path.exists() or glob.has_magic(source.path):
        raise DataError(
            f"{source.path}: cannot tell the format from the name. Set format=jsonl (or csv, parquet, datasets). For "
            "a plain-text list of prompts, add the header line `prompt` to make it a CSV file."
        )
    if is_hub_name(source.path):
        return "hub"
    raise DataError(_no_such_file(source.path))


def format_of_name(path: Path) -> str | None:
    """Return the format implied by a file's extension, ignoring case and compression suffixes, or None."""
    name = path.name.lower()
    for suffix in PACKED_SUFFIXES:
        name = name.removesuffix(suffix)
    return next((kind for kind, suffixes in SUFFIXES.items() if name.endswith(suffixes)), None)


def _format_of_content(path: Path) -> str | None:
    """Detect a file's format from its first bytes, or return None.

    Raises the errors of `table_format` and `text_of`.
    """
    if table_format(path) is not None:
        return "parquet"
    with text_of(path) as text:
        head = text.read(_HEAD_BYTES).lstrip(_BLANK)
    if head[:1] in ("{", "["):
        return "jsonl"
    names = re.split(r"[,;\t|]", head.splitlines()[0]) if head else []
    return "csv" if any(fold(name.strip('"')) in PROMPT_COLUMNS for name in names) else None


def check_source_exists(source: DataSource) -> None:
    """Raise DataError if a source's files are missing or have an unknown format. Loads and downloads no data."""
    if source_format(source) in SUFFIXES:
        _matching_files(source)


def _no_such_file(path: str) -> str:
    parent, name = Path(path).parent, Path(path).stem
    if name in CATALOG and path.endswith(".parquet"):
        return f"{path}: no such file; make it with `quorum data prepare {name} --out {parent}`"
    if how := how_to_make(Path(path)):
        return f"{path} has not been created yet: {how}"
    if not parent.is_dir():
        return f"{path}: no such file; the directory {parent} does not exist either"
    near = nearest(Path(path).name, sorted(p.name for p in parent.iterdir()))
    return f"{path}: no such file" + (f"; did you mean {parent / near}?" if near else "")


def _matching_files(source: DataSource) -> list[Path]:
    """Return the source's file, or the sorted matches of its glob pattern."""
    if not glob.has_magic(source.path) or Path(source.path).exists():
        path = Path(source.path)
        if not path.exists():
            from ..prepare.preset_prompts import write_if_generated

            write_if_generated(path)
        if not path.is_file():
            raise DataError(f"{path}: a directory, not a file" if path.is_dir() else _no_such_file(source.path))
        return [path]
    files = [Path(name) for name in sorted(glob.glob(source.path, recursive=True)) if Path(name).is_file()]
    if not files:
        raise DataError(f"{source.path}: no file matches this pattern. Check the pattern and the working directory.")
    return files


def _name_inside(source: DataSource, path: Path) -> str:
    """Return the `path` of a file relative to the directory in which the glob `source.path` starts.

    For the pattern `data/*/x.jsonl`, the file `data/a/x.jsonl` gives `a/x.jsonl`. The result stays the same when the
    data set is moved.
    """
    fixed = Path(*takewhile(lambda part: not glob.has_magic(part), Path(source.path).parts))
    return path.relative_to(fixed).as_posix()


def _file_rows(source: DataSource, wanted: frozenset[str] | None) -> Iterator[Row]:
    """Yield the rows of one or more files. For a glob, each row's default ID starts with its file's relative path."""
    is_glob = glob.has_magic(source.path)
    for path in _matching_files(source):
        name = _name_inside(source, path)
        try:
            kind = table_format(path)
            for row in _text_rows(source, path, wanted) if kind is None else _table_rows(path, kind, wanted):
                yield row._replace(key=f"{name}:{row.key}") if is_glob else row
        except OSError as exc:
            raise DataError(f"{path}: cannot be read: {one_line(exc)}") from exc


def _text_rows(source: DataSource, path: Path, wanted: frozenset[str] | None) -> Iterator[Row]:
    kind = source_format(source)
    if kind == "parquet":
        raise DataError(
            f"{path}: not a readable Parquet file: its content is in another format. "
            "Set format=FORMAT with the file's real format."
        )
    named = top_level([source.columns.prompt, *template_fields(source.prompt_template)])
    header = wanted or frozenset()
    if source.behavior.reads_whole_questions:  # A name such as "a" or "table" may also be a cell above the header.
        header = (header - PART_COLUMNS) | named
    with text_of(path) as text:
        rows = csv_rows(text, path, header) if kind == "csv" else json_rows(text, path, source.split, named)
        columns: tuple[str, ...] = ()
        kept: dict[str, str] = {}
        for index, (line, values) in enumerate(rows):
            if tuple(values) != columns:
                columns = tuple(values)
                kept = match_columns(columns, wanted)
            yield Row(f"{path} line {line}", str(index), {kept[name]: values[name] for name in kept}, columns)


def _table_rows(path: Path, kind: str, wanted: frozenset[str] | None) -> Iterator[Row]:
    import pyarrow as pa
    from pyarrow import ipc, parquet

    index = 0
    try:
        with pa.memory_map(str(path)) as file:
            if kind == "parquet":
                reader = parquet.ParquetFile(file)
                columns = tuple(reader.schema_arrow.names)
                kept = match_columns(columns, wanted)
                batches = reader.iter_batches(BATCH_ROWS, columns=list(kept))
            else:
                reader = ipc.open_stream(file) if kind == "arrow stream" else ipc.open_file(file)
                columns = tuple(reader.schema.names)
                kept = match_columns(columns, wanted)
                read = reader if kind == "arrow stream" else map(reader.get_batch, range(reader.num_record_batches))
                batches = (batch.select(list(kept)) for batch in read)
            for batch in batches:
                rows = batch.rename_columns([kept[name] for name in batch.schema.names]).to_pylist()
                # A batch with no selected columns must still yield one row per record.
                for values in rows or [{} for _ in range(batch.num_rows)]:
                    yield Row(f"{path} row {index}", str(index), values, columns)
                    index += 1
    except pa.ArrowException as exc:
        raise DataError(f"{path}: not a readable {kind.capitalize()} file: {one_line(exc)}") from exc


def _dataset_rows(source: DataSource, wanted: frozenset[str] | None) -> Iterator[Row]:
    is_hub = source_format(source) == "hub"
    dataset = _load_hub(source.path, source.split) if is_hub else _load_saved(source.path, source.split)
    columns = tuple(dataset.column_names)
    kept = match_columns(columns, wanted)
    narrowed = dataset.select_columns(list(kept)).rename_columns(kept)
    for index in range(len(dataset)):
        yield Row(f"{source.path} row {index}", str(index), narrowed[index] if kept else {}, columns)


def _load_saved(path: str, split: str) -> Any:
    """Load a split from a directory that `datasets` saved."""
    datasets = import_datasets(path)
    if not Path(path).is_dir():
        raise DataError(f"{path}: no such directory. Check the path of this data set.")
    try:
        loaded = datasets.load_from_disk(path)
    except (OSError, ValueError, KeyError, TypeError) as exc:
        raise DataError(
            f"{path}: the `datasets` library cannot load this directory ({one_line(exc)}). Give a directory that was "
            "written by `save_to_disk`."
        ) from exc
    if isinstance(loaded, datasets.DatasetDict) and split not in loaded:
        raise DataError(f"{path}: no split {split!r}; it has {', '.join(loaded)}. Set split=NAME with one of these.")
    return loaded[split] if isinstance(loaded, datasets.DatasetDict) else loaded


@lru_cache(maxsize=4)
def _load_hub(path: str, split: str) -> Any:
    """Load a split from the Hub. `path` is the data set's name, or `NAME:CONFIGURATION` to select a configuration."""
    check_name(path)
    datasets = import_datasets(path)
    name, _, configuration = path.partition(":")
    try:
        return load_hub_dataset(name, configuration or None, split=split)
    except (OSError, ValueError, RuntimeError, datasets.exceptions.DatasetsError) as exc:
        raise DataError(
            f"{path}: not a local file, and loading split {split!r} from the Hugging Face Hub failed: {one_line(exc)}"
            + ("; write the path as NAME:CONFIGURATION" if "Config name" in str(exc) else "")
        ) from exc


def import_datasets(name: str) -> Any:
    """Import and return `datasets`. If it is not installed, raise a DataError that names the data set `name`."""
    try:
        import datasets
    except ImportError as exc:
        raise DataError(
            f"{name}: reading this data set needs the package `datasets`. Run `pip install datasets` or `quorum "
            "install`, or use a local JSONL or Parquet copy."
        ) from exc
    return datasets


def _generate_problems(source: DataSource) -> list[dict[str, Any]]:
    if source.columns != ColumnNames():
        raise DataError(
            f"{source.path}: the `columns` setting does not apply to a reasoning-gym task, whose column names are "
            "fixed; remove `columns`"
        )
    return generate_rows(source)


def _generated_rows(source: DataSource, wanted: frozenset[str] | None) -> Iterator[Row]:
    """Yield the entries of a reasoning-gym task with the columns `prompt` and `answer`, discarding their metadata."""
    task, options = source.path.removeprefix(PREFIX), json.dumps(source.task_options, sort_keys=True)
    for index, entry in enumerate(_generate_problems(source)):
        if source.behavior.omits_wrong_problems and has_wrong_answer(entry, task, source.task_options):
            continue
        values = {"prompt": entry["question"], "answer": entry["answer"]}
        kept = {name: value for name, value in values.items() if wanted is None or name in wanted}
        yield Row(f"{source.path} entry {index}", f"{index}/{source.seed}/{options}", kept, _GENERATED_COLUMNS)


READERS: dict[str, Callable[[DataSource, frozenset[str] | None], Iterator[Row]]] = {
    **dict.fromkeys(SUFFIXES, _file_rows),
    "datasets": _dataset_rows,
    "hub": _dataset_rows,
    "reasoning_gym": _generated_rows,
}
"""Maps each format to its reader, which takes (source, wanted columns) and yields rows in order."""
