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
_MARKER = re.compile(f"(?P<opening>{_OPENING})|{_CLOSING}")
_MARKER_OR_DATA = re.compile(f"(?P<marker>{_OPENING}|{_CLOSING})|{_DATA}", re.DOTALL)
_END = re.compile(_CLOSING)
_END_OF_ANALYSIS = re.compile(rf"<\|end\|>(?:<\|start\|>assistant)?|{_CLOSING}")
_CALL_OPENING = re.compile(r"<(?:\|?tool_call>|parameter=)")


def _starting_with(character: str) -> re.Pattern[str]:
    """Compile a pattern for the markers with this first character. A common first character makes a search fast."""
    markers = (*ALL_MARKERS, "<|end|>", "\\end{think")
    rests = [re.escape(marker[1:]) for marker in markers if marker[0] == character]
    return re.compile(f"{re.escape(character)}(?:{'|'.join(rests)})")


_SEARCHES = {
    "<": _starting_with("<"),
    "THINK]": _starting_with("["),
    "◁": _starting_with("◁"),
    "{think": _starting_with("\\"),
}
"""Maps a substring to the pattern for the markers that contain it."""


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
    if not (places := _marker_places(text)):
        return Parts("", "", text)
    reasoning: list[str] = []
    preamble: list[str] = []
    start = position = 0
    closing: re.Pattern[str] | None = None  # It is set inside a block.
    for place in places:
        if place < position or not (found := (closing or _MARKER).match(text, place)):
            continue
        if closing is None and (position := _after_data(text, position, place)) > place:
            continue
        if closing is None and found["opening"]:
            preamble.append(text[start:place])
            closing = _END_OF_ANALYSIS if found[0] == ANALYSIS_CHANNEL else _END
        else:
            reasoning.append(text[start:place])
            closing = None
        start = position = found.end()
    if closing is not None:
        reasoning.append(text[start:])
        start = len(text)
    return Parts("\n".join(filter(None, reasoning)), "".join(preamble), text[start:])


def trailing_opening(text: str) -> str:
    """Return the opening marker with which a text ends, apart from whitespace, or "" if there is none."""
    return next(filter(text.rstrip().endswith, MARKERS), "")


def _marker_places(text: str) -> list[int]:
    """Return the positions at which a marker may start, in order."""
    if "<" not in text and "think" not in text and "THINK" not in text:
        return []
    patterns = [pattern for sign, pattern in _SEARCHES.items() if sign[0] in text and sign in text]
    return sorted(found.start() for pattern in patterns for found in pattern.finditer(text))


def _after_data(text: str, position: int, place: int) -> int:
    """Return the end of the call or quoted value that contains the marker at `place`, or else `place`.

    The text before `position` has been read. The search for data is slow, so it starts as late as possible.
    """
    if not _may_open_call(text, position, place):
        line_start = text.rfind("\n", position, place) + 1
        if line_start and not text.endswith("\\\n", 0, line_start):  # A quoted value can contain an escaped newline.
            position = line_start
        if text.find('"', position, place) < 0 and not text.startswith(ANALYSIS_CHANNEL, place):
            return place
    found = next(one for one in _MARKER_OR_DATA.finditer(text, position) if one.end() > place)
    return place if found["marker"] else found.end()


def _may_open_call(text: str, start: int, end: int) -> bool:
    first = text.find("<", start, end)
    return first >= 0 and _CALL_OPENING.search(text, first, end) is not None
