"""Finds the lettered list of choices in the text of a question."""

from __future__ import annotations

import re
from collections.abc import Iterable
from string import ascii_uppercase

_LABEL = re.compile(r"(?<![^\s$])(?:\\text[a-z]*\{)?\(?([A-Za-z])[.):](?: ?\}|\s)")
r"""Matches a label such as "A. ", "(b) " or `\textbf{(C)}`."""
_LATEX_SPACE = re.compile(r"\\(?:q?quad| )")


def listed_choices(question: str) -> dict[str, str]:
    """Return the texts of a question's last lettered list by their letters, or an empty dictionary if it has none.

    A list with one choice per line is preferred, because its texts may hold initials or mention other choices.

    Example:
        >>> listed_choices("Which is a bird? (a) trout (b) wren")
        {'A': 'trout', 'B': 'wren'}
    """
    found = list(_LABEL.finditer(question))
    at_line_start = [label for label in found if _starts_line(question, label.start())]
    labels = max(_last_list(at_line_start), _last_list(found), key=len)
    choices = {}
    for place, label in enumerate(labels):
        end = labels[place + 1].start() if place + 1 < len(labels) else None
        line = question[label.end() : end].lstrip().partition("\n")[0]
        choices[label[1].upper()] = _LATEX_SPACE.sub(" ", line).strip("$,; \t\r")
    return choices


def _starts_line(text: str, position: int) -> bool:
    line_start = text.rfind("\n", 0, position) + 1
    return not text[line_start:position].strip()


def _last_list(found: Iterable[re.Match[str]]) -> list[re.Match[str]]:
    """Return the last run of two or more labels whose letters ascend from A."""
    labels: list[re.Match[str]] = []
    started: list[re.Match[str]] = []
    for label in found:
        place = ascii_uppercase.index(label[1].upper())
        if place == len(started):
            started.append(label)
            labels = started if place else labels
        elif place == 0:
            started = [label]
    return labels
