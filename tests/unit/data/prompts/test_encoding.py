"""Tests that the faster way to tokenize prompts gives the tokenizer's own IDs."""

from __future__ import annotations

import pytest

from quorum.configs.load import load_config
from quorum.data.model_files import load_tokenizer
from quorum.text.tokenizer import encode_texts


@pytest.mark.parametrize("add_special_tokens", [False, True])
def test_truncation_and_padding_in_the_tokenizer_file_are_ignored(add_special_tokens):
    pytest.importorskip("transformers")
    tokenizer = load_tokenizer(load_config("demo").model)
    texts = ["1 + 2 + 3 + 4 + 5 + 6", f"7{tokenizer.eos_token}"]
    expected = tokenizer(texts, add_special_tokens=add_special_tokens)["input_ids"]
    tokenizer.backend_tokenizer.enable_truncation(3)
    tokenizer.backend_tokenizer.enable_padding(length=3)
    assert encode_texts(tokenizer, texts, add_special_tokens=add_special_tokens) == expected
