"""Scores a fixed text on the learner, so that the driver can compare the samplers' scores with it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from quorum.sync.messages import ScoredText
from quorum.text.tokenizer import keeps_text

from .model.lora import adapters_disabled, merges_by_layer
from .model.packed import Collated
from .model.policy import Policy
from .models import LearnerModels

TEXT = (
    "Let us solve this step by step. A train leaves the station at 9:15 and travels 84 kilometers in the first hour. "
    "In the second hour it slows down, and covers only 3/4 of that distance, which is 84 * 3 / 4 = 63 kilometers. "
    "So far it has travelled 84 + 63 = 147 kilometers. The whole journey is 210 kilometers long, so 210 - 147 = 63 "
    "kilometers remain. At the slower speed, the train needs one more hour. Wait, I should check that result. Three "
    "hours after 9:15 is 12:15, and the three distances add up to 210. Therefore, the train arrives at 12:15, and "
    "its average speed is 70 kilometers per hour. The final answer is 70."
)
NUM_TOKENS = 128
MAX_PROMPT_TOKENS = 128


def text_tokens(tokenizer: Any) -> list[int]:
    """Return `NUM_TOKENS` tokens of the fixed text, or fixed arbitrary tokens if the tokenizer cannot encode it."""
    if keeps_text(tokenizer, TEXT):
        tokens = tokenizer.encode(TEXT, add_special_tokens=False)
        return np.resize(tokens, NUM_TOKENS).tolist()
    ordinary = np.setdiff1d(np.arange(len(tokenizer)), tokenizer.all_special_ids)
    places = np.random.RandomState(0).randint(len(ordinary), size=NUM_TOKENS)
    return ordinary[places].tolist()


def score_text(
    models: LearnerModels, prompt: Sequence[int], text: Sequence[int], context_length: int, dtype: str
) -> ScoredText:
    """Score `text` as the answer to `prompt`, with the weights that samplers receive. This is a collective call.

    Args:
        models: the rank's models.
        prompt: a training prompt. Its special tokens and chat template make the text an ordinary input for the model.
        text: the tokens to score. If the context is too short, they are split into several sequences.
        context_length: the samplers' context length.
        dtype: the samplers' data type.
    """
    prefix = _shortened(prompt, min(MAX_PROMPT_TOKENS, context_length // 2))
    room = context_length - len(prefix) - 1  # A sampler generates one token when it scores.
    sequences = tuple((*prefix, *text[start : start + room]) for start in range(0, len(text), room))
    batch = _collate(sequences, len(prefix))
    with torch.no_grad(), _as_in_samplers(models.policy.policy, dtype), _sent_weights(models, dtype):
        logprobs = models.policy(batch)[0]
    models.engine.release()
    return ScoredText(sequences, len(prefix), tuple(logprobs.tolist()))


def _shortened(prompt: Sequence[int], limit: int) -> tuple[int, ...]:
    """Cut the middle out of a long prompt. Its start opens the chat, and its end opens the assistant's turn."""
    if len(prompt) <= limit:
        return tuple(prompt)
    num_first = limit // 2
    num_last = limit - num_first
    return (*prompt[:num_first], *prompt[-num_last:])


def _collate(sequences: Sequence[Sequence[int]], prompt_tokens: int) -> Collated:
    tokens = np.concatenate(sequences, dtype=np.int64)
    places_in_sequence = np.concatenate([np.arange(len(one)) for one in sequences])
    scored = np.flatnonzero(places_in_sequence >= prompt_tokens)
    return Collated(
        micro_batch=(),
        row_tokens=len(tokens),
        input_ids=tokens[None],
        lengths=tuple(map(len, sequences)),
        positions=scored - 1,
        targets=tokens[scored],
        rows=np.zeros_like(scored),
    )


@contextmanager
def _as_in_samplers(policy: Policy, dtype: str) -> Iterator[None]:
    """Make the policy score without a temperature, and without rounding that the samplers do not have."""
    usual = policy.temperature, policy.fused_head, policy.autocast
    policy.temperature = 1.0
    policy.fused_head = None  # The fused output layer has its own temperature.
    if dtype != "bfloat16":
        policy.autocast = None
    try:
        yield
    finally:
        policy.temperature, policy.fused_head, policy.autocast = usual


@contextmanager
def _sent_weights(models: LearnerModels, dtype: str) -> Iterator[None]:
    """Make each layer compute with its weights as they are sent: merged with its adapter, and rounded to `dtype`.

    Rounding can discard a whole series of small updates. A healthy sampler would then seem not to follow the learner.
    """
    merges = merges_by_layer(models.model, models.engine)
    sent_dtype = getattr(torch, dtype)
    replaced: list[tuple[nn.Parameter, Tensor]] = []

    def replace_weights(layer: nn.Module, _: Any) -> None:
        for name, parameter in layer.named_parameters(recurse=False):
            own = parameter.data
            merge = merges.get(layer) if name == "weight" else None
            merged = own if merge is None else merge(own)
            replaced.append((parameter, own))
            parameter.data = merged.to(sent_dtype).to(own.dtype)

    def restore_weights(layer: nn.Module, *_: Any) -> None:
        for _parameter in layer.parameters(recurse=False):
            parameter, own = replaced.pop()
            parameter.data = own

    # Compiled layers would ignore the hooks.
    with adapters_disabled(models.model), torch.compiler.set_stance("force_eager"), ExitStack() as hooks:
        for layer in models.model.modules():
            # These hooks run inside those of ZeRO-3, which gather a layer's weights and release them.
            hooks.enter_context(layer.register_forward_pre_hook(replace_weights))
            hooks.enter_context(layer.register_forward_hook(restore_weights, prepend=True))
        yield
