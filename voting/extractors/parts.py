"""Recognizes boxes that are labelled parts of one final answer, and writes those parts as one answer."""

from __future__ import annotations

import re
from collections.abc import Sequence

_SEPARATOR = r";\quad "
"""Separates the parts. A list that a model writes into one box has other separators, so its last item is no answer."""
_MAX_NAME_CHARACTERS = 100
_MARKUP = re.compile(r"\\text\w*|\\[()\[\],; ]|\\q?quad|[$*{}]")
_NUMBER = re.compile(r"(?:^|(?<=[.,;:])|\b(?:[Pp]art|[Ff]or|and))[-# ]{0,8}(?:\((\w{1,3})\)|\b([a-z]{1,3})\))", re.M)
"""Matches the number of a part, such as "(a)", "b)" or "(2)". "1." and "1)" usually number the steps of a solution."""
_NUMBERINGS = (tuple("abcdefgh"), tuple("123456789"), ("i", "ii", "iii", "iv"))
_NAME = re.compile(
    r"(?:[\s,;]*+(?:and|while) |\s*+[,;] *+(?=the |\w+ is)|[ .]*+\n\s*+(?:- |[1-9]\. |(?=.*:\s*\Z)))"
    r"((?:(?!\. )[^\n,;])+?)(?: is| are|:|=)\s*"
)
"""Matches the text between two boxes if it only names the second one, in the same sentence or list."""
_UNIT = re.compile(r"(?: ?(?!(?:and|while|is|was)\b)[^\s,;.]{1,20}+){1,3}(?=[,;]|[ .]*\n| (?:and|while) )")
"""Matches up to three words that end a clause."""
_CORRECTION = re.compile(r"(?i)\b(?:wait|actual(?:ly)?|correct(?:ion|ed)?|but|no|not|or)\b")
_NOT_A_NAME = re.compile(
    r"(?i)\b(?:so|thus|therefore|hence|then|step|total|result|answer|final|revised|updated?|check|method|attempt)\b"
)
"""Matches a word that introduces a conclusion or another attempt instead of a part."""
_WHOLE_ANSWERS = ("answer", "guess", "attempt", "draft")
"""A box whose name ends in one of these words holds a whole answer, which a later box replaces."""


def count_parts(leads: Sequence[str]) -> int:
    r"""Return how many of the last boxes are parts of one answer. `leads` holds the text before each box.

    Example:
        >>> count_parts(["(a) ", "\n(b) "]), count_parts(["It is ", ", so the answer is "])
        (2, 1)
    """
    texts = [_MARKUP.sub("", lead) for lead in leads]
    numbers = list(map(_part_numbers, texts))
    for numbering in _NUMBERINGS:
        for count in range(min(len(numbering), len(texts)), 1, -1):
            is_numbered = all(number in found for number, found in zip(numbering, numbers[-count:], strict=False))
            if is_numbered and numbering[0] not in numbers[-1]:
                return count
    count = 1
    while count < len(texts) and _names_other_part(texts[-count], texts[-count - 1]):
        count += 1
    return count


def _part_numbers(text: str) -> set[str]:
    """Return the numbers of parts in the text before a box, or none if the text begins by correcting an earlier box."""
    found = list(_NUMBER.finditer(text))
    is_correction = found and _CORRECTION.match(text.lstrip(" .\n"))
    return set() if is_correction else {one[1] or one[2] for one in found}


def _names_other_part(between: str, earlier: str) -> bool:
    """Return whether the text `between` two boxes gives the second another name than `earlier` gives the first."""
    if len(between) > _MAX_NAME_CHARACTERS:
        return False
    found = _NAME.fullmatch(between) or _NAME.fullmatch(without_unit(between))
    if found is None or _CORRECTION.search(found[1]) or _NOT_A_NAME.search(found[1]):
        return False
    before_box = earlier.rstrip().lower()
    earlier_name = before_box.removesuffix(" is").removesuffix(" are").rstrip(" :=")
    return earlier_name != before_box and not earlier_name.endswith((found[1].strip().lower(), *_WHOLE_ANSWERS))


def without_unit(between: str) -> str:
    """Remove the first box's unit from the text between two boxes, so that " m and " gives " and "."""
    unit = _UNIT.match(between)
    is_unit = unit and not _CORRECTION.search(unit[0]) and not _NOT_A_NAME.search(unit[0])
    return between[unit.end() :] if unit and is_unit else between


def join_parts(parts: Sequence[str]) -> str:
    """Write the parts of an answer as a tuple, so that every equivalence respects their order."""
    return f"({_SEPARATOR.join(parts)})"


def last_part(answer: str) -> str:
    """Return the last part of an answer that `join_parts` wrote. Return any other answer unchanged.

    Example:
        >>> last_part(join_parts(["5", "7"])), last_part("(5, 7)")
        ('7', '(5, 7)')
    """
    is_joined = _SEPARATOR in answer and answer.startswith("(") and answer.endswith(")")
    return answer[:-1].rpartition(_SEPARATOR)[2] if is_joined else answer
