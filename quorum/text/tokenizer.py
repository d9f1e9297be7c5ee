"""Loads a model's tokenizer in the same way for the prompts, the samplers, the learner and the export."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ..utils.hub import use_cache_if_offline

PLAIN_MARKER = "{#- This model is prompted with plain text. -#}\n"
"""Starts an exported chat template that only lets chat clients send plain text. Quorum ignores such a template."""
_PROBE = "What is 0 plus 3?\nSay why."


def open_tokenizer(path: str, revision: str | None, trust_remote_code: bool) -> Any:
    """Load the tokenizer of a directory or Hub model. Errors of transformers propagate.

    Most tokenizer classes take only the vocabulary from tokenizer.json, so a wrongly named class loses text. The whole
    file is used in that case.
    """
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    if not Path(path).is_dir():
        use_cache_if_offline(path, revision)
    options: dict[str, Any] = {"revision": revision, "trust_remote_code": trust_remote_code}
    # Mistral's own class has no chat template, and encodes markers such as [INST] as ordinary text.
    tokenizer = AutoTokenizer.from_pretrained(path, mistral_format=False, **options)
    if not keeps_text(tokenizer, _PROBE) and find_model_file(path, revision, "tokenizer.json"):
        generic = PreTrainedTokenizerFast.from_pretrained(path, revision=revision)
        tokenizer = generic if keeps_text(generic, _PROBE) else tokenizer
    if str(tokenizer.chat_template).startswith(PLAIN_MARKER):
        tokenizer.chat_template = None
    return tokenizer


def encode_texts(tokenizer: Any, texts: list[str], *, add_special_tokens: bool) -> list[list[int]]:
    """Return the token IDs of texts. Where possible, skip their character offsets, which take a quarter of the time."""
    if not _is_plain_and_fast(tokenizer):
        return list(tokenizer(texts, add_special_tokens=add_special_tokens)["input_ids"])
    tokenizer(texts[:1])  # An ordinary call turns off the backend's truncation and padding.
    encodings = tokenizer.backend_tokenizer.encode_batch_fast(texts, add_special_tokens=add_special_tokens)
    return [encoding.ids for encoding in encodings]


def _is_plain_and_fast(tokenizer: Any) -> bool:
    if not hasattr(tokenizer, "backend_tokenizer"):
        return False
    from transformers import PreTrainedTokenizerFast

    methods = ("__call__", "_encode_plus")  # A class that replaces one of them may treat some texts specially.
    return all(getattr(type(tokenizer), name, None) is getattr(PreTrainedTokenizerFast, name) for name in methods)


def find_model_file(path: str, revision: str | None, name: str) -> Path | None:
    """Return a file of a directory or Hub model, or None if it is absent or cannot be downloaded."""
    if Path(path).is_dir():
        return Path(path, name) if Path(path, name).is_file() else None
    from transformers.utils import cached_file

    use_cache_if_offline(path, revision)
    try:
        found = cached_file(path, name, revision=revision)
    except OSError:
        return None
    return Path(found) if found else None


def keeps_text(tokenizer: Any, text: str, token_ids: Sequence[int] | None = None) -> bool:
    """Return whether every character and word boundary of `text` survives encoding and decoding.

    A tokenizer may add text, apply its normalizer, and strip whitespace around its added tokens. Pass `token_ids` if
    the text is already encoded.
    """
    try:
        token_ids = tokenizer.encode(text) if token_ids is None else token_ids
    except Exception:  # noqa: BLE001 - tokenizers raises bare Exception for a word that it cannot encode.
        return False
    decoded = tokenizer.decode(token_ids, clean_up_tokenization_spaces=False)
    if text in decoded:
        return True
    added = getattr(tokenizer, "added_tokens_decoder", {})
    used = (added[token].content for token in added.keys() & token_ids)
    markers = sorted((one for one in used if one in text), key=len, reverse=True)
    normalizer = getattr(getattr(tokenizer, "backend_tokenizer", None), "normalizer", None)

    def normalize(one: str) -> str:
        one = unicodedata.normalize("NFKD", one).casefold()
        for marker in markers:
            one = one.replace(unicodedata.normalize("NFKD", marker).casefold(), " ")
        one = " ".join(one.split())
        return " ".join(normalizer.normalize_str(one).split()) if normalizer else one

    remaining = iter(normalize(decoded))
    return all(character in remaining for character in normalize(text))
