"""The differences between CPUs and GPUs in the learner. All other learner code is shared, so CPU tests cover it."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from quorum.machine import memory_bytes, trim_heap

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn


class Device(NamedTuple):
    """The learner's tuning parameters for one device type."""

    backend: str
    """The torch.distributed backend for training."""
    has_streams: bool
    """Whether copies and collectives can overlap with compute kernels."""
    max_tokens: int
    """The maximum number of tokens in a micro-batch.

    On a CPU, larger micro-batches are no faster, because their activations overflow the processor's caches.
    """
    max_logits: int
    """The maximum number of logit elements (tokens times vocabulary size) that are held in memory at once.

    More logits than this are computed in chunks, and are recomputed in the backward pass. Small chunks are slow on a
    GPU, because every chunk reads the output layer's entire weight matrix and updates its entire gradient.
    """
    max_scored: int
    """The maximum number of logit elements from which log-probabilities and entropies are computed at once.

    The limit bounds memory use, because that computation allocates two temporary tensors of this size.
    """
    bucket_mib: int
    """The maximum size in MiB of a bucket, which is a batch of weights that is sent to the samplers in one piece.

    On a CPU, small buckets are faster, because one bucket can be packed while others are being sent and loaded.
    """


DEVICES = {
    "cpu": Device("gloo", False, 2048, 1 << 26, 1 << 22, 32),
    "cuda": Device("nccl", True, sys.maxsize, 1 << 28, 1 << 25, 1024),
}

ALLOCATOR = {"PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"}
"""The environment variables that configure torch's CUDA allocator."""
EXACT_PINNED = "pinned_max_round_threshold_mb:1"
"""The allocator option that stops torch from rounding pinned host allocations up to a power of two."""
LOW_MEMORY_FRACTION = 0.25
"""When less than this fraction of the machine's memory is available, a CPU rank releases its freed memory."""
MARGIN = 0.08
"""The fraction of a GPU that is left free for fragmentation and other processes."""


def allocator(device: str, environ: Mapping[str, str], *, is_shared: bool) -> dict[str, str]:
    """Return the environment variables that configure torch's CUDA allocator for a learner rank.

    The result is empty on a CPU, or if `environ` already configures the allocator. Otherwise it enables torch's
    `expandable_segments` option, which reduces fragmentation.

    Pass `is_shared=True` if a sampler uses the same GPU. That option then stays off, because the sampler must be able
    to read the learner's memory through CUDA IPC.
    """
    if device == "cpu" or ALLOCATOR & environ.keys():
        return {}
    options = [EXACT_PINNED] if is_shared else ["expandable_segments:True", EXACT_PINNED]
    return {"PYTORCH_CUDA_ALLOC_CONF": ",".join(options)}


def make_deterministic(device: str) -> None:
    """Make gradients on a CPU bitwise reproducible, even with several threads. On a GPU, do nothing.

    If a tensor is indexed with the same index twice, torch's threads normally sum the gradients in a varying order. The
    learner indexes in this way when several completions share a prompt.
    """
    import torch

    if device == "cpu":
        torch.use_deterministic_algorithms(True, warn_only=True)
        torch.utils.deterministic.fill_uninitialized_memory = False  # Filling every new tensor only costs time.


def trim_heap_if_short(device: str) -> None:
    """On a CPU, return this process's freed memory to the operating system if the machine is short of memory.

    A rank normally keeps freed memory to reuse it in the next step (see `machine.KEPT_MEMORY`).
    """
    total, available = memory_bytes()
    if device == "cpu" and available < LOW_MEMORY_FRACTION * total:
        trim_heap()


def reset_peak(device: str) -> None:
    """Reset the GPU's peak memory statistics, which `spare_bytes` reads."""
    import torch

    if device == "cuda":
        torch.cuda.reset_peak_memory_stats()


def spare_bytes(device: str) -> int:
    """Return the GPU memory, in bytes, that stayed unused even at the peak since the last `reset_peak`.

    A safety margin is subtracted. On a CPU, the result is 0, because other processes use the same memory.
    """
    import torch

    if device == "cpu":
        return 0
    free, total = torch.cuda.mem_get_info()
    unused = torch.cuda.memory_reserved() - torch.cuda.max_memory_allocated()
    return int(free + unused - MARGIN * total)


def has_varlen_kernel(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether torch's variable-length attention kernel is available. It needs a GPU and half precision."""
    return device.type == "cuda" and dtype.itemsize == 2


def supports_grouped_query_attention(query: Tensor, mask: Tensor | None) -> bool:
    """Return whether torch's fused attention supports grouped-query attention for these inputs."""
    return not query.is_cuda or (mask is None and query.dtype.itemsize == 2)


def has_float32_product(device: torch.device) -> bool:
    """Return whether `device` can cheaply multiply half-precision matrices with a float32 result.

    This is true for GPUs, and for CPUs without bfloat16 hardware. A CPU must do the whole multiplication in float32 to
    get such a result, which is several times slower than using bfloat16 hardware.
    """
    import torch

    return device.type == "cuda" or not torch.ops.mkldnn._is_mkldnn_bf16_supported()


def float32_product(x: Tensor, weight: Tensor) -> Tensor:
    """Return `x @ weight.T` as [N, V] float32, for half-precision `x` [N, H] and `weight` [V, H]."""
    import torch

    if x.is_cuda:
        return torch.mm(x, weight.T, out_dtype=torch.float32)
    with torch.autocast(x.device.type, enabled=False):
        return x.float() @ weight.float().T


def apply_fused_kernels(models: Iterable[nn.Module], device: str) -> None:
    """On a GPU, replace the models' layers with equivalent fused Liger kernels if liger-kernel is installed."""
    if device != "cuda":
        return
    from transformers.integrations.liger import apply_liger_kernel
    from transformers.utils import is_liger_kernel_available

    for model in models if is_liger_kernel_available() else ():
        apply_liger_kernel(model, {"cross_entropy": False, "fused_linear_cross_entropy": False})
