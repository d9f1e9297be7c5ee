"""Renders and tokenizes one batch of rows. Batches are independent, so several processes can share a data set."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pyarrow as pa

from quorum.configs.schema import DataSection, DataSource
from quorum.errors import DataError
from quorum.text.questions import hash_question
from quorum.types import Declarations, Int32Array

from ..sources.choices import CHOICE_COLUMNS
from ..sources.columns import MISSING, PICTURE_COLUMNS, Row, data_source_name, fold, lookup
from ..sources.conversation import ParsedPrompt
from ..sources.declarations import read_declarations
from ..sources.identity import row_ids
from ..sources.questions import read_whole_question
from ..sources.tools import Tools, read_tools
from ..sources.unused_columns import is_missing_from
from ..sources.voting_columns import encode_columns
from .render import Remark, RenderedText, Renderer
from .shared_format import SharedFormat
from .table import SCHEMA

_PLACEHOLDER = re.compile("<(image|video|audio)>")
_MEDIA_WORDS = {"image": ("image", "img", "picture", "photo"), "video": ("video",), "audio": ("audio", "wav")}
"""The words in the names of the columns that hold each medium."""
MAX_CHARACTERS_PER_TOKEN = 32
MIN_OVERSIZED_CHARACTERS = 100_000
"""A question with more characters than this, and than 32 per allowed token, is too long without being tokenized."""


@dataclass
class Findings:
    """The statistics of some rendered rows of one data set."""

    text_hashes: set[int] = field(default_factory=set)
    """Hashes of the prompt texts that were kept. Forked processes hash a text as their parent does."""
    dropped_lengths: list[int] = field(default_factory=list)
    """Token counts of the prompts that were dropped as too long."""
    oversized: list[str] = field(default_factory=list)
    """The locations and sizes of the prompts that were dropped without being tokenized."""
    shared_format: SharedFormat | None = None
    """The format of the prompts that were kept."""
    remarks: Counter[Remark] = field(default_factory=Counter)
    num_missing: Counter[str] = field(default_factory=Counter)
    """The number of prompts that lack the content of each unused column."""
    shown_columns: set[str] = field(default_factory=set)
    """The further columns that the prompts include."""
    withheld_columns: set[str] = field(default_factory=set)
    """The further columns that `voting.columns` keeps out of the prompts."""
    has_tools: bool = False
    """Whether any row has the column that `columns.tools` names."""
    last_row: Row | None = None

    def add(self, later: Findings) -> None:
        """Add the findings of the rows that follow."""
        self.text_hashes |= later.text_hashes
        self.dropped_lengths += later.dropped_lengths
        self.oversized += later.oversized
        if later.shared_format is not None:
            self.shared_format = later.shared_format.shared_with(self.shared_format)
        self.remarks.update(later.remarks)
        self.num_missing.update(later.num_missing)
        self.shown_columns |= later.shown_columns
        self.withheld_columns |= later.withheld_columns
        self.has_tools |= later.has_tools
        self.last_row = later.last_row


class _View(NamedTuple):
    """A row's rendered prompt, or its rendered paraphrase."""

    text: RenderedText
    question_hash: str
    included: frozenset[str]
    """The columns that need no warning about missing content."""
    format: SharedFormat
    declared: Declarations


@dataclass(frozen=True)
class BatchRenderer:
    """Turns rows of one data set into prompts, and drops those that are too long."""

    source: DataSource
    identity: str
    """The data set's name in prompt IDs."""
    section: DataSection
    renderer: Renderer
    max_tokens: int
    extractor: str | None
    tools: Tools
    stored_columns: Sequence[str]
    """The data columns to store with the prompts."""
    unused_columns: Sequence[str]
    """Columns, such as `choices`, that cause a warning if their content is not in the prompt."""
    asks_in_system_turn: bool = False

    def __call__(self, rows: Sequence[Row]) -> tuple[pa.RecordBatch, Findings]:
        """Render and tokenize `rows`. Raises DataError if a row is invalid."""
        findings = Findings(last_row=rows[-1])
        settings = ("prompt", "paraphrase") if self.source.columns.paraphrase else ("prompt",)
        excluded = frozenset(self.source.held_out.excluded_ids)
        if excluded:
            rows = [row for row in rows if excluded.isdisjoint(row_ids(row, self.source, self.identity))]
        rows = [row for row in rows if not self._is_oversized(row, findings)]
        views = [self._render(row, setting, findings) for row in rows for setting in settings]
        tokens = self.renderer.tokenize([view.text for view in views])
        prompts = []
        for index, row in enumerate(rows):
            own = slice(index * len(settings), (index + 1) * len(settings))
            if self._fits(row, tokens[own], findings):
                prompts += self._prompts(row, views[own], tokens[own], findings)
        return pa.RecordBatch.from_pylist(prompts, SCHEMA), findings

    def _is_oversized(self, row: Row, findings: Findings) -> bool:
        """Return whether a row is dropped for its number of characters. Tokenizing 20 MB would take 5 GiB."""
        limit = max(MIN_OVERSIZED_CHARACTERS, MAX_CHARACTERS_PER_TOKEN * self.max_tokens)
        if sum(len(value if isinstance(value, str) else str(value)) for value in row.values.values()) <= limit:
            return False
        asked = read_whole_question(row, self.source).asked  # The long value may be no part of the prompt.
        size = len(asked.begun) + sum(len(turn.content) for turn in asked.turns())
        if size <= limit:
            return False
        problem = f"{row.where}: the prompt has {size:,} characters, far more than {self.max_tokens:,} tokens"
        if self.section.on_long_prompt == "error":
            raise DataError(f"{problem}; raise data.max_prompt_tokens or set data.on_long_prompt to drop")
        findings.oversized.append(problem)
        return True

    def _render(self, row: Row, setting: str, findings: Findings) -> _View:
        _check_text_only(row)
        question = read_whole_question(row, self.source, setting)
        _check_placeholders(row, question.asked)
        findings.shown_columns.update(question.columns)
        findings.withheld_columns.update(question.withheld)
        asked = self._with_tools(question.asked, row, findings)
        asked = asked._replace(begun=asked.begun or self.source.prefill)
        text = self.renderer.render(asked, row.where, self.extractor)
        included = CHOICE_COLUMNS.intersection(question.columns)  # Their labels may have been rewritten.
        included |= set(map(fold, question.withheld))  # These columns get a separate note.
        is_bare = not question.columns and Remark.CARRIES_TEMPLATE not in text.remarks
        found = self.renderer.format_of(asked, row.where, is_bare=is_bare)
        question_hash = hash_question(asked.question_texts(with_system=self.asks_in_system_turn))
        return _View(text, question_hash, included, found, read_declarations(row, self.source, question))

    def _with_tools(self, asked: ParsedPrompt, row: Row, findings: Findings) -> ParsedPrompt:
        """Add the row's tool definitions, or else the run's, to a prompt."""
        if self.source.columns.tools is None:
            return asked._replace(tools=self.tools) if self.tools else asked
        tools = lookup(row.values, self.source.columns.tools)
        if tools is MISSING:
            return asked
        findings.has_tools = True
        return asked._replace(tools=read_tools(tools, row.where))

    def _fits(self, row: Row, tokens: Sequence[Int32Array], findings: Findings) -> bool:
        """Return whether a row's prompt and its paraphrase, if any, are within the token limit.

        Raises DataError if a prompt has no tokens, or is too long and `data.on_long_prompt` is `error`.
        """
        lengths = [len(token_ids) for token_ids in tokens]
        if not min(lengths):
            raise DataError(
                f"{row.where}: the prompt has no tokens after rendering. Check this row and data.chat_template."
            )
        longest = max(lengths)
        if longest <= self.max_tokens:
            return True
        if self.section.on_long_prompt == "error":
            raise DataError(
                f"{row.where}: the prompt has {longest:,} tokens, the limit is {self.max_tokens:,}; raise "
                "data.max_prompt_tokens or set data.on_long_prompt to drop"
            )
        findings.dropped_lengths.append(longest)
        return False

    def _prompts(
        self, row: Row, views: Sequence[_View], tokens: Sequence[Int32Array], findings: Findings
    ) -> list[dict[str, Any]]:
        """Return the table's fields for a row's prompt and its paraphrase, if any."""
        ids = row_ids(row, self.source, self.identity)
        unused = [name for name in self.unused_columns if fold(name) not in views[-1].included]
        prompts = []
        for place, (view, token_ids) in enumerate(zip(views, tokens, strict=True)):
            text = view.text.text
            findings.text_hashes.add(hash(text))
            findings.shared_format = view.format.shared_with(findings.shared_format)
            findings.remarks.update(view.text.remarks)
            findings.remarks[Remark.ENDED] += self.renderer.ends_with_end_token(token_ids)
            for name in unused:
                findings.num_missing[name] += is_missing_from(text, name, row.values.get(name))
            turns = [[message.role, message.content] for message in view.text.messages]
            fields = {
                "prompt_id": ids[place],
                "data_source": data_source_name(row, self.source),
                "text": text,
                "extractor": self.source.extractor,
                "other_view": ids[1 - place] if len(ids) > 1 else None,
                "messages": json.dumps(turns) if turns else None,
                "columns": encode_columns(row, self.stored_columns),
                "question_hash": view.question_hash,
                "declared": json.dumps(view.declared, default=str) if any(view.declared) else None,
                "token_ids": token_ids,
            }
            prompts.append(fields)
        return prompts


def _check_placeholders(row: Row, asked: ParsedPrompt) -> None:
    """Refuse a prompt that has a placeholder for the medium in another column. Without that column, it is text."""
    for text in asked.question_texts(with_system=True):
        for found in _PLACEHOLDER.finditer(text):
            words = _MEDIA_WORDS[found[1]]
            named = (name for name in row.columns if any(word in fold(name) for word in words))
            if column := next((name for name in named if fold(name) not in PICTURE_COLUMNS), None):
                raise DataError(
                    f"{row.where}: the prompt has the placeholder {found[0]} for the column {column!r}, but only text "
                    "is supported. Remove such rows. If the text alone is sufficient, remove the column instead."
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
