"""Holds rendered prompts as an Arrow table, in memory or memory-mapped. `Prompt` objects are created on access.

Tables of large data sets are cached next to the run directories, so later runs, resumes and dry runs skip rendering. A
cache file is named by a hash of the data, the tokenizer and the rendering settings. The cache folder is safe to delete.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, overload

import numpy as np
import pyarrow as pa
from pydantic import TypeAdapter

from quorum.configs.schema import DataSection, DataSource
from quorum.migration import RULES
from quorum.types import Declarations, Message, Prompt
from quorum.utils.storage import replacing

from ..sources.rows import content_fingerprint, split_of
from .order import Part
from .render import custom_template
from .shared_format import SharedFormat

_TEXTS = ("prompt_id", "data_source", "text", "extractor", "other_view", "messages", "columns", "question_hash")
SCHEMA = pa.schema([*((name, pa.string()) for name in (*_TEXTS, "declared")), ("token_ids", pa.list_(pa.int32()))])
"""Arrow schema of the `Prompt` fields. `messages` is JSON, [[role, content], ...], or null for plain text.

`columns` is a JSON object, or null if `voting.columns` is empty. `declared` is a JSON list, or null if it is empty.
"""
_FACTS = b"quorum.facts"
FOLDER = ".prompts"
"""Name of the folder that caches tokenized prompts. It is created next to the run directory."""
FORMAT = 9
"""Version of the cache format and the rendering logic. Increase it to invalidate existing cache files."""
MIN_CACHED_BYTES = 1 << 18
"""Tokenized prompts are cached only for data of at least this size. Less data is tokenized in a second or two."""
MAX_CACHE_FILES = 8
ABANDONED_SECONDS = 24 * 3600
"""A temporary cache file that is unchanged for this long was left by a killed run, and is deleted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptFacts:
    """Statistics and warnings collected while the prompts were rendered."""

    num_distinct: int
    """Number of distinct prompt texts."""
    num_dropped_too_long: int
    remarks: Mapping[str, int]
    """Maps each kind of warning or automatic correction, such as "answer_left_out", to the number of prompts affected.
    """
    end_token_ids: tuple[int, ...]
    """Token IDs that end a completion, in addition to the tokenizer's EOS token."""
    notes: tuple[str, ...]
    """One-line warnings about the chat template and about columns that the model does not see."""
    parts: tuple[Part, ...]
    """Index range of each data source."""
    withheld_notes: tuple[str, ...] = ()
    """The `notes` about parts of the question that `voting.columns` keeps out of the prompts."""
    shared_format: SharedFormat | None = None


class PromptTable(Sequence[Prompt]):
    """A sequence of prompts backed by an Arrow table. Each access creates new `Prompt` objects."""

    def __init__(self, batches: Iterable[pa.RecordBatch], facts: Callable[[], PromptFacts]) -> None:
        """Build the table from Arrow `batches` of prompts.

        `facts` is a function that returns statistics about the prompts. It is called after the last batch is read,
        because producing the batches collects the statistics.
        """
        self._table = pa.Table.from_batches(batches, SCHEMA)
        self.facts = facts()

    def __len__(self) -> int:
        return len(self._table)

    @overload
    def __getitem__(self, index: int) -> Prompt: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[Prompt, ...]: ...
    def __getitem__(self, index: int | slice) -> Prompt | tuple[Prompt, ...]:
        place = range(len(self))[index]
        if isinstance(place, range):
            return tuple(self[one] for one in place)
        values = {name: self._table[name][place] for name in SCHEMA.names}
        token_ids = values.pop("token_ids").values.to_numpy()
        turns = json.loads(values.pop("messages").as_py() or "[]")
        return Prompt(
            token_ids=token_ids,
            columns=json.loads(values.pop("columns").as_py() or "{}"),
            declared=Declarations(*json.loads(values.pop("declared").as_py() or "[]")),
            messages=tuple(Message(role=role, content=content) for role, content in turns),
            end_token_ids=self.facts.end_token_ids,
            **{name: value.as_py() for name, value in values.items()},
        )

    @property
    def longest(self) -> int:
        """Length of the longest prompt in tokens, or 0 if there is none."""
        lengths = (np.diff(chunk.offsets.to_numpy()) for chunk in self._table["token_ids"].chunks)
        return max((int(some.max(initial=0)) for some in lengths), default=0)

    @property
    def largest_token(self) -> int:
        """The largest token ID of any prompt, or 0 if there is none."""
        tokens = (chunk.values.to_numpy() for chunk in self._table["token_ids"].chunks)
        return max((int(some.max(initial=0)) for some in tokens), default=0)

    def column(self, name: str) -> Iterator[Any]:
        """Yield one field of every prompt without creating `Prompt` objects."""
        for chunk in self._table[name].chunks:
            if name == "token_ids":
                token_ids = chunk.values.to_numpy()
                yield from (token_ids[start:end] for start, end in pairwise(chunk.offsets.to_pylist()))
            elif name == "columns":
                yield from (json.loads(text or "{}") for text in chunk.to_pylist())
            else:
                yield from chunk.to_pylist()


def read_cache(path: Path) -> PromptTable:
    reader = pa.ipc.open_file(pa.memory_map(str(path)))
    last = reader.num_record_batches - 1
    stored = bytes(reader.get_batch_with_custom_metadata(last).custom_metadata[_FACTS])
    return PromptTable(map(reader.get_batch, range(last)), lambda: TypeAdapter(PromptFacts).validate_json(stored))


def write_cache(path: Path, batches: Iterable[pa.RecordBatch], facts: Callable[[], PromptFacts]) -> PromptTable:
    """Save tokenized prompts to the cache file `path` atomically, and return them as a memory-mapped table.

    `facts` returns the statistics to save with them. The least recently used cache files are deleted. Raises
    StorageError if the file cannot be written.
    """
    with replacing(path) as beside, pa.ipc.new_file(str(beside), SCHEMA) as file:
        for batch in batches:
            file.write_batch(batch)
        stored = TypeAdapter(PromptFacts).dump_json(facts())
        file.write_batch(pa.RecordBatch.from_pylist([], SCHEMA), custom_metadata={_FACTS: stored})
    with suppress(OSError):  # another process may be evicting files too
        for file in sorted(path.parent.glob("*.arrow"), key=lambda file: -file.stat().st_mtime)[MAX_CACHE_FILES:]:
            file.unlink(missing_ok=True)
        for file in path.parent.glob("*.arrow.tmp"):
            if time.time() - file.stat().st_mtime > ABANDONED_SECONDS:
                file.unlink(missing_ok=True)
    return read_cache(path)


def _source_key(source: DataSource) -> dict[str, Any]:
    """Return the settings of a source that belong in the cache key."""
    fields = source.model_dump(mode="json", exclude={"path", "references"})
    if source.part != "all":  # A run's stored split mostly gives the same rows as the seed, and then shares its cache.
        split = split_of(source)
        fields["rows"] = [split.held_out, split.first_copies]
    unlisted = {"excluded": source.held_out.excluded_ids, "prefill": source.prefill}
    return fields | unlisted | {"hidden_columns": source.hidden_columns}


def cache_path(
    folder: Path, sources: Sequence[DataSource], section: DataSection, tokenizer: Any, *others: Any
) -> Path | None:
    """Return the path of the cache file for these prompts, or None if they should not be cached.

    `others` are further JSON values that affect rendering and so belong in the cache key. Prompts are not cached if the
    data is small, the tokenizer cannot be fingerprinted, or the folder is not writable.
    """
    if (backend := getattr(tokenizer, "backend_tokenizer", None)) is None:
        return None
    contents = [content_fingerprint(source) for source in sources]
    if sum(size for size, _ in contents) < MIN_CACHED_BYTES:
        return None
    with suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
    if not os.access(folder, os.W_OK | os.X_OK):
        return None
    read_by = [backend.to_str(), type(tokenizer).__name__, tokenizer.chat_template, tokenizer.special_tokens_map]
    asked = [section.model_dump(mode="json", exclude={"train", "shuffle", "groups"}), custom_template(section), *others]
    data = list(map(_source_key, sources))
    asked.append(RULES)
    key = json.dumps([FORMAT, read_by, asked, data, [hashes for _, hashes in contents]], sort_keys=True, default=str)
    return folder / f"{hashlib.blake2b(key.encode(), digest_size=16).hexdigest()}.arrow"
