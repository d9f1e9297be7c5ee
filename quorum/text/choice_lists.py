"""Finds the list of choices in the text of a question, in any usual numbering."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from string import ascii_uppercase
from typing import NamedTuple

_LETTERS = (
    tuple(ascii_uppercase),
    tuple("АБВГДЕЖЗ"),
    tuple("ΑΒΓΔΕΖΗΘ"),
    tuple("أبجدهو"),
    tuple("ابجدهو"),
    ("الف", "ب", "ج", "د"),
    tuple("אבגדהו"),
    tuple("कखगघङ"),
    tuple("अबसद"),
    tuple("কখগঘঙ"),
    tuple("กขคงจ"),
    tuple("가나다라마"),
    tuple("アイウエオ"),
    tuple("甲乙丙丁戊"),
)
_DIGITS = tuple(map(str, range(1, 100)))
_ROMAN = ("I", "II", "III", "IV", "V", "VI", "VII", "VIII")
_KNOWN = frozenset().union(*_LETTERS, _DIGITS, _ROMAN)

CIRCLED = re.compile("[①-⑳]")
_LABEL = re.compile(
    r"(?:(?<![^\s$*])|(?<![A-Za-z])(?=[(（][A-Z])|(?<=[^\x00-\u036f])(?=[A-ZＡ-Ｚ(（]))(?:\\text[a-z]*\{)?[(\[（]?"
    r"(?P<name>[^\W\d_]|\d{1,2}|[IV]{2,4}|[iv]{2,4}|الف)(?P<mark>[.):\]）．、：])(?P<end>\*{0,2}(?: ?\}|\s))?"
    rf"|(?P<circled>{CIRCLED.pattern})"
)
r"""Matches a possible label, such as "A. ", "(b)", "Б) ", "②" or `\textbf{(C)}`."""
_ADJOINING_TEXT = re.compile(r"(?![A-Za-z]\.)[\w$\\(-]|[^\x00-\x7f]")
"""Matches the start of a choice that follows its label without a space. "A.M." has no label."""
_SENTENCE_END = re.compile(r"[.?:。？]\Z")
_QUESTION_MARK = re.compile("[?？؟]")
_QUANTITY = re.compile(r"\d [^\W\d_]{2}|[^\W\d_]{2}:? [$€£]?\d")
"""Matches a number beside a word, as in "3 apples" or "Rent: $500"."""
_NEXT_SENTENCE = re.compile(r"\S(?:[ \t\r]*+\n|\. )\s*+\S")
_LATEX_SPACE = re.compile(r"\\(?:q?quad| )")


class _Label(NamedTuple):
    name: str
    start: int
    end: int
    starts_line: bool
    is_circled: bool


def listed_choices(question: str) -> dict[str, str]:
    """Return the texts of a question's last list of choices by their labels, or an empty dictionary if it has none.

    Labels are in upper case, and numbers have ASCII digits. Letters and circled numbers are preferred to plain
    numbers, which also count statements and instructions. Numbered sentences are no choices, and neither are numbered
    quantities that precede the question.

    Example:
        >>> listed_choices("Which is a bird? (a) trout (b) wren"), listed_choices("① trout ② wren")
        ({'A': 'trout', 'B': 'wren'}, {'1': 'trout', '2': 'wren'})
    """
    found = [label for match in _LABEL.finditer(question) if (label := _as_label(match))]
    if len(found) < 2:
        return {}
    circled = [label for label in found if label.is_circled]
    others = [label for label in found if not label.is_circled]
    lists = [_best_list(circled, _DIGITS), *(_best_list(others, letters) for letters in _LETTERS)]
    lists = list(filter(None, lists)) or [_best_list(others, _DIGITS), _best_list(others, _ROMAN)]
    labels = max(lists, key=lambda one: (one[-1].starts_line, one[-1].start) if one else (False, -1))
    choices = {}
    for place, label in enumerate(labels):
        end = labels[place + 1].start if place + 1 < len(labels) else None
        line = question[label.end : end].lstrip().partition("\n")[0]
        choices[label.name] = _LATEX_SPACE.sub(" ", line).removesuffix("**").strip("$,;，； \t\r")
    if "1" not in choices or labels[0].is_circled:
        return choices
    are_steps = all(map(_SENTENCE_END.search, choices.values()))
    is_asked_later = _QUESTION_MARK.search(question, labels[-1].end) is not None
    are_given = is_asked_later and any(map(str.isdigit, "".join(choices.values())))
    is_task_later = not _QUESTION_MARK.search(question) and _NEXT_SENTENCE.search(question, labels[-1].end)
    are_quantities = is_task_later and all(map(_QUANTITY.search, choices.values()))
    return {} if are_steps or are_given or are_quantities else choices


def standard_label(label: str) -> str:
    """Return a label in upper case and normal width, or a number with ASCII digits."""
    name = unicodedata.normalize("NFKC", label).upper()
    return str(int(name)) if name.isdecimal() else name


def _as_label(match: re.Match[str]) -> _Label | None:
    """Return the label that `_LABEL` matched, or None if the match is part of a sentence or formula."""
    text, written = match.string, match["name"] or match["circled"]
    name = standard_label(written)
    if name not in _KNOWN:
        return None
    starts_line = _starts_line(text, match.start())
    label = _Label(name, match.start(), match.end(), starts_line, is_circled=bool(match["circled"]))
    if label.is_circled:
        return label
    is_number, following = name.isdigit(), text[match.end() : match.end() + 1]
    if is_number and not starts_line and (match["mark"] not in ")）" or text.endswith(", ", 0, match.start())):
        return None
    if match["end"]:
        return label
    is_decimal = is_number and match["mark"] == "." and following.isdigit()
    is_ratio = match["mark"] == ":" and following.isascii()
    is_variable = written.islower() and not starts_line
    has_text = _ADJOINING_TEXT.match(text, match.end()) is not None
    return label if has_text and not (is_decimal or is_ratio or is_variable) else None


def _starts_line(text: str, position: int) -> bool:
    _, has_break, before = text[max(0, position - 16) : position].rpartition("\n")
    return (bool(has_break) or position <= 16) and not before.strip(" \t*-•")


def _best_list(found: Sequence[_Label], numbering: Sequence[str]) -> list[_Label]:
    """Prefer a list with one choice per line, because its texts may hold initials or mention other choices."""
    own = [label for label in found if label.name in numbering]
    at_line_start = [label for label in own if label.starts_line]
    return max(_last_list(at_line_start, numbering), _last_list(own, numbering), key=len)


def _last_list(found: Iterable[_Label], numbering: Sequence[str]) -> list[_Label]:
    """Return the last run of two or more labels that ascend from the start of `numbering`."""
    labels: list[_Label] = []
    started: list[_Label] = []
    for label in found:
        place = numbering.index(label.name)
        if place == len(started):
            started.append(label)
            labels = started if place else labels
        elif place == 0:
            started = [label]
    return labels
