"""Tells short answers from records, classes, queries and free text, whose ground truth must be kept whole."""

from __future__ import annotations

import json
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum, auto
from typing import Any

from quorum.configs.schema import VotingSection

from .answer_forms import accepted_answers
from .conversation import parsed


class AnswerKind(Enum):
    """The kind of answer that a prompt asks for."""

    SHORT = auto()
    """A number, a formula or a few words. The ground truth may be a worked solution that ends with such an answer."""
    RECORD = auto()
    TOOL_CALL = auto()
    LABEL = auto()
    QUERY = auto()
    TEXT = auto()


_BY_EXTRACTOR = {"json": AnswerKind.RECORD, "tool_call": AnswerKind.TOOL_CALL, "label": AnswerKind.LABEL}


def answer_kind(section: VotingSection, extractor: str | None = None) -> AnswerKind:
    """Return the kind of answer that the voting settings expect. `extractor` is a data source's own extractor name."""
    name = extractor or section.extractor.name
    if name in _BY_EXTRACTOR:
        return _BY_EXTRACTOR[name]
    if section.equivalence.name == "sql":
        return AnswerKind.QUERY
    return AnswerKind.TEXT if (name, section.rule.name) == ("text", "consensus") else AnswerKind.SHORT


def whole_answers(value: Any, kind: AnswerKind, *, has_fixed_fields: bool) -> tuple[str, ...]:
    """Return the accepted answers in a ground-truth cell, without reducing any of them to a final number or a field.

    For records and tool calls, a list is one answer. For the other kinds, each item of a list is accepted.

    Args:
        value: The content of the cell.
        kind: The kind of answer, which must not be SHORT.
        has_fixed_fields: Whether the file gives all rows the same fields and fills absent ones with null, as Parquet
            does. A nested record is then accepted both with and without its null fields.
    """
    if kind not in (AnswerKind.RECORD, AnswerKind.TOOL_CALL):
        items = value if isinstance(value, list | tuple) and value else [value]
        return tuple(one for item in items for one in ((item,) if isinstance(item, str) else accepted_answers(item)))
    if isinstance(value, str):
        return (value,) if (record := parsed(value)) is None else (_as_json(record),)
    forms = [value, _without_null_fields(value)] if has_fixed_fields else [value]
    # Training uses the first form. A null argument of a tool call is almost always an absent one.
    return tuple(dict.fromkeys(map(_as_json, forms[::-1] if kind is AnswerKind.TOOL_CALL else forms)))


def _without_null_fields(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _without_null_fields(inner) for key, inner in value.items() if inner is not None}
    return [_without_null_fields(item) for item in value] if isinstance(value, list) else value


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=lambda x: float(x) if isinstance(x, Decimal) else str(x))
