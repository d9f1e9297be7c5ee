"""Finds the special tokens with which a chat template separates reasoning from the answer, if they are not tags."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, NamedTuple

from .reasoning import ALL_MARKERS

_ASKED, _REASONED, _ANSWERED = "quorumasks", "quorumreasons", "quorumanswers"


class ReasoningTokens(NamedTuple):
    """The IDs of the special tokens around the reasoning of a model that writes it as a separate message."""

    opening: int
    end: int
    """The token that ends the reasoning. It may end the answer too."""
    answer_opening: int


@lru_cache(maxsize=8)
def reasoning_tokens(tokenizer: Any, template: str | None = None) -> ReasoningTokens | None:
    """Return the tokens of `template`, or of the tokenizer's own. Return None if it has none or uses known markers."""
    answer = {"role": "assistant", "content": _ANSWERED, "reasoning_content": _REASONED, "thinking": _REASONED}
    chat = [{"role": "user", "content": _ASKED}, answer]
    try:
        text = str(tokenizer.apply_chat_template(chat, tokenize=False, chat_template=template))
    except Exception:  # noqa: BLE001 - templates raise arbitrary errors for chats that they do not support
        return None
    turn = text.partition(_ASKED)[2]
    before, _, rest = turn.partition(_REASONED)
    between, has_answer, _ = rest.partition(_ANSWERED)
    if not has_answer or any(marker in turn for marker in ALL_MARKERS):
        return None
    leading = special_tokens_in(tokenizer, before)
    separating = special_tokens_in(tokenizer, between)
    if not leading or not separating or leading[-1] == separating[-1]:
        return None
    return ReasoningTokens(opening=leading[-1], end=separating[0], answer_opening=separating[-1])


def special_tokens_in(tokenizer: Any, text: str) -> list[int]:
    """Return the IDs of the special tokens in a text, in order."""
    added = getattr(tokenizer, "added_tokens_decoder", {})
    return [token for token in tokenizer([text], add_special_tokens=False)["input_ids"][0] if token in added]
