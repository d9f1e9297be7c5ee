"""Synthetic models, prompts and completions for benchmarks. Models have random weights, so nothing is downloaded."""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from quorum.orchestration.planning.shape import PUBLISHED, Sizes, model_sizes
from quorum.voting.rewards.rewards import reward_hash

from ..errors import ConfigError
from ..types import (
    Completion,
    GroupKey,
    GroupRequest,
    Prompt,
    Role,
    RolloutGroup,
    SamplingSettings,
    ScoreReceipt,
    TrainingBatch,
    VersionSpan,
    group_seed,
)
from ..types.prompt_prefixes import prefix_hashes

CHARACTERS = "0123456789+=-*;? ()abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
FIRST_CHARACTER = 3
"""The lowest token ID that stands for a character. All IDs below it are special tokens."""
VOCABULARY = FIRST_CHARACTER + len(CHARACTERS)
END_TOKEN = 1
"""The usual end-of-text token. A random model rarely samples it, so most completions reach the length limit."""
FREQUENT_END_TOKEN = 26
"""The ID of a token that the benchmarks' random-weight model samples often.

Benchmarks use it as the end-of-text token when they need completions of varying length.

With seed 0, the shape `small(256, 4)` and a limit of 192 tokens, completions average 77 tokens.
"""


def small(hidden: int, layers: int, vocabulary: int = VOCABULARY) -> Sizes:
    """Return the sizes of a small Qwen2 model with 32-dimensional heads and two query heads per key-value head."""
    heads = hidden // 32
    return model_sizes(hidden, 3 * hidden, layers, heads, heads // 2, vocabulary, tie_word_embeddings=True)


SHAPES = {"tiny": small(64, 2), **PUBLISHED}


def shape_of(name: str) -> Sizes:
    """Return the sizes of a named model shape. Raise ConfigError if the name is unknown."""
    if name not in SHAPES:
        raise ConfigError(f"Unknown model shape {name!r}. Choose one of: {', '.join(SHAPES)}.")
    return SHAPES[name]


def transformers_config(sizes: Sizes) -> Any:
    """Build a transformers configuration whose special tokens match those of `save_tokenizer`."""
    from transformers import AutoConfig

    rope = {"rope_type": "default", "rope_theta": 1e6}
    fields = {"rope_parameters": rope, **sizes}
    return AutoConfig.for_model(**fields, bos_token_id=2, eos_token_id=END_TOKEN, pad_token_id=0)


def random_model(sizes: Sizes, dtype: str, device: str) -> Any:
    """Build a transformers model with random weights."""
    import torch
    from transformers import AutoModelForCausalLM

    with torch.device(device):
        return AutoModelForCausalLM.from_config(transformers_config(sizes), dtype=getattr(torch, dtype))


def save_shape(directory: Path, name: str) -> Path:
    """Save the configuration and tokenizer of the architecture `name`, but no weights, and return the directory.

    vLLM can start from such a directory by creating random weights itself.
    """
    model = random_model(shape_of(name), "bfloat16", "meta")
    model.config.architectures = [type(model).__name__]
    model.config.save_pretrained(directory)
    save_tokenizer(directory)
    return directory


def save_model(
    directory: Path, sizes: Sizes, *, dtype: str = "float32", device: str = "cpu", seed: int = 0, ends: bool = False
) -> Path:
    """Save a model with random weights and its tokenizer, and return the directory.

    `dtype` is the name of a torch dtype. The weights are initialized on `device`. On a CPU, that takes minutes for 7B
    parameters. If `ends` is true, a frequently sampled token (`FREQUENT_END_TOKEN`) becomes the end-of-text token, so
    that completions vary in length.
    """
    import torch
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()
    torch.manual_seed(seed)
    model = random_model(sizes, "float32" if ends else dtype, device)
    if ends:
        model.config.eos_token_id = model.generation_config.eos_token_id = FREQUENT_END_TOKEN
    model.to(getattr(torch, dtype)).save_pretrained(directory)
    save_tokenizer(directory, model.config.eos_token_id, sizes["vocab_size"])
    return directory


def save_tokenizer(directory: Path, eos: int = END_TOKEN, size: int = VOCABULARY) -> None:
    """Save a character-level tokenizer with `eos` as its end-of-text token, padded to `size` with filler tokens."""
    from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    vocabulary = {"<pad>": 0, "<eos>" if eos == END_TOKEN else "<unused>": END_TOKEN, "<bos>": 2}
    for token in range(FIRST_CHARACTER, VOCABULARY):
        vocabulary["<eos>" if token == eos else CHARACTERS[token - FIRST_CHARACTER]] = token
    vocabulary |= {f" {token}": token for token in range(VOCABULARY, size)}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="<pad>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex("."), "isolated")
    tokenizer.decoder = decoders.Fuse()
    fast = PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="<pad>", eos_token="<eos>", bos_token="<bos>")
    fast.save_pretrained(directory)


def write_prompts(path: Path, num_prompts: int, seed: int) -> None:
    """Write unlabeled JSONL prompts. Each is a sum of four two-digit numbers and has 12 characters."""
    rng = random.Random(seed)
    sums = ("+".join(str(rng.randint(10, 99)) for _ in range(4)) + "=" for _ in range(num_prompts))
    path.write_text("".join(json.dumps({"prompt": one}) + "\n" for one in sums))


def prepare(
    root: Path,
    sizes: Sizes,
    num_prompts: int,
    seed: int,
    *,
    dtype: str = "bfloat16",
    ends: bool = True,
    device: str = "cpu",
) -> list[str]:
    """Save a random-weight model and prompts in `root`, and return the setting overrides that point a run to them.

    With `ends`, completions vary in length. Otherwise, most of them reach the length limit.
    """
    save_model(root / "model", sizes, dtype=dtype, device=device, ends=ends)
    write_prompts(root / "prompts.jsonl", num_prompts, seed)
    return [f"model.path={root / 'model'}", f"data.train.0.path={root / 'prompts.jsonl'}", f"run.seed={seed}"]


# ---- Synthetic requests and groups, generated from a seed without a model

PROMPT_TOKENS = 12
MAX_COMPLETION_TOKENS = 192
END_PROBABILITY = 0.0115
"""The probability that a synthetic completion ends after each token. It gives a mean length of 77 tokens."""
FIRST_TOKEN, END_OF_TOKENS = 3, 64


@dataclass(frozen=True, slots=True)
class SyntheticBatch:
    """The size and seed of a batch of random completions. A child process can rebuild the batch from these."""

    prompts: int
    k: int
    seed: int = 0
    tokens: int = 0
    """The length of every completion. With 0, lengths follow a capped geometric distribution."""
    is_short: bool = False
    """Whether completion lengths are drawn uniformly from 4 to 30 tokens instead of from a geometric distribution."""
    is_descending: bool = False
    """Whether only the first completion has `tokens` tokens, and each further one is one token shorter."""
    mean_tokens: float = 1 / END_PROBABILITY
    max_tokens: int = MAX_COMPLETION_TOKENS
    """The mean and the cap of the geometric distribution."""
    prompt_tokens: int = PROMPT_TOKENS

    def lengths(self) -> list[list[int]]:
        """Return the length of each completion, with shape [prompts][k]."""
        rng, shape = np.random.default_rng(self.seed), (self.prompts, self.k)
        if self.tokens:
            return (self.tokens - self.is_descending * np.arange(self.prompts * self.k).reshape(shape)).tolist()
        if self.is_short:
            return rng.integers(4, 31, shape).tolist()
        return np.minimum(rng.geometric(1 / self.mean_tokens, shape), self.max_tokens).tolist()

    def batch(self) -> TrainingBatch:
        """Build a training batch with random tokens and random rewards of 0 or 1.

        Every group has both rewards, so that the learner runs a forward and a backward pass on every completion.
        """
        rng = np.random.default_rng(self.seed + 1)
        groups = tuple(
            random_group(number, lengths, rng, self.prompt_tokens) for number, lengths in enumerate(self.lengths())
        )
        rewards = np.array([rng.integers(0, 2, self.k) for _ in groups], dtype=np.float32)
        is_unanimous = rewards.min(axis=1) == rewards.max(axis=1)
        rewards[is_unanimous, 0] = 1 - rewards[is_unanimous, 0]
        receipts = tuple(map(make_receipt, groups, rewards))
        return TrainingBatch(step=0, branch=0, groups=groups, receipts=receipts)

    def num_tokens(self) -> int:
        """Count prompt and completion tokens, counting each prompt once per completion."""
        return sum(self.prompt_tokens + tokens for lengths in self.lengths() for tokens in lengths)


def random_group(
    group_id: int, lengths: Sequence[int], rng: np.random.Generator, prompt_tokens: int = PROMPT_TOKENS
) -> RolloutGroup:
    """Build one prompt's completions from random tokens, with one completion for each value in `lengths`."""
    prompt, *tokens = (
        rng.integers(FIRST_TOKEN, END_OF_TOKENS, count).astype(np.int32) for count in (prompt_tokens, *lengths)
    )
    return make_group(group_id, ["word" * length for length in lengths], tokens, prompt)


def make_group(
    group_id: int, texts: Sequence[str], tokens: Sequence[np.ndarray] = (), prompt: np.ndarray | None = None
) -> RolloutGroup:
    """Build one prompt's completions from `texts`. The token IDs are optional, because voting needs only text."""
    nothing = np.zeros(0, np.int32)
    completions = (
        Completion(
            index=index,
            token_ids=ids,
            text=text,
            rollout_logprobs=np.full(len(ids), -4.0, np.float32),
            finish_reason="stop",
            spans=(VersionSpan(0, 0),),
        )
        for index, (text, ids) in enumerate(zip(texts, tokens or [nothing] * len(texts), strict=True))
    )
    return RolloutGroup(
        group_id=group_id,
        prompt_id=f"{group_id:032x}",
        branch=0,
        role=Role.TRAIN,
        data_source="bench",
        prompt_token_ids=nothing if prompt is None else prompt,
        prompt_text="",
        completions=tuple(completions),
    )


def make_receipt(group: RolloutGroup, rewards: np.ndarray) -> ScoreReceipt:
    """Summarize a group in which every completion is trained on."""
    all_of_them = np.ones(len(rewards), dtype=bool)
    return ScoreReceipt(
        group_id=group.group_id,
        prompt_tokens=len(group.prompt_token_ids),
        prompt_hashes=prefix_hashes(group.prompt_token_ids),
        completion_tokens=tuple(len(completion.token_ids) for completion in group.completions),
        trained=tuple(all_of_them.tolist()),
        truncated=(False,) * len(rewards),
        rewards=tuple(rewards.tolist()),
        reward_hash=reward_hash(rewards, all_of_them),
    )


def make_request(group_id: int, k: int, seed: int, max_tokens: int = 1024, prompt_tokens: int = 64) -> GroupRequest:
    """Build a request that asks a sampler for `k` completions of a random prompt."""
    key = GroupKey(0, Role.TRAIN, group_id)
    tokens = np.random.default_rng(group_id).integers(FIRST_TOKEN, END_OF_TOKENS, prompt_tokens, dtype=np.int32)
    return GroupRequest(
        key=key,
        prompt=Prompt(prompt_id=f"{group_id:032x}", data_source="bench", token_ids=tokens, text="?" * prompt_tokens),
        sampling=SamplingSettings(num_completions=k, temperature=1.0, top_p=1.0, max_completion_tokens=max_tokens),
        seed=group_seed(seed, key),
        required_version=0,
    )
