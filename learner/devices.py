"""What differs between CPUs and GPUs in the learner. All else is one path for both: what tests run on a CPU."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from quorum.machine import memory_bytes, trim_heap

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn


class Device(NamedTuple):
    """What suits a kind of device."""

    backend: str
    """Of training's collectives."""
    has_streams: bool
    """Whether copies and collectives run beside the kernels."""
    max_tokens: int
    """Of a micro-batch. Larger ones gain nothing on a CPU: their activations leave the caches."""
    max_logits: int
    """Held at once (256 MiB in float32, on a GPU 1 GiB); more are computed in chunks, and again in the backward pass.
    Each chunk reads the output layer's weights and adds to all of their gradient, which on a GPU costs more than a
    short chunk's products."""
    max_scored: int
    """Logits that are scored at once, with two temporaries of their size; a GPU wants fewer and longer calls."""
    bucket_mib: int
    """Most weights that travel at once. On a CPU small buckets are quicker: one is sent while the next is put together
    and the last one loaded."""


DEVICES = {
    "cpu": Device("gloo", False, 2048, 1 << 26, 1 << 22, 32),
    "cuda": Device("nccl", True, sys.maxsize, 1 << 28, 1 << 25, 1024),
}

ALLOCATOR = {"PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"}
"""Under which users tell torch how to keep a GPU's memory."""
EXACT_PINNED = "pinned_max_round_threshold_mb:1"
"""Has torch take as much pinned memory of the host as it is asked for; otherwise it takes the next power of two."""
SHORT = 0.25
"""Share of the machine's memory: with less left, what is kept for the next step is given back."""
MARGIN = 0.08
"""Share of a GPU that stays free: for fragmentation, and for what else is on it."""


def allocator(device: str, environ: Mapping[str, str], *, is_shared: bool) -> dict[str, str]:
    """Environment variables by which torch keeps a device's memory, unless the user has set them.

    Rows of varying length would leave gaps without segments that grow; a GPU that `is_shared` has none, because
    samplers map its memory (docs/gpu.md).
    """
    if device == "cpu" or ALLOCATOR & environ.keys():
        return {}
    options = [EXACT_PINNED] if is_shared else ["expandable_segments:True", EXACT_PINNED]
    return {"PYTORCH_CUDA_ALLOC_CONF": ",".join(options)}


def trim_heap_if_short(device: str) -> None:
    """Return a CPU rank's freed memory to the system if the machine has little left. See `machine.KEPT_MEMORY`."""
    total, available = memory_bytes()
    if device == "cpu" and available < SHORT * total:
        trim_heap()


def forget_peak(device: str) -> None:
    """Begin to measure for `spare_bytes`."""
    import torch

    if device == "cuda":
        torch.cuda.reset_peak_memory_stats()


def spare_bytes(device: str) -> int:
    """Of a GPU at its peak since `forget_peak`. A CPU's memory belongs to others too: nothing of it is to spare."""
    import torch

    if device == "cpu":
        return 0
    free, total = torch.cuda.mem_get_info()
    unused = torch.cuda.memory_reserved() - torch.cuda.max_memory_allocated()
    return int(free + unused - MARGIN * total)


def has_varlen_kernel(device: torch.device, dtype: torch.dtype) -> bool:
    """Whether torch attends over sequences of any lengths in one call: in half precision."""
    return device.type == "cuda" and dtype.itemsize == 2


def takes_grouped_heads(query: Tensor, mask: Tensor | None) -> bool:
    """Whether a fused kernel of torch attends with fewer heads of keys than of queries."""
    return not query.is_cuda or (mask is None and query.dtype.itemsize == 2)


def has_float32_product(device: torch.device) -> bool:
    """Whether products of half-precision matrices can be had in float32 without computing in float32 throughout, which
    takes a new CPU several times as long."""
    import torch

    return device.type == "cuda" or not torch.ops.mkldnn._is_mkldnn_bf16_supported()


def float32_product(x: Tensor, weight: Tensor) -> Tensor:
    """[N, V] float32 x w^T of half-precision x [N, H] and w [V, H]."""
    import torch

    if x.is_cuda:
        return torch.mm(x, weight.T, out_dtype=torch.float32)
    with torch.autocast(x.device.type, enabled=False):
        return x.float() @ weight.float().T


def speed_up(models: Iterable[nn.Module], device: str) -> None:
    """Replace layers of Hugging Face models by faster ones that compute the same."""
    if device != "cuda":
        return
    from transformers.integrations.liger import apply_liger_kernel
    from transformers.utils import is_liger_kernel_available

    for model in models if is_liger_kernel_available() else ():
        apply_liger_kernel(model, {"cross_entropy": False, "fused_linear_cross_entropy": False})
