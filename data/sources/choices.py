"""Reads the choices of a multiple-choice question from a row, and finds out whether a prompt already lists them.

Some layouts reveal the correct choice through its column or position. Their choices are sorted by a hash of the texts,
so the result is the same whichever choice is correct.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from string import ascii_lowercase, ascii_uppercase
from typing import Any, NamedTuple

from .cells import cell_text, decode_cell, find_phrase, squeeze

LIST_COLUMNS = ("choices", "options", "endings", "answer_choices", "answer_options")
"""Columns that hold all choices of a question."""
SCORED_COLUMNS = ("target_scores", "mc1_targets")
"""Columns that hold the choices together with their scores, as in BIG-Bench and TruthfulQA."""
CORRECT_COLUMN = "correct_answer"
WRONG_COLUMNS = (
    "distractors",
    "incorrect_answers",
    *(f"{stem}{number}" for stem in ("distractor", "distractor_", "incorrect_answer_") for number in range(1, 10)),
)
"""Columns that hold the wrong choices beside `CORRECT_COLUMN`, as in SciQ and GPQA."""
_UNSHUFFLED_COLUMN = "multiple_choice_targets"
_STEMS = ("option", "option_", "choice", "choice_")
_LETTER_COLUMNS = tuple(ascii_lowercase[:10])
_SERIES = (
    *(tuple(stem + letter for letter in _LETTER_COLUMNS) for stem in (*_STEMS, "op", "answer", "answer_", "")),
    *(
        tuple(f"{stem}{number}" for number in range(first, 11))
        for stem in (*_STEMS, "sol", "ending", "mc_answer")
        for first in (0, 1)
    ),
)
"""The column names of each layout that has one column per choice."""
CHOICE_COLUMNS = frozenset((*LIST_COLUMNS, *SCORED_COLUMNS, CORRECT_COLUMN, *WRONG_COLUMNS, _UNSHUFFLED_COLUMN)).union(
    *_SERIES
)

LEADING_LABEL = re.compile(r"[(\[\uff08]?([A-Za-z]|[0-9]{1,2}(?![.:][0-9])) ?[.):\]\uff09\uff0e\u3001]\s*")
"""Matches a label at the start of a choice, such as "A)", "(b) " or "1. "."""
_LABEL_BEFORE = re.compile(r"""(?<![a-z0-9])([a-z]|[0-9]{1,2})[*"']* ?[-.):=\]\uff09\uff0e\u3001]+[ *"'$]*\Z""")
_BULLET = re.compile(r"^(?:[-*\u2022] |(?:choice|option): )")
_SEPARATOR = r"""["'`]?(?:,? or | ?[,;/|] ?(?:and )?)["'`]?"""


class Choices(NamedTuple):
    """The choices of one question."""

    texts: tuple[str, ...]
    keys: tuple[str, ...] = ()
    """The data set's own label for each choice, in upper case. Empty if it has none."""
    columns: tuple[str, ...] = ()
    """The columns that the choices come from."""
    is_shuffled: bool = False

    @property
    def letters(self) -> tuple[str, ...]:
        """The labels that Quorum gives the choices. They are numbers if there are more choices than letters."""
        count = len(self.texts)
        return tuple(ascii_uppercase[:count]) if count <= len(ascii_uppercase) else _numbers(1, count)

    def render(self) -> str:
        """Return one line per choice, such as "A. trout"."""
        return "\n".join(f"{letter}. {text}" for letter, text in zip(self.letters, self.texts, strict=True) if text)


def find_choices(cells: Mapping[str, Any]) -> Choices | None:
    """Return a row's choices, or None if it has none. `cells` is keyed by normalized column name."""
    if CHOICE_COLUMNS.isdisjoint(cells):
        return None
    for name in LIST_COLUMNS:
        if name in cells and (found := parse_choices(cells[name])):
            return found._replace(columns=(name,))
    for series in (one for one in _SERIES if one[0] in cells):
        # Only two such columns usually hold operands, or two replies to compare.
        fewest = 3 if series[0] in ("a", "answer_a") else 2
        if all(name in cells for name in series[:fewest]) and (found := _from_list(map(cells.get, series))):
            return found._replace(columns=tuple(name for name in series if name in cells))
    for name in SCORED_COLUMNS:
        if scores := choice_scores(cells.get(name)):
            return _shuffled(scores, (name,))
    if (wrong := [name for name in WRONG_COLUMNS if name in cells]) and cell_text(cells.get(CORRECT_COLUMN)):
        items = [one for name in wrong for one in (_items(cells[name]) if name.endswith("s") else [cells[name]])]
        return _shuffled([cells[CORRECT_COLUMN], *items], (CORRECT_COLUMN, *wrong))
    return _shuffled(_items(cells.get(_UNSHUFFLED_COLUMN)), (_UNSHUFFLED_COLUMN,))


def parse_choices(cell: Any) -> Choices | None:
    """Parse a cell that holds all choices of a question. Return None if it holds something else."""
    value = decode_cell(cell)
    if isinstance(value, str):
        return _from_list(_split(value.strip()))
    if isinstance(value, Mapping):
        if isinstance(value.get("text"), list):
            return _from_list(value["text"], _items(value.get("label")))
        return _from_list(value.values(), list(value)) if _are_labels([str(key).upper() for key in value]) else None
    if not isinstance(value, list | tuple):
        return None
    if not any(isinstance(one, Mapping) for one in value):
        return _from_list(value)
    # An API response also has `choices`, but those are a model's replies.
    if not all(isinstance(one, Mapping) and "finish_reason" not in one for one in value):
        return None
    texts = [one.get("text", one.get("value", one.get("content"))) for one in value]
    return _from_list(texts, [one.get("label", one.get("key")) for one in value])


def choice_scores(cell: Any) -> dict[str, float]:
    """Return the score of each choice in a cell of one of the `SCORED_COLUMNS`."""
    value = decode_cell(cell)
    if not isinstance(value, Mapping):
        return {}
    if isinstance(value.get("choices"), list):
        value = dict(zip(value["choices"], _items(value.get("labels")), strict=False))
    # Parquet gives each row the choices of all other rows too, with null scores.
    return {str(text): score for text, score in value.items() if isinstance(score, int | float)}


def _items(cell: Any) -> Sequence[Any]:
    return value if isinstance(value := decode_cell(cell), list | tuple) else []


def _numbers(first: int, count: int) -> tuple[str, ...]:
    return tuple(map(str, range(first, first + count)))


def _are_labels(labels: Sequence[str]) -> bool:
    """Return whether `labels` are the first letters or numbers, in any order."""
    count = len(labels)
    return sorted(labels) in map(sorted, (ascii_uppercase[:count], _numbers(0, count), _numbers(1, count)))


def _split(text: str) -> list[str]:
    """Split choices that are written as one text, at their letters or else at a separator."""
    starts: list[int] = []
    for found in re.finditer(rf"(?<![^\s,;|]){LEADING_LABEL.pattern}", text):
        if ascii_uppercase.find(found[1].upper()) == len(starts):
            starts.append(found.start())
    if len(starts) > 1 and starts[0] == 0:
        return [text[start:end].rstrip(" \r\n,;|") for start, end in zip(starts, [*starts[1:], None], strict=True)]
    separator = next((one for one in ("\n", "|", ";", ", ") if one in text), None)
    return [one for one in text.split(separator) if one.strip()] if separator and text[0] not in "[{" else []


def _from_list(items: Iterable[Any], labels: Sequence[Any] = ()) -> Choices | None:
    texts = [cell_text(item).strip() for item in items]
    while texts and not texts[-1]:  # An empty choice in the middle keeps its place, because an index counts it.
        texts.pop()
    if len(texts) < 2:
        return None
    keys = tuple(cell_text(label).strip().upper() for label in labels[: len(texts)])
    matches = [found for text in texts if (found := LEADING_LABEL.match(text))]
    written = tuple(found[1].upper() for found in matches)
    if written in (tuple(ascii_uppercase[: len(texts)]), _numbers(1, len(texts))):
        keys, texts = written, [found.string[found.end() :] or found.string for found in matches]
    if sorted(keys) == list(ascii_uppercase[: len(texts)]):
        return Choices(tuple(text for _, text in sorted(zip(keys, texts, strict=True))), tuple(sorted(keys)))
    return Choices(tuple(texts), keys if len(set(keys)) == len(texts) else ())


def _shuffled(items: Iterable[Any], columns: tuple[str, ...]) -> Choices | None:
    texts = sorted({cell_text(item).strip() for item in items} - {""})
    seed = ascii(texts)
    texts.sort(key=lambda text: hashlib.blake2b(f"{seed}{text!a}".encode()).digest())
    return Choices(tuple(texts), columns=columns, is_shuffled=True) if len(texts) > 1 else None


# ---- Choices that a prompt already lists


def labels_in(prompt: str, choices: Choices) -> tuple[str, ...]:
    """Return the label that a prompt gives each choice, or an empty tuple if it does not list them with labels."""
    bare = tuple(text.strip("()") for text in choices.texts)
    if tuple(sorted(bare) if choices.is_shuffled else bare) == choices.letters:  # The choices are only labels.
        return bare
    text, found = squeeze(prompt), dict[int, str]()
    # Longer choices go first, because a shorter one may be the start of a longer one.
    for index, choice in sorted(enumerate(choices.texts), key=lambda pair: -len(pair[1])):
        starts = reversed(find_phrase(text, squeeze(choice).rstrip(".")))  # Worked examples may come first.
        matches = (_LABEL_BEFORE.search(text, max(0, start - 12), start) for start in starts)
        if free := [match[1].upper() for match in matches if match and match[1].upper() not in found.values()]:
            found[index] = choices.letters[index] if choices.letters[index] in free else free[0]
    if not found:
        return ()
    labels = tuple(found.get(index, "") for index in range(len(choices.texts)))
    if _are_labels(labels) or labels == choices.keys:
        return labels
    # The prompt may spell a few of the choices differently.
    num_in_place = sum(label == letter for label, letter in zip(labels, choices.letters, strict=True))
    return choices.letters if 2 * num_in_place > len(labels) and choices.letters[-1] in _all_labels(prompt) else ()


def _all_labels(prompt: str) -> set[str]:
    return {label.upper() for label in re.findall(rf"(?<!\S){LEADING_LABEL.pattern}", prompt)}


def is_listed_in(prompt: str, choices: Choices) -> bool:
    """Return whether a prompt lists the choices without labels, either one per line or as in "red, green or blue"."""
    text, wanted = squeeze(prompt), set(map(squeeze, choices.texts)) - {""}
    if not all(find_phrase(text, one) for one in wanted):
        return False
    if choices.columns[:1] == _LETTER_COLUMNS[:1] and not any(map(str.isalpha, "".join(wanted))):
        return True  # The columns a, b and c hold the numbers from which the question was generated.
    if wanted <= {_BULLET.sub("", squeeze(line)) for line in prompt.splitlines()}:
        return True
    any_choice = f"(?:(?:an? |the )?(?:{'|'.join(map(re.escape, sorted(wanted, key=len, reverse=True)))}))"
    lists = re.findall(rf"(?<!\w){any_choice}(?:{_SEPARATOR}{any_choice})+(?!\w)", text)
    return any(all(find_phrase(listed, one) for one in wanted) for listed in lists)
