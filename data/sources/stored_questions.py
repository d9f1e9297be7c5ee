"""Recognizes a row's question in a stored prompt, whatever rules rendered that prompt."""

from __future__ import annotations

import re
from collections.abc import Sequence

from quorum.configs.schema import DataSource

from .columns import detect_prompt_column
from .identity import resolved, row_ids, source_identities
from .questions import read_own_question, whole_question_columns
from .rows import columns_of, read_rows

_ESCAPE = re.compile(r"\\+[bfnrt]")
r"""Matches the start of a LaTeX command such as `\neq`, which JSON may have read as a control character."""


def read_own_questions(sources: Sequence[DataSource]) -> dict[str, str]:
    """Map each prompt ID to the question in its row, without the passage and choices that a rule may add."""
    found = {}
    for given, identity in zip(map(resolved, sources), source_identities(sources), strict=True):
        source = detect_prompt_column(given, columns_of(given))
        for row in read_rows(source, whole_question_columns(source)):
            for prompt_id, setting in zip(row_ids(row, source, identity), ("prompt", "paraphrase"), strict=False):
                found[prompt_id] = read_own_question(row, source, setting)
    return found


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
    return re.findall(r"\w+|[-+*/=^<>]", _ESCAPE.sub(" ", text))
