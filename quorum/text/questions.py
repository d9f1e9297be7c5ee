"""Defines when two prompts ask the same question.

A question is the text of a prompt's turns as the data has them. The system turn, the prompt suffix, the prefill, the
tools and the chat template are its format, and no part of it. Case and spacing do not matter either. Only in a data
set whose system turns vary more than its other turns do they belong to the question (`asks_in_system_turn`).
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Any

_LOOSE_SPACE = re.compile(r"(?<!\w) | (?!\w)")
"""Matches a space that does not separate two words or numbers."""


def normalized_question(texts: Iterable[str]) -> str:
    """Return the text that all spellings of a question share.

    Example:
        >>> normalized_question(["Add  2 + 3."]), normalized_question(["Sort 1 23"])
        ('add 2+3.', 'sort 1 23')
    """
    words = " ".join(texts).casefold().split()
    return _LOOSE_SPACE.sub("", " ".join(words))


def hash_question(texts: Iterable[str]) -> str:
    """Return 20 hex digits that identify the question whose turns have these texts."""
    question = normalized_question(texts)
    return hashlib.blake2b(ascii(question).encode(), digest_size=10).hexdigest()


def question_of(stored_hash: str | None, prompt_text: str | None, prompt_id: str) -> str:
    """Return a prompt's question hash. Without a stored one, the rendered text or else the ID stands for it."""
    if stored_hash:
        return stored_hash
    return hash_question([prompt_text]) if prompt_text else prompt_id


def question_of_row(row: Mapping[str, Any]) -> str:
    """Return `question_of` for a row of a group file."""
    return question_of(row.get("question_hash"), row.get("prompt_text"), row["prompt_id"])
