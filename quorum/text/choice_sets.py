"""Reads which of a question's choices an answer names. Completions and ground truth share this reader."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache

from .choice_lists import CIRCLED

MAX_CHARACTERS = 2000
"""A longer answer names no choice."""
_STYLE = re.compile(r"""\\(?:boxed|text|(?:text|math)(?:bf|rm|it))\b|\\[()]|\*\*|[$`"']|\\?[{}]""")
_CIRCLED_LABEL = re.compile(rf"\(?({CIRCLED.pattern})[.)]?")
_SPACE = re.compile(r"(?:\s|\\[,;: ])+")
_FIRST_LETTERS = str.maketrans({"а": "a", "α": "a", "أ": "ا"})
"""Maps the first labels of other scripts to the letters that look like them."""
_OPENING = re.compile(r"(?:(?:options?|choices?|选项) ?)?[(\[]?")
_CLOSING = re.compile(r"[번番]?[.):\]]*")
_BEFORE_TEXT = re.compile(r"[번番]?[.):\]、]* ?(?:[-–—] |\()?")
_SEPARATOR = re.compile(r"[.。]?(?:\Z|(?>[ ,;、،&和与及と와과및]|(?<= )(?:and|und|et|y|и|و) )++)")

_Reader = Callable[[str, int, str, str], int | None]
"""Takes an answer, a position, a label and its text. Returns the end of that choice if it stands at the position."""


def named_choices(answer: str, choices: Mapping[str, str]) -> tuple[str, ...]:
    """Return the labels of the choices that an answer consists of, in the order of `choices`.

    The answer may give labels, labels with their texts, or several texts. The result is empty for any other answer, for
    the text of a single choice, and for all choices in another order, which is a ranking.

    Example:
        >>> choices = {"A": "whale", "B": "trout", "C": "bat"}
        >>> [named_choices(answer, choices) for answer in ("CA", "(b) trout", "bat and whale", "A or C", "C, A, B")]
        [('A', 'C'), ('B',), ('A', 'C'), (), ()]
    """
    if answer in choices:
        return (answer,)
    if not choices or len(answer) > MAX_CHARACTERS:
        return ()
    written = _plain(answer)
    if written in choices:
        return (written,)
    text = _folded(written)
    folded = {label: (_folded(label), _folded(_plain(one))) for label, one in choices.items()}
    if any(text == own for _, own in folded.values()):
        return ()
    if written[:1] + written[-1:] in ("()", "[]") and not re.search(r"[\d()\[\]]", written[1:-1]):
        text = text[1:-1].strip()
    readers = (_read_text, _read_label) if written.islower() else (_read_label, _read_text)
    found = _scan(text, folded, readers[0]) or _scan(text, folded, readers[1]) or _joined_letters(written, folded)
    ordered = tuple(label for label in choices if label in found)
    is_ranking = len(found) == len(choices) and tuple(found) != ordered
    return () if is_ranking or len(ordered) < len(found) else ordered


def join_labels(labels: Iterable[str]) -> str:
    """Write several choices as one answer."""
    return ", ".join(labels)


def with_standard_labels(answer: str, choices: Mapping[str, str]) -> str:
    """Return one spelling for all answers that name the same choices. Return any other answer unchanged."""
    return join_labels(named_choices(answer, choices)) or answer


@lru_cache(maxsize=4096)
def _plain(text: str) -> str:
    """Remove styling and a final period, and write numbers with ASCII digits."""
    if not text.isascii():
        text = unicodedata.normalize("NFKC", _CIRCLED_LABEL.sub(r"(\1) ", text))
        text = re.sub(r"\d", lambda digit: str(int(digit[0])), text)
    return _SPACE.sub(" ", _STYLE.sub("", text)).strip().rstrip(".。")


def _folded(text: str) -> str:
    return text.lower() if text.isascii() else text.lower().translate(_FIRST_LETTERS)


def _scan(text: str, folded: Mapping[str, tuple[str, str]], read: _Reader) -> list[str]:
    """Return the labels of the choices in `text`, or an empty list if it holds anything else."""
    labels: list[str] = []
    position = 0
    while position < len(text):
        ends = {label: end for label, names in folded.items() if (end := read(text, position, *names))}
        if not ends or len(labels) == len(folded):
            return []
        labels.append(max(ends, key=ends.__getitem__))
        position = ends[labels[-1]]
    return labels if read is _read_label or len(labels) > 1 else []


def _read_text(text: str, position: int, label: str, own: str) -> int | None:
    return _after_separator(text, position + len(own)) if own and text.startswith(own, position) else None


def _read_label(text: str, position: int, label: str, own: str) -> int | None:
    start = _skip(_OPENING, text, position)
    if not text.startswith(label, start):
        return None
    end = start + len(label)
    text_start = _skip(_BEFORE_TEXT, text, end)
    gap = text[end:text_start]
    is_number = label.isdigit() and own[:1].isdigit() and ")" not in gap and gap != ". "  # As in "2.5".
    if own and text.startswith(own, text_start) and (gap or not own.isascii()) and not is_number:
        return _after_separator(text, text_start + len(own) + gap.endswith("("))
    closed = _skip(_CLOSING, text, end)
    return _after_separator(text, closed) or _after_separator(text, end)


def _skip(pattern: re.Pattern[str], text: str, position: int) -> int:
    found = pattern.match(text, position)
    return found.end() if found else position


def _after_separator(text: str, position: int) -> int | None:
    found = _SEPARATOR.match(text, position)
    return found.end() if found else None


def _joined_letters(written: str, folded: Mapping[str, tuple[str, str]]) -> list[str]:
    """Return the labels in a text such as "AC". Lowercase letters must ascend, because "bad" is a word."""
    letters = written.strip("()[]")
    by_letter = {letter: label for label, (letter, _) in folded.items()}
    if not letters.isalpha() or not by_letter.keys() >= set(_folded(letters)):
        return []
    labels = [by_letter[letter] for letter in _folded(letters)]
    return labels if letters.isupper() or labels == [label for label in folded if label in labels] else []
