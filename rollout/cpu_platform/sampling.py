"""Replaces the Triton kernels that filter logits, sample tokens and compute their log-probabilities.

The parameters keep vLLM's names. `expanded_idx_mapping` gives, for each row of logits, the index of its request's
sampling settings.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from numba import njit
from torch import Tensor
from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p_pytorch

_LOGITS_PER_THREAD = 2**17
"""The number of logits whose probabilities fit into one core's cache."""


def _row_slices(logits: Tensor) -> list[slice]:
    """Split the rows of `logits` into slices whose softmax stays in the processor's cache."""
    size = torch.get_num_threads() * max(1, _LOGITS_PER_THREAD // logits.shape[1])
    return [slice(start, start + size) for start in range(0, len(logits), size)]


def apply_temperature(logits: Tensor, expanded_idx_mapping: Tensor, temperature: Tensor) -> None:
    """Divide each row of logits by its temperature, unless that is zero."""
    divisors = temperature[expanded_idx_mapping]
    logits /= torch.where(divisors == 0, 1.0, divisors)[:, None]


def apply_min_p(logits: Tensor, expanded_idx_mapping: Tensor, min_p: Tensor) -> None:
    """Mask the tokens whose probability is below `min_p` times the highest probability of their row."""
    thresholds = logits.amax(-1) + min_p[expanded_idx_mapping].log()
    logits.masked_fill_(logits < thresholds[:, None], -math.inf)


def compute_token_logprobs(logits: Tensor, token_ids: Tensor) -> Tensor:
    """Return the log-probabilities of the given tokens of each row."""
    logprobs = torch.empty(token_ids.shape, dtype=torch.float32)
    for rows in _row_slices(logits):
        logprobs[rows] = logits[rows].log_softmax(-1, dtype=torch.float32).gather(1, token_ids[rows].long())
    return logprobs


def count_ranks(ranks: Tensor, logits: Tensor, stride: int, token_ids: Tensor, *unused: Any, **constants: Any) -> None:
    """Count in each row the tokens that are at least as likely as the given one."""
    rows = zip(logits.float().numpy(), token_ids.tolist(), strict=True)
    ranks.numpy()[:] = [np.count_nonzero(row >= row[token]) for row, token in rows]


def sample(
    logits: Tensor,
    expanded_idx_mapping: Tensor,
    temperature: Tensor,
    seed: Tensor,
    pos: Tensor,
    apply_temperature: bool,
    **unused: Any,
) -> Tensor:
    """Sample one token per row, or take the most likely one at a temperature of zero.

    vLLM's sampler adds Gumbel noise to every logit. This one has the same distribution, but needs only one random
    number per row. That number depends only on the request's seed and the token's position.
    """
    temperatures, logits = temperature[expanded_idx_mapping], logits.float()
    is_greedy = temperatures == 0
    if apply_temperature:
        logits = logits / torch.where(is_greedy, 1.0, temperatures)[:, None]
    quantiles = _uniform(seed[expanded_idx_mapping].numpy(), pos.numpy())
    tokens = torch.empty(len(logits), dtype=torch.int64)
    for rows in _row_slices(logits):
        tokens.numpy()[rows] = _find_quantiles(logits[rows].softmax(-1).numpy(), quantiles[rows])
    tokens[is_greedy] = logits[is_greedy].argmax(-1)
    return tokens


def _uniform(seeds: Any, positions: Any) -> Any:
    """Return a number in [0, 1) for each seed and position. The seed's hash starts a SplitMix64 sequence."""
    starts = _split_mix(seeds.astype(np.uint64), np.zeros(len(seeds), np.uint64))
    return (_split_mix(starts, positions.astype(np.uint64)) >> 11) / 2.0**53


def _split_mix(states: Any, indices: Any) -> Any:
    """Return the output with the given index of each SplitMix64 generator."""
    bits = states + (indices + 1) * 0x9E3779B97F4A7C15
    bits = (bits ^ (bits >> 30)) * 0xBF58476D1CE4E5B9
    bits = (bits ^ (bits >> 27)) * 0x94D049BB133111EB
    return bits ^ (bits >> 31)


@njit("int64[::1](float32[:, ::1], float64[::1])", fastmath={"reassoc"}, cache=True)
def _find_quantiles(probabilities: Any, quantiles: Any) -> Any:
    """Return the token at which each row's cumulative probability exceeds its quantile."""
    tokens = np.zeros(len(quantiles), np.int64)
    for index in range(len(quantiles)):
        row, total = probabilities[index], 0.0
        for token in range(len(row)):  # Rounding makes the total differ slightly from 1.
            total += row[token]
        remainder = quantiles[index] * total
        for token in range(len(row)):
            if row[token] > 0:
                tokens[index] = token
                remainder -= row[token]
                if remainder < 0:
                    break
    return tokens


REPLACEMENTS: dict[str, Callable[..., Any]] = {
    "vllm.v1.sample.ops.topk_topp_sampler.apply_top_k_top_p": partial(apply_top_k_top_p_pytorch, allow_cpu_sync=True),
    "vllm.v1.worker.gpu.sample.gumbel.apply_temperature": apply_temperature,
    "vllm.v1.worker.gpu.sample.gumbel.gumbel_sample": sample,
    "vllm.v1.worker.gpu.sample.min_p.apply_min_p": apply_min_p,
    "vllm.v1.worker.gpu.sample.logprob.compute_token_logprobs": compute_token_logprobs,
    "vllm.v1.worker.gpu.sample.logprob._ranks_kernel": count_ranks,
}
