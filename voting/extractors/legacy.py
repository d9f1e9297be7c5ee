"""The answer extractors of the first release, registered under names that end in `_1`.

Runs that were started with that release use these extractors, and so does the `ttrl_compat` preset. Their results must
therefore never change, even where they are wrong. They share helper functions with the current extractors. Before you
change a shared helper, copy its old version into this module.
"""

from __future__ import annotations

import re

from quorum.registry import Options

from .boxed import BRACE_OR_ESCAPE, closing_brace, last_match
from .boxed import NUMBER as NUMBER_IN_BOX
from .last_number import NUMBER, format_signed
from .marked import JsonFieldOptions, ReasoningGymOptions, TagOptions, last_field, last_tag, read_answer_tags
from .stated import (
    EMPHASIS,
    HEADING,
    SPACE,
    ChoiceOptions,
    choice_patterns,
    drop_unmatched_bracket,
    sentence_at,
    strip_wrappers,
)


def after_thinking(text: str) -> str:
    """Return the text after the last `</think>`, or the whole text if there is none, even if thinking is unfinished.

    Example:
        >>> after_thinking("<think>3?</think>7"), after_thinking("<think>3?")
        ('7', '<think>3?')
    """
    return text.rpartition("</think>")[2]


_BRACED = "\\boxed{"
_BOX = re.compile(rf"\\(?:boxed|fbox)(?:\s*+\{{|[ \t]*+({NUMBER_IN_BOX}))")


def extract_boxed(text: str, options: Options | None = None) -> str | None:
    r"""Extract the content of the last `\boxed{}` or `\fbox{}`. Return None if it is empty or never closed."""
    text = after_thinking(text)
    start = text.rfind(_BRACED) + len(_BRACED)
    if start < len(_BRACED) or text.rfind("box", start) >= 0:
        box = _last_box(text)
        if box is None:
            return None
        if box[1] is not None:
            return box[1]
        start = box.end()
    end = text.find("}", start)
    content = text[start:end]
    if end >= 0 and ("{" in content or "\\" in content):
        end = closing_brace(BRACE_OR_ESCAPE, text, start)
        content = text[start:end]
    return content.strip() or None if end >= 0 else None


def _last_box(text: str) -> re.Match[str] | None:
    r"""Find the last `\boxed` or `\fbox` that is followed by a brace or a number."""
    at = len(text)
    while (at := text.rfind("box", 0, at)) > 0:
        start = at - 2 if text[at - 1] == "f" else at - 1
        if start >= 0 and text[start] == "\\" and (box := _BOX.match(text, start)):
            return box
    return None


_STATES = r"[\s*_]++(?i:is)\b(?:[ \t*_]*+[:\uff1a])?|[ \t*_]*+[:\uff1a]"
_ABCD = ChoiceOptions()


def extract_choice(text: str, options: ChoiceOptions = _ABCD) -> str | None:
    """Extract a multiple-choice letter from a box, after "answer is", or from the last line."""
    text = after_thinking(text)
    patterns = choice_patterns(options.letters, _STATES)
    boxed = extract_boxed(text)
    found = patterns.boxed.match(boxed) if boxed else None
    found = found or last_match(patterns.stated, text)
    if found is None:
        last_line = text[text.rstrip().rfind("\n") + 1 :].strip()
        found = patterns.bold.search(last_line) or patterns.alone.match(last_line) or patterns.correct.search(last_line)
    return found[1].upper() if found else None


def extract_last_number(text: str, options: Options | None = None) -> str | None:
    """Extract the last number in the text, with its sign and without thousands separators."""
    text = after_thinking(text)
    last = last_match(NUMBER, text)
    return format_signed(text, last.start(), last[0]) if last else None


_ANSWER_IS = rf"(?<![A-Za-z0-9].)(?i:nswer)(?:{_STATES})"
_MARKER = re.compile(rf"a{_ANSWER_IS}|A{_ANSWER_IS}|\n{HEADING}")
"""Matches a phrase that introduces the answer, such as "answer is" or "Answer:".

The pattern lists "a" and "A" separately, because a case-insensitive search is much slower.
"""
_SKIPPED = re.compile(r"(?>[\s}]|[*_]++(?=\s))*+")
_END_OF_SENTENCE = re.compile(r"""\n|</|<\||[.!?](?=[*_"'\u201d]*+(?:\s|\Z|<))|\u3002""")
_LOOSE = SPACE + "*_"
_FINAL = _LOOSE + ".,;:"


def extract_final_answer(text: str, options: Options | None = None) -> str | None:
    """Extract the rest of the sentence or line after the last "final answer is", "answer is" or "answer:"."""
    text = "\n" + after_thinking(text)
    marker = last_match(_MARKER, text)
    skipped = _SKIPPED.match(text, marker.end()) if marker else None
    if skipped is None:
        return None
    emphasis = EMPHASIS.match(text, skipped.end())
    if emphasis is None:
        answer = sentence_at(text, skipped.end(), _END_OF_SENTENCE)
    else:
        answer = sentence_at(text, emphasis.end(), _END_OF_SENTENCE).replace(emphasis[0], "", 1)
    if "\\boxed" in answer or "\\fbox" in answer:
        return extract_boxed(answer)
    return strip_wrappers(drop_unmatched_bracket(answer.rstrip(_FINAL)), _LOOSE, _FINAL) or None


_ANSWER_TAG, _ANSWER_FIELD, _ABSTAIN = TagOptions(), JsonFieldOptions(), ReasoningGymOptions()


def extract_answer_tags(text: str, options: TagOptions = _ANSWER_TAG) -> str | None:
    """Extract the content of the last closed answer tag after the thinking block."""
    return last_tag(after_thinking(text), options)


def extract_json_field(text: str, options: JsonFieldOptions = _ANSWER_FIELD) -> str | None:
    """Extract a field from the last JSON object that contains it."""
    return last_field(after_thinking(text), options)


def extract_reasoning_gym(text: str, options: ReasoningGymOptions = _ABSTAIN) -> str | None:
    """Extract the content of the last `<answer>...</answer>`, or use `options.fallback` if no tag is closed."""
    answer, has_tag = read_answer_tags(text)
    if has_tag or options.fallback == "abstain":
        return answer
    if options.fallback == "boxed":
        return extract_boxed(text)
    return extract_last_number(text) if options.fallback == "last_number" else text.strip() or None
