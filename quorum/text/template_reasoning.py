"""Finds out how a model separates its reasoning from its answer, if it uses none of the known markers.

The model's response schema gives the markers if it has one. Otherwise they come from a test chat in its chat template.
"""

from __future__ import annotations

import os.path
import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from .reasoning import MARKERS, split_reasoning

_ASKED, _REASONED, _ANSWERED = "quorumasks", "quorumreasons", "quorumanswers"
REASONING_FIELDS = ("reasoning_content", "reasoning", "thinking", "thought")
"""The fields of an assistant's turn from which templates read its reasoning."""
_OPEN, _CLOSE = "<think>", "</think>"

_Pattern = Any
"""A compiled pattern of the package `re` or `regex`. Response schemas use the latter."""


class InseparableReasoningError(ValueError):
    """A chat template shows reasoning, but a completion cannot be divided into reasoning and answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReasoningFormat:
    """The markers around a model's reasoning and answer. A marker that the model does not write is None."""

    opening: _Pattern
    closing: _Pattern
    """The end of the reasoning. It may end the answer too."""
    closes_answer: bool
    transition: _Pattern = None
    """All text between the reasoning and the answer."""
    answer_opening: _Pattern
    answer_closing: _Pattern = None
    trailer: _Pattern
    """The tags after the answer that hold words, such as `<|close|>reply`. The words would otherwise join it."""

    def begins_answer(self, prompt: str) -> bool:
        """Return whether a prompt ends where the answer begins, so that the model does not reason."""
        found = (one for marker in (self.transition, self.answer_opening) if marker for one in marker.finditer(prompt))
        return any(not prompt[one.end() :].strip() for one in found)

    def with_tags(self, text: str) -> str:
        """Rewrite a completion, decoded with all special tokens, so that `<think>` tags enclose its reasoning."""
        if self.answer_opening and (header := self.answer_opening.match(text.lstrip())):
            text = text.lstrip()[header.end() :]
        tags = ((self.transition, _CLOSE), (self.trailer, ""), (self.opening, _OPEN), (self.answer_opening, _CLOSE))
        for marker, tag in tags:
            text = marker.sub(tag, text) if marker else text
        earlier, opened, last = text.rpartition(_OPEN)
        if _CLOSE not in last and (opened or not self.closes_answer):  # A tool call may follow instead of an answer.
            text = earlier + opened + self.closing.sub(_CLOSE, last, count=1)
        return str(self.answer_closing.sub("", text)) if self.answer_closing else text


@dataclass(frozen=True, slots=True)
class _Turn:
    """The text that a template puts around the reasoning and the answer of a test chat."""

    before: str
    between: str
    after: str


@lru_cache(maxsize=8)
def reasoning_format(tokenizer: Any, template: str | None = None) -> ReasoningFormat | None:
    """Return the markers of `template` or of the tokenizer's own, or None if it has none or uses known ones.

    Raises:
        InseparableReasoningError: The template writes no marker between the reasoning and the answer that follows.
    """
    turn = _test_turn(tokenizer, template)
    if turn is None:
        return _format_of_schema(tokenizer, "", _render_answer(tokenizer, template)[1])
    parts = split_reasoning(turn.before + _REASONED + turn.between + _ANSWERED)
    if _REASONED in parts.reasoning and _ANSWERED in parts.reply:
        return None
    return _format_of_schema(tokenizer, turn.between, turn.after) or _format_of_turn(tokenizer, template, turn)


def tokens_before_answer(tokenizer: Any, template: str | None = None) -> set[int]:
    """Return the special tokens that stand between the reasoning and the answer. None of them may stop generation."""
    if turn := _test_turn(tokenizer, template):
        return set(special_tokens_in(tokenizer, turn.between))
    if (form := reasoning_format(tokenizer, template)) is None:
        return set()
    added = getattr(tokenizer, "added_tokens_decoder", {})
    return {number for number, token in added.items() if form.closing.match(str(token))}


def special_tokens_in(tokenizer: Any, text: str) -> list[int]:
    """Return the IDs of the special tokens in a text, in order."""
    added = getattr(tokenizer, "added_tokens_decoder", {})
    return [token for token in tokenizer([text], add_special_tokens=False)["input_ids"][0] if token in added]


# ---- The model's response schema


def _format_of_schema(tokenizer: Any, between: str, after: str) -> ReasoningFormat | None:
    """Return the markers in the tokenizer's `response_template`, or None if it has no reasoning or known markers."""
    if not isinstance(schema := getattr(tokenizer, "response_template", None), dict):
        return None
    from transformers.utils.chat_parsing.response_templates import load_response_template

    fields = load_response_template(schema).fields
    reasoning = next((fields[name] for name in REASONING_FIELDS if name in fields), None)
    if reasoning is None or reasoning.close_re is None:
        return None
    if any(reasoning.close_re.search(marker) for marker in MARKERS.values()):
        return None
    answer = fields.get("content")
    return ReasoningFormat(
        opening=reasoning.open_re,
        closing=reasoning.close_re,
        closes_answer=reasoning.close_re.search(after) is not None,
        transition=_pattern(_pieces(tokenizer, between)),
        answer_opening=answer and answer.open_re,
        answer_closing=answer and answer.close_re,
        trailer=None if answer and answer.close_re else _trailer(tokenizer, after),
    )


# ---- The chat template


def _render(tokenizer: Any, template: str | None, *turns: dict[str, str]) -> str:
    """Return what a template writes after a test question. Without `turns`, that is the generation prompt."""
    chat = [{"role": "user", "content": _ASKED}, *turns]
    try:
        text = tokenizer.apply_chat_template(
            chat, tokenize=False, chat_template=template, add_generation_prompt=not turns, enable_thinking=True
        )
    except Exception:  # noqa: BLE001 - templates raise arbitrary errors for chats that they do not support
        return ""
    return str(text).rpartition(_ASKED)[2]


def _render_answer(tokenizer: Any, template: str | None) -> tuple[str, str]:
    """Return the text before and after an answer without reasoning."""
    before, _, after = _render(tokenizer, template, {"role": "assistant", "content": _ANSWERED}).partition(_ANSWERED)
    return before, after


@lru_cache(maxsize=8)
def _test_turn(tokenizer: Any, template: str | None) -> _Turn | None:
    """Render an answer with reasoning. Return None if the template shows no reasoning."""
    for field in REASONING_FIELDS:
        text = _render(tokenizer, template, {"role": "assistant", "content": _ANSWERED, field: _REASONED})
        is_raw_record = re.search(f"""["']{field}["']""", text) is not None
        if _REASONED in text and _ANSWERED in text and not is_raw_record:
            before, _, rest = text.partition(_REASONED)
            if _ANSWERED not in rest:
                raise InseparableReasoningError("writes the reasoning after the answer")
            between, _, after = rest.partition(_ANSWERED)
            return _Turn(before, between, after)
    return None


def _format_of_turn(tokenizer: Any, template: str | None, turn: _Turn) -> ReasoningFormat:
    before, between, after = (_pieces(tokenizer, text) for text in (turn.before, turn.between, turn.after))
    if not "".join(between).strip(".,:;"):
        raise InseparableReasoningError("writes no marker between the reasoning and the answer")
    special = _special_names(tokenizer)
    opening = _after_shared_start(before, _pieces(tokenizer, _render(tokenizer, template)))
    answer_opening = _after_shared_start(_pieces(tokenizer, _render_answer(tokenizer, template)[0]), before)
    is_distinct = opening != between[len(between) - len(opening) :]
    closing = between[:1] if between[0] in special else between
    return ReasoningFormat(
        opening=_pattern(opening, only_at_start=special.isdisjoint(opening)) if is_distinct else None,
        closing=_pattern(closing),
        closes_answer=closing[0] in after,
        transition=_pattern(between),
        answer_opening=None if special.isdisjoint(answer_opening) else _pattern(answer_opening),
        trailer=_trailer(tokenizer, turn.after),
    )


def _special_names(tokenizer: Any) -> set[str]:
    return set(map(str, getattr(tokenizer, "added_tokens_decoder", {}).values()))


def _pieces(tokenizer: Any, text: str) -> list[str]:
    """Split a text into its special tokens and its words."""
    tokens = tokenizer.convert_ids_to_tokens(special_tokens_in(tokenizer, text))
    for token in set(tokens):
        text = text.replace(token, f" {token} ")
    return text.split()


def _after_shared_start(pieces: list[str], others: list[str]) -> list[str]:
    return pieces[len(os.path.commonprefix([pieces, others])) :]


def _spaced(pieces: Iterable[str]) -> str:
    """Return a pattern for the pieces with any spacing, because decoding may add spaces around special tokens."""
    return r"\s*+".join(map(re.escape, pieces))


def _pattern(pieces: list[str], *, only_at_start: bool = False) -> re.Pattern[str] | None:
    return re.compile((r"\A\s*+" if only_at_start else "") + _spaced(pieces)) if pieces else None


def _trailer(tokenizer: Any, text: str) -> re.Pattern[str] | None:
    """Return a pattern for the tags with words in the `text` after an answer."""
    after, special = _pieces(tokenizer, text), _special_names(tokenizer)
    tags = [after[place - 1 : place + 1] for place in range(1, len(after)) if after[place] not in special]
    tags = [tag for tag in tags if tag[0] in special]
    tags += [after[:1]] if after and after[0] not in special and after[0].startswith(("<", "[")) else []
    return re.compile("|".join(map(_spaced, tags))) if tags else None
