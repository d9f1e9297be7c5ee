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

from quorum.configs.schema import DataSource
from quorum.configs.sections import changed
from quorum.errors import DataError, StorageError
from quorum.host.caches import cache_folders
from quorum.migration import RULES
from quorum.text.questions import VARIANT_DIGITS, hash_question, variant_text
from quorum.types import prompt_id_of
from quorum.utils.storage import write_atomic

from .columns import Row, row_key
from .questions import read_whole_question

FRACTION = 0.1
MAX_QUESTIONS = 200
MIN_STORED_BYTES = 1 << 17
"""Only the split of a data set of at least this size is stored. A start asks for it about ten times."""
_RANK_BYTES = 8
_IRRELEVANT_SETTINGS = {"path", "part", "share", "references", "extractor", "system_prompt", "prompt_suffix"}


@dataclass(frozen=True, slots=True)
class Split:
    """The indices of a data set's held-out rows, in order."""

    held_out: tuple[int, ...]
    """Every copy of each held-out question. No copy is trained on."""
    first_copies: tuple[int, ...]
    keys: tuple[str, ...]
    """The ID or position of each row in `first_copies`, from which its prompt ID is built."""
    is_by_line: bool
    """Whether each row is on the line of the same number, so that the other lines need not be parsed."""


def find_split(source: DataSource, rows: Iterable[Row], *, with_system: bool = False) -> Split:
    """Hold out the questions that a run has fixed for this source, or else those with the smallest seeded hashes.

    `with_system` says that the system turns belong to the questions.

    Raises:
        DataError: A prompt is invalid, all rows have the same question, or the run's held-out rows are gone.
    """
    keyed = with_key_column(source)
    hashes: list[bytes] = []
    keys: list[str] = []
    is_by_line = True
    path = Path(source.path)
    for number, row in enumerate(rows, start=1):
        hashes.append(_rank_question(source, row, with_system))
        keys.append(row_key(row, keyed))
        is_by_line = is_by_line and row.where == f"{path} line {number}"
    chosen = _fixed_rows(source, keys) if source.held_out.prompt_ids else _seeded_rows(source, hashes)
    first_index = {hashes[index]: index for index in reversed(chosen)}
    width = _RANK_BYTES + VARIANT_DIGITS if source.held_out.excludes_variants else None
    untrained = {one[:width] for one in first_index}
    held_out = tuple(index for index, one in enumerate(hashes) if one[:width] in untrained)
    first_copies = tuple(sorted(first_index.values()))
    return Split(held_out, first_copies, tuple(keys[index] for index in first_copies), is_by_line)


def with_key_column(source: DataSource) -> DataSource:
    """Return a source with the ID column from which the IDs of its held-out prompts are built."""
    return changed(source, {"columns.id": source.held_out.id_column}) if source.held_out.prompt_ids else source


def _seeded_rows(source: DataSource, hashes: Sequence[bytes]) -> list[int]:
    """Return the indices of the rows whose questions have the smallest hashes."""
    distinct = set(hashes)
    if len(distinct) < 2:
        raise DataError(
            f"{source.path} has only 1 distinct prompt, so none can be held out. Add prompts, or train without "
            "evaluation by setting evaluation.data=[]."
        )
    count = min(MAX_QUESTIONS, max(1, round(FRACTION * len(distinct))))
    chosen = set(heapq.nsmallest(count, distinct))
    return [index for index, one in enumerate(hashes) if one in chosen]


def _fixed_rows(source: DataSource, keys: Sequence[str]) -> list[int]:
    """Return the indices of the rows that have the IDs of the source's held-out prompts."""
    name, prompt_ids = source.held_out.name, set(source.held_out.prompt_ids)
    indices = [index for index, key in enumerate(keys) if prompt_id_of(name, key) in prompt_ids]
    if not indices:
        raise DataError(f"{source.path} has none of the prompts that the run holds out. Restore the original data.")
    return indices


def split_path(source: DataSource, content: Sequence[str]) -> Path:
    """Return the file that stores the split of a source. `content` identifies the source's data.

    The file is in the user's cache, because the audit and most commands read data without a folder for runs.
    """
    settings = source.model_dump(mode="json", exclude=_IRRELEVANT_SETTINGS)
    prompts = source.held_out
    fixed = prompts.name, prompts.id_column, prompts.prompt_ids, prompts.excludes_variants
    key = json.dumps([content, settings, source.hidden_columns, fixed, RULES], sort_keys=True)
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


def _rank_question(source: DataSource, row: Row, with_system: bool) -> bytes:
    """Return a key that identifies a row's question, and that sorts the questions in a seeded random order."""
    texts = read_whole_question(row, source).asked.question_texts(with_system=with_system)
    letters = variant_text(texts).replace(" ", "")
    rank = hashlib.blake2b(ascii((source.seed, letters)).encode()).digest()[:_RANK_BYTES]
    return rank + hash_question(texts).encode()
