"""Detects text that ends in a loop, in which a model repeats the same token or sentence over and over.

Looping completions resemble each other, so they could outvote real answers and be rewarded.
"""

from __future__ import annotations

import re

MIN_LOOP_CHARACTERS = 100
_MIN_NUMERIC_LOOP_CHARACTERS = 300
"""Repeated digits count as a degenerate loop only if they span at least this many characters.

The limit is higher than for other text, because real answers, such as 10^100 written out, repeat digits too.
"""
_MIN_REPEATS = 16
_MAX_UNIT_CHARACTERS = 200
_MAX_CLOSING_CHARACTERS = 32
"""Repeated text still counts as ending a completion if at most this many characters, such as `</answer>`, follow."""
_PROBE_CHARACTERS = 24
_PROBE_START = _MAX_CLOSING_CHARACTERS + _PROBE_CHARACTERS
_NUMERIC = re.compile(r"[\s,.\[\]]*+[0-9][0-9\s,.\[\]]*+")
_MIN_GRID_ROW_CHARACTERS = 10


def without_loop(text: str) -> str | None:
    """Remove the endless repetition at or near the end of a text. Return None if there is none.

    Identical rows of a grid of numbers do not count as a loop.

    Example:
        >>> without_loop("So:" + "ab" * 100 + "!"), without_loop("So:" + "ab" * 5)
        ('So: !', None)
    """
    text = text.rstrip()
    start = len(text) - _PROBE_START
    if start < MIN_LOOP_CHARACTERS - _PROBE_START:
        return None
    end = start + _PROBE_CHARACTERS
    earlier = text.rfind(text[start:end], start - _MAX_UNIT_CHARACTERS if start > _MAX_UNIT_CHARACTERS else 0, end - 1)
    if earlier < 0:
        return None
    unit = text[earlier:start]
    if _MIN_REPEATS * len(unit) > len(text):
        return None
    cells = unit.replace("&", " ").replace("\\", "\n") if "&" in unit else unit  # A LaTeX matrix is a grid too.
    is_numeric = _NUMERIC.fullmatch(cells) is not None
    if is_numeric and "\n" in cells and len(unit) >= _MIN_GRID_ROW_CHARACTERS:
        return None
    while text.endswith(unit, 0, start):
        start -= len(unit)
    while start and text[start - 1] == text[start - 1 + len(unit)]:
        start -= 1
    while end < len(text) and text[end] == text[end - len(unit)]:
        end += 1
    shortest = max(_MIN_REPEATS * len(unit), _MIN_NUMERIC_LOOP_CHARACTERS if is_numeric else MIN_LOOP_CHARACTERS)
    return f"{text[:start]} {text[end:]}" if end - start >= shortest else None
