"""Reads, renders, tokenizes and orders the unlabeled prompts. Answers are handled only by `data.references`."""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice, pairwise, product, takewhile
from pathlib import Path
from typing import Any, NamedTuple, overload

import numpy as np
import pyarrow as pa
from pydantic import TypeAdapter

from quorum.configs.schema import DataSection, DataSource, ModelSection
from quorum.errors import DataError
from quorum.storage import replacing
from quorum.types import Message, Prompt

from .columns import (
    MISSING,
    PICTURE_COLUMNS,
    Row,
    data_source_name,
    detect_prompt_column,
    lookup,
    prompt_columns,
    read_question,
    require,
    row_key,
)
from .conversation import ParsedPrompt
from .identity import resolved, row_ids, source_identities
from .json_escapes import repairs_latex
from .render import Remark, Renderer, custom_template
from .rows import columns_of, content_fingerprint, read_rows
from .tools import read_tools
from .unused_columns import is_missing_from, question_columns, unused_column_note
from .voting_columns import columns_to_read, encode_columns

# ---- Prompt order: a pure function of the seed and the position, so resuming needs only an index

TURNS = 1000
"""Length, in prompts, of the repeating pattern in which several data sets are interleaved.

A length of 1,000 means that each data set's fraction of the prompts is rounded to a multiple of 0.1%.
"""


class Part(NamedTuple):
    """The position of one data set's prompts within the list of all prompts, as a range of indices."""

    start: int
    stop: int
    share: float | None = None
    """Fraction of the training prompts to take from this data set. None means in proportion to its size."""


class PromptOrder:
    """The order in which a run trains on its prompts, repeating them for any number of epochs.

    For given prompts and a given seed, the prompt at each position is fixed. A resumed run therefore only needs to know
    its position.

    If any data source sets a `share`, the sources are interleaved according to their shares. Each source then starts
    its next epoch whenever its own prompts run out.
    """

    def __init__(
        self, prompts: Sequence[Prompt], seed: int, shuffle: bool, unit: int = 1, parts: Sequence[Part] = ()
    ) -> None:
        """Create the order. `parts` gives the index range and the share of each data source within `prompts`.

        Shuffling keeps each block of `unit` consecutive prompts together. For example, `unit=2` keeps each prompt next
        to its paraphrase. The number of prompts in each source must be a multiple of `unit`.
        """
        if not prompts or len(prompts) % unit:
            raise ValueError(
                f"there must be at least one prompt, and the number of prompts must be a multiple of {unit}, the size "
                f"of the blocks in which they are shuffled. Got {len(prompts)} prompts."
            )
        self._prompts, self._seed, self._shuffle, self._unit = prompts, seed, shuffle, unit
        is_mixed = any(part.share is not None for part in parts)
        self._parts = [part for part in parts if part.stop > part.start] if is_mixed else [Part(0, len(prompts))]
        self._mixing_schedule = _mixing_schedule(self._parts) if is_mixed else [0]

    def prompt_at(self, i: int) -> Prompt:
        """Return the prompt at position `i` (from 0). With shuffling, each epoch uses a new permutation."""
        if i < 0:
            raise ValueError(f"prompt position must be >= 0, got {i}")
        number, inside = divmod(i, self._unit)
        around, turn = divmod(number, len(self._mixing_schedule))
        index = self._mixing_schedule[turn]
        part = self._parts[index]
        turns_before = around * self._mixing_schedule.count(index) + self._mixing_schedule[:turn].count(index)
        size = (part.stop - part.start) // self._unit
        epoch, place = divmod(turns_before, size)
        if self._shuffle:
            place = int(_permutation(self._seed, epoch, index, size)[place])
        return self._prompts[part.start + place * self._unit + inside]


@lru_cache(maxsize=64)  # keeps the current epoch of each source
def _permutation(seed: int, epoch: int, index: int, size: int) -> np.ndarray:
    entropy = [seed, epoch, index] if index else [seed, epoch]
    return np.random.Generator(np.random.PCG64(entropy)).permutation(size)


def _mixing_schedule(parts: Sequence[Part]) -> list[int]:
    """Return the order in which to take prompts from the data sets, as a repeating list of indices into `parts`.

    Each data set appears in proportion to its `share` and is spread evenly, so two equal shares give 0, 1, 0, 1 and so
    on. Data sets without a `share` divide the remainder in proportion to their sizes.
    """
    left = max(0.0, 1.0 - sum(part.share or 0.0 for part in parts))
    others = sum(part.stop - part.start for part in parts if part.share is None)
    shares = [left * (part.stop - part.start) / others if part.share is None else part.share for part in parts]
    exact = np.array([share / sum(shares) for share in shares]) * TURNS
    counts = np.maximum(np.floor(exact), 1).astype(int)
    for index in np.argsort(counts - exact, kind="stable")[: max(0, TURNS - counts.sum())]:
        counts[index] += 1
    due = [((turn + 0.5) / count, index) for index, count in enumerate(counts) for turn in range(count)]
    return [index for _, index in sorted(due)]


# ---- Rendered prompts as an Arrow table, in memory or memory-mapped. `Prompt` objects are created on access.
#
# Tables of large data sets are cached next to the run directories, so later runs, resumes and dry runs skip rendering.
# A cache file is named by a hash of the data, the tokenizer and the rendering settings. The cache folder is safe to
# delete.

_TEXTS = ("prompt_id", "data_source", "text", "extractor", "other_view", "messages", "columns", "question_hash")
SCHEMA = pa.schema([*((name, pa.string()) for name in _TEXTS), ("token_ids", pa.list_(pa.int32()))])
"""Arrow schema of the `Prompt` fields. `messages` is JSON, [[role, content], ...], or null for plain text.

`columns` is a JSON object, or null if `voting.columns` is empty. `question_hash` is not a `Prompt` field. It identifies
the question as the data has it, without the configured prompt suffix and system prompt.
"""
_FACTS = b"quorum.facts"
FOLDER = ".prompts"
"""Name of the folder that caches tokenized prompts. It is created next to the run directory."""
FORMAT = 4
"""Version of the cache format and the rendering logic. Increase it to invalidate existing cache files."""
MIN_CACHED_BYTES = 1 << 18
"""Tokenized prompts are cached only for data of at least this size. Less data is tokenized in a second or two."""
MAX_CACHE_FILES = 8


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
        values = {name: self._table[name][place] for name in SCHEMA.names if name != "question_hash"}
        token_ids = values.pop("token_ids").values.to_numpy()
        turns = json.loads(values.pop("messages").as_py() or "[]")
        return Prompt(
            token_ids=token_ids,
            columns=json.loads(values.pop("columns").as_py() or "{}"),
            messages=tuple(Message(role=role, content=content) for role, content in turns),
            end_token_ids=self.facts.end_token_ids,
            **{name: value.as_py() for name, value in values.items()},
        )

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


def _read_cache(path: Path) -> PromptTable:
    reader = pa.ipc.open_file(pa.memory_map(str(path)))
    last = reader.num_record_batches - 1
    stored = bytes(reader.get_batch_with_custom_metadata(last).custom_metadata[_FACTS])
    return PromptTable(map(reader.get_batch, range(last)), lambda: TypeAdapter(PromptFacts).validate_json(stored))


def _write_cache(path: Path, batches: Iterable[pa.RecordBatch], facts: Callable[[], PromptFacts]) -> PromptTable:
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
    return _read_cache(path)


def _cache_path(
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
    data = [source.model_dump(mode="json", exclude={"path", "references"}) for source in sources]
    asked.append(repairs_latex())
    key = json.dumps([FORMAT, read_by, asked, data, [hashes for _, hashes in contents]], sort_keys=True, default=str)
    return folder / f"{hashlib.blake2b(key.encode(), digest_size=16).hexdigest()}.arrow"


# ---- The prompts of a run

ROWS_PER_BATCH = 1024
"""Number of rows tokenized in one batch, which the tokenizer spreads over all cores."""


@dataclass(frozen=True, slots=True)
class PromptSet:
    """The prompts of all data sources, in source order and then file order."""

    prompts: Sequence[Prompt]
    num_dropped_too_long: int = 0

    @property
    def facts(self) -> PromptFacts | None:
        """Statistics collected during rendering, or None if the set was not built by `load_prompts`."""
        return self.prompts.facts if isinstance(self.prompts, PromptTable) else None

    def column(self, name: str) -> Iterator[Any]:
        """Iterate over the values of the `Prompt` field `name`, such as "text", for all prompts."""
        if isinstance(self.prompts, PromptTable):
            return self.prompts.column(name)
        return (getattr(prompt, name) for prompt in self.prompts)

    def content_hash(self) -> str:
        """Return a hash of the prompts, which a resumed run uses to check that they have not changed.

        The hash has 32 hex digits. It covers the order of the prompts and each prompt's ID, tokens, answer extractor
        and values of `voting.columns`.
        """
        digest = hashlib.blake2b(digest_size=16)
        for prompt_id, extractor, token_ids in zip(
            self.column("prompt_id"), self.column("extractor"), self.column("token_ids"), strict=True
        ):
            digest.update(f"{prompt_id}/{extractor}/{len(token_ids)}/".encode())
            digest.update(np.ascontiguousarray(token_ids, dtype=np.int32).tobytes())
        for columns in takewhile(bool, self.column("columns")):
            digest.update(json.dumps(columns).encode())
        return digest.hexdigest()

    def identities(self) -> Iterator[tuple[str, str]]:
        """Iterate over (prompt ID, data source) for every prompt."""
        return zip(self.column("prompt_id"), self.column("data_source"), strict=True)

    def texts_among(self, texts: Iterable[str]) -> set[str]:
        """Return the given texts that are also prompts in this set."""
        return set(texts).intersection(self.column("text"))

    def count_shared(self, other: PromptSet) -> int:
        """Count the prompts of `other` that this set also has, even with another prompt suffix or system prompt."""
        texts = list(other.column("text"))
        same_texts = self.texts_among(texts)
        if self.facts is None or other.facts is None:
            return sum(text in same_texts for text in texts)
        hashes = list(other.column("question_hash"))
        same_hashes = set(hashes).intersection(self.column("question_hash"))
        return sum(text in same_texts or one in same_hashes for text, one in zip(texts, hashes, strict=True))

    @property
    def longest(self) -> int:
        """Length of the longest prompt in tokens, or 0 if the set is empty."""
        return max(map(len, self.column("token_ids")), default=0)

    def first_token_from(self, token: int) -> tuple[int, int] | None:
        """Find the first token whose ID is at least `token`, such as a token outside the model's vocabulary.

        Return (prompt index, token ID), or None if there is no such token.
        """
        beyond = ((place, ids[ids >= token]) for place, ids in enumerate(self.column("token_ids")))
        return next(((place, int(ids[0])) for place, ids in beyond if len(ids)), None)

    @property
    def is_paired(self) -> bool:
        """Whether every prompt is paired with a paraphrase."""
        return None not in self.column("other_view")

    def order(self, seed: int, shuffle: bool, *, in_pairs: bool = False) -> PromptOrder:
        """Return the order in which to train on the prompts. `in_pairs` keeps each prompt next to its paraphrase.

        Raises:
            DataError: `in_pairs` is set and a prompt has no paraphrase.
        """
        if in_pairs and not self.is_paired:
            raise DataError(
                "voting.labels=cross_view: every prompt needs a paraphrase; name the column that holds it in each "
                "data source (columns.paraphrase)"
            )
        parts = self.facts.parts if self.facts is not None else ()
        return PromptOrder(self.prompts, seed, shuffle, 2 if in_pairs else 1, parts)


def load_prompts(
    sources: Sequence[DataSource],
    section: DataSection,
    tokenizer: Any,
    *,
    max_prompt_tokens: int,
    stop: Sequence[str] = (),
    folder: Path | None = None,
    extractor: str | None = None,
    columns: Sequence[str] = (),
) -> PromptSet:
    """Read, render and tokenize the prompts of all sources.

    Duplicate texts are allowed, but row keys must be unique within a source.

    Args:
        sources: Data sets to concatenate.
        section: Settings for rendering prompts and handling long ones.
        tokenizer: The tokenizer returned by `load_tokenizer`.
        max_prompt_tokens: Maximum prompt length, including special tokens.
        stop: Stop strings. Those that are special tokens become stop token IDs.
        folder: Cache folder for large rendered data sets. None disables the cache.
        extractor: The value of `voting.extractor`. It is used to omit the suffix's format instruction from prompts that
            already request an answer format. None always appends the full suffix, as older runs did.
        columns: The value of `voting.columns`, which names the data columns to store in `Prompt.columns`.

    Raises:
        DataError: The data is unreadable or empty, a column is missing, a row key is repeated, a prompt is too long
            under `on_long_prompt: error`, or no prompt is left. The one-line message names the file, row and fix.
        StorageError: The cache file cannot be written to `folder`.
    """
    identities, sources = source_identities(sources), [resolved(source) for source in sources]
    path = table = None
    if folder is not None:
        asked = extractor if section.prompt_suffix or any(source.prompt_suffix for source in sources) else None
        path = _cache_path(folder, sources, section, tokenizer, identities, max_prompt_tokens, stop, asked, columns)
    if path is not None:
        with suppress(OSError, pa.ArrowException, ValueError, KeyError, TypeError):  # missing or incomplete cache file
            table = _read_cache(path)
            os.utime(path)  # eviction goes by modification time
    if table is None:
        loader = _Loader(sources, section, tokenizer, stop, max_prompt_tokens, extractor)
        batches = loader.batches(identities, columns)
        table = PromptTable(batches, loader.facts) if path is None else _write_cache(path, batches, loader.facts)
    return PromptSet(table, table.facts.num_dropped_too_long)


def _hash_question(asked: ParsedPrompt) -> str:
    """Hash a prompt's chat turns and tools, without any configured suffix or system prompt.

    Plain text has the same hash as a chat of one user turn.
    """
    turns = [(turn.role, turn.content.strip()) for turn in asked.turns()]
    return hashlib.blake2b(ascii((turns, asked.tools)).encode(), digest_size=8).hexdigest()


class _Loader:
    """Renders the rows of each source in order, drops overlong prompts and collects statistics."""

    def __init__(
        self,
        sources: Sequence[DataSource],
        section: DataSection,
        tokenizer: Any,
        stop: Sequence[str],
        limit: int,
        extractor: str | None,
    ) -> None:
        self._sources, self._section, self._stop = sources, section, stop
        self._renderers = [Renderer(tokenizer, section, stop, source) for source in sources]
        self._limit, self._extractor = limit, extractor
        # Maps each prompt ID to its row location, for sources that could contain duplicate IDs.
        self._seen: dict[str, str] = {}
        # Hashes of the prompt texts that were kept.
        self._texts: set[int] = set()
        # Token counts of the prompts that were dropped as too long.
        self._dropped: list[int] = []
        self._parts: list[Part] = []
        # Whether any row of the current source has had the column that `columns.tools` names.
        self._has_tools = False
        self._remarks: Counter[Remark] = Counter()
        # Counts, for each (data path, column), the prompts in which the column's content does not appear.
        self._unseen: Counter[tuple[str, str]] = Counter()

    def batches(self, identities: Sequence[str], columns: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Read, render and tokenize the prompts of all data sets, and yield them as Arrow batches.

        `identities` holds each data set's name for its prompt IDs. `columns` names extra data columns to store with the
        prompts. Raises DataError if the data is invalid.
        """
        for given, identity, renderer in zip(self._sources, identities, self._renderers, strict=True):
            there = columns_of(given)
            source = detect_prompt_column(given, there)
            unused = question_columns(source, there)
            may_repeat = source.columns.id is not None or identities.count(identity) > 1
            rows = read_rows(source, prompt_columns(source) | columns_to_read(source, columns) | frozenset(unused))
            start = stop = self._parts[-1].stop if self._parts else 0
            self._has_tools, last = False, None
            while some := list(islice(rows, ROWS_PER_BATCH)):
                if may_repeat:
                    self._check_unique(some, source, identity)
                prompts = self._prompts(some, source, identity, renderer, columns, unused)
                batch = pa.RecordBatch.from_pylist(list(prompts), SCHEMA)
                stop, last = stop + len(batch), some[-1]
                yield batch
            if last is not None and source.columns.tools is not None and not self._has_tools:
                require(last, source.columns.tools, "tools")  # Single rows may lack the column, but not all of them.
            self._parts.append(Part(start, stop, source.share))

    def _prompts(
        self,
        rows: Sequence[Row],
        source: DataSource,
        identity: str,
        renderer: Renderer,
        columns: Sequence[str],
        unused: Sequence[str],
    ) -> Iterator[dict[str, Any]]:
        """Render and tokenize `rows`, and yield the fields of each prompt that is within the token limit.

        `identity` is the data set's name for prompt IDs. `columns` names extra data columns to store with the prompts.
        `unused` names columns, such as `choices`, that cause a warning if their content is not in the prompt.
        """
        settings = ("prompt", "paraphrase") if source.columns.paraphrase else ("prompt",)
        reader = self._extractor and (source.extractor or self._extractor)
        rendered, hashes = [], []
        for row, setting in product(rows, settings):
            asked = self._read(row, source, setting)
            rendered.append(renderer.render(asked, row.where, reader))
            hashes.append(_hash_question(asked))
        prompts = zip(rendered, renderer.tokenize(rendered), hashes, strict=True)
        for row in rows:
            views, ids = list(islice(prompts, len(settings))), row_ids(row, source, identity)
            if not self._fits(row, [len(token_ids) for _, token_ids, _ in views]):
                continue
            for place, (text, token_ids, question_hash) in enumerate(views):
                self._texts.add(hash(text.text))
                self._remarks.update(text.remarks)
                self._remarks[Remark.ENDED] += renderer.ends_with_end_token(token_ids)
                for name in unused:
                    self._unseen[source.path, name] += is_missing_from(text.text, name, row.values.get(name))
                yield {
                    "prompt_id": ids[place],
                    "data_source": data_source_name(row, source),
                    "text": text.text,
                    "extractor": source.extractor,
                    "other_view": ids[1 - place] if len(ids) > 1 else None,
                    "messages": json.dumps([[m.role, m.content] for m in text.messages]) if text.messages else None,
                    "columns": encode_columns(row, columns),
                    "question_hash": question_hash,
                    "token_ids": token_ids,
                }

    def _read(self, row: Row, source: DataSource, setting: str) -> ParsedPrompt:
        """Parse a row's prompt and tool definitions. `setting` is "prompt" or "paraphrase" and selects the column."""
        _check_text_only(row)
        value, is_text = require(row, getattr(source.columns, setting), setting), self._section.renders_as_first
        asked = read_question(
            row.values,
            value,
            source.columns.prompt,
            row.where,
            is_text=is_text,
            is_continued=source.continue_final_message,
        )
        if source.columns.tools is None:
            return asked
        tools = lookup(row.values, source.columns.tools)
        self._has_tools |= tools is not MISSING
        return asked if tools is MISSING else asked._replace(tools=read_tools(tools, row.where))

    def _check_unique(self, rows: Sequence[Row], source: DataSource, identity: str) -> None:
        for row in rows:
            first = self._seen.setdefault(row_ids(row, source, identity)[0], row.where)
            if first is row.where:
                continue
            if source.columns.id is None:
                raise DataError(
                    f"{source.path}: this data set is listed twice, so its rows would be repeated ({first} and "
                    f"{row.where} are the same row). List each file only once."
                )
            raise DataError(
                f"{row.where}: the id {row_key(row, source)!r} occurs twice, first at {first}. Give each row a unique "
                "id, or set columns.id to another column."
            )

    def _fits(self, row: Row, lengths: Sequence[int]) -> bool:
        """Return whether a row's prompt and its paraphrase, if any, fit the limit. `lengths` are their token counts.

        Raises DataError if a prompt has no tokens, or is too long and `data.on_long_prompt` is `error`.
        """
        if not min(lengths):
            raise DataError(
                f"{row.where}: the prompt has no tokens after rendering. Check this row and data.chat_template."
            )
        if (longest := max(lengths)) <= self._limit:
            return True
        if self._section.on_long_prompt == "error":
            raise DataError(
                f"{row.where}: the prompt has {longest:,} tokens, the limit is {self._limit:,}; raise "
                "data.max_prompt_tokens or set data.on_long_prompt to drop"
            )
        self._dropped.append(longest)
        return False

    def facts(self) -> PromptFacts:
        """Return the collected statistics after the last row is read. Raises DataError if no prompt is left."""
        if not self._texts:
            files = ", ".join(source.path for source in self._sources)
            raise DataError(
                f"{files}: no prompt is left: all {len(self._dropped):,} are longer than {self._limit:,} tokens. Raise "
                f"data.max_prompt_tokens; the shortest has {min(self._dropped):,} tokens."
            )
        notes = [note for one in self._renderers if one.template for note in one.template.notes(self._stop)]
        notes += [unused_column_note(path, name, count) for (path, name), count in self._unseen.items() if count]
        return PromptFacts(
            num_distinct=len(self._texts),
            num_dropped_too_long=len(self._dropped),
            remarks={remark.value: count for remark, count in self._remarks.items() if count},
            end_token_ids=self._renderers[0].end_token_ids,
            notes=tuple(dict.fromkeys(notes)),
            parts=tuple(self._parts),
        )


def _check_text_only(row: Row) -> None:
    for name in PICTURE_COLUMNS & row.values.keys():
        value = row.values[name]
        if value not in (None, "", []) and value == value:  # NaN also counts as empty
            raise DataError(
                f"{row.where}: column {name!r} is not empty, so the prompt seems to include an image or other media, "
                "but only text is supported. Remove such rows. If the text alone is sufficient, remove the column "
                "instead."
            )


# ---- Preview of the first prompt and the stop conditions, for checking before an expensive run

TOKENS_SHOWN = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class PromptSample:
    """A preview of the first prompt exactly as the model receives it, with the conditions that end a completion."""

    text: str
    """The decoded tokens of the first prompt, including special tokens."""
    num_tokens: int
    last_tokens: tuple[tuple[int, str], ...]
    """The prompt's last tokens, as (ID, text) pairs."""
    end_tokens: tuple[tuple[int, str], ...]
    """The tokens that end a completion, as (ID, text) pairs."""
    stop: tuple[str, ...]
    """Stop strings that also end a completion."""
    sources: tuple[tuple[str, int], ...]
    """One (path, number of prompts) pair per data source."""
    asks_for: tuple[str, ...] = ()
    """Names of the answer formats that the prompt requests."""
    is_read: bool | None = None
    """Whether the run's answer extractor can read the answer format that the prompt asks for. None means unknown.

    If the prompt asks for no format, this says whether the extractor can find an answer in plain prose.
    """
    extractor_setting: str = "voting.extractor"
    """Name of the setting that selects the prompt's answer extractor."""


def preview_first_prompt(
    prompts: PromptSet, sources: Sequence[DataSource], model: ModelSection, tokenizer: Any, stop: Sequence[str]
) -> PromptSample:
    """Build a preview of the first prompt and its stop conditions. `prompts` must have been loaded from `sources`."""
    first = prompts.prompts[0]
    ids = first.token_ids.tolist()
    ends = dict.fromkeys([*_model_eos_ids(model, tokenizer), *first.end_token_ids])
    parts = prompts.facts.parts if prompts.facts is not None else ()
    counts = [part.stop - part.start for part in parts] or [len(prompts.prompts)]
    return PromptSample(
        text=tokenizer.decode(ids),
        num_tokens=len(ids),
        last_tokens=tuple((token, tokenizer.decode([token])) for token in ids[-TOKENS_SHOWN:]),
        end_tokens=tuple((token, tokenizer.decode([token])) for token in ends),
        stop=tuple(text for text in stop if text not in map(tokenizer.decode, ends)),
        sources=tuple((source.path, count) for source, count in zip(sources, counts, strict=False)),
    )


def _model_eos_ids(model: ModelSection, tokenizer: Any) -> list[int]:
    """Return the EOS token IDs from the model's tokenizer and configuration files, as vLLM determines them."""
    from transformers import AutoConfig, GenerationConfig

    eos_ids: Any = None  # if the files name no EOS token, only the tokenizer's is used
    try:
        eos_ids = GenerationConfig.from_pretrained(model.path, revision=model.revision).eos_token_id
    except (OSError, ValueError):
        with suppress(OSError, ValueError, AttributeError):
            eos_ids = AutoConfig.from_pretrained(
                model.path, revision=model.revision, trust_remote_code=model.trust_remote_code
            ).eos_token_id
    named = [eos_ids] if isinstance(eos_ids, int) else list(eos_ids or ())
    return [token for token in dict.fromkeys([tokenizer.eos_token_id, *named]) if token is not None]


def format_tokens(tokens: Sequence[tuple[int, str]]) -> str:
    """Format tokens with their IDs on one line."""
    return ", ".join(f"{text!r} ({token})" for token, text in tokens)


def format_stop_conditions(sample: PromptSample) -> str:
    """Format the stop tokens and stop strings on one line."""
    return " or ".join([*(format_tokens([one]) for one in sample.end_tokens), *map(repr, sample.stop)])


def describe_requested_format(sample: PromptSample) -> str:
    """Describe the answer format that the prompt requests, and whether the answer extractor supports it."""
    asked = " and ".join(sample.asks_for) or "no particular answer format"
    if sample.is_read is None:
        return asked
    setting = sample.extractor_setting
    if sample.is_read:
        return f"{asked}, and {setting} {'reads it' if sample.asks_for else 'needs none'}"
    return f"{asked}, but {setting} {'does not read it' if sample.asks_for else 'reads only certain formats'}"
