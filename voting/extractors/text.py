"""The `text` extractor, which takes a whole completion, or its reply after the reasoning, as the answer."""

from __future__ import annotations

from collections.abc import Sequence

from quorum.registry import Options

from .reply import split_thinking


class TextOptions(Options):
    """Options of the `text` extractor."""

    skip_reasoning: bool = False
    """Whether to read only the text after a reasoning block, such as `<think>...</think>`. A completion whose block
    is never closed then casts no vote.
    """


def extract_text(text: str, options: Options | None = None) -> str | None:
    r"""Return the text without surrounding whitespace, or None if the text is blank.

    Example:
        >>> extract_text(" Paris\n"), extract_text("<think>Lyon?</think> Paris", TextOptions(skip_reasoning=True))
        ('Paris', 'Paris')
    """
    skips_reasoning = isinstance(options, TextOptions) and options.skip_reasoning
    return (split_thinking(text)[1] if skips_reasoning else text).strip() or None


def text_advice(texts: Sequence[str], options: TextOptions) -> str | None:
    """Return a warning if reasoning is compared as part of the answers, unless the user has asked for that."""
    if "skip_reasoning" in options.model_fields_set or all(split_thinking(text)[1] == text for text in texts):
        return None
    return (
        "The completions contain reasoning blocks, which the extractor text compares as part of the answer. A wrong "
        "answer with typical reasoning can then earn more than a right one. To compare only the text after the block, "
        "set voting.extractor.options.skip_reasoning=true."
    )
