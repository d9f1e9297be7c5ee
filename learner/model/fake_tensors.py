"""Runs PyTorch code on tensors that have shapes but no data, and records the memory that real tensors would take.

A fake tensor claims to be on the CPU, so autocast and the choice of fused kernels work as usual on every build of
torch. Small integer tensors that do not depend on a fake one, such as position IDs, stay real. A model therefore takes
the same branches as in training, which it does not under torch's own `FakeTensorMode`.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, return_and_correct_aliasing

MAX_REAL_ELEMENTS = 1 << 16
"""An integer or boolean tensor with more elements than this is fake, even if its values could be computed."""
META = torch.device("meta")


class FakeTensor(Tensor):
    """A CPU tensor without data. Its operations work only inside `FakeOperations`."""

    twin: Tensor
    """A tensor on the meta device with the same layout. Views of a fake tensor share their twins' storage."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, twin: Tensor) -> FakeTensor:
        layout = {"strides": twin.stride(), "storage_offset": twin.storage_offset(), "dtype": twin.dtype}
        tensor = Tensor._make_wrapper_subclass(cls, twin.shape, device="cpu", **layout)
        tensor.twin = twin
        return tensor

    @classmethod
    def __torch_dispatch__(cls, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise RuntimeError(f"Cannot run {operator} on a fake tensor here. Run it inside FakeOperations.")


class Layout(NamedTuple):
    """The properties of a tensor that determine the shapes of an operation's results."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype

    @classmethod
    def of(cls, tensor: Tensor) -> Layout:
        return cls(tensor.shape, tensor.stride(), tensor.dtype)

    def on_meta_device(self) -> Tensor:
        return torch.empty_strided(self.shape, self.strides, dtype=self.dtype, device=META)


@dataclass(slots=True)
class Allocation:
    """The storage of a fake tensor. Its times are values of `FakeOperations.clock`."""

    shape: tuple[int, ...]
    num_bytes: int
    start: int
    end: int | None = None
    """The time of the release, or None while the storage is in use."""


_RESULT_LAYOUTS: dict[Hashable, Any] = {}
"""The layouts of the results of earlier calls. Many of torch's meta kernels are slow, because they run in Python."""


class FakeOperations(TorchDispatchMode):
    """Computes only the shapes of results inside the `with` block, and records their allocations.

    A fake tensor reads as True or 0.0, so every comparison with a tolerance passes. Reading an integer raises an error.
    """

    def __init__(self) -> None:
        super().__init__()
        self.allocations: list[Allocation] = []
        self.clock = 0
        """The number of allocations and releases so far."""

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        has_fake_input = FakeTensor in types
        changes_input = operator._schema.is_mutable
        is_view = operator.is_view or operator is torch.ops.aten._unsafe_view.default
        reads_values = torch.Tag.data_dependent_output in operator.tags
        has_unknown_shape = torch.Tag.dynamic_output_shape in operator.tags
        if not has_fake_input and (changes_input or is_view or reads_values or has_unknown_shape):
            return operator(*args, **kwargs)
        if reads_values:
            return _assumed_value(operator, args[0])
        if is_view:
            return _map(FakeTensor, _run_on_twins(operator, args, kwargs))
        if changes_input:
            return _changed_input(operator, args, kwargs)
        layouts = _result_layouts(operator, args, kwargs)
        if not has_fake_input and _stays_real(layouts):
            return operator(*args, **kwargs)
        return _map(self._allocate, layouts)

    def _allocate(self, layout: Layout) -> FakeTensor:
        twin = layout.on_meta_device()
        storage = twin.untyped_storage()
        allocation = Allocation(layout.shape, storage.nbytes(), self.clock)
        self.allocations.append(allocation)
        self.clock += 1
        weakref.finalize(storage, self._release, allocation)
        return FakeTensor(twin)

    def _release(self, allocation: Allocation) -> None:
        allocation.end = self.clock
        self.clock += 1


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply `function` to each tensor or layout in `value`, which may be a nested sequence. Lists become tuples."""
    if isinstance(value, (Tensor, Layout)):
        return function(value)
    if isinstance(value, (list, tuple)):
        return tuple([_map(function, item) for item in value])
    return value


def _twin_of(tensor: Tensor) -> Tensor:
    return tensor.twin if isinstance(tensor, FakeTensor) else Layout.of(tensor).on_meta_device()


def _run_on_twins(operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    options = {name: META if name == "device" else _map(_twin_of, value) for name, value in kwargs.items()}
    kernel = _grouped_product if operator is torch.ops.aten._grouped_mm.default else operator
    return kernel(*_map(_twin_of, args), **options)


def _grouped_product(left: Tensor, right: Tensor, offs: Tensor, *_: Any, **__: Any) -> Tensor:
    """Return the result of the experts' matrix products. torch's own meta kernel accepts only bfloat16."""
    groups = (len(offs),) if right.dim() == 2 else ()  # The weights' gradient has one matrix per expert.
    return left.new_empty(*groups, len(left), right.shape[-1])


def _result_layouts(operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    arguments = (*args, *kwargs.values())
    # The types are part of the key, because 1 equals 1.0 but can give a result of another data type.
    key = (operator, *kwargs, *map(type, arguments), *_map(Layout.of, arguments))
    if key not in _RESULT_LAYOUTS:
        _RESULT_LAYOUTS[key] = _map(Layout.of, _run_on_twins(operator, args, kwargs))
    return _RESULT_LAYOUTS[key]


def _stays_real(result: Any) -> bool:
    if not isinstance(result, Layout) or result.dtype.is_floating_point or result.dtype.is_complex:
        return False
    return torch.Size(result.shape).numel() <= MAX_REAL_ELEMENTS


def _changed_input(operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return the result of an operation that works in place, and therefore allocates nothing."""
    if torch.Tag.inplace_view in operator.tags:  # The operation changes the shape, as `squeeze_` does.
        reshaped = FakeTensor(_run_on_twins(operator, args, kwargs))
        return return_and_correct_aliasing(operator, args, kwargs, reshaped)
    return kwargs.get("out", args[0]) if operator._schema.returns else None


def _assumed_value(operator: Any, tensor: Tensor) -> bool | float:
    if tensor.dtype == torch.bool or operator is not torch.ops.aten._local_scalar_dense.default:
        return True
    if tensor.dtype.is_floating_point:
        return 0.0
    raise RuntimeError("The code reads an integer that depends on the weights, which a fake tensor does not have.")
