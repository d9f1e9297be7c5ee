"""Packed attention on a CPU, computed for one tile of consecutive tokens at a time.

torch's CPU kernel is slow in bfloat16, and needs a copy of a shared prefix for every sequence that continues it. Here,
all tokens of a tile read a shared prefix together. A tile skips the keys that none of its tokens can see, and its
scores fit in the processor's cache.

Scores and softmax are computed in float32. The other products use bfloat16 if the inputs and the CPU do.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..devices import has_bfloat16_products
from .sink_attention import sink_gradient

KEPT_KEYS = 5
"""A tile keeps its probabilities for the backward pass if it has at most KEPT_KEYS * head_dim keys.

They then take at most KEPT_KEYS times the memory of the queries. Other tiles recompute their probabilities.
"""
TILE_TOKENS = 64
"""The largest number of tokens in a tile. Larger tiles compute more masked scores, and smaller ones need more calls."""


class Tile(NamedTuple):
    """Consecutive tokens of a packed row, with the keys that they attend to."""

    queries: slice
    keys: Tensor
    """The indices in the row of the keys that any of the tokens can see. Keys that all of them can see come first."""
    mask: Tensor
    """[tokens, 1, M] the amount, 0 or -inf, to add to the scores of the last M keys."""


def plan_tiles(lengths: Sequence[int], contexts: Sequence[NDArray[np.int64]], window: int) -> list[Tile]:
    """Divide a packed row into tiles.

    Args:
        lengths: the length of each sequence.
        contexts: for each sequence, the indices in the row of its prefix's tokens, followed by those of its own.
        window: how many tokens each token attends to, including itself. 0 means no limit.
    """
    tiles, start = [], 0
    for pieces in _pieces(lengths, contexts):
        keys = np.unique(np.concatenate([context for _, context in pieces]))
        is_visible = np.zeros((sum(count for count, _ in pieces), len(keys)), dtype=np.bool_)
        first = 0
        for count, context in pieces:
            distances = np.arange(len(context) - count, len(context))[:, None] - np.arange(len(context))
            is_near = (distances >= 0) & (distances < (window or len(context)))
            is_visible[first : first + count, np.searchsorted(keys, context)] = is_near
            first += count
        is_common = is_visible.all(axis=0)
        is_masked = is_visible.any(axis=0) & ~is_common
        mask = np.where(is_visible[:, None, is_masked], np.float32(0), np.float32("-inf"))
        ordered = torch.from_numpy(np.r_[keys[is_common], keys[is_masked]])
        tiles.append(Tile(slice(start, start + first), ordered, torch.from_numpy(mask).contiguous()))
        start += first
    return tiles


def _pieces(
    lengths: Sequence[int], contexts: Sequence[NDArray[np.int64]]
) -> Iterator[list[tuple[int, NDArray[np.int64]]]]:
    """Cut long sequences into pieces and combine short ones, and yield the pieces of each tile.

    A piece is (number of tokens, the sequence's context up to the piece's last token).
    """
    pieces: list[tuple[int, NDArray[np.int64]]] = []
    used = 0
    for length, context in zip(lengths, contexts, strict=True):
        for start in range(0, length, TILE_TOKENS):
            count = min(TILE_TOKENS, length - start)
            if used + count > TILE_TOKENS:
                yield pieces
                pieces, used = [], 0
            pieces.append((count, context[: len(context) - length + start + count]))
            used += count
    yield pieces


def tiled_attention(
    tiles: Sequence[Tile],
    query: Tensor,
    key: Tensor,
    value: Tensor,
    scale: float,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Compute the attention of a packed row. The states and the result have the shape [1, T, heads, head_dim]."""
    output: Tensor = _TiledAttention.apply(query, key, value, sinks, tiles, scale, softcap)
    return output


def _by_key_head(states: Tensor, key_heads: int) -> Tensor:
    """View [1, T, heads, head_dim] as [key_heads, T, heads per key head, head_dim]."""
    return states[0].unflatten(1, (key_heads, -1)).transpose(0, 1)


def _rows(states: Tensor, dtype: torch.dtype) -> Tensor:
    """Copy a view from `_by_key_head` into a contiguous tensor [key_heads, rows, head_dim]."""
    return states.to(dtype, memory_format=torch.contiguous_format, copy=True).flatten(1, 2)


def _scores(tile: Tile, q: Tensor, scaled_keys: Tensor, softcap: float | None) -> tuple[Tensor, Tensor | None]:
    """Return a tile's masked float32 scores, and the derivative of the soft cap if there is one."""
    scores, slopes = _rows(q[:, tile.queries], torch.float32) @ scaled_keys.index_select(1, tile.keys).mT, None
    if softcap is not None:
        capped = torch.tanh(scores / softcap)
        scores, slopes = softcap * capped, 1 - capped.square()
    count, _, num_masked = tile.mask.shape
    scores.unflatten(1, (count, -1))[..., len(tile.keys) - num_masked :].add_(tile.mask)
    return scores, slopes


def _probabilities(scores: Tensor, sinks: Tensor | None) -> tuple[Tensor, Tensor | None]:
    """Return the probabilities of the keys, and those [key_heads, tokens, heads per key head] of any sinks."""
    if sinks is None:
        return scores.softmax(-1), None
    grouped = sinks.view(len(scores), 1, -1)
    log_keys = scores.logsumexp(-1).unflatten(1, (-1, grouped.shape[2]))
    log_total = torch.logaddexp(log_keys, grouped.float())
    return (scores - log_total.flatten(1).unsqueeze(-1)).exp_(), (grouped - log_total).exp()


class _TiledAttention(torch.autograd.Function):
    """The forward and backward passes of `tiled_attention`."""

    @staticmethod
    @torch.autocast("cpu", enabled=False)
    def forward(
        ctx: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        sinks: Tensor | None,
        tiles: Sequence[Tile],
        scale: float,
        softcap: float | None,
    ) -> Tensor:
        dtype = query.dtype if has_bfloat16_products() else torch.float32
        output = query.new_empty(*query.shape[:3], value.shape[3])
        q, k, v, out = (_by_key_head(one, key.shape[2]) for one in (query, key, value, output))
        scaled_keys, v, kept = _rows(k, torch.float32).mul_(scale), _rows(v, dtype), []
        tile_shares = []
        for tile in tiles:
            weights, shares = _probabilities(_scores(tile, q, scaled_keys, softcap)[0], sinks)
            weights = weights.to(dtype)
            tile_shares.append(shares)
            out[:, tile.queries] = (weights @ v.index_select(1, tile.keys)).unflatten(1, (len(tile.mask), -1))
            is_kept = dtype == query.dtype and softcap is None and len(tile.keys) <= KEPT_KEYS * key.shape[3]
            kept.append(weights if is_kept else None)
        for_sinks = (None, None, None) if sinks is None else (sinks, torch.cat(tile_shares, 1), output)
        ctx.save_for_backward(query, key, value, *for_sinks, *kept)
        ctx.options = tiles, scale, softcap, dtype
        return output

    @staticmethod
    @torch.autocast("cpu", enabled=False)
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, sinks, sink_shares, output, *kept = ctx.saved_tensors
        tiles, scale, softcap, dtype = ctx.options
        query_grad, key_heads = torch.empty_like(query), key.shape[2]
        q, k, v, out_grad, q_grad = (_by_key_head(one, key_heads) for one in (query, key, value, gradient, query_grad))
        scaled_keys, k, v = _rows(k, torch.float32).mul_(scale), _rows(k, dtype), _rows(v, dtype)
        k_grad, v_grad = (torch.zeros_like(one, dtype=torch.float32) for one in (k, v))
        for tile, known in zip(tiles, kept, strict=True):
            weights, slopes = known, None
            if known is None:
                weights, slopes = _scores(tile, q, scaled_keys, softcap)
                weights, _ = _probabilities(weights, sinks)
            weights, upstream = weights.to(dtype), _rows(out_grad[:, tile.queries], dtype)
            score_grad = torch._softmax_backward_data(upstream @ v.index_select(1, tile.keys).mT, weights, -1, dtype)
            if slopes is not None:
                score_grad *= slopes
            q_grad[:, tile.queries] = (score_grad @ k.index_select(1, tile.keys)).unflatten(1, (len(tile.mask), -1))
            k_grad.index_add_(1, tile.keys, (score_grad.mT @ _rows(q[:, tile.queries], dtype)).float())
            v_grad.index_add_(1, tile.keys, (weights.mT @ upstream).float())
        key_grad, value_grad = (one.transpose(0, 1)[None].to(key.dtype) for one in (k_grad.mul_(scale), v_grad))
        sink_grad = None
        if sinks is not None:
            sink_grad = sink_gradient(sink_shares.transpose(0, 1).flatten(1), output[0], gradient[0])
        return query_grad.mul_(scale), key_grad, value_grad, sink_grad, None, None, None
