"""Connects the label of a multiple-choice answer, such as "B", with the text of that choice."""

from __future__ import annotations

from collections.abc import Mapping

from .answers.plain_text import text_form, unstyled
from .extract import BoundExtractor
from .grading import GroundTruth


def as_label(answer: str) -> str:
    """Return an answer as the labels of choices are written.

    Example:
        >>> as_label("(b)"), as_label("b")
        ('B', 'B')
    """
    return unstyled(answer).upper()


def label_of(answer: str, choices: Mapping[str, str]) -> str | None:
    """Return the label that an answer gives, alone or before that choice's text. Return None for any other answer.

    A lowercase letter that is the text of a choice is a variable, not a label.

    Example:
        >>> [label_of(answer, {"A": "b", "B": "wren"}) for answer in ("(b)", "B. wren", "A. wren", "b")]
        ['B', 'B', None, None]
    """
    text = unstyled(answer)
    if text.islower() and text in map(unstyled, choices.values()):
        return None
    first, _, rest = text.partition(" ")
    label = as_label(first)
    if label not in choices:
        return None
    is_quoted = first.endswith(tuple(".):")) and text_form(rest) == text_form(choices[label])
    return label if is_quoted or not rest else None


def choice_texts(choices: Mapping[str, str]) -> dict[str, str]:
    """Return the choices that an answer can name by their text. A text such as "A" is read as a label."""
    return {label: text for label, text in choices.items() if text and as_label(text) not in choices}


def other_names(reference: str, choices: Mapping[str, str], extract: BoundExtractor) -> list[str]:
    """Return the text of the choice whose label is the ground truth, or the label of the choice whose text it is."""
    texts = choice_texts(choices)
    if label := label_of(reference, choices):
        return [label, texts[label]] if label in texts else [label]
    truth = GroundTruth(reference, extract)
    labels = [label for label, text in texts.items() if truth.matches(text)]
    return labels if len(labels) == 1 else []
