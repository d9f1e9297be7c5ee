"""Builds, trains and evaluates toy language models in minutes, using supervised learning on reasoning traces.

The callers, such as `data.prepare.demo`, supply the traces. All models share one character-level
tokenizer. Heavy libraries are imported lazily.
"""

from __future__ import annotations

import argparse
import math
import random
import string
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from quorum.utils.outputs import require_empty

SPECIAL_TOKENS = ("<pad>", "<eos>", "<unk>")
WORDS = ("Calculate ", " + ", ", ", "\\boxed{")
IGNORE = -100

DrawTrace = Callable[[random.Random, float], tuple[str, str]]
"""A function that samples a (prompt, worked solution) pair, given an RNG and the error probability per step."""


@dataclass(frozen=True, slots=True)
class Stage:
    """One stage of supervised training, with a fresh optimizer and cosine learning-rate decay."""

    num_steps: int
    learning_rate: float
    """Peak learning rate, before warm-up and decay are applied."""
    noise: float
    """The probability of a deliberate mistake in each step of the worked solutions that the model is trained on."""
    clean_share: float = 0.0
    """The fraction of this stage's training steps that use solutions without mistakes. These steps come first."""
    warmup_steps: int = 100
    """Number of linear warm-up steps."""


def add_options(parser: argparse.ArgumentParser, *, batch_size: int) -> None:
    """Add the command-line options that `make_model` reads."""
    parser.add_argument("out", type=Path, help="directory to write to")
    parser.add_argument("--seed", type=int, default=0, help="seed for all random choices")
    parser.add_argument("--batch-size", type=int, default=batch_size, help="traces per step")
    parser.add_argument(
        "--eval-prompts", type=int, default=100, help="number of held-out prompts to evaluate on; 0 skips evaluation"
    )
    parser.add_argument("--threads", type=int, default=2, help="CPU threads; the exact weights depend on this")


def make_model(
    options: argparse.Namespace,
    out: Path,
    draw: DrawTrace,
    stages: Sequence[Stage],
    measured: Sequence[tuple[str, str]],
    *,
    num_layers: int = 3,
    start: Path | None = None,
) -> None:
    """Train a toy model by supervised learning, save it with its tokenizer to `out`, and print its accuracy.

    Args:
        options: The command-line arguments that `add_options` defines.
        draw: A function that samples a prompt and its worked solution.
        stages: The phases of training, in order.
        measured: The held-out (prompt, answer) pairs on which accuracy is measured.
        start: The directory of a toy model to train further. None starts from random weights.
    """
    import torch

    require_empty(out)
    torch.set_num_threads(options.threads)
    torch.manual_seed(options.seed)
    tokenizer = build_tokenizer()
    model = build_model(tokenizer, num_layers)
    if start is not None:
        model = type(model).from_pretrained(start, dtype=torch.float32)
    rng = random.Random(options.seed)
    for stage in stages:
        train(model, tokenizer, draw, stage, rng, options.batch_size)
    model.to(torch.bfloat16).save_pretrained(out)
    tokenizer.save_pretrained(out)
    if measured:
        average, majority = evaluate(model.float(), tokenizer, measured, 16)
        print(f"avg@16 {average:.4f} maj@16 {majority:.4f} on {len(measured)} held-out prompts")


def build_tokenizer() -> Any:
    """Build a character-level tokenizer for printable ASCII, with four multi-character tokens and no chat template."""
    from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    characters = [c for c in string.printable if c.isprintable() or c == "\n"]
    vocabulary = {token: index for index, token in enumerate((*SPECIAL_TOKENS, *WORDS, *characters))}
    pattern = r"Calculate | \+ |, |\\boxed\{|[\s\S]"
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex(pattern), "isolated")
    tokenizer.decoder = decoders.Fuse()
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        pad_token="<pad>",
        eos_token="<eos>",
        unk_token="<unk>",
        clean_up_tokenization_spaces=False,
    )


def build_model(tokenizer: Any, num_layers: int = 3) -> Any:
    """Build a randomly initialized Llama with tied embeddings (0.75 M parameters with 3 layers, 0.5 M with 2).

    Qwen2 is avoided because transformers 5 would load Qwen's tokenizer instead of the one saved with the model.
    """
    from transformers import LlamaConfig, LlamaForCausalLM

    return LlamaForCausalLM(
        LlamaConfig(
            vocab_size=len(tokenizer),
            hidden_size=128,
            intermediate_size=512,
            num_hidden_layers=num_layers,
            num_attention_heads=4,
            num_key_value_heads=2,
            max_position_embeddings=256,
            rms_norm_eps=1e-6,
            attention_bias=True,
            tie_word_embeddings=True,
            bos_token_id=None,
            eos_token_id=tokenizer.eos_token_id,
            pad_token_id=tokenizer.pad_token_id,
        )
    )


def sample_batch(tokenizer: Any, draw: DrawTrace, rng: random.Random, size: int, noise: float) -> Any:
    """Sample `size` prompts with worked solutions from `draw`, and return (input_ids, attention_mask, labels).

    Each tensor has shape [size, T]. The labels cover only the solution and the EOS token. `noise` is the probability of
    a mistake in each step of a solution.
    """
    import torch
    from torch.nn.utils.rnn import pad_sequence

    inputs, labels = [], []
    for _ in range(size):
        prompt, trace = (tokenizer(text)["input_ids"] for text in draw(rng, noise))
        inputs.append(torch.tensor([*prompt, *trace, tokenizer.eos_token_id]))
        labels.append(torch.tensor([IGNORE] * len(prompt) + [*trace, tokenizer.eos_token_id]))
    padded = pad_sequence(inputs, batch_first=True, padding_value=tokenizer.pad_token_id)
    mask = pad_sequence([torch.ones_like(ids) for ids in inputs], batch_first=True)
    return padded, mask, pad_sequence(labels, batch_first=True, padding_value=IGNORE)


def train(model: Any, tokenizer: Any, draw: DrawTrace, stage: Stage, rng: random.Random, size: int) -> None:
    """Train the model with AdamW for one stage. Each batch has `size` new examples, which `draw` samples."""
    import torch

    optimizer = torch.optim.AdamW(model.parameters(), lr=stage.learning_rate, weight_decay=0.01, betas=(0.9, 0.98))
    started = time.monotonic()
    for step in range(stage.num_steps):
        decay = 0.5 * (1 + math.cos(math.pi * step / stage.num_steps))
        for group in optimizer.param_groups:
            group["lr"] = stage.learning_rate * min(1.0, (step + 1) / stage.warmup_steps) * decay
        noise = 0.0 if step < stage.clean_share * stage.num_steps else stage.noise
        input_ids, mask, labels = sample_batch(tokenizer, draw, rng, size, noise)
        loss = model(input_ids=input_ids, attention_mask=mask, labels=labels).loss
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if step % 100 == 0 or step == stage.num_steps - 1:
            print(f"step {step} loss {loss.item():.4f} {time.monotonic() - started:.0f} s", flush=True)


def evaluate(model: Any, tokenizer: Any, rows: Sequence[tuple[str, str]], num_completions: int) -> tuple[float, float]:
    """Return (single-sample accuracy, majority-vote accuracy) on the (prompt, answer) `rows`, at temperature 1."""
    import torch

    num_right, num_majority_right = 0, 0
    model.eval()
    for question, answer in rows:
        prompt = torch.tensor([tokenizer(question)["input_ids"]] * num_completions)
        with torch.no_grad():
            output = model.generate(
                prompt, attention_mask=torch.ones_like(prompt), do_sample=True, top_k=0, max_new_tokens=24
            )
        texts = tokenizer.batch_decode(output[:, prompt.shape[1] :], skip_special_tokens=True)
        votes = Counter(text.partition("\\boxed{")[2].partition("}")[0] for text in texts)
        num_right += votes[answer]
        num_majority_right += votes.most_common(1)[0][0] == answer
    return num_right / (len(rows) * num_completions), num_majority_right / len(rows)
