"""Shortens ZeRO-2's gradient path on a single rank, which has nothing to reduce.

DeepSpeed would copy each gradient into a bucket, convert it to float32 and then add it to its sum. Before a step, it
would test each parameter's sum for non-finite values with several kernels.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


def accumulate_directly(optimizer: Any) -> None:
    """Make a ZeRO-2 optimizer add each bfloat16 gradient straight to its float32 sum, and test all sums together."""
    starts = optimizer.grad_partition_insertion_offset[0][0]

    def sums() -> Tensor:
        return optimizer._get_compact_grad_partition_buffer(0).flat_partition

    def process_gradients(parameter: nn.Parameter, _group: int) -> None:
        optimizer.setup_buckets()  # DeepSpeed reads the bucket after each backward pass, even if it is empty.
        if parameter.grad is not None:
            start = int(starts[optimizer.get_param_id(parameter)])
            sums().narrow(0, start, parameter.numel()).add_(parameter.grad.flatten())
            parameter.grad = None

    def has_overflow() -> Tensor:
        extremes = torch.stack(sums().aminmax())
        return ~extremes.isfinite().all().reshape(1)

    optimizer.reduce_bucket_size = 1
    optimizer.process_gradients = process_gradients
    optimizer.has_overflow_partitioned_grads_serial = has_overflow
