"""The learner's tuning parameters, allocator settings and available kernels on CPUs and on GPUs."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, MutableMapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from quorum.host.gpu_environment import ALLOCATOR_VARIABLES, EXPANDABLE_SEGMENTS, drop_expandable_segments
from quorum.host.machine import memory_bytes, trim_heap

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray
    from torch import Tensor, nn


class Device(NamedTuple):
    """The learner's tuning parameters for one device type."""

    backend: str
    """The torch.distributed backend for training."""
    has_streams: bool
    """Whether copies and collectives can overlap with compute kernels."""
    has_fast_kernels: bool
    """Whether the kernels that `learner/model/kernels.py` selects can run on this device."""
    max_tokens: int
    """The maximum number of tokens in a micro-batch.

    On a CPU, larger micro-batches are no faster, because their activations overflow the processor's caches.
    """
    max_reuse_charge: int
    """The most tokens that one sequence's reuse of a shared prefix counts toward a micro-batch's limit.

    A CPU does not copy the prefix. Its small charge only keeps micro-batches of very short completions small.
    """
    max_logits: int
    """The maximum number of float32 logits (tokens times vocabulary size) that are held in memory at once.

    More logits than this are computed in chunks, which the backward pass may recompute. Small chunks are slow on a
    GPU, because every chunk reads the output layer's entire weight matrix and updates its entire gradient.
    """
    max_scored: int
    """The maximum number of logit elements from which log-probabilities and entropies are computed at once.

    The limit bounds memory use, because that computation allocates temporary tensors of this size. On a CPU, they fit
    in the cache.
    """
    bucket_mib: int
    """The maximum size in MiB of a bucket, which is a batch of weights that is sent to the samplers in one piece.

    On a CPU, small buckets are faster, because one bucket can be packed while others are being sent and loaded.
    """


DEVICES = {
    "cpu": Device("gloo", False, False, 2048, 32, 1 << 27, 1 << 19, 32),
    "cuda": Device("nccl", True, True, sys.maxsize, sys.maxsize, 1 << 28, 1 << 25, 1024),
}

EXACT_PINNED = "pinned_max_round_threshold_mb:1"
"""The allocator option that stops torch from rounding pinned host allocations up to a power of two."""
KERNEL_CACHES = {"ONEDNN_PRIMITIVE_CACHE_CAPACITY": "256", "LRU_CACHE_CAPACITY": "256"}
"""The environment variables that limit how many CPU kernels oneDNN and torch's wrapper around it keep.

In bfloat16, oneDNN compiles a kernel for every matrix shape. A micro-batch has about 100 shapes, which rarely recur.
The default of 1,024 kernels takes about 0.6 GB and fragments the heap.
"""
LOW_MEMORY_FRACTION = 0.25
"""When less than this fraction of the machine's memory is available, a CPU rank releases its freed memory."""
CRITICAL_MEMORY_FRACTION = 0.125
"""The same limit between the micro-batches of a step. It is lower, because a release slows the next micro-batch.

Micro-batches of different sizes fragment the heap, which can grow by gigabytes within one step.
"""
MARGIN = 0.08
"""The fraction of a GPU that is left free for fragmentation and other processes."""
USABLE_SPARE_SHARE = 0.75
"""The fraction of a GPU's spare memory that activations may fill. The rest is slack for errors of the estimate."""


def configure_allocator(device: str, environ: MutableMapping[str, str], *, is_shared: bool) -> None:
    """Set the environment variables that reduce memory fragmentation in a learner rank, unless the user has set them.

    On a CPU, they limit the kernel caches. On a GPU, they enable the `expandable_segments` option of torch's allocator.

    Pass `is_shared=True` if a sampler uses the same GPU. That option is then off even if the user has set it.
    """
    if device == "cpu":
        for name, value in KERNEL_CACHES.items():
            environ.setdefault(name, value)
        return
    if is_shared:
        drop_expandable_segments(environ)
    if environ.keys().isdisjoint(ALLOCATOR_VARIABLES):
        environ[ALLOCATOR_VARIABLES[0]] = EXACT_PINNED if is_shared else f"{EXPANDABLE_SEGMENTS}:True,{EXACT_PINNED}"


def to_device(array: NDArray[Any], device: torch.device) -> Tensor:
    """Copy `array` to `device` without waiting for the queued kernels, so that the host stays ahead of a GPU."""
    import torch

    return torch.from_numpy(array).to(device, non_blocking=True)


def make_deterministic(device: str) -> None:
    """Make gradients on a CPU bitwise reproducible, even with several threads. On a GPU, do nothing.

    If a tensor is indexed with the same index twice, torch's threads normally sum the gradients in a varying order. The
    learner indexes in this way when several completions share a prompt.
    """
    import torch

    if device == "cpu":
        torch.use_deterministic_algorithms(True, warn_only=True)
        torch.utils.deterministic.fill_uninitialized_memory = False  # Filling every new tensor only costs time.


def trim_heap_if_short(device: str, fraction: float = LOW_MEMORY_FRACTION) -> None:
    """On a CPU, release this process's freed memory if less than `fraction` of the machine's memory is available.

    A rank normally keeps freed memory to reuse it in the next step (see `machine.KEPT_MEMORY`).
    """
    if device != "cpu":
        return
    total, available = memory_bytes()
    if available < fraction * total:
        trim_heap()


def reset_peak(device: str) -> None:
    """Reset the GPU's peak memory statistics, which `spare_bytes` reads."""
    import torch

    if device == "cuda":
        torch.cuda.empty_cache()  # The peak of reserved memory would otherwise start at that of earlier steps.
        torch.cuda.reset_peak_memory_stats()


def spare_bytes(device: str) -> int:
    """Return the GPU memory, in bytes, that stayed unused even at the peak since the last `reset_peak`.

    A safety margin is subtracted. Memory that torch had reserved at the peak counts as used, because it may be too
    fragmented for activations. On a CPU, the result is 0, because other processes use the same memory.
    """
    import torch

    if device == "cpu":
        return 0
    free, total = torch.cuda.mem_get_info()
    unused = torch.cuda.memory_reserved() - torch.cuda.max_memory_reserved()
    return int(USABLE_SPARE_SHARE * (free + unused - MARGIN * total))


def free_bytes(device: str) -> int | None:
    """Return the bytes of this GPU that no process uses, or None on a CPU."""
    import torch

    return None if device == "cpu" else int(torch.cuda.mem_get_info()[0])


# ---- Kernels

VARLEN_ATTENTION = "torch's variable-length attention"
FLOAT32_LOGITS = "the float32 output layer"
LIGER = "Liger's layers"
COMPILED_LAYERS = "the compiled decoder layers"
COMPILED_HEAD = "the compiled log-probability kernel"
FLASH_ATTENTION = "FlashAttention 4"
DELTA_RULE = "the delta rule of flash-linear-attention"
ON_BY_DEFAULT = frozenset({VARLEN_ATTENTION, FLOAT32_LOGITS, DELTA_RULE})
"""The kernels that a model uses on a GPU unless they are disabled."""
MAX_FLASH_HEAD_DIM = 256
"""The largest head dimension that torch's FlashAttention supports, including the variable-length kernel."""
disabled_kernels: set[str] = set()
"""The names of the kernels that this process must not use, because of safe mode or a failed check."""


@contextmanager
def only_kernels(names: Collection[str]) -> Iterator[None]:
    """Disable the kernels that are on by default inside the `with` block, except those in `names`."""
    paused = ON_BY_DEFAULT - disabled_kernels - {*names}
    disabled_kernels.update(paused)
    try:
        yield
    finally:
        disabled_kernels.difference_update(paused)


def has_varlen_kernel(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether torch's variable-length attention kernel is available. It needs a GPU and half precision."""
    return DEVICES[device.type].has_fast_kernels and dtype.itemsize == 2 and VARLEN_ATTENTION not in disabled_kernels


def has_delta_kernel(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether flash-linear-attention's delta rule is available. It needs a GPU and half precision."""
    return device.type == "cuda" and dtype.itemsize == 2 and DELTA_RULE not in disabled_kernels


def supports_grouped_query_attention(query: Tensor) -> bool:
    """Return whether torch's fused attention supports grouped-query attention for this query.

    On a GPU, only FlashAttention does. torch would otherwise compute and keep all scores.
    """
    suits_flash = query.dtype.itemsize == 2 and query.shape[-1] <= MAX_FLASH_HEAD_DIM
    return suits_flash or not DEVICES[query.device.type].has_fast_kernels


def has_float32_product(device: torch.device) -> bool:
    """Return whether `device` can cheaply multiply half-precision matrices with a float32 result.

    This is true for GPUs, and for CPUs without bfloat16 hardware. A CPU must do the whole multiplication in float32 to
    get such a result, which is several times slower than using bfloat16 hardware.
    """
    if DEVICES[device.type].has_fast_kernels:
        return FLOAT32_LOGITS not in disabled_kernels
    return not has_bfloat16_products()


def has_bfloat16_products() -> bool:
    """Return whether torch has fast bfloat16 matrix products on this CPU."""
    import torch

    return bool(torch.ops.mkldnn._is_mkldnn_bf16_supported())


def float32_product(x: Tensor, weight: Tensor) -> Tensor:
    """Return `x @ weight.T` as [N, V] float32, for half-precision `x` [N, H] and `weight` [V, H]."""
    import torch

    if x.is_cuda:
        return torch.mm(x, weight.T, out_dtype=torch.float32)
    with torch.autocast(x.device.type, enabled=False):
        return x.float() @ weight.float().T


LIGER_OPTIONS = dict.fromkeys(
    ("rope", "layer_norm", "relu_squared", "cross_entropy", "fused_linear_cross_entropy"), False
)
"""The Liger kernels that stay off. Only its RMS norms, gated activations and expert layers remain.

On an H100 or newer, Liger compiles two rotary kernels for every new number of tokens, and nearly every packed
micro-batch has a new number. The other options change code that all models share, or a loss that Quorum does not use.
"""


def apply_liger(model: nn.Module) -> bool:
    """Replace a model's layers with Liger's fused kernels, and return whether any layer was replaced.

    Nothing is replaced if liger-kernel is missing or does not support the model. Other models are never affected.
    """
    from transformers.integrations.liger import apply_liger_kernel
    from transformers.utils import is_liger_kernel_available

    if not is_liger_kernel_available():
        return False
    layers = list(model.modules())
    before = [vars(layer).get("forward") for layer in layers]
    sources = {sys.modules[type(layer).__module__] for layer in layers}
    originals = {source: dict(vars(source)) for source in sources}
    try:
        apply_liger_kernel(model, LIGER_OPTIONS)
    finally:  # Liger also replaces the layers' classes, which would give its unchecked kernels to later models.
        for source, names in originals.items():
            vars(source).update(names)
    return before != [vars(layer).get("forward") for layer in layers]
