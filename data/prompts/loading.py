"""Reads, renders and tokenizes the unlabeled prompts. Answers are handled only by `data.ground_truth.references`."""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, product, takewhile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from quorum.configs.schema import DataSection, DataSource
from quorum.errors import DataError
from quorum.registry import built_in_name
from quorum.types import Int32Array, Prompt
from quorum.utils.progress import Task

from ..sources.choices import CHOICE_COLUMNS
from ..sources.columns import (
    MISSING,
    PICTURE_COLUMNS,
    Row,
    data_source_name,
    fold,
    lookup,
    require,
    row_key,
)
from ..sources.conversation import ParsedPrompt
from ..sources.holdout import MAX_QUESTIONS
from ..sources.identity import resolved, row_ids, source_identities
from ..sources.questions import read_whole_question, whole_question_columns
from ..sources.reasoning_gym_source import wrong_answer_notes
from ..sources.rows import columns_of, estimate_rows, read_rows, with_prompt_column
from ..sources.tools import Tools, read_tools
from ..sources.unused_columns import (
    is_missing_from,
    other_column_notes,
    question_columns,
    unused_column_note,
    withheld_column_note,
)
from ..sources.voting_columns import columns_to_read, encode_columns
from .order import Part, PromptOrder
from .render import Remark, RenderedText, Renderer
from .table import SCHEMA, PromptFacts, PromptTable, cache_path, read_cache, write_cache

ROWS_PER_BATCH = 1024
"""Number of rows tokenized in one batch, which the tokenizer spreads over all cores."""
TOKENIZE_SECONDS = 3600.0
"""The timeout for one such batch."""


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
        if isinstance(self.prompts, PromptTable):
            return self.prompts.longest
        return max(map(len, self.column("token_ids")), default=0)

    def first_token_from(self, token: int) -> tuple[int, int] | None:
        """Find the first token whose ID is at least `token`, such as a token outside the model's vocabulary.

        Return (prompt index, token ID), or None if there is no such token.
        """
        if isinstance(self.prompts, PromptTable) and self.prompts.largest_token < token:
            return None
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
    tools: Tools = (),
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
        tools: Tool definitions that the chat template inserts into every prompt.

    Raises:
        DataError: The data is unreadable or empty, a column is missing, a row key is repeated, a prompt is too long
            under `on_long_prompt: error`, or no prompt is left. The one-line message names the file, row and fix.
        StorageError: The cache file cannot be written to `folder`.
    """
    identities, sources = source_identities(sources), [resolved(source) for source in sources]
    sources = [source.hiding(tuple(columns) or source.hidden_columns) for source in sources]
    path = table = None
    if folder is not None:
        asked = extractor if section.prompt_suffix or any(source.prompt_suffix for source in sources) else None
        others = (identities, max_prompt_tokens, stop, asked, columns, *map(json.dumps, tools))
        path = cache_path(folder, sources, section, tokenizer, *others)
    if path is not None:
        with suppress(OSError, pa.ArrowException, ValueError, KeyError, TypeError):  # missing or incomplete cache file
            table = read_cache(path)
            os.utime(path)  # eviction goes by modification time
    if table is None:
        loader = _Loader(sources, section, tokenizer, stop, max_prompt_tokens, extractor, tools)
        batches = loader.batches(identities, columns)
        table = PromptTable(batches, loader.facts) if path is None else write_cache(path, batches, loader.facts)
    return PromptSet(table, table.facts.num_dropped_too_long)


def _hash_question(asked: ParsedPrompt) -> str:
    """Hash a prompt's chat turns and tools, without any configured suffix or system prompt.

    Plain text has the same hash as a chat of one user turn.
    """
    turns = [(turn.role, turn.content.strip()) for turn in asked.turns()]
    return hashlib.blake2b(ascii((turns, asked.tools)).encode(), digest_size=8).hexdigest()


class _Rendered(NamedTuple):
    """A batch of rows with their prompts. A row's paraphrase follows its prompt."""

    rows: Sequence[Row]
    texts: Sequence[RenderedText]
    question_hashes: Sequence[str]
    included: Mapping[str, frozenset[str]]
    """The columns that need no warning about missing content, by row key."""


def _with_tokens(batches: Iterator[_Rendered], renderer: Renderer) -> Iterator[tuple[_Rendered, list[Int32Array]]]:
    """Yield each batch with its tokens. The tokenizer uses the other cores while this thread renders the next batch."""
    executor = ThreadPoolExecutor(max_workers=1)
    try:
        batch = next(batches, None)
        while batch is not None:
            tokens = executor.submit(renderer.tokenize, batch.texts)
            following = next(batches, None)
            yield batch, tokens.result(timeout=TOKENIZE_SECONDS)
            batch = following
    finally:
        executor.shutdown(wait=False)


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
        tools: Tools,
    ) -> None:
        self._sources, self._section, self._stop = sources, section, stop
        self._renderers = [Renderer(tokenizer, section, stop, source) for source in sources]
        self._limit, self._extractor, self._tools = limit, extractor, tools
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
        self._notes: list[str] = []
        self._withheld_notes: list[str] = []
        # The further columns that the current source's prompts include, and those that `voting.columns` keeps out.
        self._shown: set[str] = set()
        self._withheld: set[str] = set()

    def batches(self, identities: Sequence[str], columns: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Read, render and tokenize the prompts of all data sets, and yield them as Arrow batches.

        `identities` holds each data set's name for its prompt IDs. `columns` names extra data columns to store with the
        prompts. Raises DataError if the data is invalid.
        """
        for given, identity, renderer in zip(self._sources, identities, self._renderers, strict=True):
            source = with_prompt_column(given)
            unused = question_columns(source, columns_of(source))
            may_repeat = source.columns.id is not None or identities.count(identity) > 1
            rows = read_rows(source, whole_question_columns(source, [*columns_to_read(source, columns), *unused]))
            start = stop = self._parts[-1].stop if self._parts else 0
            self._has_tools, last = False, None
            self._shown, self._withheld = set(), set()
            total = MAX_QUESTIONS if source.part == "held_out" else source.size or estimate_rows(source)
            with Task(total, "prompts tokenized") as task:
                rendered = self._rendered_batches(task.counting(rows), source, identity, renderer, may_repeat)
                for some, tokens in _with_tokens(rendered, renderer):
                    prompts = self._prompts(some, tokens, source, identity, renderer, columns, unused)
                    batch = pa.RecordBatch.from_pylist(list(prompts), SCHEMA)
                    stop, last = stop + len(batch), some.rows[-1]
                    yield batch
            if last is not None and source.columns.tools is not None and not self._has_tools:
                require(last, source.columns.tools, "tools")  # Single rows may lack the column, but not all of them.
            self._parts.append(Part(start, stop, source.share))
            if last is not None and self._withheld:
                self._withheld_notes.append(withheld_column_note(last, source, self._withheld, self._shown))
            self._notes += wrong_answer_notes(source)
            self._notes += other_column_notes(source, [*unused, *columns], is_text=self._section.renders_as_first)

    def _rendered_batches(
        self, rows: Iterator[Row], source: DataSource, identity: str, renderer: Renderer, may_repeat: bool
    ) -> Iterator[_Rendered]:
        while some := list(islice(rows, ROWS_PER_BATCH)):
            if may_repeat:
                self._check_unique(some, source, identity)
            yield self._render(some, source, renderer)

    def _render(self, rows: Sequence[Row], source: DataSource, renderer: Renderer) -> _Rendered:
        settings = ("prompt", "paraphrase") if source.columns.paraphrase else ("prompt",)
        reader = self._extractor and (source.extractor or self._extractor)
        if reader and source.behavior.knows_renamed_plugins:
            reader = built_in_name("extractor", reader)
        is_text = self._section.renders_as_first
        rendered, hashes, included = [], [], {}
        for row, setting in product(rows, settings):
            _check_text_only(row)
            question = read_whole_question(row, source, setting, is_text=is_text)
            asked = self._with_tools(question.asked, row, source)
            included[row.key] = CHOICE_COLUMNS.intersection(question.columns)  # Their labels may have been rewritten.
            included[row.key] |= set(map(fold, question.withheld))  # These columns get a separate note.
            self._shown.update(question.columns)
            self._withheld.update(question.withheld)
            rendered.append(renderer.render(asked, row.where, reader))
            hashes.append(_hash_question(asked))
        return _Rendered(rows, rendered, hashes, included)

    def _prompts(
        self,
        batch: _Rendered,
        tokens: Sequence[Int32Array],
        source: DataSource,
        identity: str,
        renderer: Renderer,
        columns: Sequence[str],
        unused: Sequence[str],
    ) -> Iterator[dict[str, Any]]:
        """Yield the fields of each prompt that is within the token limit.

        `identity` is the data set's name for prompt IDs. `columns` names extra data columns to store with the prompts.
        `unused` names columns, such as `choices`, that cause a warning if their content is not in the prompt.
        """
        views_per_row = len(batch.texts) // len(batch.rows)
        prompts = zip(batch.texts, tokens, batch.question_hashes, strict=True)
        for row in batch.rows:
            views, ids = list(islice(prompts, views_per_row)), row_ids(row, source, identity)
            if not self._fits(row, [len(token_ids) for _, token_ids, _ in views]):
                continue
            for place, (text, token_ids, question_hash) in enumerate(views):
                self._texts.add(hash(text.text))
                self._remarks.update(text.remarks)
                self._remarks[Remark.ENDED] += renderer.ends_with_end_token(token_ids)
                for name in (one for one in unused if fold(one) not in batch.included[row.key]):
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

    def _with_tools(self, asked: ParsedPrompt, row: Row, source: DataSource) -> ParsedPrompt:
        """Add the row's tool definitions, or else the run's, to a prompt."""
        if source.columns.tools is None:
            return asked._replace(tools=self._tools) if self._tools else asked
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
                "id, or set columns.id=COLUMN to use another column."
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
            notes=tuple(dict.fromkeys([*notes, *self._withheld_notes, *self._notes])),
            withheld_notes=tuple(dict.fromkeys(self._withheld_notes)),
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
