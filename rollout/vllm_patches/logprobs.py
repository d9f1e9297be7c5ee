"""Computes the log-probabilities of sampled tokens with larger blocks than vLLM chooses.

vLLM's kernel reads each row of logits twice, with 1,024 logits per load. With few sequences and a vocabulary of 150,000
tokens, the GPU then waits for 300 loads in turn.
"""

from __future__ import annotations

import torch
from torch import Tensor
from vllm import envs
from vllm.v1.worker.gpu.sample import logprob

BLOCK_SIZE, NUM_WARPS = 16384, 16


def use_large_blocks() -> None:
    """Replace vLLM's function in this process, for requests that want only the sampled token's log-probability."""
    usual = logprob.compute_token_logprobs

    def compute_token_logprobs(logits: Tensor, token_ids: Tensor) -> Tensor:
        if token_ids.shape[1] != 1 or envs.VLLM_BATCH_INVARIANT:
            return usual(logits, token_ids)
        token_ids = token_ids.long()
        logprobs = logits.new_empty(token_ids.shape, dtype=torch.float32)
        arguments = (logprobs, logits, logits.stride(0), token_ids, token_ids.stride(0), 1, logits.shape[1])
        kernel = logprob._topk_log_softmax_kernel[(len(logits),)]
        kernel(*arguments, BLOCK_SIZE=BLOCK_SIZE, TOPK_BLOCK_SIZE=1, num_warps=NUM_WARPS)
        return logprobs

    logprob.compute_token_logprobs = compute_token_logprobs
