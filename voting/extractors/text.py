"""The `text` extractor, which takes a completion's whole reply as the answer."""

from __future__ import annotations

from quorum.registry import Options

from .reply import after_thinking


def extract_text(text: str, options: Options | None = None) -> str | None:
    r"""Return the text after any reasoning block, without surrounding whitespace. Return None if that text is blank.

    Example:
        >>> extract_text(" Paris\n"), extract_text("<think>Lyon?</think> Paris"), extract_text("<think>Lyon?")
        ('Paris', 'Paris', None)
    """
    return after_thinking(text).strip() or None
