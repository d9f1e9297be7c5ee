r"""Decides how much of a stop string stays in the text of a completion.

Most stop strings begin something that is not part of the answer, such as "\nQuestion: 2". They must be removed, or the
vote could read an answer from them. Other stop strings end the answer, such as "</answer>". They must stay, because the
answer is incomplete without them. The tokens of a completion always include the stop string.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from quorum.types import SamplingSettings

# Matches a closing mark (a closing tag, a code fence or a closing bracket), or else one character of a word.
_MARK_OR_WORD = re.compile(r"(?P<mark></[\w.:-]+>|\[/[\w.:-]+\]|```|[}\]])|\w")
# A closing mark that overlaps a stop string may begin up to this many characters before it.
_LONGEST_MARK = 64
_OPENING_BRACKETS = {"}": "{", "]": "["}
_FENCE = "```"


def first_stop(text: str, stop: Sequence[str]) -> tuple[int, int] | None:
    """Find the first stop string in `text`, and return its (start, end) offsets, or None if there is none.

    If several strings from `stop` occur, the one that ends earliest counts.

    Example:
        >>> first_stop("1, 2. 3", [". ", ","])
        (1, 2)
    """
    found = [(start, start + len(one)) for one in stop if (start := text.find(one)) >= 0]
    return min(found, key=lambda span: span[1], default=None)


def text_until_stop(text: str, start: int, end: int, sampling: SamplingSettings) -> str:
    r"""Cut a completion's text at the stop string `text[start:end]`.

    If the stop string begins with the end of the answer, such as a closing tag, that part is kept.

    `text` may continue after `end`, because a stop string can end in the middle of a token.

    Example:
        >>> sampling = SamplingSettings(num_completions=1, temperature=1.0, top_p=1.0, max_completion_tokens=9)
        >>> text_until_stop("<a>7</a>\nQ: 1", 4, 13, sampling), text_until_stop("7\nQ: 1", 1, 6, sampling)
        ('<a>7</a>', '7')
    """
    kept = [start, *(_end_of_overlap(text, start, end, ending) for ending in sampling.answer_endings)]
    if sampling.keeps_closing_marks:
        kept.append(_end_of_closing_marks(text, start, end))
    return text[: max(kept)]


def _end_of_overlap(text: str, start: int, end: int, ending: str) -> int:
    """Return where to cut `text` so as to keep an answer's `ending`, such as "</answer>".

    `text[start:end]` is the stop string. If `ending` does not overlap it, the result is `start`.
    """
    found = re.compile(re.escape(ending), re.IGNORECASE).search(text, max(0, start - len(ending) + 1))
    return found.end() if found and found.start() < end else start


def _end_of_closing_marks(text: str, start: int, end: int) -> int:
    """Return where to cut `text` to keep the closing tags, brackets or code fences that begin a stop string.

    `text[start:end]` is the stop string. Whitespace and punctuation between them are skipped, and each must close
    something that the text opened. If there are none, the result is `start`.
    """
    kept = start
    for found in _MARK_OR_WORD.finditer(text, max(0, start - _LONGEST_MARK)):
        if found.end() <= start:
            continue
        if found.start() >= end or not found["mark"] or not _is_open(found["mark"], text[: found.start()]):
            break
        kept = found.end()
    return kept


def _is_open(mark: str, before: str) -> bool:
    """Return whether `mark`, such as "</a>" or "}", closes a tag, bracket or code fence left open in `before`."""
    if mark == _FENCE:
        return before.count(_FENCE) % 2 == 1
    if mark in _OPENING_BRACKETS:
        return before.count(_OPENING_BRACKETS[mark]) > before.count(mark)
    opening = mark.replace("/", "", 1)
    return max(before.rfind(opening), before.rfind(f"{opening[:-1]} ")) > before.rfind(mark)  # It may have attributes.
