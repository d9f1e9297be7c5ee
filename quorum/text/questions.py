"""Defines when two prompts ask the same question.

A question is the text of a prompt's turns as the data has them. The system turn, the prompt suffix, the prefill, the
tools and the chat template are its format, and no part of it. Only in a data set whose system turns vary more than its
other turns do they belong to the question (`asks_in_system_turn`).

Spacing does not matter. Case and indentation do, because genes, units and programs depend on them. Questions that
differ only in these two are *variants* of each other.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

_LOOSE_SPACE = re.compile(r"(?<!\w) | (?!\w)")
"""Matches a space that does not separate two words or numbers."""
_INDENTATION = re.compile(r"\n([ \t]++)(?=\S)")
VARIANT_DIGITS = 20
"""The number of leading digits that the hashes of a question's variants share."""


def normalized_question(texts: Iterable[str]) -> str:
    r"""Return the text that all spellings of a question share. An indentation becomes its width between two NULs.

    Example:
        >>> normalized_question(["Add  2 + 3."]), normalized_question(["if x:\n    y\nz"])
        ('Add 2+3.', 'if x:\x004\x00y z')
    """
    text = " ".join(text.strip() for text in texts)
    return _without_spacing(_INDENTATION.sub(lambda line: f"\0{len(line[1].expandtabs(4))}\0", text))


def variant_text(texts: Iterable[str]) -> str:
    """Return the text that all variants of a question share."""
    return _without_spacing(" ".join(texts).casefold())


def _without_spacing(text: str) -> str:
    return _LOOSE_SPACE.sub("", " ".join(text.split()))


def hash_question(texts: Sequence[str]) -> str:
    """Return 32 hex digits that identify the question whose turns have these texts.

    Variants sort next to each other, so that a sample of the smallest hashes rarely separates them.
    """
    return _hex_digits(variant_text(texts), VARIANT_DIGITS) + _hex_digits(normalized_question(texts), 12)


def _hex_digits(text: str, count: int) -> str:
    return hashlib.blake2b(ascii(text).encode(), digest_size=count // 2).hexdigest()


def question_of(stored_hash: str | None, prompt_text: str | None, prompt_id: str) -> str:
    """Return a prompt's question hash. Without a stored one, the rendered text or else the ID stands for it."""
    if stored_hash:
        return stored_hash
    return hash_question([prompt_text]) if prompt_text else prompt_id


def question_of_row(row: Mapping[str, Any]) -> str:
    """Return `question_of` for a row of a group file."""
    return question_of(row.get("question_hash"), row.get("prompt_text"), row["prompt_id"])
