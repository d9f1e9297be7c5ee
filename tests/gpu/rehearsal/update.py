"""Runs one learner rank's complete training step, with Quorum's and DeepSpeed's real code, on a fake GPU."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from types import MethodType, SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import FlopCounterMode

from quorum.bench.models import SHAPES, SyntheticBatch, transformers_config
from quorum.configs.schema import RunConfig

# ---- A fake GPU, whose tensors have shapes but no data

GPU = SimpleNamespace(
    name="NVIDIA H100 80GB HBM3",
    major=9,
    minor=0,
    total_memory=80 * 2**30,
    multi_processor_count=132,
    max_threads_per_multi_processor=2048,
    regs_per_multiprocessor=65536,
    shared_memory_per_block_optin=232448,
    warp_size=32,
    uuid="GPU-00000000-0000-0000-0000-000000000000",
)
# The return values of the patched `torch.cuda` functions.
_ANSWERS = {
    "is_available": True,
    "device_count": 8,
    "_lazy_init": None,
    "get_device_name": GPU.name,
    "mem_get_info": (GPU.total_memory, GPU.total_memory),
    "synchronize": None,
    "set_device": None,
    "empty_cache": None,
    "memory_allocated": 0,
    "max_memory_allocated": 0,
}


@contextmanager
def patched_cuda(capability: int = GPU.major) -> Iterator[None]:
    """Patch `torch.cuda` to report H100 GPUs, whose compute capability has the major version `capability`."""
    properties = SimpleNamespace(**vars(GPU) | {"major": capability})
    answers = _ANSWERS | {"get_device_properties": properties, "get_device_capability": (capability, GPU.minor)}
    with ExitStack() as stack:
        for name, answer in answers.items():
            stack.enter_context(mock.patch(f"torch.cuda.{name}", lambda *_, answer=answer, **__: answer))
        yield


@contextmanager
def fake_gpu(world_size: int = 1) -> Iterator[None]:
    """Make all tensors fake, and make the collectives of `world_size` ranks return immediately.

    Fake tensors hold no data. Reading a value from one gives 0 or False, so overflow and range checks always pass.
    """
    from torch.distributed._tools import fake_collectives  # noqa: F401 - adds collectives for fake tensors
    from torch.testing._internal.distributed.fake_pg import FakeStore

    numbers: dict[str, Any] = {
        "item": lambda self: 0.0,
        "tolist": lambda self: _zeros(self).tolist(),
        "numpy": lambda self, **_: _zeros(self),
        "__bool__": lambda self: False,
        "__float__": lambda self: 0.0,
        "__int__": lambda self: 0,
        "record_stream": lambda self, stream: None,
    }
    ranks = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": str(world_size)}
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, ranks))
        stack.enter_context(patched_cuda())
        stack.enter_context(mock.patch("torch.tensor", _tensor))
        stack.enter_context(mock.patch.object(nn.Module, "_apply", _convert_tensors))
        for name, function in numbers.items():
            stack.enter_context(mock.patch.object(FakeTensor, name, function, create=True))
        dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=world_size, timeout=timedelta(seconds=60))
        stack.callback(dist.destroy_process_group)
        stack.enter_context(FakeTensorMode(allow_non_fake_inputs=True))
        yield


@torch.no_grad()
def _convert_tensors(module: nn.Module, convert: Callable[[Tensor], Tensor], recurse: bool = True) -> nn.Module:
    """Implement `Module.to` and its relatives, which reject fake parameters. Tied parameters stay tied."""
    converted: dict[Tensor, Tensor] = {}
    for part in module.modules() if recurse else [module]:
        for name, own in part._parameters.items():
            if own is None:
                continue
            if own not in converted:
                data = convert(own)
                converted[own] = own if data is own else nn.Parameter(data, own.requires_grad)
            part._parameters[name] = converted[own]
        for name, buffer in part._buffers.items():
            if buffer is not None:
                part._buffers[name] = convert(buffer)
    return module


_own_tensor = torch.tensor


def _tensor(data: Any, *, device: Any = None, **options: Any) -> Tensor:
    # The real `torch.tensor` would try to copy the data to a real GPU.
    made = _own_tensor(data, **options)
    return made if device is None else torch.empty(made.shape, dtype=made.dtype, device=device)


def _zeros(tensor: Tensor) -> Any:
    name = str(tensor.dtype).removeprefix("torch.")
    return np.zeros(tuple(tensor.shape), "float32" if name == "bfloat16" else name)


# ---- Counting FLOPs and memory through torch's dispatcher


def count_operations() -> FlopCounterMode:
    """Return torch's FLOP counter, extended with the variable-length attention kernel."""
    kernels = torch.ops.torch_attn
    return FlopCounterMode(
        display=False, custom_mapping={kernels._varlen_attn: _forward, kernels._varlen_attn_backward: _backward}
    )


def _forward(
    query: Tensor, key: Tensor, value: Tensor, bounds: Any, seen: Any, max_q: int, max_k: int, *_: Any, **__: Any
) -> int:
    """Estimate the FLOPs of the forward pass of causal attention.

    Each element of `query` costs 4 FLOPs per token that it attends to. Fake tensors hide the real sequence lengths, so
    every sequence is assumed to have the maximum length.
    """
    return 2 * query.numel() * max_k


def _backward(gradient: Tensor, query: Tensor, *rest: Any, **options: Any) -> int:
    """Return the FLOPs of attention's backward pass.

    The backward pass has five matrix products and the forward pass has two, so it costs 2.5 times as much.
    """
    sizes = [one for one in rest if isinstance(one, int)]
    return 5 * query.numel() * sizes[1]


_forward._get_raw = _backward._get_raw = True  # type: ignore[attr-defined]


class PeakMemory(TorchDispatchMode):
    """Tracks the current and peak memory of the tensors on a device, in bytes.

    Tensors that were created before tracking began must be registered with `hold`.
    """

    def __init__(self, device: str = "cuda") -> None:
        super().__init__()
        self.device, self.now, self.peak = device, 0, 0
        self._seen: weakref.WeakSet[Any] = weakref.WeakSet()

    def hold(self, tensors: Any) -> None:
        """Add these tensors to the tracked memory total. They are subtracted again when they are freed."""
        for tensor in tensors:
            if isinstance(tensor, Tensor) and tensor.device.type == self.device:
                storage = tensor.untyped_storage()
                if storage not in self._seen:
                    self._seen.add(storage)
                    size = storage.nbytes()
                    self.now += size
                    self.peak = max(self.peak, self.now)
                    weakref.finalize(storage, self._release, size)

    def forget_peak(self) -> None:
        """Reset the peak to the current memory use."""
        self.peak = self.now

    def _release(self, size: int) -> None:
        self.now -= size

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self.hold(tree_leaves(result))
        return result


# ---- The step


@dataclass(frozen=True, slots=True)
class Counted:
    """The FLOPs and memory of one step on one rank."""

    num_tokens: int
    """The number of prompt and completion tokens in the rank's sequences."""
    operations: int
    kl_operations: int
    """The part of `operations` that measures the updates' KL divergence, which the planner's count omits."""
    peak_bytes: int
    kept_bytes: int
    """The memory that is still allocated after the step."""
    layers_kept: int
    """The number of layers that keep their activations instead of recomputing them."""


def rehearse_step(config: RunConfig, shape: str, work: SyntheticBatch) -> Counted:
    """Run four training steps on a fake GPU, and return the memory of the third and the FLOPs of the fourth.

    The first two steps are a warm-up, in which the learner allocates optimizer state and measures its free memory.
    The FLOP counter keeps activations alive, so it cannot run in the step whose memory is measured.
    """
    from quorum.learner.batching import plan_step
    from quorum.learner.rank import Rank, RankSettings

    section = config.learner
    with (
        fake_gpu(section.num_ranks),
        _random_models(shape),
        PeakMemory() as memory,
        _patched_memory_stats(memory),
        _stand_in_kernels(),
    ):
        rank = Rank(RankSettings(config, 0, "cuda", checks_gradient=False))  # Fake tensors have no values.
        rank._build(lambda phase: None)
        batch = work.batch()
        orders, groups = plan_step(batch, config, "cuda")[0], dict(enumerate(batch.groups))
        one_update = replace(orders, updates=orders.updates[:1])
        for _ in range(2):
            rank.step(one_update, groups)
        memory.forget_peak()
        rank.step(one_update, groups)
        peak_bytes, kept_bytes = memory.peak, memory.now
        with count_operations() as operations, _counting_kl(operations) as kl_operations:
            rank.step(orders, groups)
        rows = [row for share in orders.updates for row in share.rows]
        chosen = rank._recomputation
        return Counted(
            num_tokens=sum(row.num_tokens for row in rows),
            operations=operations.get_total_flops(),
            kl_operations=sum(kl_operations),
            peak_bytes=peak_bytes,
            kept_bytes=kept_bytes,
            layers_kept=chosen.num_kept if chosen else 0,
        )


@contextmanager
def _counting_kl(operations: FlopCounterMode) -> Iterator[list[int]]:
    """Yield a list that receives the FLOPs of each measurement of an update's KL divergence."""
    from quorum.learner.update_size import UpdateKL

    counts, measure = [], UpdateKL.measure

    def counted(*arguments: Any) -> float:
        before = operations.get_total_flops()
        divergence = measure(*arguments)
        counts.append(operations.get_total_flops() - before)
        return divergence

    with mock.patch.object(UpdateKL, "measure", counted):
        yield counts


@contextmanager
def _stand_in_kernels() -> Iterator[None]:
    """Replace the fused kernels, which cannot run on fake tensors, and skip their checks at startup.

    Attention keeps torch's kernel, which has the same FLOPs as FlashAttention 4.
    """
    with (
        mock.patch("quorum.learner.devices.apply_liger", _fuse_norms),
        mock.patch("quorum.learner.model.kernels.compile_layers", _fuse_norms),
        mock.patch("quorum.learner.model.kernels.ModelCheck", lambda *_: mock.Mock(has_liger=True)),
        mock.patch("quorum.learner.model.kernels.compile_rowwise", _without_temporaries),
        mock.patch("quorum.learner.model.kernels.check_head", lambda *_: None),
        mock.patch("quorum.learner.model.kernels.enable_flash_attention", lambda *_: None),
    ):
        yield


def _without_temporaries(function: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Return a stand-in for a compiled function of the output layer, which allocates only its result."""

    def statistics(logits: Tensor, *_: Any) -> Tensor:
        return logits.new_empty(len(logits), 5)

    def gradient(logits: Tensor, *rest: Any) -> Tensor:
        return logits.new_empty(logits.shape, dtype=rest[-2])

    return {"token_statistics": statistics, "logit_gradient": gradient}[function.__name__]


def _fuse_norms(model: nn.Module) -> bool:
    """Use torch's RMSNorm in place of the Liger kernel, which cannot run on fake tensors.

    Both implementations save the same activations for the backward pass, so the memory count stays valid.
    """

    def forward(norm: Any, states: Tensor) -> Tensor:
        return torch.nn.functional.rms_norm(states, norm.weight.shape, norm.weight, norm.variance_epsilon)

    for norm in (module for module in model.modules() if hasattr(module, "variance_epsilon")):
        norm.forward = MethodType(forward, norm)
    return True


@contextmanager
def _patched_memory_stats(memory: PeakMemory) -> Iterator[None]:
    """Make `torch.cuda` report the simulated memory use that `memory` tracks."""
    total = GPU.total_memory
    with (
        mock.patch("torch.cuda.reset_peak_memory_stats", lambda *_: memory.forget_peak()),
        mock.patch("torch.cuda.mem_get_info", lambda *_: (total - memory.peak, total)),
        mock.patch("torch.cuda.memory_reserved", lambda *_: memory.peak),
        mock.patch("torch.cuda.max_memory_reserved", lambda *_: memory.peak),
    ):
        yield


@contextmanager
def _random_models(shape: str) -> Iterator[None]:
    """Patch the learner to build its models from a configuration instead of loading weights.

    Checks that need real tensor values, such as the choice of attention kernel, are patched to return fixed results.
    """
    from transformers import AutoModelForCausalLM
    from transformers.models.llama import modeling_llama  # noqa: F401 - cannot be imported under fake tensors
    from transformers.models.qwen2 import modeling_qwen2  # noqa: F401
    from transformers.models.qwen3 import modeling_qwen3  # noqa: F401

    from quorum.learner.model.attention import PACKED
    from quorum.learner.model.logit_transform import IDENTITY

    def load(
        section: Any, dtype: torch.dtype, *, gradient_checkpointing: bool = False, use_reentrant: bool = False, **_: Any
    ) -> Any:
        model = AutoModelForCausalLM.from_config(transformers_config(SHAPES[shape]), dtype=dtype)
        if gradient_checkpointing:
            model.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": use_reentrant})
        return model.to("cuda").train()

    coordinator = "deepspeed.runtime.zero.partitioned_param_coordinator"
    found: dict[str, Callable[..., Any]] = {
        f"{coordinator}.assert_ints_same_as_other_ranks": lambda *_: None,
        "quorum.learner.models.load_policy_model": load,
        "quorum.learner.model.policy.choose_attention": lambda model: model.set_attn_implementation(PACKED),
        "quorum.learner.model.policy.find_logit_transform": lambda model: IDENTITY,
        "quorum.learner.memory.min_over_ranks": lambda value, device: value,
    }
    with ExitStack() as stack:
        for name, function in found.items():
            stack.enter_context(mock.patch(name, function))
        yield
