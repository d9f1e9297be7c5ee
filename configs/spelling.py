"""Finds the setting that a misspelled name refers to, without suggesting an unrelated setting of similar name."""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import SequenceMatcher, get_close_matches

# Minimum similarity, from 0 to 1, at which one word counts as a misspelling of another. `min` and `max` score 0.33.
_SAME_WORD = 0.65
# Minimum similarity for names with different numbers of words, which are compared without their underscores.
_SAME_LETTERS = 0.9
_MIN_ABBREVIATION = 3
"""Minimum number of letters in an abbreviation, such as `coef` for `coefficient`."""


def intended_name(typed: str, names: Iterable[str]) -> str | None:
    """Return the name that `typed` misspells or abbreviates, or None if `typed` seems to mean something else.

    Example:
        >>> [intended_name(typed, ["top_p", "every_steps"]) for typed in ("evry_step", "every", "topP", "top_a")]
        ['every_steps', 'every_steps', 'top_p', None]
    """
    words, names = [word for word in re.split(r"[_\W]", typed.lower()) if word], list(names)
    for name in get_close_matches(typed.lower(), names, n=len(names) or 1, cutoff=0):
        own = name.split("_")
        if len(own) == len(words):
            if all(map(_is_same_word, words, own)):
                return name
        elif _similarity("".join(words), "".join(own)) >= _SAME_LETTERS:
            return name
    longer = [name for name in names if name.split("_")[:1] == words[:1] and set(words) < set(name.split("_"))]
    return longer[0] if len(longer) == 1 else None


def _is_same_word(typed: str, word: str) -> bool:
    is_abbreviated = len(typed) >= _MIN_ABBREVIATION and word.startswith(typed)
    return is_abbreviated or (_similarity(typed, word) >= _SAME_WORD and abs(len(typed) - len(word)) <= 2)


def _similarity(first: str, second: str) -> float:
    return SequenceMatcher(None, first, second).ratio()
