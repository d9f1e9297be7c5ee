"""Extractors for explicitly marked answers: XML-style tags, a JSON field or a custom regular expression.

The JSON and regex extractors run in worker processes with a timeout. Malformed JSON can take quadratic time, and a
regular expression can take exponential time.
"""

from __future__ import annotations

import json
import re
from collections import deque
from itertools import chain
from typing import Annotated, Any, Literal

from pydantic import Field, ValidationInfo, field_validator

from quorum.registry import Options

from .boxed import extract_boxed
from .last_number import extract_last_number
from .reply import after_thinking, around_reasoning

_OPEN, _CLOSE = "<answer>", "</answer>"


class TagOptions(Options):
    """Options of the `answer_tags` extractor."""

    tag: Annotated[str, Field(pattern=r"^[A-Za-z_][A-Za-z0-9_.-]*$")] = "answer"
    """The name of the tag that encloses the answer, without angle brackets."""


_ANSWER_TAG = TagOptions()


@around_reasoning
def extract_answer_tags(text: str, options: TagOptions = _ANSWER_TAG) -> str | None:
    """Extract the content of the last closed `<answer>...</answer>`, or of the tag named in the options.

    An unclosed tag is ignored. If tags are nested, the innermost one is used. Tag names are case-sensitive, and
    attributes are not supported.

    Returns:
        The content without surrounding whitespace, or None if no tag is closed or the last one is empty.

    Example:
        >>> extract_answer_tags("<answer>4</answer> no: <answer> 5 </answer> or <answer>6")
        '5'
        >>> extract_answer_tags("<final>7</final>", TagOptions(tag="final"))
        '7'
    """
    return last_tag(after_thinking(text), options)


def last_tag(text: str, options: TagOptions) -> str | None:
    """Return the content of the last closed answer tag, or None. Tags inside a thinking block also count."""
    opening, closing = f"<{options.tag}>", f"</{options.tag}>"
    start = text.rfind(opening, 0, max(0, text.rfind(closing)))
    if start < 0:
        return None
    start += len(opening)
    return text[start : text.find(closing, start)].strip() or None


class ReasoningGymOptions(Options):
    """Options of the `reasoning_gym` extractor."""

    fallback: Literal["abstain", "boxed", "last_number", "text"] = "abstain"
    """The extractor to use if a completion has no closed `<answer>` tag. `abstain` matches reasoning-gym's behavior."""


_ABSTAIN = ReasoningGymOptions()


def extract_reasoning_gym(text: str, options: ReasoningGymOptions = _ABSTAIN) -> str | None:
    """Extract the content of the last `<answer>...</answer>`, as reasoning-gym's `extract_answer` does.

    Each opening tag is paired with the next closing tag. This function differs from reasoning-gym's in two ways: it
    runs in linear time even if many tags are unclosed, and it returns None for an empty answer.

    Returns:
        The content without surrounding whitespace. If no tag is closed, this is the result of `options.fallback`.

    Example:
        >>> extract_reasoning_gym("<answer>4</answer> no: <answer> 5 </answer>")
        '5'
        >>> extract_reasoning_gym("The answer is 5") is None
        True
    """
    answer, has_tag = read_answer_tags(text)
    if has_tag or options.fallback == "abstain":
        return answer
    if options.fallback == "boxed":
        return extract_boxed(text)
    return extract_last_number(text) if options.fallback == "last_number" else text.strip() or None


def read_answer_tags(text: str) -> tuple[str | None, bool]:
    """Return (content of the last `<answer>...</answer>`, whether the text has any such pair of tags).

    Each opening tag is paired with the first closing tag after it. The content is None if it is empty or missing.
    """
    found: str | None = None
    has_tag = False
    position = 0
    while (start := text.find(_OPEN, position)) >= 0:
        start += len(_OPEN)
        end = text.find(_CLOSE, start)
        if end < 0:
            break
        found, has_tag = text[start:end].strip() or None, True
        position = end + len(_CLOSE)
    return found, has_tag


# ---- JSON fields

_OBJECT = re.compile(r'\{\s*+"')
_DECODER = json.JSONDecoder(strict=False)
_MAX_DEPTH = 1000
"""The most levels of a JSON answer. Python 3.11 cannot parse more, and newer versions must give the same answers."""
_MISSING = object()


class JsonFieldOptions(Options):
    """Options of the `json_field` extractor."""

    field: Annotated[str, Field(pattern=r"^[^.]+(\.[^.]+)*$")] = "answer"
    """The name of the field that holds the answer. Use dots for nested objects, as in `result.final`."""


_ANSWER_FIELD = JsonFieldOptions()


@around_reasoning
def extract_json_field(text: str, options: JsonFieldOptions = _ANSWER_FIELD) -> str | None:
    """Extract a field from the last JSON object in the text that contains it. The object may be in a code fence.

    The path in `options.field` starts at an outermost object. Raw line breaks inside strings are accepted.

    Returns:
        A string value without surrounding whitespace, or any other value as compact JSON with sorted keys. The result
            is None if no object has the field, or if its last value is null or an empty string.

    Example:
        >>> extract_json_field('First {"answer": 6}, no: {"steps": [1], "answer": {"y": 2, "x": 1.5}}')
        '{"x":1.5,"y":2}'
        >>> extract_json_field('{"result": {"final": " 7 "}}', JsonFieldOptions(field="result.final"))
        '7'
    """
    return last_field(after_thinking(text), options)


def last_field(text: str, options: JsonFieldOptions) -> str | None:
    """Return the answer field of the last JSON object that has one, even if the object is in a thinking block."""
    path = options.field.split(".")
    found: Any = None
    position = 0
    while start := _OBJECT.search(text, position):
        try:
            value, position = _DECODER.raw_decode(text, start.start())
        except (ValueError, RecursionError):
            position = start.start() + 1
            continue
        leaf = _leaf(value, path)
        found = found if leaf is _MISSING else leaf
    return _as_answer(found)


def _leaf(value: Any, path: list[str]) -> Any:
    for part in path:
        if not isinstance(value, dict) or part not in value:
            return _MISSING
        value = value[part]
    return value


def _is_too_deep(value: Any) -> bool:
    """Return whether a JSON value has more than `_MAX_DEPTH` levels."""
    level = [value]
    for _ in range(_MAX_DEPTH):
        containers = [one.values() if isinstance(one, dict) else one for one in level if isinstance(one, dict | list)]
        level = list(chain.from_iterable(containers))
        if not level:
            return False
    return True


def _as_answer(value: Any) -> str | None:
    if value is None or _is_too_deep(value):
        return None
    if not isinstance(value, str):
        try:
            value = json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
        except RecursionError:
            return None
    # JSON allows an unpaired surrogate escape, but such text cannot be stored as UTF-8.
    return value.encode("utf-8", "replace").decode("utf-8").strip() or None


# ---- Regular expressions


class RegexOptions(Options):
    """Options of the `regex` extractor."""

    pattern: str = r"####\s*(.+)"
    """A Python regular expression. Use inline flags such as `(?s)`. The default matches GSM8K's `#### 72` lines."""
    group: int | str | None = None
    """The number or name of the capture group that holds the answer, where 0 is the whole match. If unset, group 1 is
    used, or the whole match if the pattern has no groups.
    """
    occurrence: Literal["last", "first"] = "last"
    """Whether to use the last or the first match in the completion."""
    ignore_case: bool = False
    """Whether matching ignores letter case."""

    @field_validator("pattern")
    @classmethod
    def _check_pattern(cls, pattern: str) -> str:
        try:
            re.compile(pattern)
        except re.error as error:
            raise ValueError(f"The pattern is not a valid regular expression: {error}. Got {pattern!r}.") from error
        except (RecursionError, OverflowError) as error:
            raise ValueError(
                f"The regular expression is too large to compile ({type(error).__name__}). Simplify the pattern."
            ) from error
        return pattern

    @field_validator("group")
    @classmethod
    def _check_group(cls, group: int | str | None, info: ValidationInfo) -> int | str | None:
        if group is None or "pattern" not in info.data:
            return group
        compiled = re.compile(info.data["pattern"])
        if isinstance(group, str) and group not in compiled.groupindex:
            known = (
                f"Use one of its named groups: {', '.join(compiled.groupindex)}."
                if compiled.groupindex
                else "It has no named groups, so use a group number."
            )
            raise ValueError(f"The pattern has no group called {group!r}. {known}")
        if isinstance(group, int) and not 0 <= group <= compiled.groups:
            raise ValueError(
                f"group must be between 0 (the whole match) and {compiled.groups} for this pattern, got {group}."
            )
        return group


_GSM8K = RegexOptions()


def extract_regex(text: str, options: RegexOptions = _GSM8K) -> str | None:
    r"""Extract a capture group from the last (or first) match of a regular expression.

    Empty matches are skipped, because a pattern such as `[0-9]*` matches the empty string everywhere.

    Returns:
        The group without surrounding whitespace, or None if there is no match or the group is empty or missing.

    Example:
        >>> extract_regex("48 + 24 = 72\n#### 72")
        '72'
        >>> extract_regex("x=1, x=2", RegexOptions(pattern=r"x=(?P<x>\d)", group="x", occurrence="first"))
        '1'
    """
    compiled = re.compile(options.pattern, re.IGNORECASE if options.ignore_case else 0)
    group = options.group if options.group is not None else min(1, compiled.groups)
    matches = (match for match in compiled.finditer(text) if match[0] or match[group])
    match = next(matches, None) if options.occurrence == "first" else next(iter(deque(matches, maxlen=1)), None)
    answer: str | None = match[group] if match else None
    return (answer.strip() or None) if answer is not None else None
