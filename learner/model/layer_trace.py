"""Measures the activation memory of a model's layers in a forward and a backward pass on fake tensors.

The pass runs the learner's own `Policy`, with the attention and the packing that it chooses. Only the first layer of
each kind runs. Kernels that need a check on a GPU, such as Liger's, are not traced, so their fallbacks are counted.
"""

from __future__ import annotations

import copy
import logging
import warnings
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import _disable_current_modes
from transformers import AttentionInterface

from .. import devices
from .attention import PACKED, ULYSSES, AttentionShape, kernel_shape, packed_attention
from .compiled import can_compile_layers
from .fake_tensors import Allocation, FakeOperations, FakeTensor
from .norms import use_fast_norms
from .policy import Policy


class Trace(NamedTuple):
    """The bytes that one sequence needs in training, without weights, their gradients and logits."""

    length: int
    """The number of tokens in the sequence."""
    saved: tuple[int, ...]
    """For each layer, the bytes that it keeps for the backward pass."""
    peak: tuple[int, ...]
    """For each layer, the most bytes that it holds during either pass, including the saved ones."""
    outside: int
    """The bytes of the tensors before and after the layers, such as embeddings and attention masks."""
    num_allocations: int
    attention_shapes: frozenset[AttentionShape]
    """The shapes with which the layers call the variable-length kernel on a GPU."""


@dataclass(slots=True)
class _Times:
    """The times at which the passes through one layer begin and end, on the clock of `FakeOperations`."""

    forward_start: int
    forward_end: int = 0
    backward_start: int = 0
    backward_end: int = 0


class Tracer:
    """A model with fake weights, prepared as the learner prepares a real one. Its methods may raise any error."""

    def __init__(self, config: Any, precision: str, device: str, *, trust_remote_code: bool = False) -> None:
        """Build the model. `precision` is "float32", "bfloat16" or "autocast", and `device` is "cpu" or "cuda"."""
        self._device = device
        self._operations = FakeOperations()
        self._times: dict[int, _Times] = {}
        self._last_output: Any = None
        self._attention_shapes: set[AttentionShape] = set()
        with _isolated():
            model = _empty_model(config, precision, trust_remote_code)
            layers = _decoder_layers(model)
            self._traced_as = _first_of_each_kind(layers, model.config.get_text_config())
            self._weight_sizes = {_sizes(weight.shape) for weight in model.parameters()}
            with self._operations:
                self._prepare_layers(model, layers)
                autocast = torch.bfloat16 if precision == "autocast" else None
                self._policy = Policy(model, temperature=1.0, autocast=autocast)
        self.can_compile = can_compile_layers(model)
        if model.config._attn_implementation == ULYSSES:  # A trace must not call other ranks.
            model.set_attn_implementation(PACKED)
        if device == "cpu":
            use_fast_norms(model)

    def trace(self, length: int) -> Trace:
        """Train on one sequence of `length` tokens, and return the memory that this takes."""
        if self._device == "cpu":
            return self._trace(length)
        with _as_on_gpu():
            try:
                return self._trace(length)
            except RuntimeError:  # The learner, too, drops a kernel that fails on the model.
                with devices.only_kernels(()):
                    return self._trace(length)

    def _trace(self, length: int) -> Trace:
        self._operations = operations = FakeOperations()
        self._times = {}
        tokens = torch.zeros(1, length, dtype=torch.long)
        last = torch.tensor([length - 1])
        sdpa = nullcontext() if self._device == "cpu" else _FusedAttention()
        with _isolated(), torch.enable_grad(), operations, sdpa, _recording_attention(self._attention_shapes):
            logprobs, _ = self._policy(tokens, (length,), last, tokens[0, :1])
            self._last_output = None
            forward_end = operations.clock
            logprobs.sum().backward()
            self._policy.zero_grad()
        activations = [one for one in operations.allocations if _sizes(one.shape) not in self._weight_sizes]
        return self._summarize(_Timeline(activations, operations.clock), length, forward_end)

    def _summarize(self, timeline: _Timeline, length: int, forward_end: int) -> Trace:
        saved, peak = {}, {}
        for index, times in self._times.items():
            saved[index] = timeline.held(times.forward_start, times.forward_end, at=forward_end)
            forward = timeline.peak(times.forward_start, times.forward_start, times.forward_end)
            backward = timeline.peak(times.forward_start, times.backward_start, times.backward_end)
            peak[index] = max(forward, backward, saved[index])
        first_start = min(times.forward_start for times in self._times.values())
        last_end = max(times.forward_end for times in self._times.values())
        before = timeline.held(0, first_start, at=first_start)
        after = timeline.held(last_end, forward_end, at=forward_end)
        return Trace(
            length=length,
            saved=tuple(saved[index] for index in self._traced_as),
            peak=tuple(peak[index] for index in self._traced_as),
            outside=before + after,
            num_allocations=len(self._operations.allocations),
            attention_shapes=frozenset(self._attention_shapes),
        )

    def _prepare_layers(self, model: nn.Module, layers: nn.ModuleList) -> None:
        """Give fake weights to all modules that run, and make the other layers pass on the previous layer's output."""
        skipped: set[nn.Module] = set()
        for index, layer in enumerate(layers):
            if self._traced_as[index] == index:
                layer.forward = self._timed(index, layer.forward)
            else:
                layer.forward = lambda *_, **__: self._last_output
                skipped.update(layer.modules())
        _use_fake_weights([module for module in model.modules() if module not in skipped])

    def _timed(self, index: int, forward: Any) -> Any:
        """Wrap the forward method of layer number `index`, so that it records the times of both passes."""

        def timed(*args: Any, **kwargs: Any) -> Any:
            operations = self._operations
            times = self._times[index] = _Times(operations.clock)
            hidden = args[0] if args else kwargs["hidden_states"]
            self._last_output = result = forward(*args, **kwargs)
            times.forward_end = operations.clock
            output = result if isinstance(result, Tensor) else result[0]
            if torch.is_grad_enabled():
                output.register_hook(lambda _: setattr(times, "backward_start", operations.clock))
                hidden.register_hook(lambda _: setattr(times, "backward_end", operations.clock))
            return result

        return timed


class _Timeline:
    """Answers questions about the memory in use at given times."""

    def __init__(self, allocations: Sequence[Allocation], now: int) -> None:
        self._now = now
        self._sizes = np.array([one.num_bytes for one in allocations], dtype=np.int64)
        self._starts = np.array([one.start for one in allocations])
        self._ends = np.array([now if one.end is None else min(now, one.end) for one in allocations])

    def held(self, start: int, end: int, *, at: int) -> int:
        """Return the bytes that were allocated from `start` to `end` and are still in use at the time `at`."""
        is_held = (start <= self._starts) & (self._starts < end) & (self._ends >= at)
        return int(self._sizes[is_held].sum())

    def peak(self, since: int, start: int, end: int) -> int:
        """Return the most bytes in use from `start` to `end`, counting only allocations from the time `since` on."""
        is_counted = self._starts >= since
        changes = np.zeros(self._now + 1, dtype=np.int64)
        np.add.at(changes, self._starts[is_counted], self._sizes[is_counted])
        np.add.at(changes, self._ends[is_counted], -self._sizes[is_counted])
        return int(changes.cumsum()[start:end].max(initial=0))


def _sizes(shape: Sequence[int]) -> tuple[int, ...]:
    """Return a key that a weight shares with its gradient and its copies, even if they are transposed."""
    return tuple(sorted(size for size in shape if size > 1))


# ---- The model


def _empty_model(config: Any, precision: str, trust_remote_code: bool) -> Any:
    """Build a model on the meta device. It is in evaluation mode, because the learner turns dropout off."""
    from transformers import AutoModelForCausalLM

    dtype = torch.bfloat16 if precision == "bfloat16" else torch.float32
    options = {"dtype": dtype, "trust_remote_code": trust_remote_code, "attn_implementation": None}
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(copy.deepcopy(config), **options)
    if model.base_model is model and hasattr(model, "model"):  # Llama 4 gives a wrong name for its decoder.
        model.base_model_prefix = "model"
    return model.eval()


def _decoder_layers(model: Any) -> nn.ModuleList:
    count = model.config.get_text_config().num_hidden_layers
    for module in (*model.get_decoder().modules(), *model.modules()):
        if isinstance(module, nn.ModuleList) and len(module) == count:
            return module
    raise ValueError(f"The model has no list of {count} decoder layers.")


def _first_of_each_kind(layers: nn.ModuleList, config: Any) -> list[int]:
    """Return, for each layer, the index of the first layer with the same type, weight shapes and switches."""
    types = getattr(config, "layer_types", None) or [None] * len(layers)
    firsts: dict[Hashable, int] = {}
    indices = []
    for index, layer in enumerate(layers):
        shapes = tuple(weight.shape for weight in layer.parameters())
        switches = Counter(one for module in layer.modules() for one in vars(module).items() if one[1] is True)
        kind = (types[index], shapes, *sorted(switches.items()))
        indices.append(firsts.setdefault(kind, index))
    return indices


def _use_fake_weights(modules: Sequence[nn.Module]) -> None:
    for module in modules:
        for name, weight in list(module.named_parameters(recurse=False)):
            setattr(module, name, nn.Parameter(FakeTensor(weight.data), weight.requires_grad))
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, FakeTensor(buffer))


# ---- The surroundings of a trace


@contextmanager
def _isolated() -> Iterator[None]:
    """Hide the trace from any profiling modes, and suppress warnings, which the real model gives again."""
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with _disable_current_modes(), warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(disabled)


@contextmanager
def _recording_attention(shapes: set[AttentionShape]) -> Iterator[None]:
    """Add the `kernel_shape` of each call of packed attention to `shapes`."""

    def attend(module: nn.Module, query: Tensor, key: Tensor, value: Tensor, *args: Any, **options: Any) -> Any:
        if shape := kernel_shape(module, query, value, options):
            shapes.add(shape)
        return packed_attention(module, query, key, value, *args, **options)

    AttentionInterface.register(PACKED, attend)
    try:
        yield
    finally:
        AttentionInterface.register(PACKED, packed_attention)


@contextmanager
def _as_on_gpu() -> Iterator[None]:
    """Make the learner's code treat CPU tensors as it treats those on a GPU."""
    cpu = devices.DEVICES["cpu"]
    devices.DEVICES["cpu"] = devices.DEVICES["cuda"]
    try:
        yield
    finally:
        devices.DEVICES["cpu"] = cpu


class _FusedAttention(TorchFunctionMode):
    """Keeps torch's attention fused if the values are narrower than the keys, as it is on a GPU but not on a CPU."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function is not F.scaled_dot_product_attention or len(args) < 3 or args[2].shape[-1] >= args[1].shape[-1]:
            return function(*args, **kwargs)
        query, key, value, *rest = args
        width = value.shape[-1]
        padded = F.pad(value, (0, key.shape[-1] - width))
        return function(query, key, padded, *rest, **kwargs)[..., :width]
