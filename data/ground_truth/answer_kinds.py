"""Decides how to read ground-truth answers, based on the kind of answer that a task expects.

A short answer may be extracted from a worked solution. JSON records, tool calls, class labels, SQL queries and free
text are kept whole.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from decimal import Decimal
from enum import Enum, auto
from itertools import product
from math import prod
from typing import Any

from quorum.configs.schema import VotingSection
from quorum.registry import built_in_name

from ..sources.conversation import parsed
from ..sources.tools import without_nulls
from .answer_forms import accepted_answers


class AnswerKind(Enum):
    """The kind of answer that a prompt asks for."""

    SHORT = auto()
    """A number, a formula or a few words. The ground truth may be a worked solution that ends with such an answer."""
    RECORD = auto()
    TOOL_CALL = auto()
    LABEL = auto()
    QUERY = auto()
    TEXT = auto()


MAX_ALTERNATIVES = 4096
"""Ground truth that allows more combinations of argument values than this is not used."""
_SHORT_EXTRACTORS = ("auto", "boxed", "boxed_raw", "chain", "choice", "final_answer", "last_number")
_BY_EXTRACTOR = {"json": AnswerKind.RECORD, "tool_call": AnswerKind.TOOL_CALL, "label": AnswerKind.LABEL}


def answer_kind(section: VotingSection, extractor: str | None = None) -> AnswerKind:
    """Return the kind of answer, such as a short answer or an SQL query, that the voting settings expect.

    If given, `extractor` is the name of an answer extractor to assume instead of `voting.extractor`.
    """
    name = built_in_name("extractor", extractor or section.extractor.name)
    if name in _BY_EXTRACTOR:
        return _BY_EXTRACTOR[name]
    if section.runs_queries:
        return AnswerKind.QUERY
    is_free_text = name == "text" and built_in_name("rule", section.rule.name) == "consensus"
    return AnswerKind.TEXT if is_free_text else AnswerKind.SHORT


def reads_only_short_answers(section: VotingSection, extractor: str | None = None) -> bool:
    """Return whether an extractor is meant for short answers. Others, such as `regex`, may return a whole record."""
    return built_in_name("extractor", extractor or section.extractor.name) in _SHORT_EXTRACTORS


def whole_answers(value: Any, kind: AnswerKind, *, has_fixed_fields: bool) -> tuple[str, ...]:
    """Return the correct answers in a row's ground-truth column, without extracting a final answer from them.

    If `kind` is RECORD or TOOL_CALL, a list is one answer. Otherwise, each item of a list is a correct answer.

    Args:
        value: The row's value in the ground-truth column.
        kind: The kind of answer, which must not be SHORT.
        has_fixed_fields: Whether the file format fills absent fields with null, as Parquet does. A record then counts
            as correct both with and without its null fields.
    """
    if kind not in (AnswerKind.RECORD, AnswerKind.TOOL_CALL):
        items = value if isinstance(value, list | tuple) and value else [value]
        return tuple(one for item in items for one in ((item,) if isinstance(item, str) else accepted_answers(item)))
    if isinstance(value, str):
        return (value,) if (record := parsed(value)) is None else (_as_json(record),)
    forms = [value, without_nulls(value)] if has_fixed_fields else [value]
    # Training uses the first form. A null argument of a tool call is almost always an absent one.
    return tuple(dict.fromkeys(map(_as_json, forms[::-1] if kind is AnswerKind.TOOL_CALL else forms)))


def allowed_calls(answer: str) -> tuple[str, ...]:
    """Return every answer that ground truth in BFCL's format allows. Other ground truth is returned as it is.

    BFCL writes a call as `{function: {parameter: [allowed values]}}`. The value "" allows omitting the parameter.

    Example:
        >>> allowed_calls('[{"f": {"x": [1, ""]}}]')
        ('[{"name": "f", "arguments": {"x": 1}}]', '[{"name": "f", "arguments": {}}]')
    """
    record = parsed(answer)
    calls = record if isinstance(record, list) else [record]
    if not all(isinstance(call, dict) and len(call) == 1 and _lists_values(*call.values()) for call in calls):
        return (answer,)
    named = [pair for call in calls for pair in call.items()]
    try:
        each = ([{"name": name, "arguments": one} for one in _allowed_values(given)] for name, given in named)
        return tuple(map(_as_json, _combinations(each)))
    except OverflowError:
        return (answer,)


def _lists_values(value: Any) -> bool:
    return isinstance(value, dict) and all(isinstance(one, list) for one in value.values())


def _allowed_values(value: Any) -> list[Any]:
    """Expand a value in which each field of an object lists its allowed values."""
    if isinstance(value, list):
        return _combinations(map(_allowed_values, value))
    if not _lists_values(value):
        return [value]
    each = ([one for given in listed or [""] for one in _allowed_values(given)] for listed in value.values())
    return [{key: one for key, one in zip(value, chosen, strict=True) if one != ""} for chosen in _combinations(each)]


def _combinations(choices: Iterable[list[Any]]) -> list[Any]:
    listed = list(choices)
    if prod(map(len, listed)) > MAX_ALTERNATIVES:
        raise OverflowError
    return list(map(list, product(*listed)))


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=lambda x: float(x) if isinstance(x, Decimal) else str(x))
