"""Gives extractors the part of a completion that holds its answer, which normally follows the reasoning."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any, TypeVar, cast

from quorum.text.reasoning import Parts, split_reasoning

_Extractor = TypeVar("_Extractor", bound=Callable[..., str | None])
_TAG = "reasoning>"
_PART: ContextVar[str] = ContextVar("part_to_read")
"""The field of `Parts` that the running extractor, and each one that it calls, takes for the reply."""
_OTHER_ANSWER = re.compile(r"(?i)[0-9\[{]|\b(?:answer is|no|not|cannot|sorry|give up)\b|n['’]t\b")
"""Matches a sign that a text answers in another format, or declines to answer."""


def around_reasoning(extract: _Extractor) -> _Extractor:
    """Make an extractor that finds no answer after a `<reasoning>` block look before the block, and then inside it.

    Prompts ask for this tag to get an explanation, in any position. All other markers enclose a model's drafts.
    """

    def read(part: str, text: str, *args: Any, **kwargs: Any) -> str | None:
        token = _PART.set(part)
        try:
            return extract(text, *args, **kwargs)
        finally:
            _PART.reset(token)

    @wraps(extract)
    def read_parts(text: str, *args: Any, **kwargs: Any) -> str | None:
        if ">" not in text or _PART.get("") or (parts := split_explanation(text)) is None:
            return extract(text, *args, **kwargs)
        for part in ("reply", "preamble"):
            if (answer := read(part, text, *args, **kwargs)) is not None:
                return answer
        if f"</{_TAG}" not in text or (answer := read("reasoning", text, *args, **kwargs)) is None:
            return None
        outside = f"{parts.preamble} {parts.reply}"
        is_repeated = answer in re.findall(r"-?\w+(?:[.,/]\w+)*", outside)
        return answer if is_repeated or not _OTHER_ANSWER.search(outside) else None

    return cast(_Extractor, read_parts)


def split_explanation(text: str) -> Parts | None:
    """Divide the text after all other reasoning at its `<reasoning>` blocks. Return None if it has no such block."""
    first_closing = text.find(">")
    if first_closing < 0 or text.find(_TAG, max(0, first_closing - len(_TAG))) < 0:
        return None
    size = len(split_reasoning(text.replace(_TAG, _TAG.upper())).reply)
    parts = split_reasoning(text[len(text) - size :])
    return parts if len(parts.reply) < size else None


def current_parts(text: str) -> Parts:
    """Divide a completion at its reasoning markers. The reply is the part that `around_reasoning` has selected."""
    if (part := _PART.get("reply")) != "reply" and (parts := split_explanation(text)):
        return Parts("", "", getattr(parts, part))
    return split_reasoning(text)


def after_thinking(text: str) -> str:
    """Return the text after the last reasoning block, so that drafts inside the block are not taken as answers.

    The result is the whole text if there is no such block, and "" if the block is never closed.

    Example:
        >>> after_thinking("<think>5? No.</think> It is 6."), after_thinking("It is 6."), after_thinking("<think>5?")
        (' It is 6.', 'It is 6.', '')
    """
    return current_parts(text).reply


def split_thinking(text: str) -> tuple[str, str]:
    """Split a completion into (reasoning, reply). Everything before the reply counts as reasoning."""
    parts = current_parts(text)
    return parts.preamble + parts.reasoning, parts.reply
