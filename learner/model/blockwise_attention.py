"""Packed attention on a GPU without the variable-length kernel, in memory that grows linearly with the length.

Adjacent sequences of equal length form one batch. Plain causal attention needs one call of torch's fused attention.
Windows, shared prefixes, soft caps and sinks need a mask, so their queries are processed one block at a time. The
backward pass computes each block again.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from .. import devices

MAX_BLOCK_ELEMENTS = 1 << 26
"""The most elements that the mask or the scores of one block may have."""
MAX_BLOCK_QUERIES = 1024
"""The most queries in a block. A larger block would compute more scores outside a sliding window."""


@dataclass(frozen=True, slots=True)
class ScoreOptions:
    """How an attention layer computes its scores, apart from its sinks."""

    scale: float
    window: int
    """How many tokens each token attends to, including itself. 0 means no limit."""
    softcap: float | None


def blockwise_attention(
    count: int, query: Tensor, key: Tensor, value: Tensor, sinks: Tensor | None, options: ScoreOptions
) -> Tensor:
    """Compute attention for `count` adjacent sequences that have the same length and the same prefix length.

    `query` and the result have the shape [1, tokens, heads, head_dim]. `key` and `value` have more tokens if there is a
    prefix, because they include a copy of the prefix for each sequence.
    """
    q, k, v = (states.squeeze(0).unflatten(0, (count, -1)).transpose(1, 2) for states in (query, key, value))
    has_prefix = k.shape[2] > q.shape[2]
    exceeds_window = 0 < options.window < k.shape[2]
    if has_prefix or exceeds_window or sinks is not None or options.softcap is not None:
        output = _Blockwise.apply(q, k, v, sinks, options)
    else:
        output = _causal_attention(q, k, v, options.scale)
    return output.transpose(1, 2).flatten(0, 1).unsqueeze(0)


def _causal_attention(q: Tensor, k: Tensor, v: Tensor, scale: float) -> Tensor:
    if not devices.supports_grouped_query_attention(q):
        k, v = (states.repeat_interleave(q.shape[1] // k.shape[1], dim=1) for states in (k, v))
    return F.scaled_dot_product_attention(q, k, v, is_causal=True, scale=scale, enable_gqa=q.shape[1] != k.shape[1])


def _blocks(q: Tensor, k: Tensor, sinks: Tensor | None, options: ScoreOptions) -> Iterator[tuple[slice, slice]]:
    """Yield each block's queries, and the keys that any of them can see."""
    count, heads, length, _ = q.shape
    _, key_heads, num_keys, _ = k.shape
    prefix = num_keys - length
    window = options.window or num_keys
    stores_scores = sinks is not None or options.softcap is not None
    rows_per_query = count * heads if stores_scores else heads // key_heads
    most_keys = min(num_keys, window + MAX_BLOCK_QUERIES)
    affordable = MAX_BLOCK_ELEMENTS // (rows_per_query * most_keys)
    size = max(1, min(affordable, MAX_BLOCK_QUERIES))
    for start in range(0, length, size):
        end = min(start + size, length)
        first_key = max(0, prefix + start + 1 - window)
        yield slice(start, end), slice(first_key, prefix + end)


def _attend(q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, options: ScoreOptions) -> Tensor:
    """Compute the attention of one block, whose last query and last key belong to the same token."""
    count, heads, num_queries, _ = q.shape
    _, key_heads, num_keys, _ = k.shape
    offset = num_keys - num_queries
    mask = torch.ones(num_queries, num_keys, dtype=torch.bool, device=q.device).tril(offset)
    if options.window:
        mask = mask.triu(offset + 1 - options.window)
    # The heads that share a key head become further rows, so that no keys are copied.
    rows = q.reshape(count, key_heads, -1, q.shape[3])
    mask = mask.repeat(heads // key_heads, 1)
    if sinks is None and options.softcap is None:
        output = F.scaled_dot_product_attention(rows, k, v, attn_mask=mask, scale=options.scale)
    else:
        scores = (rows @ k.mT).float() * options.scale
        if options.softcap is not None:
            scores = options.softcap * torch.tanh(scores / options.softcap)
        scores = scores.masked_fill(~mask, float("-inf"))
        output = scores.softmax(-1).to(v.dtype) @ v
        if sinks is not None:
            row_sinks = sinks.repeat_interleave(num_queries).view(key_heads, -1)
            key_shares = torch.sigmoid(scores.logsumexp(-1) - row_sinks)
            output = (output * key_shares.unsqueeze(-1)).to(v.dtype)
    return output.reshape(count, heads, num_queries, -1)


class _Blockwise(torch.autograd.Function):
    """Masked attention on tensors [sequences, heads, tokens, head_dim], which saves only its inputs."""

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, options: ScoreOptions) -> Tensor:
        ctx.save_for_backward(q, k, v, sinks)
        ctx.options = options
        output = q.new_empty(*q.shape[:3], v.shape[3])
        for queries, keys in _blocks(q, k, sinks, options):
            output[:, :, queries] = _attend(q[:, :, queries], k[:, :, keys], v[:, :, keys], sinks, options)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        q, k, v, sinks = ctx.saved_tensors
        q_grad = torch.empty_like(q)
        k_grad, v_grad = (torch.zeros_like(states, dtype=torch.float32) for states in (k, v))
        own_sinks = None if sinks is None else sinks.detach().float().requires_grad_()
        for queries, keys in _blocks(q, k, sinks, ctx.options):
            parts = (q[:, :, queries], k[:, :, keys], v[:, :, keys])
            q_part, k_part, v_part = (part.detach().requires_grad_() for part in parts)
            with torch.enable_grad():
                output = _attend(q_part, k_part, v_part, own_sinks, ctx.options)
            output.backward(gradient[:, :, queries])
            q_grad[:, :, queries] = q_part.grad
            k_grad[:, :, keys] += k_part.grad
            v_grad[:, :, keys] += v_part.grad
        return q_grad, k_grad, v_grad, None if own_sinks is None else own_sinks.grad, None
