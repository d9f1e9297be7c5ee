"""A fused output layer, which maps hidden states to token log-probabilities and entropies in one call.

The layer computes float32 logits in chunks of tokens. Two pure functions do all the work on a chunk's logits, one in
the forward pass and one in the backward pass. `torch.compile` turns each function into a single GPU kernel.

All chunks are processed inside one module call. ZeRO-3 prefetches parameters only while every micro-batch makes the
same module calls, so the number of chunks may differ between micro-batches and between ranks.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from .. import devices
from .logit_transform import IDENTITY, LogitTransform, soft_cap


def token_statistics(logits: Tensor, targets: Tensor, temperature: float, cap: float | None = None) -> Tensor:
    """Reduce float32 `logits` [N, V] to five values per token, as an [N, 5] tensor.

    The first three columns are the log-probability of the token in `targets` [N], the entropy and the self-certainty,
    KL(uniform || p). The last two are for `logit_gradient`. They hold the largest logit and the logarithm of the
    softmax's denominator. The soft cap `cap` applies before the temperature.
    """
    largest = soft_cap(logits.amax(-1, keepdim=True), cap)
    shifted = (soft_cap(logits, cap) - largest) / temperature
    weights = shifted.exp()
    total = weights.sum(-1, keepdim=True)
    log_total = total.log()
    logprobs = (soft_cap(logits.gather(-1, targets.unsqueeze(-1)), cap) - largest) / temperature - log_total
    entropies = log_total - (weights * shifted).sum(-1, keepdim=True) / total
    certainties = log_total - shifted.mean(-1, keepdim=True) - math.log(logits.shape[-1])
    return torch.cat([logprobs, entropies, certainties, largest, log_total], dim=-1)


def logit_gradient(
    logits: Tensor,
    targets: Tensor,
    statistics: Tensor,
    upstream: Tensor,
    temperature: float,
    dtype: torch.dtype,
    cap: float | None = None,
) -> Tensor:
    """Return the gradient of the loss with respect to `logits` [N, V], as a tensor of type `dtype`.

    `statistics` is the result of `token_statistics`. The first two columns of `upstream` are the loss's gradients with
    respect to each token's log-probability and entropy. For scaled logits z and p = softmax(z), the derivatives are
    d log p_t / dz = onehot(t) - p and dH / dz = -p (log p + H). A soft cap multiplies both by 1 - tanh^2.
    """
    _, entropies, _, largest, log_total = statistics.split(1, dim=-1)
    logprob_grad, entropy_grad = upstream[:, :1], upstream[:, 1:2]
    capped = soft_cap(logits, cap)
    log_p = (capped - largest) / temperature - log_total
    is_target = torch.arange(logits.shape[-1], device=logits.device) == targets.unsqueeze(-1)
    spread = log_p.exp() * (logprob_grad + entropy_grad * (log_p + entropies))
    gradient = (is_target * logprob_grad - spread) / temperature
    if cap is not None:
        gradient = gradient * (1 - (capped / cap).square())
    return gradient.to(dtype)


def compile_rowwise(function: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap `function` in `torch.compile`, so that a single compilation serves any number of tokens.

    Every tensor argument of `function` must have one row per token. The compilation happens in the first call.
    """
    # Ranks set TORCHDYNAMO_DISABLE so that other libraries compile nothing. Only the call to torch.compile reads it.
    disabled = os.environ.pop("TORCHDYNAMO_DISABLE", None)
    try:
        # Without "deterministic", torch would choose a kernel by timing, and rounding could differ between runs.
        compiled = torch.compile(function, options={"compile_threads": 1, "deterministic": True})
    finally:
        if disabled is not None:
            os.environ["TORCHDYNAMO_DISABLE"] = disabled

    def call(logits: Tensor, *rest: Any) -> Tensor:
        if len(logits) < 2:  # torch would compile separate kernels for 0 and 1 rows.
            return function(logits, *rest)
        # Views are copied, because a view of another tensor can trigger a new compilation.
        arguments = [logits, *(one.clone() if isinstance(one, Tensor) else one for one in rest)]
        for one in arguments:
            if isinstance(one, Tensor):
                torch._dynamo.maybe_mark_dynamic(one, 0)
        with torch.autocast(logits.device.type, enabled=False):
            return compiled(*arguments)

    return call


@dataclass(frozen=True, slots=True)
class FusedHead:
    """Computes token scores from hidden states and an output layer's weight, holding one chunk of logits at a time."""

    temperature: float
    max_rows: int
    """The largest number of tokens in one chunk of logits."""
    statistics: Callable[..., Tensor] = token_statistics
    """`token_statistics`, or a compiled version of it."""
    gradient: Callable[..., Tensor] = logit_gradient
    """`logit_gradient`, or a compiled version of it."""

    def __call__(self, hidden: Tensor, weight: Tensor, targets: Tensor, transform: LogitTransform = IDENTITY) -> Tensor:
        """Return [N, 3] float32 scores: the log-probability of each target, the entropy and the self-certainty.

        `hidden` is [N, H], `weight` is [V, H] and `targets` holds N token IDs. Self-certainty has no gradient.
        `transform` applies before the temperature.
        """
        kind = hidden.device.type
        dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else hidden.dtype
        scores: Tensor = _ChunkedScores.apply(hidden.to(dtype), weight, targets, self, transform)
        return scores

    def chunks(self, *tensors: Tensor) -> list[tuple[Tensor, ...]]:
        """Split `tensors` into chunks of at most `max_rows` rows, and return one tuple of tensors per chunk."""
        count = max(1, -(-len(tensors[0]) // self.max_rows))
        return list(zip(*(one.tensor_split(count) for one in tensors), strict=True))


def _logits(hidden: Tensor, weight: Tensor) -> Tensor:
    return hidden @ weight.T if hidden.dtype == torch.float32 else devices.float32_product(hidden, weight)


class _ChunkedScores(torch.autograd.Function):
    """The forward and backward passes of `FusedHead`.

    The forward pass keeps only the last chunk's logits. The backward pass starts with that chunk and recomputes the
    logits of the others.
    """

    @staticmethod
    def forward(
        ctx: Any, hidden: Tensor, weight: Tensor, targets: Tensor, head: FusedHead, transform: LogitTransform
    ) -> Tensor:
        ctx.temperature, ctx.cap = head.temperature / transform.scale, transform.cap
        matrix, parts = weight.to(hidden.dtype), []
        for rows, chunk_targets in head.chunks(hidden, targets):
            ctx.logits = None  # Free the previous chunk before allocating the next.
            ctx.logits = _logits(rows, matrix)
            parts.append(head.statistics(ctx.logits, chunk_targets, ctx.temperature, ctx.cap))
        statistics = torch.cat(parts)
        ctx.head = head
        ctx.save_for_backward(hidden, weight, targets, statistics)
        return statistics[:, :3].clone()

    @staticmethod
    def backward(ctx: Any, upstream: Tensor) -> tuple[Tensor, Tensor | None, None, None, None]:
        hidden, weight, targets, statistics = ctx.saved_tensors
        head, matrix, hidden_grads = ctx.head, weight.to(hidden.dtype), []
        weight_grad = torch.zeros_like(weight) if ctx.needs_input_grad[1] else None
        for rows, *per_token in reversed(head.chunks(hidden, targets, statistics, upstream.contiguous())):
            if ctx.logits is None:
                ctx.logits = _logits(rows, matrix)
            grad = head.gradient(ctx.logits, *per_token, ctx.temperature, hidden.dtype, ctx.cap)
            ctx.logits = None
            hidden_grads.append(grad @ matrix)
            if weight_grad is not None and weight_grad.dtype == grad.dtype:
                torch.addmm(weight_grad, grad.T, rows, out=weight_grad)
            elif weight_grad is not None:  # Under autocast, the chunks are summed in float32.
                weight_grad += grad.T @ rows
            del grad
        return torch.cat(hidden_grads[::-1]), weight_grad, None, None, None
