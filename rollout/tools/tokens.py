"""Converts between the tokens and the text of an episode, and keeps special tokens out of a tool's output."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from quorum.errors import ConfigError
from quorum.types import Int32Array

# The decoded context must hold a whole reasoning marker, even if each byte is a token.
_CONTEXT_TOKENS = 32


class EpisodeTokenizer:
    """Decodes turns with their special tokens, and encodes observations that continue a sequence."""

    def __init__(self, tokenizer: Any) -> None:
        from tokenizers import Tokenizer

        if getattr(tokenizer, "backend_tokenizer", None) is None:
            raise ConfigError(
                f"rollout.tools needs a fast tokenizer, but the model has a {type(tokenizer).__name__}. Use a model "
                "that has a tokenizer.json."
            )
        self._backend = tokenizer.backend_tokenizer
        description = json.loads(self._backend.to_str())
        # Some tokenizers list whitespace or single characters as added tokens. Those are ordinary text.
        added = description["added_tokens"]
        ordinary = [one for one in added if not one["special"] and len(one["content"].strip().strip("▁")) <= 1]
        self._ids = {one["content"]: one["id"] for one in added if one not in ordinary}
        self._reserved = frozenset(self._ids.values())
        self.special = re.compile(f"({'|'.join(map(re.escape, sorted(self._ids, key=len, reverse=True))) or '(?!)'})")
        """Matches any special or added token."""
        # `split_special_tokens` would still produce added tokens that are not marked special, such as <tool_call>.
        description |= {"added_tokens": [], "post_processor": None, "truncation": None, "padding": None}
        description |= {part: _without_prefix_space(description[part]) for part in ("normalizer", "pre_tokenizer")}
        self._plain = Tokenizer.from_str(json.dumps(description))

    def decode(self, context_ids: Int32Array, turn_ids: Int32Array) -> tuple[str, str]:
        """Return the end of the context and the turn as text. Decoding the turn alone could drop a leading space."""
        context, turn = context_ids[-_CONTEXT_TOKENS:].tolist(), turn_ids.tolist()
        before, both = (self._backend.decode(ids, skip_special_tokens=False) for ids in (context, context + turn))
        if both.startswith(before):
            return before, both[len(before) :]
        return before, self._backend.decode(turn, skip_special_tokens=False)

    def encode(self, markup: Sequence[str], outputs: Sequence[str]) -> tuple[Int32Array, str]:
        """Put one output between each two pieces of markup, and return the tokens and the text.

        Only the markup can contain special tokens.
        """
        ids, pending, text = list[int](), "", ""
        for trusted, output in zip(markup, [*outputs, ""], strict=True):
            for piece in self.special.split(trusted):
                if piece in self._ids:
                    ids += [*self._encode_text(pending), self._ids[piece]]
                    pending = ""
                else:
                    pending += piece
            pending += output
            text += trusted + output
        return np.asarray(ids + self._encode_text(pending), np.int32), text

    def _encode_text(self, text: str) -> list[int]:
        """Encode plain text. If the base vocabulary itself yields a special token, spell it out by characters."""
        encoding, ids = self._plain.encode(text), []
        for token, (start, end) in zip(encoding.ids, encoding.offsets, strict=True):
            if token in self._reserved:
                spelled = (one for character in text[start:end] for one in self._plain.encode(character).ids)
                ids += [one for one in spelled if one not in self._reserved]
            else:
                ids.append(token)
        return ids


def _without_prefix_space(step: Any) -> Any:
    """Change the description of a normalizer or pre-tokenizer so that it adds no space at the start of a text."""
    if isinstance(step, list):
        return [kept for one in step if (kept := _without_prefix_space(one)) is not None]
    if not isinstance(step, dict):
        return step
    if step.get("type") == "Prepend":
        return None
    off = {"add_prefix_space": False, "prepend_scheme": "never"}
    return {name: off[name] if name in off else _without_prefix_space(value) for name, value in step.items()}
