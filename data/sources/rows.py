"""Reads rows from JSON, CSV, Parquet, a `datasets` directory, the Hugging Face Hub or a generated task.

This module only reads rows; `columns.py` finds the prompt in them. `datasets` and reasoning-gym are imported only when
needed.
"""

from __future__ import annotations

import glob
import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, lru_cache, partial
from importlib import metadata
from itertools import islice, takewhile
from os.path import commonpath, commonprefix
from pathlib import Path
from typing import Any

from quorum.configs.schema import ColumnNames, DataSource
from quorum.configs.sections import changed
from quorum.configs.trust import check_name, is_hub_name
from quorum.errors import DataError, nearest, one_line
from quorum.text.questions import hash_question
from quorum.utils.progress import Task

from ..prepare.catalog import CATALOG
from ..prepare.hints import how_to_make
from .choices import find_choices
from .columns import (
    PROMPT_COLUMNS,
    RARE_PROMPT_COLUMNS,
    Row,
    detect_prompt_column,
    fold,
    match_columns,
    top_level,
)
from .conversation import find_damaged_latex
from .csv_files import BLANK, csv_rows
from .file_formats import HEAD_BYTES, decompression_errors, table_format, text_of, unpacked
from .holdout import MIN_STORED_BYTES, Split, find_split, read_split, split_path, with_key_column, write_split
from .hub_datasets import load_hub_dataset
from .json_files import json_rows, json_splits, load_json
from .prompt_template import check_template, template_fields
from .questions import part_cells, read_whole_question, whole_question_columns
from .reasoning_gym_source import PREFIX, generate_rows, has_wrong_answer
from .split_names import TRAIN, files_by_split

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


def read_rows(
    source: DataSource, wanted: frozenset[str] | None, used: Callable[[Row], Mapping[str, Any]] | None = None
) -> Iterator[Row]:
    """Yield at most `source.size` rows of a source, in file order.

    Args:
        source: Location and format of the data.
        wanted: Top-level columns to include in `Row.values`. None includes all.
        used: Returns the cells of a row that the caller uses. Only those must be free of damaged LaTeX. None uses all.

    Raises:
        DataError: The source is missing, unreadable or empty, or a wanted value is ambiguous.
    """
    is_json = source_format(source) == "jsonl"
    is_undoubled = cache(partial(_has_undoubled, source))
    columns: tuple[str, ...] = ()
    for row in read_unchecked_rows(source, wanted):
        if row.columns != columns:
            columns = row.columns
            _check_unique_names(row, wanted)
        if is_json:
            _check_backslashes(row._replace(values=used(row)) if used else row, is_undoubled)
        yield row


def _check_unique_names(row: Row, wanted: frozenset[str] | None) -> None:
    for name in match_columns(row.columns, wanted):
        if row.columns.count(name) > 1:
            raise DataError(f"{row.where}: several columns are named {name!r}. Rename or remove all but one.")


def _has_undoubled(source: DataSource, command: str) -> bool:
    r"""Return whether a source's files have `command` with a single backslash. An escape such as \u0009 is meant."""
    pattern = re.compile(rf"(?<!\\)(?:\\\\)*{re.escape(command)}".encode())
    for path in _matching_files(source):
        with decompression_errors(path), unpacked(path) as file:
            if any(map(pattern.search, file)):
                return True
    return False


def _check_backslashes(row: Row, is_undoubled: Callable[[str], bool]) -> None:
    for name, value in row.values.items():
        if (command := find_damaged_latex(value)) and is_undoubled(command):
            raise DataError(
                f"{row.where}: {name!r} has a control character where it seems to mean {command}. Write each "
                f"backslash twice, as in \\{command}."
            )


def read_unchecked_rows(source: DataSource, wanted: frozenset[str] | None) -> Iterator[Row]:
    """Yield rows like `read_rows`, but accept ambiguous values. This is for looking at columns that a run ignores."""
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
    kind, split = source_format(source), split_of(source)
    is_held_out = source.part == "held_out"
    indices = frozenset(split.first_copies if is_held_out else split.held_out)
    is_one_file = kind == "jsonl" and not glob.has_magic(source.path)
    if is_held_out and is_one_file and split.is_by_line and (rows := _rows_on_lines(source, wanted, indices)):
        return iter(rows)
    return (row for index, row in enumerate(READERS[kind](source, wanted)) if (index in indices) == is_held_out)


def split_of(source: DataSource) -> Split:
    """Return a source's held-out rows. A large source is divided only once, because that reads every question."""
    named = with_prompt_column(source)
    size, content = content_fingerprint(source)
    path = split_path(named, content) if size >= MIN_STORED_BYTES else None
    if path and (stored := read_split(path)):
        return stored
    rows = READERS[source_format(source)](source, whole_question_columns(with_key_column(named)))
    with Task(estimate_rows(source), "rows read to hold out prompts") as task:
        split = find_split(named, task.counting(rows), with_system=asks_in_system_turn(named))
    if path:
        write_split(path, split)
    return split


def _rows_on_lines(source: DataSource, wanted: frozenset[str] | None, indices: frozenset[int]) -> list[Row]:
    """Parse only the given rows of a file with one row per line. Return [] unless each is a plain JSON object."""
    path, rows = Path(source.path), []
    with text_of(path) as text:
        lines = {index: line for index, line in enumerate(text) if index in indices}
    for index, line in lines.items():
        values = load_json(line.strip(BLANK), path, index + 1)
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
        with decompression_errors(path), unpacked(path) as file:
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


def asks_in_system_turn(source: DataSource) -> bool:
    """Return whether a data set's system turns belong to its questions, because they vary more than the other turns.

    An example is a passage in each system turn, followed by "Summarize it." `source` must name its prompt column.
    """
    if source_format(source) == "reasoning_gym":
        return False
    systems, others = set[str](), set[str]()
    for row in read_rows(first_rows_of(source), whole_question_columns(source)):
        asked = read_whole_question(row, source).asked
        first = asked.turns()[0]
        if first.role != "system":
            return False
        systems.add(first.content)
        others.add(hash_question(asked.question_texts()))
    return len(systems) > len(others)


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
        raise DataError(f"{source.path}: this directory was not saved by `datasets`. {_folder_advice(path)}")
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


def _folder_advice(folder: Path) -> str:
    files = files_by_split(data_files_in(folder), folder)
    own = files.get(TRAIN) or files.get("")
    if own and (path := pattern_of(own)):
        return f"To read the files in it, use a path or glob such as {path}"
    return (
        "Give the path of a file, or a glob that matches the files to read. For a clone of a Hub data set, write "
        f"{folder}:CONFIGURATION."
    )


def data_files_in(folder: Path) -> list[Path]:
    """Return the files below a folder that can hold prompts, in sorted order."""
    files = sorted(file for file in folder.rglob("*") if format_of_name(file) and file.is_file())
    return [file for file in files if not file.name.endswith((".manifest.json", ".references.parquet"))]


def pattern_of(files: Sequence[Path]) -> str | None:
    """Return a path or glob that matches exactly these files, or None if there is no simple one."""
    if len(files) == 1:
        return str(files[0])
    names, suffix = list(map(str, files)), files[0].suffix
    patterns = (f"{commonprefix(names)}*{suffix}", f"{commonpath(names)}/**/*{suffix}")
    return next((one for one in patterns if set(map(Path, glob.glob(one, recursive=True))) == set(files)), None)


def pattern_splits(source: DataSource) -> dict[str, list[Path]]:
    """Group the files that a source's glob matches by their kind of split."""
    return files_by_split(_matching_files(source), _start_of_pattern(source))


def split_names(source: DataSource) -> list[str]:
    """Return the names of a data set's splits, or none if it is not divided. Raises DataError if it is unreadable."""
    kind = source_format(source)
    if kind in ("hub", "datasets"):
        loaded = _load_hub(source.path, None) if kind == "hub" else _load_directory(source.path)
        return list(map(str, loaded)) if isinstance(loaded, dict) else []
    if kind != "jsonl" or table_format(path := _matching_files(source)[0]) is not None:
        return []
    with text_of(path) as text:
        return json_splits(text, path, [source.columns.prompt])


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
        head = text.read(HEAD_BYTES).lstrip(BLANK)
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
    return path.relative_to(_start_of_pattern(source)).as_posix()


def _start_of_pattern(source: DataSource) -> Path:
    return Path(*takewhile(lambda part: not glob.has_magic(part), Path(source.path).parts))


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
    with text_of(path) as text:
        header: tuple[str, ...] = ()
        rows: Iterator[tuple[str, dict[str, Any]]]
        if kind == "csv":
            usual = (*PROMPT_COLUMNS, *RARE_PROMPT_COLUMNS) if source.columns.prompt == "prompt" else ()
            keys = [fold(source.columns.id)] if source.columns.id else []
            header, rows = csv_rows(text, path, {*map(fold, named), *usual}, keys)
        else:
            rows = json_rows(text, path, source.split, named)
        columns: tuple[str, ...] = ()
        kept: dict[str, str] = {}
        for index, (place, values) in enumerate(rows):
            if (names := header or tuple(values)) != columns:
                columns = names
                kept = match_columns(columns, wanted)
            yield Row(f"{path} {place}", str(index), {kept[name]: values[name] for name in kept}, columns)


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
    loaded = _load_directory(path)
    if isinstance(loaded, dict) and split not in loaded:
        raise DataError(f"{path}: no split {split!r}; it has {', '.join(loaded)}. Set split=NAME with one of these.")
    return loaded[split] if isinstance(loaded, dict) else loaded


def _load_directory(path: str) -> Any:
    datasets = import_datasets(path)
    if not Path(path).is_dir():
        raise DataError(f"{path}: no such directory. Check the path of this data set.")
    try:
        return datasets.load_from_disk(path)
    except (OSError, ValueError, KeyError, TypeError) as exc:
        raise DataError(
            f"{path}: the `datasets` library cannot load this directory ({one_line(exc)}). Give a directory that was "
            "written by `save_to_disk`."
        ) from exc


@lru_cache(maxsize=4)
def _load_hub(path: str, split: str | None) -> Any:
    """Load a split from the Hub, or all splits for None. `path` is the data set's name, or `NAME:CONFIGURATION`."""
    check_name(path)
    datasets = import_datasets(path)
    name, _, configuration = path.partition(":")
    try:
        return load_hub_dataset(name, configuration or None, split=split)
    except (OSError, ValueError, RuntimeError, datasets.exceptions.DatasetsError) as exc:
        what = "it" if split is None else f"split {split!r}"
        raise DataError(
            f"{path}: not a local file, and loading {what} from the Hugging Face Hub failed: {one_line(exc)}"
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
        if has_wrong_answer(entry, task, source.task_options):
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
