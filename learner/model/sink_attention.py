"""Attention sinks, as in gpt-oss, on top of attention kernels that have none.

A sink is one learned score per head. It enlarges the softmax's denominator, but has no value to contribute.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.attention.varlen import AuxRequest, varlen_attn


class KernelLayout(NamedTuple):
    """The arguments with which torch's variable-length kernel finds the sequences of a packed row."""

    query_bounds: Tensor
    key_bounds: Tensor
    max_queries: int
    max_keys: int


def sink_gradient(sink_shares: Tensor, output: Tensor, gradient: Tensor) -> Tensor:
    """Return the gradient [heads] of the sinks.

    Args:
        sink_shares: [tokens, heads] the probability that each query gives to its sink.
        output: [tokens, heads, head_dim] the attention's output.
        gradient: the gradient of `output`.
    """
    products = (output * gradient).sum(-1, dtype=torch.float32)
    return -(sink_shares * products).sum(0)


class SinkAttention(torch.autograd.Function):
    """torch's variable-length attention with sinks, on tensors [tokens, heads, head_dim].

    The kernel's backward pass derives the probabilities from the output and the log of the softmax's denominator. It is
    exact if both include the sinks.
    """

    @staticmethod
    def forward(
        ctx: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        sinks: Tensor,
        layout: KernelLayout,
        scale: float,
        window_size: tuple[int, int],
    ) -> Tensor:
        options = {"scale": scale, "window_size": window_size, "enable_gqa": True, "return_aux": AuxRequest(lse=True)}
        output, log_keys = varlen_attn(query, key, value, *layout, **options)
        log_total = torch.logaddexp(log_keys, sinks.float()[:, None])
        key_shares = (log_keys - log_total).exp()
        output.mul_(key_shares.T.unsqueeze(-1))
        ctx.save_for_backward(query, key, value, output, log_total, sinks)
        ctx.options = layout, scale, window_size
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, output, log_total, sinks = ctx.saved_tensors
        gradients = varlen_backward(gradient, query, key, value, output, log_total, *ctx.options)
        sink_shares = (sinks.float()[:, None] - log_total).exp()
        return *gradients, sink_gradient(sink_shares.T, output, gradient), None, None, None


def varlen_backward(
    gradient: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    log_total: Tensor,
    layout: KernelLayout,
    scale: float,
    window_size: tuple[int, int],
) -> tuple[Tensor, ...]:
    """Return the gradients of the query, key and value, from the backward pass of torch's variable-length kernel."""
    is_causal = window_size == (-1, 0)
    no_dropout = query.new_zeros(2, dtype=torch.uint64)
    tensors = (gradient, query, key, value, output, log_total)
    kernel = torch.ops.torch_attn._varlen_attn_backward
    return tuple(kernel(*tensors, *layout, is_causal, no_dropout, scale, list(window_size)))
