"""Counts a model's floating-point operations (FLOPs), for a run's MFU, the planner and `make gpu-check`.

These are model FLOPs: recomputed activations and the optimizer step do not count.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from .shape import ModelShape


class ModelFlops(NamedTuple):
    """The FLOPs of one forward pass, by the part of the model that computes them."""

    layers: float
    """The weight matrices of the layers. In a mixture of experts, only a token's own experts count."""
    head: float
    attention: float
    adapters: float = 0.0

    @property
    def forward(self) -> float:
        return self.layers + self.head + self.attention + self.adapters

    def with_backward(self, *, is_lora: bool) -> float:
        """Return the FLOPs of the forward and the backward pass.

        The gradients of a product's two inputs each cost as much as the product. LoRA's frozen weights need none.
        """
        frozen = self.layers + self.head if is_lora else 0.0
        return 3 * self.forward - frozen


def count_flops(
    shape: ModelShape, ranges: Sequence[tuple[float, float]], num_scored: float, num_adapter_parameters: int = 0
) -> ModelFlops:
    """Count the FLOPs of a forward pass. Each active parameter costs 2 FLOPs per token.

    Args:
        shape: the model's dimensions.
        ranges: the (start, end) positions of the tokens that the layers run on. A whole sequence starts at 0. A
            completion whose prompt is shared starts at the prompt's length, and attends to that prompt too.
        num_scored: the number of tokens that need a log-probability. The output layer runs only on these.
        num_adapter_parameters: the size of the LoRA adapters.
    """
    positions = np.array(ranges, dtype=np.float64).reshape(-1, 2)
    num_tokens = float(np.diff(positions).sum())
    attention = 0.0
    for mixer, num_layers in shape.mixers:
        in_window = np.minimum(positions, mixer.window)
        pairs_before = in_window**2 / 2 + (positions - in_window) * in_window
        num_pairs = float(np.diff(pairs_before).sum())  # A pair is a query and a key that it attends to.
        attention += 4 * num_layers * mixer.query_size * num_pairs
    num_in_head = shape.vocabulary * shape.hidden
    return ModelFlops(
        layers=2 * (shape.num_active - num_in_head) * num_tokens,
        head=2 * num_in_head * num_scored,
        attention=attention,
        adapters=2 * num_adapter_parameters * num_tokens,
    )
