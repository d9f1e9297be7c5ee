"""Finds the lettered list of choices in the text of a question."""

from __future__ import annotations

import re
from string import ascii_uppercase

_LABEL = re.compile(r"(?<![^\s$])(?:\\text[a-z]*\{)?\(?([A-Za-z])[.):](?: ?\}|\s)")
r"""Matches a label such as "A. ", "(b) " or `\textbf{(C)}`."""
_LATEX_SPACE = re.compile(r"\\(?:q?quad| )")


def listed_choices(question: str) -> dict[str, str]:
    """Return the texts of a question's last lettered list by their letters, or an empty dictionary if it has none.

    Example:
        >>> listed_choices("Which is a bird? (a) trout (b) wren")
        {'A': 'trout', 'B': 'wren'}
    """
    labels: list[re.Match[str]] = []
    started: list[re.Match[str]] = []
    for label in _LABEL.finditer(question):
        place = ascii_uppercase.index(label[1].upper())
        if place == len(started):
            started.append(label)
            labels = started if place else labels
        elif place == 0:
            started = [label]
    choices = {}
    for place, label in enumerate(labels):
        end = labels[place + 1].start() if place + 1 < len(labels) else None
        line = question[label.end() : end].lstrip().partition("\n")[0]
        choices[label[1].upper()] = _LATEX_SPACE.sub(" ", line).strip("$,; \t\r")
    return choices
