"""Reads, renders and tokenizes the unlabeled prompts. Answers are handled only by `data.ground_truth.references`."""

from __future__ import annotations

import hashlib
import json
import os
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from quorum.configs.schema import DataSection, DataSource
from quorum.errors import DataError
from quorum.migration import lists_question
from quorum.registry import built_in_name
from quorum.types import Prompt
from quorum.utils.forked_map import count_usable_processes, forked_map
from quorum.utils.progress import Task

from ..sources.columns import (
    Row,
    require,
    row_key,
)
from ..sources.holdout import MAX_QUESTIONS
from ..sources.identity import resolved, row_ids, source_identities
from ..sources.questions import whole_question_columns
from ..sources.reasoning_gym_source import wrong_answer_notes
from ..sources.rows import asks_in_system_turn, columns_of, estimate_rows, read_rows, with_prompt_column
from ..sources.tools import Tools
from ..sources.unused_columns import (
    other_column_notes,
    question_columns,
    unused_column_note,
    withheld_column_note,
)
from ..sources.voting_columns import columns_to_read
from .batches import BatchRenderer, Findings
from .order import Part, PromptOrder
from .render import Renderer
from .table import PromptFacts, PromptTable, cache_path, read_cache, write_cache

ROWS_PER_BATCH = 1024
"""Number of rows that one process renders and tokenizes at a time."""
MIN_PARALLEL_ROWS = 20_000
"""A data set with at least this many rows is rendered on all cores."""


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

    def count_shared(self, other: PromptSet, earlier: Container[str] = ()) -> int:
        """Count the prompts of `other` whose question or rendered text this set also has, or `earlier` lists."""
        pairs = list(zip(other.column("question_hash"), other.column("text"), strict=True))
        questions = {question for question, _ in pairs if question}.intersection(self.column("question_hash"))
        texts = {text for _, text in pairs}.intersection(self.column("text"))
        return sum(
            question in questions or text in texts or lists_question(earlier, question or "") or text in earlier
            for question, text in pairs
        )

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
            already request an answer format. None always appends the full suffix.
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


class _Loader:
    """Renders the rows of each source in order, and collects statistics."""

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
        self._parts: list[Part] = []
        self._findings = Findings()
        # Counts, for each (data path, column), the prompts in which the column's content does not appear.
        self._num_missing: Counter[tuple[str, str]] = Counter()
        self._notes: list[str] = []
        self._withheld_notes: list[str] = []

    def batches(self, identities: Sequence[str], columns: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Read, render and tokenize the prompts of all data sets, and yield them as Arrow batches.

        `identities` holds each data set's name for its prompt IDs. `columns` names extra data columns to store with the
        prompts. Raises DataError if the data is invalid.
        """
        for given, identity, renderer in zip(self._sources, identities, self._renderers, strict=True):
            source = with_prompt_column(given)
            unused = question_columns(source, columns_of(source))
            extractor = self._extractor_of(source)
            render = BatchRenderer(
                source, identity, self._section, renderer, self._limit, extractor, self._tools, columns, unused
            )
            render = replace(render, asks_in_system_turn=asks_in_system_turn(source))
            may_repeat = source.columns.id is not None or identities.count(identity) > 1
            wanted = whole_question_columns(source, [*columns_to_read(source, columns), *unused])
            num_rows = MAX_QUESTIONS if source.part == "held_out" else source.size or estimate_rows(source)
            num_processes = count_usable_processes() if num_rows >= MIN_PARALLEL_ROWS else 1
            start = stop = self._parts[-1].stop if self._parts else 0
            findings = Findings()
            with Task(num_rows, "prompts tokenized") as task:
                rows = task.counting(read_rows(source, wanted))
                row_batches = self._in_batches(rows, source, identity, may_repeat)
                for batch, found in forked_map(render, row_batches, num_processes):
                    findings.add(found)
                    stop += len(batch)
                    yield batch
            self._parts.append(Part(start, stop, source.share))
            self._record(source, findings, [*unused, *columns])

    def _extractor_of(self, source: DataSource) -> str | None:
        """Return the name of the answer extractor to which the source's prompt suffix is adapted, if any."""
        if not self._extractor:
            return self._extractor
        return built_in_name("extractor", source.extractor or self._extractor)

    def _in_batches(
        self, rows: Iterator[Row], source: DataSource, identity: str, may_repeat: bool
    ) -> Iterator[list[Row]]:
        while batch := list(islice(rows, ROWS_PER_BATCH)):
            if may_repeat:
                self._check_unique(batch, source, identity)
            yield batch

    def _record(self, source: DataSource, findings: Findings, known_columns: Sequence[str]) -> None:
        """Add a finished source's findings to the statistics and notes."""
        last = findings.last_row
        if last is not None and source.columns.tools is not None and not findings.has_tools:
            require(last, source.columns.tools, "tools")  # Single rows may lack the column, but not all of them.
        if last is not None and findings.withheld_columns:
            note = withheld_column_note(last, source, findings.withheld_columns, findings.shown_columns)
            self._withheld_notes.append(note)
        for name, count in findings.num_missing.items():
            self._num_missing[source.path, name] += count
        self._findings.add(findings)
        self._notes += wrong_answer_notes(source)
        self._notes += other_column_notes(source, known_columns)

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

    def facts(self) -> PromptFacts:
        """Return the collected statistics after the last row is read. Raises DataError if no prompt is left."""
        findings = self._findings
        dropped = findings.dropped_lengths
        num_dropped = len(dropped) + len(findings.oversized)
        if not findings.text_hashes and not dropped:
            raise DataError(f"{findings.oversized[0]}, and no prompt is left. Check that each row holds one prompt.")
        if not findings.text_hashes:
            files = ", ".join(source.path for source in self._sources)
            raise DataError(
                f"{files}: no prompt is left: all {num_dropped:,} are longer than {self._limit:,} tokens. Raise "
                f"data.max_prompt_tokens; the shortest has {min(dropped):,} tokens."
            )
        notes = [note for one in self._renderers if one.template for note in one.template.notes(self._stop)]
        notes += [unused_column_note(path, name, count) for (path, name), count in self._num_missing.items() if count]
        notes += [f"{problem} (data.max_prompt_tokens). It is skipped." for problem in findings.oversized[:3]]
        return PromptFacts(
            shared_format=findings.shared_format,
            num_distinct=len(findings.text_hashes),
            num_dropped_too_long=num_dropped,
            remarks={remark.value: count for remark, count in findings.remarks.items() if count},
            end_token_ids=self._renderers[0].end_token_ids,
            notes=tuple(dict.fromkeys([*notes, *self._withheld_notes, *self._notes])),
            withheld_notes=tuple(dict.fromkeys(self._withheld_notes)),
            parts=tuple(self._parts),
        )
