"""Reads the rows of JSON and JSON Lines files."""

from __future__ import annotations

import gc
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any

from quorum.errors import DataError
from quorum.utils.text_files import MAX_DEPTH

from .columns import PROMPT_COLUMNS, RARE_PROMPT_COLUMNS, fold
from .conversation import is_conversation
from .csv_files import BLANK
from .split_names import TRAIN, split_kind

_FIXES = {
    "escape": r"Write each backslash twice, as in \\sqrt.",
    "control character": r"Close the text with a quote, and write a line break as \n and a tab as \t.",
    "Extra data": "Put all rows into one list, or write one row per line with nothing between them.",
}
"""Maps words of the JSON parser's messages to their fixes."""
_USUAL_FIX = "Check that the file is complete, and has no code fence, comments, single quotes or trailing commas."


def json_rows(
    lines: Iterator[str], path: Path, split: str, named: Iterable[str] = ()
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield (location, values by column name) for each row of a JSON or JSON Lines file.

    If the file has several lists of rows, as in {"train": [...], "test": [...]}, `split` names the list to read. Raises
    DataError for invalid JSON or a value that is not a row. `named` holds the prompt columns that the user configured,
    which help to find the rows.
    """
    values = _values(lines, path)
    head = list(islice(values, 2))
    if len(head) == 1 and isinstance(holder := head[0][1], dict):
        rows = _rows_in_object(holder, path, split, PROMPT_COLUMNS)
        for names in (tuple(map(fold, named)), RARE_PROMPT_COLUMNS):
            is_row = any(isinstance(one, str) and fold(key) in names for key, one in holder.items())
            if is_row or rows != [holder] or any(fold(key) in PROMPT_COLUMNS for key in holder):
                break
            rows = _rows_in_object(holder, path, split, names)
        if rows != [holder]:
            head = [(f"item {number}", row) for number, row in enumerate(rows, start=1)]
    for place, value in chain(head, values):
        if isinstance(value, dict):
            yield place, value
        elif isinstance(value, str) or is_conversation(value):
            yield place, {"prompt": value}
        elif isinstance(value, list) and is_conversation(value[:1]) and isinstance(value[-1], dict):
            answer = value[-1].get("ground_truth")  # a final entry that holds only the ground truth
            yield place, {"prompt": value[:-1]} | ({"answer": answer} if answer is not None else {})
        elif isinstance(value, list) and any(isinstance(one, str) for one in value):
            raise DataError(
                f"{path} {place}: the row is a list of {len(value)} values without names, so Quorum cannot tell a "
                'prompt from an answer. Write each row as an object, as in {"prompt": ..., "answer": ...}.'
            )
        else:
            raise DataError(
                f"{path} {place}: a row must be a JSON object, got {type(value).__name__}. Write each row as an "
                "object with a `prompt` key."
            )


def json_splits(lines: Iterator[str], path: Path, named: Iterable[str] = ()) -> list[str]:
    """Return the keys of a file such as {"train": [...], "test": [...]}, or none for any other layout."""
    head = list(islice(_values(lines, path), 2))
    if len(head) != 1 or not isinstance(holder := head[0][1], dict) or _is_single_row(holder):
        return []
    names = (*PROMPT_COLUMNS, *map(fold, named), *RARE_PROMPT_COLUMNS)
    keys = [key for key, one in holder.items() if _has_prompts(one, names)]
    return keys if len(keys) > 1 or any(map(split_kind, keys)) else []


def _is_single_row(holder: Mapping[str, Any]) -> bool:
    return any(isinstance(one, str) and fold(key) in ("prompt", "problem", "question") for key, one in holder.items())


def _values(lines: Iterator[str], path: Path) -> Iterator[tuple[str, Any]]:
    """Yield (location, value) for each line or list item. A list with texts is one row, unless it is the whole file."""
    documents = _documents(lines, path)
    head = list(islice(documents, 2))
    for number, value in chain(head, documents):
        is_list = isinstance(value, list) and not is_conversation(value[:1])
        if is_list and (len(head) == 1 or not any(isinstance(one, str) for one in value)):
            yield from ((f"item {count} of the list at line {number}", one) for count, one in enumerate(value, 1))
        else:
            yield f"line {number}", value


def _documents(lines: Iterator[str], path: Path) -> Iterator[tuple[int, Any]]:
    """Yield (line number, value) for each value at the top level of a file, which may span several lines.

    Inside a value, JSON has a bracket, comma or colon on one side of every line break. Any other break ends the value.
    """
    held: list[str] = []
    start, is_open = 0, False
    for number, line in enumerate(lines, start=1):
        text = line.strip(BLANK)
        if text and held and not is_open and text[0] not in ",:]}":
            yield start, load_json("".join(held).strip(BLANK), path, start)
            held = []
        if text:
            start, is_open = start if held else number, text[-1] in ",:[{"
        if text or held:
            held.append(line)
    if held:
        yield start, load_json("".join(held).strip(BLANK), path, start)


def load_json(text: str, path: Path, line: int) -> Any:
    """Parse the JSON that starts on `line` of a file. Raises DataError if it is invalid or nested too deeply."""
    try:
        value = _DECODER.decode(text)
        if text.count("[") + text.count("{") > MAX_DEPTH and _is_too_deep(value):
            raise RecursionError
    except RecursionError as error:
        raise DataError(
            f"{path} line {line}: the JSON is nested more than {MAX_DEPTH} levels deep. Flatten or remove this row."
        ) from error
    except json.JSONDecodeError as error:
        fix = next((fix for words, fix in _FIXES.items() if words in error.msg), _USUAL_FIX)
        problem = f"{error.msg.removesuffix(' at')} at column {error.colno}"
        raise DataError(f"{path} line {line + error.lineno - 1}: not JSON ({problem}). {fix}") from error
    except ValueError as error:
        raise DataError(f"{path} line {line}: {error}") from error
    return value


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    record = dict(pairs)
    if len(record) < len(pairs):
        for key, value in pairs:
            if value is not record[key] and value != record[key]:
                raise ValueError(f"an object has two values for the key {key!r}. Remove one of them.")
    return record


_DECODER = json.JSONDecoder(object_pairs_hook=_unique_keys)


def _is_too_deep(value: Any) -> bool:
    level = [value]
    for _ in range(MAX_DEPTH):
        level = gc.get_referents(*level)  # These are the items of the lists and objects, found at the speed of C.
    return any(isinstance(one, list | dict) for one in level)


def _rows_in_object(holder: dict[str, Any], path: Path, split: str, names: Sequence[str]) -> Sequence[Any]:
    """Return the rows of a JSON file whose whole content is the single object `holder`.

    `names` holds the possible prompt columns. These layouts are supported:

    - one list of rows, as in {"data": [...]};
    - one list per split, as in {"train": [...], "test": [...]};
    - a mapping from IDs to rows;
    - a mapping from column names to their values;
    - a single row.
    """
    if _is_single_row(holder):
        return [holder]  # a single row; any lists are its fields, such as choices
    lists = {key: one for key, one in holder.items() if _has_prompts(one, names)}
    if len(lists) > 1 and split not in lists:
        raise DataError(
            f"{path}: the file holds several lists ({', '.join(lists)}); choose one with the `split` setting"
        )
    if split != TRAIN and split not in lists and any(map(split_kind, lists)):
        raise DataError(f"{path}: no split {split!r}; it has {', '.join(lists)}. Set split=NAME with one of these.")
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
