"""Replaces functions and state of DeepSpeed. The replacements hold only for the version that Quorum requires.

The shortcuts save time or memory, and safe mode uses none of them. The other patches change no computation.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from multiprocessing import get_context
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn


def disable_compiled_operations() -> None:
    """Keep DeepSpeed from compiling a shared-memory collective for its first Gloo group, which needs a compiler."""
    import deepspeed

    deepspeed.ops.__compatible_ops__ = collections.defaultdict(bool)


def limit_collectives(timeout: timedelta) -> None:
    """Create the clone of the default group over which ZeRO communicates. DeepSpeed would use torch's timeout."""
    import deepspeed

    deepspeed.utils.groups._WORLD_GROUP = dist.new_group(timeout=timeout)


def prepare_converter() -> None:
    """Keep the converter of checkpoints from compiling its I/O operator, and from forking a process with threads."""
    from deepspeed.checkpoint import aio_io, ds_to_universal

    aio_io.available = lambda: False
    ds_to_universal.ProcessPoolExecutor = functools.partial(ProcessPoolExecutor, mp_context=get_context("spawn"))


def redirect_writes(engine: Any, save: Callable[..., None]) -> None:
    """Make a DeepSpeed engine write its checkpoint files with `save`, which takes the arguments of `torch.save`."""
    engine.checkpoint_engine.save = save


def shard_in_turn(module: nn.Module, config: dict[str, Any], prepare: Callable[[nn.Parameter], nn.Parameter]) -> None:
    """Shard `module` for ZeRO-3, and call `prepare` on each parameter only after the previous one has been sharded."""
    import deepspeed

    class PreparingInit(deepspeed.zero.Init):
        def _convert_to_zero_parameters(self, param_list: Iterable[nn.Parameter], **options: Any) -> None:
            super()._convert_to_zero_parameters(map(prepare, param_list), **options)

    PreparingInit(module=module, config_dict_or_path=config)


# ---- Shortcuts


def share_masters(optimizer: Any) -> None:
    """Make the master weights of ZeRO-1 or ZeRO-2 share storage with the model's float32 weights, as ZeRO-3 does."""
    pairs = zip(optimizer.single_partition_of_fp32_groups, optimizer.parallel_partitioned_bit16_groups, strict=True)
    for master, shares in pairs:
        master.data = shares[dist.get_rank()].detach()
    optimizer._link_all_hp_params()


def accumulate_directly(optimizer: Any) -> None:
    """Make a single rank's ZeRO-2 optimizer add each bfloat16 gradient straight to its float32 sum.

    DeepSpeed would copy each gradient into a bucket and convert it first. Before a step, it would also test each
    parameter's sum for non-finite values with several kernels.
    """
    if not optimizer._use_compact_grad_partition_buffer(0):
        return  # The optimizer would never read these sums.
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
