"""Divides a data set into training and held-out rows. The division never depends on the ground truth."""

from __future__ import annotations

import hashlib
import heapq
import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from quorum.caches import cache_folders
from quorum.configs.schema import DataSource
from quorum.errors import DataError, StorageError
from quorum.migration import RULES
from quorum.utils.storage import write_atomic

from .columns import Row
from .questions import read_whole_question

FRACTION = 0.1
MAX_QUESTIONS = 200
MIN_STORED_BYTES = 1 << 22
"""Only the split of a data set of at least this size is stored. Less data is divided within a second."""
_IRRELEVANT_SETTINGS = {"path", "part", "share", "references", "extractor", "system_prompt", "prompt_suffix"}


@dataclass(frozen=True, slots=True)
class Split:
    """The indices of a data set's held-out rows, in order."""

    held_out: tuple[int, ...]
    """Every copy of each held-out question. No copy is trained on."""
    first_copies: tuple[int, ...]
    is_by_line: bool
    """Whether each row is on the line of the same number, so that the other lines need not be parsed."""


def find_split(source: DataSource, rows: Iterable[Row]) -> Split:
    """Hold out the questions that have the smallest seeded hashes.

    Raises:
        DataError: A prompt is invalid, or all rows have the same question.
    """
    hashes: list[bytes] = []
    is_by_line = True
    for number, row in enumerate(rows, start=1):
        hashes.append(_hash_question(source, row))
        is_by_line = is_by_line and row.where.endswith(f" line {number}")
    distinct = set(hashes)
    if len(distinct) < 2:
        raise DataError(
            f"{source.path} has only 1 distinct prompt, so none can be held out. Add prompts, or train without "
            "evaluation by setting evaluation.data=[]."
        )
    count = min(MAX_QUESTIONS, max(1, round(FRACTION * len(distinct))))
    chosen = set(heapq.nsmallest(count, distinct))
    held_out = tuple(index for index, one in enumerate(hashes) if one in chosen)
    first_index = {hashes[index]: index for index in reversed(held_out)}
    return Split(held_out, tuple(sorted(first_index.values())), is_by_line)


def split_path(source: DataSource, content: Sequence[str]) -> Path:
    """Return the file that stores the split of a source. `content` identifies the source's data.

    The file is in the user's cache, because the audit and most commands read data without a folder for runs.
    """
    settings = source.model_dump(mode="json", exclude=_IRRELEVANT_SETTINGS)
    key = json.dumps([content, settings, source.hidden_columns, RULES], sort_keys=True)
    name = hashlib.blake2b(key.encode(), digest_size=16).hexdigest()
    return cache_folders()["XDG_CACHE_HOME"] / "quorum" / "splits" / f"{name}.json"


def read_split(path: Path) -> Split | None:
    """Return a stored split, or None if its file is missing or damaged."""
    try:
        return TypeAdapter(Split).validate_json(path.read_bytes())
    except (OSError, ValueError):
        return None


def write_split(path: Path, split: Split) -> None:
    """Store a split, unless the cache cannot be written."""
    with suppress(OSError, StorageError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, TypeAdapter(Split).dump_json(split).decode())


def _hash_question(source: DataSource, row: Row) -> bytes:
    """Hash the user turns of a row's prompt, ignoring case and whitespace."""
    turns = read_whole_question(row, source).asked.turns()
    texts = [turn.content for turn in turns if turn.role == "user"] or [turn.content for turn in turns]
    return hashlib.blake2b(ascii((source.seed, "".join("".join(texts).casefold().split()))).encode()).digest()[:8]
