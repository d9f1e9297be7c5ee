"""Reads the choices that a completion states, where an extractor finds none or only the first of several."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import islice, takewhile

from quorum.text.choice_sets import MAX_CHARACTERS, join_labels, named_choices

from .auto import STATED
from .boxed import extract_boxed, last_match
from .reply import after_thinking
from .stated import read_value

_PLURAL = re.compile(
    r"(?im)(?:(?:^[#*_ ]*+|\b(?:the|my|final) )answer|\b(?:correct|right|true) (?:answer|option|choice|statement))s"
    r"[*_ ]*(?:are\b:?|:)|故[选選]|答案"
)
"""Matches "the answers are" or "correct options:". A plain "Options:" only repeats the question's list."""
_BULLET = re.compile(r"\A[\s*_>]*(?:[-•] )?")
_SENTENCE_END = re.compile(r"[.!](?= |\Z)|。|\Z")
_MAX_SENTENCES = 12
_WORD_LABEL = re.compile(r"[.!] +(?=[AI]\b)")
"""Matches the end of a sentence before a label that is also an English word."""


def complete_choices(text: str, answer: str | None, choices: Mapping[str, str]) -> str | None:
    """Return the choices that a completion states, if they include `answer` or it is None. Otherwise return `answer`.

    Example:
        >>> complete_choices("Answer:\\nA. whale\\nC. bat", "A", {"A": "whale", "B": "trout", "C": "bat"})
        'A, C'
    """
    reply = after_thinking(text)
    if "\\boxed" in reply:
        return answer or join_labels(named_choices(extract_boxed(reply) or "", choices)) or None
    if answer and "</answer>" in reply:
        return answer
    markers = filter(None, (last_match(STATED, reply), last_match(_PLURAL, reply)))
    start = max((marker.end() for marker in markers), default=None)
    statement = reply[start or 0 :][:MAX_CHARACTERS].lstrip(" :：*_\n")
    stated = named_choices(reply.strip(), choices) if start is None else _read_statement(statement, choices)
    if not answer:
        return join_labels(stated) or answer
    extracted = set(named_choices(answer, choices))
    is_part = extracted < set(stated) if extracted else answer in statement.partition("\n")[0]
    return join_labels(stated) if len(stated) > 1 and is_part else answer


def _read_statement(statement: str, choices: Mapping[str, str]) -> tuple[str, ...]:
    """Return the choices at the start of a statement, which fill consecutive lines or a part of the first line."""
    lines = [_BULLET.sub("", line).strip() for line in statement.splitlines()]
    if not lines:
        return ()
    if listed := _read_lines(list(filter(None, lines)), choices):
        return listed
    line = _before_new_sentence(lines[0], choices)
    ends = [found.start() for found in _SENTENCE_END.finditer(line)][:_MAX_SENTENCES]
    candidates = [*(line[:end] for end in ends), read_value(line, 0) or ""]
    return max((named_choices(candidate, choices) for candidate in candidates), key=len)


def _before_new_sentence(line: str, choices: Mapping[str, str]) -> str:
    """Cut a line before a sentence that begins with "A" or "I", unless that is the text of the preceding label."""
    for found in islice(_WORD_LABEL.finditer(line), _MAX_SENTENCES):
        labels = named_choices(line[: found.start()], choices)
        if labels and not any(line[found.end() :].lower().startswith(choices[one].lower()) for one in labels):
            return line[: found.start()]
    return line


def _read_lines(lines: list[str], choices: Mapping[str, str]) -> tuple[str, ...]:
    """Return the choices of several lines that hold one each, in ascending order and all with or without their text."""
    named = list(takewhile(lambda labels: len(labels) == 1, (named_choices(line, choices) for line in lines)))
    labels = tuple(label for (label,) in named)
    are_bare = {len(line.strip("*_()[].,:")) == len(label) for line, label in zip(lines, labels, strict=False)}
    is_ascending = labels == tuple(label for label in choices if label in labels)
    return labels if len(labels) > 1 and len(are_bare) == 1 and is_ascending else ()
