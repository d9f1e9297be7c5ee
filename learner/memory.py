"""Manages a rank's memory: out-of-memory errors, CPU offload and selective activation checkpointing."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from quorum.errors import FailureKind, LearnerError, LearnerOutOfMemory, first_line
from quorum.host.device_failures import classify
from quorum.host.machine import memory_bytes

from . import devices
from .micro_batches import DUMMY_TOKENS
from .model.layer_memory import count_kept_layers

logger = logging.getLogger(__name__)

_OUT_OF_MEMORY_TEXTS = (
    "can't allocate memory",
    "out of memory",
    "CUBLAS_STATUS_ALLOC_FAILED",
    "CUDNN_STATUS_ALLOC_FAILED",
)
"""A RuntimeError whose message contains one of these strings is treated as an out-of-memory error."""


@contextmanager
def translate_out_of_memory(rank: int, doing: str) -> Iterator[None]:
    """Convert any out-of-memory error inside the `with` block into LearnerOutOfMemory.

    `doing` describes the operation for the error message, as in "the update of step 7".
    """
    try:
        yield
    except (torch.OutOfMemoryError, MemoryError, RuntimeError) as error:
        is_out = isinstance(error, torch.OutOfMemoryError | MemoryError)
        if not is_out and not any(sign in str(error) for sign in _OUT_OF_MEMORY_TEXTS):
            raise
        found = LearnerOutOfMemory(f"learner rank {rank} ran out of memory in {doing}: {first_line(error)}")
        is_on_device = isinstance(error, torch.OutOfMemoryError) or classify(first_line(error)).is_device_failure
        raise found.of_kind(FailureKind.DEVICE if is_on_device else FailureKind.OTHER) from error


def storage_of(tensor: Tensor) -> int:
    """Return an ID of a tensor's underlying storage.

    All views of the storage have the same ID. The ID is valid only until the storage is freed.
    """
    return tensor.untyped_storage()._cdata


class CpuOffloader:
    """Moves the learner's tensors to reusable CPU buffers while a sampler uses the same GPU.

    The tensor objects stay the same, and only their underlying memory is freed and allocated again. All references to
    them, including DeepSpeed's, are therefore valid again after `restore`.
    """

    def __init__(self) -> None:
        # The keys are (storage ID, size in bytes).
        self._buffers: dict[tuple[int, int], Tensor] = {}
        self._offloaded: list[tuple[torch.UntypedStorage, Tensor]] = []

    def offload(self, tensors: Iterable[Tensor]) -> None:
        """Copy the tensors to the host and free their device memory until `restore` is called.

        Raises:
            LearnerError: the host has too little free memory. Nothing was moved.
        """
        if self._offloaded:
            return
        all_storages = ((storage_of(one), one.untyped_storage()) for one in tensors)
        found = {(number, one.nbytes()): one for number, one in all_storages if one.nbytes()}
        storages = {key: one for key, one in found.items() if one.resizable()}  # Memory-mapped files cannot shrink.
        self._allocate_buffers(storages)
        self._offloaded = [(storage, self._buffers[key]) for key, storage in storages.items()]
        for storage, buffer in self._offloaded:
            buffer.copy_(_bytes_of(storage))
        for storage, _ in self._offloaded:
            storage.resize_(0)

    def restore(self) -> None:
        """Copy all offloaded tensors back to their device."""
        for storage, buffer in self._offloaded:
            storage.resize_(buffer.numel())
            _bytes_of(storage).copy_(buffer)  # The copy blocks, because DeepSpeed reads on separate streams.
        self._offloaded = []

    def _allocate_buffers(self, storages: Mapping[tuple[int, int], torch.UntypedStorage]) -> None:
        """Allocate a host buffer for each storage that has none yet. Buffers for GPU storages are pinned."""
        self._buffers = {key: buffer for key, buffer in self._buffers.items() if key in storages}
        new = {key: one for key, one in storages.items() if key not in self._buffers}
        needed = sum(one.nbytes() for one in new.values())
        if needed and needed > (available := memory_bytes()[1]):
            error = LearnerError(
                f"A learner rank must offload {needed / 1e9:.1f} GB to the CPU to make room for the sampler on its "
                f"GPU. Only {available / 1e9:.1f} GB of CPU memory is free. Free some CPU memory, lower "
                "rollout.engine.options.gpu_memory_utilization, or set cluster.colocate=false."
            )
            raise error.of_kind(FailureKind.ENGINE_MEMORY)  # A smaller KV cache may make the offload unnecessary.
        for key, storage in new.items():
            is_pinned = devices.DEVICES[storage.device.type].has_streams
            self._buffers[key] = torch.empty(storage.nbytes(), dtype=torch.uint8, pin_memory=is_pinned)


def _bytes_of(storage: torch.UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


# ---- Selective activation checkpointing: recompute as few layers as memory allows.
#
# At first, every layer recomputes except the last, whose activations are needed immediately. Once a step has shown the
# peak memory including optimizer state, as many of the last layers as fit keep their activations. The gradients are
# bitwise identical either way.


def min_over_ranks(value: int, device: str) -> int:
    """Return the minimum of `value` over all ranks. This is a collective call."""
    least = torch.tensor(value, device=device)
    dist.all_reduce(least, op=dist.ReduceOp.MIN)
    return int(least)


class Recomputation:
    """Turns off activation checkpointing for as many of a model's last layers as the free GPU memory allows.

    Those layers keep their activations, so the backward pass does not need to recompute them. All ranks choose the same
    number of layers, because under ZeRO-3 each pass through a layer is a collective call.
    """

    def __init__(self, model: nn.Module, num_tokens: int, device: str, extra_bytes: Sequence[float] = ()) -> None:
        """Prepare to measure the activation memory of `model`, which must have gradient checkpointing enabled.

        `num_tokens` is the number of tokens in the largest micro-batch that must fit. `extra_bytes` gives, for each
        layer, the bytes per token that it may save beyond those that are measured in the last layer.
        """
        from transformers.modeling_layers import GradientCheckpointingLayer

        self._layers = [one for one in model.modules() if isinstance(one, GradientCheckpointingLayer)]
        self._num_tokens, self._device = num_tokens, device
        self._extra_bytes = extra_bytes or [0.0] * len(self._layers)
        # `_bytes_per_token` is the activation memory of the last layer. `_peak_per_token` estimates the whole model's
        # peak in bytes, as the inputs of all layers plus the activations of two layers.
        self._bytes_per_token = self._peak_per_token = 0.0
        self._has_optimizer, self._is_tuned = False, not self._layers
        self.num_kept = min(1, len(self._layers))
        """How many of the model's last layers run without activation checkpointing."""
        if self._layers:
            last = self._layers[-1]
            last.gradient_checkpointing = False
            last.forward = functools.partial(self._measured, last, last.forward)

    def tune_kept_layers(self, num_tokens: int) -> None:
        """Choose how many layers keep their activations instead of recomputing them. Call this after every step.

        - The first call only resets the peak memory statistics, because the first step allocates the optimizer state
          and is not typical.
        - The next call makes the choice from the measured memory use. The choice is postponed if the step had no
          gradient or if some rank has not trained on any completion yet, because the measurements would be wrong.
        - Calls after the choice do nothing.

        All ranks must call this together.

        `num_tokens` is the size of the largest micro-batch that the finished step trained on.
        """
        if self._is_tuned:
            return
        if not self._has_optimizer:
            self._has_optimizer = True
            devices.reset_peak(self._device)
            return
        if not min_over_ranks(int(num_tokens > 0 and self._bytes_per_token > 0), self._device):
            return
        # Reserve memory for larger micro-batches.
        to_come = max(0, self._num_tokens - num_tokens) * self._peak_per_token
        layer_bytes = [(self._bytes_per_token + extra) * self._num_tokens for extra in self._extra_bytes]
        num_fitting = count_kept_layers(layer_bytes, devices.spare_bytes(self._device) - to_come)
        self.num_kept = min(len(self._layers), min_over_ranks(num_fitting, self._device))
        for layer in self._layers[len(self._layers) - self.num_kept :]:
            layer.gradient_checkpointing = False
        self._is_tuned = True
        logger.info(
            "To save time, activation checkpointing is off for the last %d of the model's %d layers.",
            self.num_kept,
            len(self._layers),
        )

    def _measured(
        self, layer: Any, forward: Callable[..., Any], hidden: Tensor, *arguments: Any, **options: Any
    ) -> Any:
        """Run a layer's forward pass, and measure the bytes per token that the layer stores for the backward pass.

        This wrapper removes itself after the first pass that has gradients enabled and real tokens. A rank without
        work runs on dummy tokens, for which fixed costs would inflate the result.
        """
        if not torch.is_grad_enabled() or hidden.shape[:-1].numel() <= DUMMY_TOKENS:
            return forward(hidden, *arguments, **options)
        kept: dict[int, int] = {}

        def see(tensor: Tensor) -> Tensor:
            if storage_of(tensor) not in set(map(storage_of, layer.parameters())):
                kept[storage_of(tensor)] = tensor.untyped_storage().nbytes()
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(see, lambda tensor: tensor):
            result = forward(hidden, *arguments, **options)
        del layer.forward
        self._bytes_per_token = sum(kept.values()) / hidden.shape[:-1].numel()
        inputs = len(self._layers) * hidden.shape[-1] * hidden.element_size()
        self._peak_per_token = inputs + 2 * (self._bytes_per_token + max(self._extra_bytes))
        return result
