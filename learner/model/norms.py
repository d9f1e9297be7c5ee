"""A faster RMS norm for a CPU.

The norm of transformers keeps its input in float32, and its backward pass takes about ten operations in float32.
This one gives the same output, keeps only the normalized value and computes the gradient from a closed formula.
"""

from __future__ import annotations

import types
from typing import Any

import torch
from torch import Tensor, nn

KNOWN_NORMS = frozenset({"LlamaRMSNorm", "MistralRMSNorm", "Qwen2RMSNorm", "Qwen3RMSNorm"})
"""The classes of transformers that compute exactly this norm. Others, such as Gemma's, apply the weight differently."""


def use_fast_norms(model: nn.Module) -> None:
    """Replace the computation of each known RMS norm in `model`."""
    for layer in model.modules():
        if type(layer).__name__ in KNOWN_NORMS and type(layer).__module__.startswith("transformers."):
            layer.forward = types.MethodType(_forward, layer)


def _forward(self: Any, hidden_states: Tensor) -> Tensor:
    output: Tensor = _RMSNorm.apply(hidden_states, self.weight, self.variance_epsilon)
    return output


class _RMSNorm(torch.autograd.Function):
    """Computes w * n, where n = s * x and s = 1 / rms(x). The input's gradient is s * (g * w - n * mean(g * w * n))."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, epsilon: float) -> Tensor:
        exact = x.float()
        scale = torch.rsqrt(exact.square().mean(-1, keepdim=True) + epsilon)
        normalized = (x * scale) if exact is x else exact.mul_(scale).to(x.dtype)
        ctx.save_for_backward(normalized, weight, scale.to(x.dtype))
        return weight * normalized

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None]:
        normalized, weight, scale = ctx.saved_tensors
        product = gradient * normalized
        weight_grad = product.flatten(0, -2).sum(0)
        total = product.mul_(weight).sum(-1, keepdim=True)
        return (gradient * weight).addcmul_(normalized, total, value=-1 / len(weight)).mul_(scale), weight_grad, None
