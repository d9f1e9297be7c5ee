"""The benchmark's batch, layout, simulated GPU times, prompts and completions."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from quorum.rollout.cost import sample_lengths
from quorum.types import Completion, VersionSpan

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPTS_PER_GPU, COMPLETIONS, UPDATES = 8, 16, 4
MEAN_TOKENS, MAX_TOKENS = 400, 1024
NUM_PROMPTS = 16_384
NUM_TENSORS = 339
CHARACTERS_PER_TOKEN = 3


@dataclass(frozen=True, slots=True)
class Job:
    """A colocated run of Qwen2.5 on H100 GPUs. The values are fixed at those that `quorum plan` gave in 0.7."""

    num_gpus: int
    num_samplers: int
    shape: str
    num_parameters: int
    pass_seconds: float
    """The time of a decode pass, without the part that grows with the batch."""
    token_seconds: float
    rollout_seconds: float
    gpu_seconds: float
    """The time of a whole step, if the host takes none."""

    @property
    def num_prompts(self) -> int:
        return PROMPTS_PER_GPU * self.num_gpus

    def lengths(self) -> NDArray[np.int64]:
        """Return the tokens of each completion of a step, as an array of shape [prompts, completions]."""
        drawn = sample_lengths((1, self.num_prompts, COMPLETIONS), MEAN_TOKENS, MAX_TOKENS)[0]
        return drawn.round().clip(8).astype(np.int64)

    def end_seconds(self) -> NDArray[np.float64]:
        """Return when each completion ends, in seconds from the start of the rollout."""
        lengths = self.lengths()
        ascending = np.sort(lengths, axis=None)
        num_longer = np.arange(ascending.size)[::-1]
        tokens_so_far = ascending.cumsum() + num_longer * ascending
        seconds = self.pass_seconds * ascending + self.token_seconds * tokens_so_far / self.num_samplers
        return np.interp(lengths, ascending, seconds * self.rollout_seconds / seconds[-1])


_SEVEN_B = ("qwen2.5-7b", 7_615_616_512, 4.05e-3, 1.6e-5)
_ONE_AND_A_HALF_B = ("qwen2.5-1.5b", 1_543_714_304, 2.85e-3, 1.64e-5)
JOBS = {
    ("7b", 8): Job(8, 2, *_SEVEN_B, 7.684, 20.933),
    ("7b", 64): Job(64, 16, *_SEVEN_B, 7.949, 21.254),
    ("7b", 256): Job(256, 64, *_SEVEN_B, 8.086, 21.407),
    ("1.5b", 8): Job(8, 8, *_ONE_AND_A_HALF_B, 3.871, 6.636),
    ("1.5b", 64): Job(64, 64, *_ONE_AND_A_HALF_B, 3.904, 6.729),
    ("1.5b", 256): Job(256, 256, *_ONE_AND_A_HALF_B, 3.943, 6.771),
}

_ANSWER_FORMS = {
    "{0}": 62,
    r"\frac{{{0}}}{{{1}}}": 16,
    r"{0}\sqrt{{{1}}}": 6,
    "{0}x^2 + {1}x + 1": 5,
    "{0}.{1}": 4,
    "({0}, {1})": 4,
    r"\frac{{{0}\pi}}{{{1}}}": 3,
}
"""The forms of answers, with the percentage of prompts that have each."""
_NAMES = ("Amara", "Bruno", "Chen", "Dalia", "Emil", "Farah")
_THINGS = ("apples", "stamps", "tickets", "bricks", "pencils", "marbles")


def answers_to(number: int) -> list[str]:
    """Return the answers of prompt number `number`. Most prompts are nearly unanimous, and some are contested."""
    rng = random.Random(number)
    [form] = rng.choices(list(_ANSWER_FORMS), list(_ANSWER_FORMS.values()))
    agreement = rng.betavariate(0.9, 0.5)
    usual, *others = (form.format(rng.randint(2, 999), rng.randint(2, 97)) for _ in range(13))
    return [usual if rng.random() < agreement else rng.choice(others) for _ in range(COMPLETIONS)]


def _sentence(rng: random.Random) -> str:
    first, second = rng.randint(2, 99), rng.randint(2, 12)
    return f"{rng.choice(_NAMES)} has {first} * {second} = {first * second} {rng.choice(_THINGS)} in total."


@cache
def _filler() -> tuple[str, NDArray[np.int32], NDArray[np.float32]]:
    """Return a long worked solution, and as many token IDs and log-probabilities as it has tokens."""
    rng, arrays = random.Random(0), np.random.default_rng(0)
    text = "\n".join(_sentence(rng) for _ in range(12_000))
    num_tokens = len(text) // CHARACTERS_PER_TOKEN
    token_ids = arrays.zipf(1.3, num_tokens) % 5_500
    return text, token_ids.astype(np.int32), -arrays.gamma(0.2, 2.0, num_tokens).astype(np.float32)


def make_completion(seed: int, index: int, answer: str, length: int, version: int) -> Completion:
    """Return a completion of `length` tokens. It gives `answer`, unless it reaches the limit."""
    text, token_ids, logprobs = _filler()
    start = (seed + index) * 7919 % (len(token_ids) - length)
    end = start + length
    is_finished = length < MAX_TOKENS
    ending = f"\n\nSo the final answer is\n\\[\n\\boxed{{{answer}}}\n\\]" if is_finished else ""
    return Completion(
        index=index,
        token_ids=token_ids[start:end],
        text=text[CHARACTERS_PER_TOKEN * start : CHARACTERS_PER_TOKEN * end] + ending,
        rollout_logprobs=logprobs[start:end],
        finish_reason="stop" if is_finished else "length",
        spans=(VersionSpan(version, 0),),
    )


def write_prompts(path: Path) -> Path:
    """Write word problems of about 65 tokens. Each begins with its number."""
    rng = random.Random(1)
    with path.open("w") as file:
        for number in range(NUM_PROMPTS):
            facts = " ".join(_sentence(rng) for _ in range(rng.randint(1, 4)))
            file.write(json.dumps({"prompt": f"Problem {number}. {facts} How many do they have together?"}) + "\n")
    return path


def write_model(path: Path) -> Path:
    """Write a tiny model with a real tokenizer. No process computes with it."""
    from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

    tokenizer = AutoTokenizer.from_pretrained(TOKENIZER)
    tokenizer.save_pretrained(path)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = LlamaConfig.from_dict({**sizes, "vocab_size": len(tokenizer), "max_position_embeddings": 8192})
    LlamaForCausalLM(config).save_pretrained(path)
    return path
