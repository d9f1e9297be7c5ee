"""Reads the questions of a data set, and recognizes them in stored prompts, whatever rules rendered those."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence

from quorum.configs.schema import DataSource
from quorum.text.questions import hash_question

from .columns import Row, detect_prompt_column
from .conversation import ParsedPrompt
from .identity import resolved, row_ids, source_identities
from .questions import read_own_question, read_whole_question, whole_question_columns
from .rows import asks_in_system_turn, columns_of, read_rows

_ESCAPE = re.compile(r"\\+[bfnrt]")
r"""Matches the start of a LaTeX command such as `\neq`, which JSON may have read as a control character."""
_SHORT_RUN = re.compile(r"(?<![^\x00-\x7f])[^\x00-\x7f]{1,3}(?![^\x00-\x7f])")
"""Matches up to three non-ASCII characters in a row, which a stored prompt may have in a wrong encoding."""


def read_questions(sources: Sequence[DataSource], *, is_whole: bool = False) -> dict[str, str]:
    """Map each prompt ID to its row's question. Only `is_whole` adds the passage and choices, as today's rules do."""
    if is_whole:
        return {prompt_id: asked.turns()[-1].content.strip() for prompt_id, asked in parsed_prompts(sources)}
    pairs = zip(sources, source_identities(sources), strict=True)
    return {prompt_id: read_own_question(*place) for pair in pairs for prompt_id, place in _prompt_rows(*pair)}


def parsed_prompts(sources: Sequence[DataSource]) -> Iterator[tuple[str, ParsedPrompt]]:
    """Yield each prompt's ID with its turns as the data has them. Nothing is rendered."""
    for pair in zip(sources, source_identities(sources), strict=True):
        for prompt_id, place in _prompt_rows(*pair):
            yield prompt_id, read_whole_question(*place).asked


def question_texts(source: DataSource, identity: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each prompt's ID with the texts that make up its question. `identity` is the source's name in the IDs."""
    with_system = asks_in_system_turn(detect_prompt_column(source, columns_of(source)))
    for prompt_id, place in _prompt_rows(source, identity):
        yield prompt_id, read_whole_question(*place).asked.question_texts(with_system=with_system)


def question_hashes(sources: Sequence[DataSource], suffixes: Collection[str] = ()) -> list[dict[str, str]]:
    """Return, for each source, the question hash of each prompt ID.

    A row that already ends with one of the prompt `suffixes` asks the same question as a row without it.
    """

    def hashed(texts: list[str]) -> str:
        last = texts[-1].rstrip()
        for suffix in suffixes:
            last = last.removesuffix(suffix.strip()).rstrip()
        return hash_question([*texts[:-1], last])

    pairs = zip(sources, source_identities(sources), strict=True)
    return [{prompt_id: hashed(texts) for prompt_id, texts in question_texts(*pair)} for pair in pairs]


def _prompt_rows(given: DataSource, identity: str) -> Iterator[tuple[str, tuple[Row, DataSource, str]]]:
    """Yield each prompt's ID with its row, its source and the setting that names its column."""
    source = detect_prompt_column(resolved(given), columns_of(given))
    for row in read_rows(source, whole_question_columns(source)):
        for prompt_id, setting in zip(row_ids(row, source, identity), ("prompt", "paraphrase"), strict=False):
            yield prompt_id, (row, source, setting)


def has_words_of(prompt: str, question: str) -> bool:
    """Return whether a prompt contains all words of a question, in their order.

    Example:
        >>> has_words_of("<user>Add 49. Think first.", "Add 49."), has_words_of("Add 49.", "Add 4.")
        (True, False)
    """
    remaining = iter(_words(prompt))
    return all(word in remaining for word in _words(question))


def _words(text: str) -> list[str]:
    """Split a text into words and arithmetic signs."""
    text = _SHORT_RUN.sub(" ", _ESCAPE.sub(" ", text))
    return re.findall(r"\w+|[-+*/=^<>]", text)
