r"""Tiny models that answer a digit in tags and then invent another question, as in `1?<answer>3</answer>\nQ: 9=4`."""

from __future__ import annotations

import random
import re
from pathlib import Path
from typing import Any

from tests.support.families import make_family

PROMPTS = ("a:", "b:", "0:", "8:")
COMPLETION = re.compile(r"1\?<answer>(?P<answer>\d)</answer>(\n(Q: 9(=(?P<invented>\d)<eos>)?)?)?")
"""Matches a completion in the trained form, which a stop string may have ended at some point after the answer."""
_PIECES = ("answer", "</", ">\n")
"""Tokens of several characters. With them, a stop string can span tokens and end in the middle of one."""
_DIGITS, _WEIGHTS = "234567", (32, 28, 18, 12, 7, 3)


def make_tokenizer(*, has_special_tags: bool) -> Any:
    from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = ["<pad>", "<eos>", *_PIECES, *"0123456789abQ?:=<> \n"]
    made = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token="<pad>"))
    made.pre_tokenizer = pre_tokenizers.Split(Regex("|".join([*_PIECES, r"[\s\S]"])), "isolated")
    made.decoder = decoders.Fuse()
    made.add_special_tokens(["<answer>", "</answer>"] if has_special_tags else [])
    return PreTrainedTokenizerFast(tokenizer_object=made, pad_token="<pad>", eos_token="<eos>")


def save_tagging_model(directory: Path, family: str, *, is_tied: bool, has_special_tags: bool) -> None:
    """Train a model of the family to write such completions with random digits, and save it with its tokenizer."""
    import torch

    tokenizer, rng = make_tokenizer(has_special_tags=has_special_tags), random.Random(0)
    model = make_family(family, tie_word_embeddings=is_tied, vocab_size=len(tokenizer)).float()
    optimizer = torch.optim.Adam(model.parameters(), lr=5e-3, betas=(0.9, 0.9))
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.05, total_iters=100)
    for _ in range(100):
        digits = [rng.choices(_DIGITS, _WEIGHTS, k=2) for _ in range(8)]
        texts = [f"{rng.choice(PROMPTS)}1?<answer>{one}</answer>\nQ: 9={other}<eos>" for one, other in digits]
        tokens = torch.tensor(tokenizer(texts)["input_ids"])
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
