"""Tells a list of aliases from a list that is one answer: several of a question's choices, or a program's value."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from quorum.text.choice_sets import join_labels, named_choices
from quorum.text.literals import read_literal
from quorum.types import Declarations

_MAX_LABEL_CHARACTERS = 4
"""The length of a label such as "(iv)"."""


def join_listed_choices(
    answers: Mapping[str, tuple[str, ...]], declared: Callable[[str], Declarations]
) -> dict[str, tuple[str, ...]]:
    """Return one answer for each prompt whose ground truth lists several labels of the choices in its text."""
    joined: dict[str, tuple[str, ...]] = {}
    for prompt_id, accepted in answers.items():
        items = [one for one in accepted if not one.startswith("[")] if len(accepted) > 1 else []
        if len(items) > 1 and all(len(item) <= _MAX_LABEL_CHARACTERS for item in items):
            choices = declared(prompt_id).choices
            named = [named_choices(item, choices) for item in items]
            labels = [label for label in choices if (label,) in named]
            if all(named) and len(labels) > 1:
                joined[prompt_id] = (join_labels(labels),)
    return joined


def holds_values(cells: Iterable[str]) -> bool:
    """Return whether the literals of a column are values that code returns, instead of aliases and records.

    A table writes aliases as a list of texts, and a record as a dictionary with text keys. Prose has double quotes, and
    mathematics has containers of numbers. Any other literal shows that the column holds values.

    Example:
        >>> holds_values(["['a', 'b']", "'c'"]), holds_values(["['a', 'b']", "[]", "(1, 2)"])
        (True, False)
    """
    literals = filter(None, (read_literal(cell) for cell in cells if not cell.startswith('"')))
    return not all(literal.may_be_mathematics or _may_be_aliases(literal.value) for literal in literals)


def with_literal(accepted: tuple[str, ...], cell: str, *, is_value: bool) -> tuple[str, ...]:
    """Return the answers of a cell that holds a literal. A list that Python printed is also right as a whole."""
    if is_value:
        return (cell,)
    return (*accepted, cell) if cell.startswith("['") and cell not in accepted else accepted


def _may_be_aliases(value: Any) -> bool:
    return isinstance(value, list | dict) and all(isinstance(one, str) for one in value)
