"""Defines which part of a model's output is reasoning, for decoding, extractors, tool parsers and reward functions."""

from __future__ import annotations

import re
from typing import NamedTuple

ANALYSIS_CHANNEL = "<|channel|>analysis<|message|>"
"""The marker that opens the reasoning of gpt-oss."""
MARKERS = {
    "<think>": "</think>",
    "<thinking>": "</thinking>",
    "<thought>": "</thought>",
    "<reasoning>": "</reasoning>",
    "<seed:think>": "</seed:think>",
    "<mm:think>": "</mm:think>",  # MiniMax
    "[THINK]": "[/THINK]",  # Mistral
    "◁think▷": "◁/think▷",  # Kimi
    "\\begin{think}": "\\end{think}",
    "<|channel>thought": "<channel|>",  # Gemma 4
    "<|START_THINKING|>": "<|END_THINKING|>",  # Cohere
    "<|begin_of_thought|>": "<|end_of_thought|>",  # OpenThinker
    "<|im_start|>think": "<|im_start|>answer",  # s1
    ANALYSIS_CHANNEL: "<|channel|>final<|message|>",
}
"""Maps each marker that opens reasoning to the marker that closes it."""
ALL_MARKERS = (*MARKERS, *MARKERS.values())

_OPENING = "|".join(map(re.escape, MARKERS))
_CLOSING = "|".join(map(re.escape, MARKERS.values())) + r"|\\end\{think>?"
_DATA = "|".join(
    (
        r"<tool_call>(?>(?!</?tool_call>).)*+</tool_call>",
        r"<\|tool_call>(?>(?!<\|?tool_call\|?>).)*+<tool_call\|>",
        r"<parameter=(?>(?!</?parameter).)*+</parameter>",
        r'(?:(?<=")[:,]|\[|(?<=\w)=) ?"(?>[^"\\\n]|\\.)*+"(?=\s*+[,)\]}])',
        rf"to=[\w.-]++{re.escape(ANALYSIS_CHANNEL)}",  # A message with a recipient is a call, in any channel.
    )
)
"""The pattern for a complete tool call or a quoted value. A marker inside one is ordinary text."""
_MARKER = re.compile(f"{_OPENING}|{_CLOSING}")
_MARKER_OR_DATA = re.compile(f"(?P<opening>{_OPENING})|(?P<closing>{_CLOSING})|{_DATA}", re.DOTALL)
_END = re.compile(rf"{_CLOSING}|\Z")
_END_OF_ANALYSIS = re.compile(rf"<\|end\|>(?:<\|start\|>assistant)?|{_END.pattern}")


class Parts(NamedTuple):
    """A model's output, divided at the reasoning markers."""

    reasoning: str
    preamble: str
    """The text before and between the reasoning blocks."""
    reply: str
    """The text after the last reasoning block. It is empty if that block is never closed."""


def split_reasoning(text: str, context: str = "") -> Parts:
    """Separate a model's reasoning from the rest of its output, in linear time.

    A chat template can open the reasoning in the prompt. A closing marker therefore needs no opening one.

    Args:
        text: The output of one turn.
        context: The end of the text before the turn, if it is known.

    Example:
        >>> split_reasoning("<think>5? No.</think>6")
        Parts(reasoning='5? No.', preamble='', reply='6')
        >>> split_reasoning("5? No.</think>6").reply, split_reasoning("5?", context="<think>").reply
        ('6', '')
    """
    if context:
        text = trailing_opening(context) + text
    if not _has_marker(text):
        return Parts("", "", text)
    reasoning: list[str] = []
    preamble: list[str] = []
    start = position = 0
    while found := _MARKER_OR_DATA.search(text, position):
        position = found.end()
        if found["closing"]:
            reasoning.append(text[start : found.start()])
            start = position
        elif found["opening"]:
            closing = _END_OF_ANALYSIS if found[0] == ANALYSIS_CHANNEL else _END
            end = next(closing.finditer(text, position))
            preamble.append(text[start : found.start()])
            reasoning.append(text[position : end.start()])
            start = position = end.end()
    return Parts("\n".join(filter(None, reasoning)), "".join(preamble), text[start:])


def trailing_opening(text: str) -> str:
    """Return the opening marker with which a text ends, apart from whitespace, or "" if there is none."""
    return next(filter(text.rstrip().endswith, MARKERS), "")


def _has_marker(text: str) -> bool:
    # Most texts fail the substring tests, which are much faster than the search.
    return ("<" in text or "think" in text or "THINK" in text) and _MARKER.search(text) is not None
