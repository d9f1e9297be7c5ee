"""Numba kernels for RMS normalization and rotary embeddings in float32. Importing this module registers them with vLLM.

vLLM's PyTorch versions make up to 30 small calls each, which take longer than the arithmetic. They still serve all
other dtypes. vLLM requires its own parameter names here.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numba import njit
from torch import Tensor
from vllm.ir import ops


def _can_normalize(x: Tensor, weight: Tensor | None, epsilon: float, variance_size: int | None = None) -> bool:
    has_weights = weight is not None and weight.dtype == torch.float32 and weight.shape == x.shape[-1:]
    return has_weights and x.dtype == torch.float32 and variance_size is None


@ops.rms_norm.register_impl("numba", supports_args=_can_normalize)
def rms_norm(x: Tensor, weight: Tensor | None, epsilon: float, variance_size: int | None = None) -> Tensor:
    """Divide each row by its root mean square, and multiply it by `weight`."""
    assert weight is not None
    rows = np.ascontiguousarray(x.numpy()).reshape(-1, x.shape[-1])
    return torch.from_numpy(_normalize(rows, weight.numpy(), epsilon).reshape(x.shape))


@njit("float32[:, ::1](float32[:, ::1], float32[::1], float32)", error_model="numpy", cache=True)
def _normalize(rows: Any, weight: Any, epsilon: float) -> Any:
    results = np.empty_like(rows)
    for index in range(len(rows)):
        row, result = rows[index], results[index]
        for i in range(len(row)):
            result[i] = row[i] * row[i]
        count = len(row)
        while count > 1:  # Adding the upper half to the lower half vectorizes, and fixes the order of the sum.
            upper = result[(count + 1) // 2 : count]
            for i in range(len(upper)):
                result[i] += upper[i]
            count -= len(upper)
        scale = np.float32(1 / np.sqrt(result[0] / len(row) + epsilon))
        for i in range(len(row)):
            result[i] = row[i] * scale * weight[i]
    return results


def _can_rotate(
    positions: Tensor, query: Tensor, key: Tensor, head_size: int, cos_sin_cache: Tensor, is_neox: bool
) -> bool:
    is_float32 = query.dtype == key.dtype == cos_sin_cache.dtype == torch.float32
    return is_float32 and is_neox and positions.shape == query.shape[:1]


@ops.rotary_embedding.register_impl("numba", supports_args=_can_rotate)
def rotary_embedding(
    positions: Tensor, query: Tensor, key: Tensor, head_size: int, cos_sin_cache: Tensor, is_neox: bool
) -> tuple[Tensor, Tensor]:
    """Return the rotated queries and keys. Each row of `cos_sin_cache` holds a position's cosines, then its sines."""
    angles = cos_sin_cache.numpy()[positions.numpy()]
    queries, keys = query.numpy().copy(), key.numpy().copy()
    for heads in (queries, keys):
        _rotate(heads.reshape(len(angles), -1, head_size), angles)
    return torch.from_numpy(queries), torch.from_numpy(keys)


@njit("void(float32[:, :, ::1], float32[:, ::1])", cache=True)
def _rotate(heads: Any, angles: Any) -> None:
    half = angles.shape[1] // 2
    for token in range(len(heads)):
        cos, sin = angles[token, :half], angles[token, half:]
        for head in range(heads.shape[1]):
            x, y = heads[token, head, :half], heads[token, head, half:]
            for i in range(half):
                x[i], y[i] = x[i] * cos[i] - y[i] * sin[i], y[i] * cos[i] + x[i] * sin[i]
