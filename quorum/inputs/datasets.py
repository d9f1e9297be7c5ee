"""Saves a data set from memory as a file, which the run and later commands read like any other prompt file."""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import parquet

from quorum.data.sources.conversation import is_conversation
from quorum.data.sources.reasoning_gym_source import PREFIX
from quorum.data.sources.rows import DATASETS_MARKERS, format_of_name

from ..errors import DataError, one_line
from ..utils.storage import storage_errors

# The JSON reader refuses `\times` as LaTeX with a single backslash. It accepts these longer spellings of the escapes.
_ESCAPES = {json.dumps(character)[1:-1]: f"\\u{ord(character):04x}" for character in "\\\b\f\n\r\t"}
_ESCAPE = re.compile(r"\\[\\bfnrt]")
_HUB_NAME = re.compile(r"[A-Za-z][\w.-]+/[A-Za-z][\w.-]+(?::[\w.-]+)?")


def list_datasets(data: Any, name: str) -> list[Any]:
    """Return the data sets in the argument `name`. A list holds either paths and data sets, or one data set's rows.

    Raises:
        DataError: A list mixes data sets with rows.
    """
    if not isinstance(data, list | tuple) or not data:
        return [data]
    rows = [one for one in data if not _is_dataset(one) and not _looks_like_path(one)]
    if not rows:
        return list(data)
    if any(map(_is_dataset, data)):
        raise DataError(
            f"{name} mixes data sets or paths with rows such as {rows[0]!r:.60}. Put the rows in a list of their own."
        )
    return [data]


def _is_dataset(item: Any) -> bool:
    if isinstance(item, str):  # Unlike pathlib, os.path accepts a text that is too long for a file name.
        if "\n" in item or not item or not os.path.exists(item):
            return False
        return bool(format_of_name(Path(item))) or any(Path(item, one).exists() for one in DATASETS_MARKERS)
    if isinstance(item, list | tuple):
        return bool(item) and isinstance(item[0], str | Mapping) and not is_conversation([item[0]])
    return isinstance(item, os.PathLike) or hasattr(item, "column_names") or hasattr(item, "__arrow_c_stream__")


def _looks_like_path(item: Any) -> bool:
    """Return whether a text has the form of a file name, a glob, a Hub name or a generated task."""
    if not isinstance(item, str) or len(item.split()) != 1:
        return False
    return bool(format_of_name(Path(item)) or item.startswith(PREFIX) or _HUB_NAME.fullmatch(item))


def save_dataset(data: Any, name: str, folder: Path) -> Path:
    """Save a data set as `folder/HASH/name` and return the path.

    Raises:
        DataError: `data` is empty, or is not a table or a list of rows.
    """
    data = _checked(data, name)
    rows = (row for batch in data.to_batches(1024) for row in batch.to_pylist()) if isinstance(data, pa.Table) else data
    suffix = ".parquet" if isinstance(data, pa.Table) else ".jsonl" if isinstance(data, list) else ""
    path = folder / _hash(rows) / f"{name}{suffix}"
    if path.exists():
        return path
    with storage_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=path.parent) as temporary:
            _write(data, Path(temporary, path.name))
            Path(temporary, path.name).rename(path)
    return path


def _checked(data: Any, name: str) -> Any:
    """Return `data` as a `datasets.Dataset`, an Arrow table or a list of dictionaries."""
    datasets = sys.modules.get("datasets")
    if datasets and isinstance(data, datasets.DatasetDict | datasets.IterableDatasetDict):
        raise DataError(f"{name} has the splits {list(data)}. Pass one split, as in {name}=dataset[SPLIT].")
    if datasets and isinstance(data, datasets.Dataset):
        data = list(data) if data.format["type"] == "custom" else data.with_format(None)
    elif isinstance(data, Mapping) or hasattr(data, "__arrow_c_stream__"):
        try:
            data = pa.table(data)
        except (pa.ArrowException, TypeError, ValueError) as error:
            raise DataError(f"{name} is not a table ({one_line(error)}). Pass a list of rows instead.") from error
    elif isinstance(data, Sequence):
        data = [dict(row) if isinstance(row, Mapping) else {"prompt": row} for row in data]
    else:
        raise DataError(
            f"{name} has the type {type(data).__name__}. Pass a datasets.Dataset, an Arrow table, a list or a path. "
            "For a stream, pass list(itertools.islice(stream, N))."
        )
    if not len(data):
        raise DataError(f"{name} has no rows. Pass at least one prompt.")
    return data


def _write(data: Any, path: Path) -> None:
    if isinstance(data, pa.Table):
        parquet.write_table(data, path)
    elif isinstance(data, list):
        with path.open("w", encoding="utf-8") as file:
            file.writelines(_ESCAPE.sub(lambda found: _ESCAPES[found[0]], _as_json(row)) + "\n" for row in data)
    else:
        data.save_to_disk(str(path))


def _as_json(row: Mapping[str, Any]) -> str:
    return json.dumps(row, default=lambda value: value.tolist() if hasattr(value, "tolist") else str(value))


def _hash(rows: Iterable[Mapping[str, Any]]) -> str:
    digest = hashlib.blake2b(digest_size=8)
    for row in rows:
        digest.update(_as_json(dict(sorted(row.items()))).encode())
    return digest.hexdigest()
