"""Connects the label of a multiple-choice answer, such as "B", with the text of that choice."""

from __future__ import annotations

from collections.abc import Mapping

from quorum.registry import built_in_name
from quorum.text.choice_sets import named_choices, with_standard_labels

from .extract import BoundExtractor
from .extractors.stated_choices import complete_choices
from .grading import GroundTruth

_READ_STATEMENTS = ("auto", "choice", "final_answer", "chain")
"""The extractors that read "the answer is"."""


def read_choices(text: str, answer: str | None, choices: Mapping[str, str], extract: BoundExtractor) -> str | None:
    """Return the `answer` that was extracted from a completion, or the labels of all choices that it names."""
    if built_in_name("extractor", extract.name) in _READ_STATEMENTS:
        answer = complete_choices(text, answer, choices)
    return answer and with_standard_labels(answer, choices)


def label_of(answer: str, choices: Mapping[str, str]) -> str | None:
    """Return the label that an answer gives, alone or before that choice's text. Return None for any other answer.

    A lowercase letter that is the text of a choice is a variable, not a label.

    Example:
        >>> [label_of(answer, {"A": "b", "B": "wren"}) for answer in ("(b)", "B. wren", "A. wren", "b")]
        ['B', 'B', None, None]
    """
    labels = named_choices(answer, choices)
    return labels[0] if len(labels) == 1 else None


def choice_texts(choices: Mapping[str, str]) -> dict[str, str]:
    """Return the choices that an answer can name by their text. A text such as "A" is read as a label.

    If a numbered list has one of its numbers as a text, no number can be told from a label, so no text is returned.
    """
    labels = dict.fromkeys(choices, "")
    texts = {label: text for label, text in choices.items() if text and label_of(text, labels) is None}
    has_ambiguous_number = any(text.isdigit() and text in choices for text in choices.values())
    return {} if has_ambiguous_number else texts


def other_names(reference: str, choices: Mapping[str, str], extract: BoundExtractor) -> list[str]:
    """Return the text of the choice whose label is the ground truth, or the label of the choice whose text it is."""
    texts = choice_texts(choices)
    if labels := named_choices(reference, choices):
        return [texts[labels[0]]] if len(labels) == 1 and labels[0] in texts else []
    truth = GroundTruth(reference, extract)
    matching = [label for label, text in texts.items() if truth.matches(text)]
    return matching if len(matching) == 1 else []
