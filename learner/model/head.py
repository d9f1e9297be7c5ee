"""A fused output layer, which maps hidden states to token log-probabilities and entropies in one call.

The layer computes float32 logits in chunks of tokens. Two pure functions do all the work on a chunk's logits, one in
the forward pass and one in the backward pass. `torch.compile` turns each function into a single GPU kernel.
Without compilation, they take twice as long on a CPU as `policy.score`, which therefore serves all other cases.

All chunks are processed inside one module call. ZeRO-3 prefetches parameters only while every micro-batch makes the
same module calls, so the number of chunks may differ between micro-batches and between ranks.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from .. import devices
from .compiled import compiled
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
    fused = compiled(function)

    def call(logits: Tensor, *rest: Any) -> Tensor:
        if len(logits) < 2:  # torch would compile separate kernels for 0 and 1 rows.
            return function(logits, *rest)
        # Views are copied, because a view of another tensor can trigger a new compilation.
        arguments = [logits, *(one.clone() if isinstance(one, Tensor) else one for one in rest)]
        for one in arguments:
            if isinstance(one, Tensor):
                torch._dynamo.maybe_mark_dynamic(one, 0)
        with torch.autocast(logits.device.type, enabled=False):
            return fused(*arguments)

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
    keeps_gradient: bool = False
    """Whether the logits are computed only once, which takes more memory. The entropy then has no gradient."""

    def __call__(self, hidden: Tensor, weight: Tensor, targets: Tensor, transform: LogitTransform = IDENTITY) -> Tensor:
        """Return [N, 3] float32 scores: the log-probability of each target, the entropy and the self-certainty.

        `hidden` is [N, H], `weight` is [V, H] and `targets` holds N token IDs. Self-certainty has no gradient.
        `transform` applies before the temperature.
        """
        kind = hidden.device.type
        dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else hidden.dtype
        function = _KeptGradientScores if self.keeps_gradient and torch.is_grad_enabled() else _ChunkedScores
        scores: Tensor = function.apply(hidden.to(dtype), weight, targets, self, transform)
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
            _add_product(weight_grad, grad.T, rows)
            del grad
        return torch.cat(hidden_grads[::-1]), weight_grad, None, None, None


class _KeptGradientScores(torch.autograd.Function):
    """The passes of a `FusedHead` that never recomputes logits.

    The forward pass keeps the gradient of each log-probability with respect to its logits, which in half precision is
    half as large as the logits. The backward pass scales the hidden states instead of that much wider matrix.
    """

    @staticmethod
    def forward(
        ctx: Any, hidden: Tensor, weight: Tensor, targets: Tensor, head: FusedHead, transform: LogitTransform
    ) -> Tensor:
        temperature = head.temperature / transform.scale
        matrix = weight.to(hidden.dtype)
        of_logprob = hidden.new_zeros(len(hidden), 3, dtype=torch.float32)
        of_logprob[:, 0] = 1
        scores, grads = [], []
        for rows, chunk_targets, upstream in head.chunks(hidden, targets, of_logprob):
            logits = _logits(rows, matrix)
            statistics = head.statistics(logits, chunk_targets, temperature, transform.cap)
            grad = head.gradient(logits, chunk_targets, statistics, upstream, temperature, hidden.dtype, transform.cap)
            del logits  # Free this chunk before allocating the next.
            scores.append(statistics[:, :3])
            grads.append(grad)
        ctx.head = head
        ctx.save_for_backward(hidden, weight, *grads)
        return torch.cat(scores)

    @staticmethod
    def backward(ctx: Any, upstream: Tensor) -> tuple[Tensor, Tensor | None, None, None, None]:
        hidden, weight, *grads = ctx.saved_tensors
        matrix = weight.to(hidden.dtype)
        factors = upstream[:, :1]
        scaled = (hidden * factors).to(hidden.dtype)
        weight_grad = torch.zeros_like(weight) if ctx.needs_input_grad[1] else None
        for grad, (rows,) in zip(grads, ctx.head.chunks(scaled), strict=True):
            _add_product(weight_grad, grad.T, rows)
        hidden_grad = torch.cat([grad @ matrix for grad in grads])
        return hidden_grad.mul_(factors), weight_grad, None, None, None


def _add_product(total: Tensor | None, left: Tensor, right: Tensor) -> None:
    """Add `left @ right` to `total`, which is None for a frozen weight."""
    if total is not None and total.dtype == left.dtype:
        torch.addmm(total, left, right, out=total)
    elif total is not None:  # Under autocast, the chunks are summed in float32.
        total += left @ right
