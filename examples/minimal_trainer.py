"""Self-rewarded training in one file and one process, without Ray, vLLM or DeepSpeed.

    python examples/minimal_trainer.py

The demo's toy model usually guesses the sum of five numbers, and only sometimes works it out. Guesses scatter while
worked solutions agree, so rewarding the most common answer teaches the model to stop guessing. No label is used.

The vote, the advantages and the loss are the functions that `quorum train` uses. ARCHITECTURE.md maps each part of
this file to the distributed code. Some imports are internal, so a copy may need changes in a later release.

In tensor shapes, B counts sequences, T positions, V the vocabulary and N the completion tokens of a batch.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, PreTrainedModel, PreTrainedTokenizerBase

import quorum
from quorum.configs.schema import DataSource
from quorum.data.ground_truth.references import load_references
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.loading import load_prompts
from quorum.learner.algorithms.advantages import rloo_advantages
from quorum.learner.algorithms.losses import ClipOptions, LossInputs, ppo_clip
from quorum.registry import Options
from quorum.types import Prompt
from quorum.voting.api import VotedGroup

CONFIG = quorum.load_config("guessing")
"""The settings of `make demo`, from configs/presets/guessing.yaml."""
MICRO_BATCH_SIZE = 64


@dataclass(frozen=True)
class Completion:
    """One response to a prompt. The vote reads its text, and the loss uses exactly the tokens that were sampled."""

    prompt_ids: list[int]
    token_ids: list[int]
    text: str
    is_truncated: bool


Group = list[Completion]
"""All completions of one prompt. They vote together, and their rewards are compared with each other."""


# ---- Data


def read_prompts(sources: Sequence[DataSource], tokenizer: PreTrainedTokenizerBase) -> list[Prompt]:
    """Render and tokenize prompts. A `Prompt` has no answer field, so ground truth cannot reach training."""
    loaded = load_prompts(sources, CONFIG.data, tokenizer, max_prompt_tokens=CONFIG.data.max_prompt_tokens)
    return list(loaded.prompts)


def pad_left(sequences: Sequence[list[int]]) -> Tensor:
    """Stack sequences into [B, T], with zeros in front of the shorter ones."""
    return pad_sequence([torch.tensor(one) for one in sequences], batch_first=True, padding_side="left")


# ---- Generate


def generate(
    model: PreTrainedModel,
    tokenizer: PreTrainedTokenizerBase,
    prompts: Sequence[Prompt],
    group_size: int,
    *,
    is_greedy: bool = False,
) -> list[Group]:
    """Generate a group of completions for each prompt."""
    inputs = [prompt.token_ids.tolist() for prompt in prompts for _ in range(group_size)]
    padded = pad_left(inputs)
    # The loss assumes samples from the model's own distribution, so nothing may narrow it.
    sampling = {} if is_greedy else {"temperature": 1.0, "top_k": 0, "top_p": 1.0}
    outputs = model.generate(
        padded,
        attention_mask=pad_left([[1] * len(ids) for ids in inputs]),
        max_new_tokens=CONFIG.rollout.max_completion_tokens,
        do_sample=not is_greedy,
        **sampling,
    )

    completions = []
    for prompt_ids, token_ids in zip(inputs, outputs[:, padded.shape[1] :].tolist(), strict=True):
        is_truncated = tokenizer.eos_token_id not in token_ids
        if not is_truncated:  # Keep the end-of-text token, because stopping is a decision that the model learns too.
            del token_ids[token_ids.index(tokenizer.eos_token_id) + 1 :]
        text = tokenizer.decode(token_ids, skip_special_tokens=True)
        completions.append(Completion(prompt_ids, token_ids, text, is_truncated))
    return [completions[start : start + group_size] for start in range(0, len(completions), group_size)]


# ---- Vote


def vote(groups: Sequence[Group]) -> list[VotedGroup]:
    """Take each group's most common answer as its pseudo-label. The reward is 1 for that answer and 0 otherwise.

    A truncated completion abstains, because it may not have reached its final answer.
    """
    texts = [["" if completion.is_truncated else completion.text for completion in group] for group in groups]
    return quorum.vote(texts, CONFIG.voting)


# ---- Learn


def compute_advantages(groups: Sequence[Group], votes: Sequence[VotedGroup]) -> tuple[list[Completion], Tensor]:
    """Return the completions to train on, and their advantages [B].

    A completion's advantage is its reward minus the mean reward of the rest of its group. A unanimous group therefore
    teaches nothing, whether its answer is right or wrong.
    """
    completions, advantages = [], []
    for group, voted in zip(groups, votes, strict=True):
        if voted.pseudo_label is None:  # The vote was tied, or no completion had an answer.
            continue
        completions += group
        advantages += rloo_advantages(voted.rewards.astype(np.float64), voted.trained, Options()).tolist()
    return completions, torch.tensor(advantages)


def token_logprobs(model: PreTrainedModel, completions: Sequence[Completion]) -> tuple[Tensor, Tensor]:
    """Return the log-probability of each sampled token [N], and the index of the completion that it belongs to [N]."""
    # Padding on the right needs no attention mask, because a token attends only to earlier ones.
    tokens = pad_sequence([torch.tensor(one.prompt_ids + one.token_ids) for one in completions], batch_first=True)
    is_sampled = torch.zeros_like(tokens, dtype=torch.bool)  # [B, T]
    for row, completion in enumerate(completions):
        start = len(completion.prompt_ids)
        is_sampled[row, start : start + len(completion.token_ids)] = True

    rows, positions = is_sampled.nonzero(as_tuple=True)
    logits = model(tokens).logits[rows, positions - 1]  # [N, V]. Each position predicts the next token.
    targets = tokens[rows, positions]
    return logits.log_softmax(-1).gather(-1, targets[:, None]).squeeze(-1), rows


def accumulate_gradient(model: PreTrainedModel, completions: Sequence[Completion], advantages: Tensor) -> None:
    """Add the gradient of the mean token loss to the model, one micro-batch at a time."""
    # Every micro-batch divides by the whole batch's token count. The gradients then simply add up, however the batch
    # is split. The same rule lets Quorum split a batch over any number of GPUs.
    num_tokens = sum(len(completion.token_ids) for completion in completions)
    for start in range(0, len(completions), MICRO_BATCH_SIZE):
        part = slice(start, start + MICRO_BATCH_SIZE)
        logprobs, rows = token_logprobs(model, completions[part])
        inputs = LossInputs(
            logprobs=logprobs,
            # These weights generated the batch, so PPO's ratio is 1 and this is the plain policy gradient. Clipping
            # matters only when a batch serves several updates.
            old_logprobs=logprobs.detach(),
            advantages=advantages[part][rows],
            rows=rows,
            num_rows=len(completions[part]),
        )
        loss = ppo_clip(inputs, ClipOptions()).losses.sum() / num_tokens
        loss.backward()


def update(model: PreTrainedModel, optimizer: torch.optim.Optimizer, step: int) -> None:
    """Clip the gradient and apply it, with a learning rate that warms up. `step` counts from 1."""
    settings = CONFIG.learner
    torch.nn.utils.clip_grad_norm_(model.parameters(), settings.max_grad_norm)
    optimizer.param_groups[0]["lr"] = settings.learning_rate * min(1.0, step / settings.warmup_steps)
    optimizer.step()
    optimizer.zero_grad()


# ---- The loop


def train(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> None:
    """Repeat generation, voting and learning. One model both generates and learns, so no weights need syncing."""
    prompts = read_prompts(CONFIG.data.train, tokenizer)
    optimizer = torch.optim.Adam(model.parameters(), betas=CONFIG.learner.betas)
    for step in range(1, CONFIG.run.num_steps + 1):
        batch = random.sample(prompts, CONFIG.rollout.prompts_per_step)
        groups = generate(model, tokenizer, batch, CONFIG.rollout.completions_per_prompt)
        votes = vote(groups)
        completions, advantages = compute_advantages(groups, votes)
        accumulate_gradient(model, completions, advantages)
        update(model, optimizer, step)

        # Agreement also rises when a model settles on wrong answers. Only `evaluate` shows whether training helped.
        agreement = fmean(voted.agreement for voted in votes)
        print(f"step {step}/{CONFIG.run.num_steps}: agreement {agreement:.0%}", flush=True)


def evaluate(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase) -> float:
    """Return the greedy accuracy on held-out prompts. No other function reads ground truth."""
    prompts = read_prompts(CONFIG.evaluation.data, tokenizer)
    ground_truth = load_references(CONFIG.evaluation.data)
    groups = generate(model, tokenizer, prompts, group_size=1, is_greedy=True)
    answers = [voted.answers[0] for voted in vote(groups)]
    return fmean(answer == ground_truth.get(prompt.prompt_id) for prompt, answer in zip(prompts, answers, strict=True))


def load_model() -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    model = AutoModelForCausalLM.from_pretrained(CONFIG.model.path, dtype=torch.float32)
    return model, load_tokenizer(CONFIG.model)


def main() -> None:
    random.seed(CONFIG.run.seed)
    torch.manual_seed(CONFIG.run.seed)
    torch.set_num_threads(1)  # More threads would slow down a model this small.
    model, tokenizer = load_model()
    before = evaluate(model, tokenizer)
    train(model, tokenizer)
    after = evaluate(model, tokenizer)
    print(f"Greedy accuracy went from {before:.0%} to {after:.0%}.")


if __name__ == "__main__":
    main()
