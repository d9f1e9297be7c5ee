"""Gives extractors the part of a completion that follows its reasoning."""

from __future__ import annotations

from quorum.utils.reasoning import split_reasoning

from . import version_6


def after_thinking(text: str) -> str:
    """Return the text after the last reasoning block, so that drafts inside the block are not taken as answers.

    The result is the whole text if there is no such block, and "" if the block is never closed.

    Example:
        >>> after_thinking("<think>5? No.</think> It is 6."), after_thinking("It is 6."), after_thinking("<think>5?")
        (' It is 6.', 'It is 6.', '')
    """
    return version_6.after_thinking(text) if version_6.is_active() else split_reasoning(text).reply


def split_thinking(text: str) -> tuple[str, str]:
    """Split a completion into (reasoning, reply). Everything before the reply counts as reasoning."""
    if version_6.is_active():
        return version_6.split_thinking(text)
    parts = split_reasoning(text)
    return parts.preamble + parts.reasoning, parts.reply
