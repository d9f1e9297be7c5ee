"""Reads the choices and tools that a row's prompt shows to the model, which the vote needs to compare answers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from quorum.configs.schema import DataSource, RunConfig
from quorum.errors import DataError
from quorum.text.choice_lists import listed_choices
from quorum.text.letter_case import letters_in_both_cases
from quorum.text.response_templates import parameter_schemas
from quorum.types import Declarations

from .columns import MISSING, Row, detect_prompt_column, lookup
from .identity import resolved, row_ids, source_identities
from .questions import Question, read_whole_question, user_text, whole_question_columns
from .rows import columns_of, read_rows
from .tools import read_tools

_NOTHING = Declarations()


def read_declarations(row: Row, source: DataSource, question: Question) -> Declarations:
    """Return the choices and tools of a row's `question`. Raises DataError if its tool definitions are invalid."""
    text = user_text(question.asked)
    if question.choices and question.labels:
        choices = dict(zip(question.labels, question.choices.texts, strict=True))
    else:
        choices = listed_choices(text)
    cell = lookup(row.values, source.columns.tools) if source.columns.tools else MISSING
    tools = {} if cell is MISSING else parameter_schemas(read_tools(cell, row.where))
    declared = Declarations(choices, tools, letters_in_both_cases(text))
    return declared if any(declared) else _NOTHING


class DeclarationReader:
    """Finds the declarations of stored groups' prompts. It reads the data only as far as the requested prompt."""

    def __init__(self, *source_lists: Sequence[DataSource]) -> None:
        self._unread = (entry for sources in source_lists for entry in _read_sources(sources))
        self._read: dict[str, Declarations] = {}

    @classmethod
    def of_run(cls, config: RunConfig | None) -> DeclarationReader:
        """Return a reader of a run's evaluation and training data."""
        return cls() if config is None else cls(config.evaluation.data, config.data.train)

    def get(self, prompt_id: str) -> Declarations:
        """Return a prompt's declarations. They are empty if the data lacks the prompt or can no longer be read."""
        while prompt_id not in self._read and (entry := next(self._unread, None)):
            self._read.setdefault(*entry)
        return self._read.get(prompt_id, _NOTHING)


def _read_sources(sources: Sequence[DataSource]) -> Iterator[tuple[str, Declarations]]:
    """Yield (prompt ID, declarations) for each prompt. Stored groups must stay usable without their data."""
    with suppress(DataError):
        for given, identity in zip(map(resolved, sources), source_identities(sources), strict=True):
            source = detect_prompt_column(given, columns_of(given))
            for row in read_rows(source, whole_question_columns(source)):
                for prompt_id, setting in zip(row_ids(row, source, identity), ("prompt", "paraphrase"), strict=False):
                    yield prompt_id, read_declarations(row, source, read_whole_question(row, source, setting))
