"""Counts the floating-point operations (FLOPs) of the learner's passes on a GPU, from the model and configuration."""

from __future__ import annotations

import math

from quorum.configs.schema import RunConfig
from quorum.learner.batching import keeps_logit_gradient, needs_critic, needs_reference
from quorum.learner.devices import DEVICES, USABLE_SPARE_SHARE
from quorum.learner.micro_batches import MIN_REPEATED_SHARE, REPEATED_WEIGHT, micro_batch_tokens
from quorum.learner.model.layer_memory import count_kept_layers

from .flops import ModelFlops, count_flops
from .gpu_budget import HEADROOM, learner_gpu_bytes
from .memory import largest_micro_batch, token_bytes
from .shape import ModelShape

ATTENTION_RECOMPUTED = 0.5
"""The fraction of attention's forward pass that its backward pass repeats: one of two matrix products."""


def recomputed_layers(config: RunConfig, shape: ModelShape, gpu_bytes: float) -> int:
    """Return how many of the policy's layers run a second time in the backward pass, on a GPU with `gpu_bytes`.

    With gradient checkpointing, the learner still keeps the activations of its last layer, and of as many further
    layers as fit in the free GPU memory. Only the other layers are recomputed. `full` recomputes all.
    """
    section = config.learner
    if not section.gradient_checkpointing:
        return 0
    if section.gradient_checkpointing == "full":
        return shape.layers
    load = largest_micro_batch(config, "cuda")
    num_tokens = load.num_tokens * section.sequence_parallel_size  # The learner reserves room for a whole row.
    saved = token_bytes(section, shape, load.sequence_tokens, on_gpu=True).saved
    spare = USABLE_SPARE_SHARE * max(0.0, HEADROOM * gpu_bytes - learner_gpu_bytes(config, shape))
    return shape.layers - count_kept_layers(saved, spare / num_tokens)


def learner_flops_per_token(
    config: RunConfig, shape: ModelShape, mean: float, recomputed: int, expert_cost: float = 1.0
) -> float:
    """Count the learner's FLOPs per completion token, including that token's share of the prompt's cost.

    `mean` is the mean completion length in tokens. Prompts are assumed to have half of the maximum length. `recomputed`
    is the number of the policy's layers that run again in the backward pass. An operation in an expert counts
    `expert_cost` times.

    The count follows these rules:

    - `count_flops` gives the forward and backward passes. LoRA's adapters are left out.
    - Unless the output layer keeps its gradient, the backward pass recomputes all chunks of logits but one.
    - A prompt that several completions share runs once per micro-batch.
    - The KL reference model adds one forward pass. So does recomputing the policy's old log-probabilities.
    - PPO's critic adds one forward pass and its own update.
    """
    section, prompt = config.learner, config.data.max_prompt_tokens / 2
    num_completions, prompt_runs = _micro_batch_layout(config, prompt, mean)
    completion = count_flops(shape, [(prompt, prompt + mean)], num_scored=mean)
    whole_prompt = count_flops(shape, [(0, prompt)], num_scored=0)
    parts = zip(completion, whole_prompt, strict=True)
    flops = ModelFlops(*((own + prompt_runs * shared) / mean for own, shared in parts))
    in_experts = 2 * shape.used_experts * shape.num_in_experts * (1 + prompt_runs * prompt / mean)
    flops = flops._replace(layers=flops.layers + (expert_cost - 1) * in_experts)
    body = flops._replace(head=0.0)
    num_chunks = math.ceil(num_completions * mean * shape.vocabulary / DEVICES["cuda"].max_logits)
    update = flops.with_backward(is_lora=section.lora.rank > 0) + ATTENTION_RECOMPUTED * flops.attention
    update += body.forward * recomputed / shape.layers
    if not keeps_logit_gradient(section):
        update += flops.head * (1 - 1 / num_chunks)
    before = flops.forward * (needs_reference(section.kl) + config.has_policy_pass)
    if needs_critic(section):  # The critic has no logits. It trains all its weights, even with LoRA.
        update += body.with_backward(is_lora=False) + ATTENTION_RECOMPUTED * body.attention
        update += body.forward * bool(section.gradient_checkpointing)
        before += body.forward
    return update * section.epochs_per_step + before


def trained_completions(config: RunConfig) -> int:
    """Return the number of completions that a step trains on, if it drops no group."""
    group = config.rollout.completions_per_prompt
    return config.rollout.prompts_per_step * min(group, config.voting.train.num_completions or group)


def micro_batches_per_update(config: RunConfig, mean: float) -> int:
    """Return how many micro-batches each rank runs in one update, for completions of `mean` tokens."""
    section = config.learner
    each, _ = _micro_batch_layout(config, config.data.max_prompt_tokens / 2, mean)
    at_once = each * section.num_ranks / section.sequence_parallel_size
    return math.ceil(trained_completions(config) / section.updates_per_step / at_once)


def _micro_batch_layout(config: RunConfig, prompt: float, mean: float) -> tuple[float, float]:
    """Return the number of completions in a micro-batch, and how often the model runs on a prompt per completion.

    `prompt` and `mean` are the lengths of a prompt and a completion in tokens. The second value is 1 if completions do
    not share their prompt. Otherwise, a prompt runs at the start of each group and of each micro-batch.
    """
    group = config.voting.train.num_completions or config.rollout.completions_per_prompt
    room = max(0.0, micro_batch_tokens(config.learner, "cuda") - prompt - mean)
    if config.learner.sequence_parallel_size > 1 or prompt * (1 - 1 / group) <= MIN_REPEATED_SHARE * (prompt + mean):
        return 1 + room // (prompt + mean), 1.0
    count = 1 + room // (mean + prompt / REPEATED_WEIGHT)
    return count, 1 - (1 - 1 / count) * (1 - 1 / group)
