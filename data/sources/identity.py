"""Builds prompt IDs from the data set's name and the row's ID or position, so that moving files keeps the IDs.

This module also reads the metadata of prompt files written by `quorum data`. The metadata names the data set and its
ground-truth file, so users need to configure only the path. Explicit settings override the metadata.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.errors import DataError
from quorum.types import prompt_id_of

from .columns import Row, row_key
from .rows import columns_of, read_rows, source_format

METADATA_KEY = b"quorum.prepared"
ID_COLUMN, PROMPT_COLUMN, ANSWER_COLUMN = "id", "prompt", "answer"


@dataclass(frozen=True, slots=True)
class PreparedNote:
    """Metadata that `quorum data` stores in a prepared prompt file."""

    name: str
    """The data set's name, from which its prompt IDs are built.

    A subset has the same name as the full data set. A prompt therefore has the same ID in both, and one table of labels
    serves both.
    """
    references: str | None
    """Name of the ground-truth file in the same directory as the prompts, or None if there is none."""


def read_note(path: str | Path) -> PreparedNote | None:
    """Return the metadata that `quorum data` stored in a Parquet file of prompts.

    Return None if the file is missing or has no such metadata. Raises DataError if the metadata cannot be parsed.
    """
    if Path(path).suffix != ".parquet" or not Path(path).is_file():
        return None
    import pyarrow
    from pyarrow import parquet

    try:
        metadata = parquet.read_schema(path).metadata or {}
    except (OSError, pyarrow.ArrowException):
        return None  # the row reader reports the error later
    if METADATA_KEY not in metadata:
        return None
    try:
        return PreparedNote(**json.loads(metadata[METADATA_KEY]))
    except (ValueError, TypeError) as error:
        raise DataError(
            f"{path}: cannot parse the metadata {METADATA_KEY.decode()} ({error}). Prepare the data set again."
        ) from error


def resolved(source: DataSource) -> DataSource:
    """Fill in a data source's unset ID column and ground-truth file from the metadata of its prompt file.

    Only files written by `quorum data` have this metadata. A missing ground-truth file is not an error, because users
    may copy the prompts without their answers. Raises DataError if the file has lost its ID column.
    """
    note = read_note(source.path)
    if note is not None and source.columns.id is None:
        if ID_COLUMN not in columns_of(source):
            raise DataError(
                f"{source.path}: `quorum data` wrote this file, but its column {ID_COLUMN!r} has been removed. Quorum "
                "needs that column to identify the prompts. Restore it, or set columns.id=COLUMN."
            )
        source = changed(source, {"columns.id": ID_COLUMN})
    if note is not None and note.references is not None and source.references is None:
        beside = Path(source.path).parent / note.references
        return changed(source, {"references": str(beside)}) if beside.is_file() else source
    return source


def source_identities(sources: Sequence[DataSource]) -> list[str]:
    """Return, for each data source, the data set name that is used in its prompt IDs.

    - The name is normally the last component of the path, so that IDs stay the same when files are moved.
    - If two paths end in the same component, their full paths are used. A run keeps the paths that it began with.
    - Hub and `datasets` sources add the split, as in `gsm8k#train`.
    - A file written by `quorum data` uses the name stored in its metadata.
    """
    ends = Counter(_last_part(path) for path in {source.path for source in sources})

    def identity(source: DataSource) -> str:
        if (note := read_note(source.path)) is not None:
            return note.name
        name = source.id_path if ends[_last_part(source.path)] > 1 else _last_part(source.path)
        return f"{name}#{source.split}" if source_format(source) in ("datasets", "hub") else name

    return list(map(identity, sources))


def _last_part(path: str) -> str:
    return path.rstrip("/").rpartition("/")[2]


def extractors_by_prompt(config: RunConfig | None) -> dict[str, str]:
    """Return {prompt ID: name of the answer extractor} for the data sets that choose their own extractor."""
    found: dict[str, str] = {}
    sections = (config.data.train, config.evaluation.data) if config else ()
    # Read only the sections that name an extractor, because the data of the others may no longer exist.
    for sources in (section for section in sections if any(one.extractor for one in section)):
        for source, identity in zip(map(resolved, sources), source_identities(sources), strict=True):
            if source.extractor is not None:
                for row in read_rows(source, frozenset([source.columns.id] if source.columns.id else [])):
                    found |= dict.fromkeys(row_ids(row, source, identity), source.extractor)
    return found


def row_ids(row: Row, source: DataSource, identity: str) -> list[str]:
    """Return the ID of a row's prompt, followed by the ID of its paraphrase if the data set has paraphrases.

    `identity` is the data set's name, as returned by `source_identities`.
    """
    key = row_key(row, source)
    keys = [key, f"{key}\0paraphrase"] if source.columns.paraphrase else [key]
    return [prompt_id_of(identity, one) for one in keys]
