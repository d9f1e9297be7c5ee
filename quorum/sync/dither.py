"""Dithering: moves float32 copies of bfloat16 weights to random points of their rounding intervals.

A float32 copy of a bfloat16 weight lies in the middle of the interval that rounds to it. The copy must move by 0.2% to
0.4% of its size before the rounded weight changes, so small updates have no effect for many steps. From a random point
of the interval, the expected change of the rounded weight equals the change of the copy. This has the effect of
stochastic rounding, but needs no random numbers during training.
"""

from __future__ import annotations

import hashlib
from typing import Any

import numpy as np

_ROW = 4096
_LOW_BITS = 0xFFFF
"""The bits of a float32 value that bfloat16 lacks."""
_MAX_OFFSET = 0x7FFF
"""The largest change to the bits of a float32 value that cannot change how it rounds to bfloat16."""


def dither_key(seed: int, name: str) -> int:
    """Return the seed for the offsets of the parameter `name` in a run that has this `seed`."""
    return int.from_bytes(hashlib.blake2b(f"{seed}:{name}".encode(), digest_size=7).digest(), "little")


def dithered(weights: Any, key: int, start: int = 0) -> Any:
    """Return a copy of a float32 tensor with random offsets that disappear when it is rounded to bfloat16.

    An offset depends only on `key` and the element's position, so it is the same on every device and in every shard.
    Zeros, non-finite values and values with more precision than bfloat16 get no offset.

    Args:
        weights: a parameter, or a consecutive part of the flattened parameter.
        key: the result of `dither_key`.
        start: the position of the first element of `weights` in the flattened parameter.
    """
    import torch

    # An offset is the sum of a random number for its row and one for its column, modulo 2^16. Such sums are uniform and
    # pairwise independent, and cost far less than one random number per weight.
    first_row, skipped = divmod(start, _ROW)
    num_rows = (start + weights.numel()) // _ROW + 1
    drawn = np.random.PCG64(key).random_raw(_ROW + num_rows) & _LOW_BITS
    numbers = torch.from_numpy(drawn.astype(np.int32)).to(weights.device)
    sums = numbers[_ROW + first_row :, None] + numbers[:_ROW]
    offsets = sums.view(-1)[skipped : skipped + weights.numel()].view(weights.shape)
    offsets.bitwise_and_(_LOW_BITS).sub_(_MAX_OFFSET).clamp_max_(_MAX_OFFSET)
    bits = weights.view(torch.int32)
    offsets.masked_fill_((bits & _LOW_BITS).bool() | (weights == 0) | ~weights.isfinite(), 0)
    return offsets.add_(bits).view(torch.float32)
