"""Speeds up the log-probabilities of sampled tokens in a vLLM worker on a GPU.

vLLM reads a row of logits in small blocks, which is slow in a pass of few sequences. It then reads the row once more
for the token's rank, which Quorum does not use.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from vllm.v1.outputs import LogprobsTensors
from vllm.v1.worker.gpu.sample import logprob, sampler

BLOCK_LOGITS, NUM_WARPS = 16384, 16


def install() -> None:
    """Make this process's sampler use `sampled_logprobs`."""
    sampler.compute_topk_scores = sampled_logprobs


def sampled_logprobs(logits: Tensor, num_top: int, sampled: Tensor, row_bounds: Any = None, **options: Any) -> Any:
    """Compute what vLLM's `compute_topk_scores` does, except that every rank is 1."""
    if num_top or row_bounds is not None or options["max_per_req_token_ids"] or options["logits_mode"]:
        return logprob.compute_topk_scores(logits, num_top, sampled, row_bounds, **options)
    num_rows, vocabulary = logits.shape
    token_ids = sampled.unsqueeze(-1)
    logprobs = logits.new_empty((num_rows, 1), dtype=torch.float32)
    launch = logprob._topk_log_softmax_kernel[(num_rows,)]
    sizes = {"BLOCK_SIZE": BLOCK_LOGITS, "TOPK_BLOCK_SIZE": 1, "num_warps": NUM_WARPS}
    launch(logprobs, logits, logits.stride(0), token_ids, token_ids.stride(0), 1, vocabulary, **sizes)
    ranks = torch.ones_like(sampled, dtype=torch.int64)
    return LogprobsTensors(logprob_token_ids=token_ids, logprobs=logprobs, selected_token_ranks=ranks)
