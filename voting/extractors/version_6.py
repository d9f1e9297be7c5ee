"""Finds the reasoning as stored runs up to version 6 did (see `configs/behavior.py`), so that their rewards stay.

The rules in this module must not change.
"""

from __future__ import annotations

import re
from collections import deque

_THINKING = ("think", "thinking", "thought")
_THOUGHT = "(?:think(?:ing)?|thought|reasoning|seed:think)>"
_OPENED = re.compile(
    rf"<{_THOUGHT}|<\|channel>thought|<\|channel\|>analysis|\[THINK\]|◁think▷"
    r"|<\|begin_of_thought\|>|<\|im_start\|>think"
)
_CLOSED = re.compile(
    rf"</{_THOUGHT}|<channel\|>|<\|channel\|>final<\|message\|>|\[/THINK\]|◁/think▷"
    r"|<\|end_of_thought\|>|<\|im_start\|>answer|\\end\{think[}>]?"
)
_MAY_THINK = ("<", "THINK]", "think▷", "\\end{think")
_REASONING_CHANNEL = re.compile(
    r"<\|channel\|>analysis<\|message\|>.*?(?:<\|end\|>|\Z)|<\|channel>thought.*?(?:<channel\|>|\Z)", re.DOTALL
)


def after_thinking(text: str) -> str:
    """Return the text after the last reasoning block, as all extractors but `auto` and `text` found it.

    Example:
        >>> after_thinking("<think>5?</think>6"), after_thinking("[THINK]5?[/THINK]6")
        ('6', '[THINK]5?[/THINK]6')
    """
    if "<" not in text:
        return text
    for tag in _THINKING:
        closed = text.rfind(f"</{tag}>")
        if text.rfind(f"<{tag}>") > closed:
            return ""
        if closed >= 0:
            text = text[closed + len(tag) + 3 :]
    return text


def split_thinking(text: str) -> tuple[str, str]:
    """Split a completion into (reasoning, reply), as the extractors `auto` and `text` did."""
    if not any(mark in text for mark in _MAY_THINK):
        return "", text
    end = deque(_CLOSED.finditer(text), maxlen=1)
    closed = end[0].end() if end else 0
    if (opened := _OPENED.search(text, closed)) is not None:
        return text[opened.end() :], ""
    return _OPENED.sub("", text[: end[0].start()]) if end else "", text[closed:]


def without_channels(text: str) -> str:
    """Remove the reasoning of gpt-oss and Gemma 4, as the extractor `tool_call` did with `parser: transformers`."""
    return _REASONING_CHANNEL.sub("", text).rpartition("<channel|>")[2]
