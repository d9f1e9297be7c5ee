"""Defers reading the experts of a mixture until each parameter can be sharded or moved to its device.

Dense weights stay memory-mapped while a model loads, so the ranks of a node share them. Most checkpoints store each
expert separately, though, and transformers copies a layer's experts into one tensor. Every rank would therefore hold
nearly the whole mixture in its own host memory.

A deferred parameter has its final shape, but contains zeros that occupy no memory. The model can run in this state,
which is enough to test its attention and its output layer.
"""

from __future__ import annotations

import copy
import mmap
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from quorum.errors import DataError, first_line
from quorum.host.machine import trim_heap

EXPERTS = ".experts."
"""A parameter belongs to the experts of a mixture if its name contains this string."""
_READER = "quorum_reader"
"""The attribute in which a deferred parameter keeps the function that reads its values."""
_SERIAL_LOADING = "HF_DEACTIVATE_ASYNC_LOAD"


def is_deferred(parameter: nn.Parameter) -> bool:
    """Return whether the parameter's values are still only in the checkpoint."""
    return hasattr(parameter, _READER)


def read_values(parameter: nn.Parameter) -> Tensor:
    """Return the parameter's values. A deferred parameter is read from the checkpoint, and stays deferred.

    Raises:
        DataError: the checkpoint's tensors do not fit the parameter.
    """
    if not is_deferred(parameter):
        return parameter.detach()
    values: Tensor = getattr(parameter, _READER)()
    return values


def fill(parameter: nn.Parameter) -> None:
    """Give a deferred parameter its values, in host memory. Any other parameter is unchanged."""
    if is_deferred(parameter):
        parameter.data = read_values(parameter)
        delattr(parameter, _READER)
        trim_heap()  # glibc would keep the freed copies of all layers, because shards lie between them.


@contextmanager
def deferring_experts(on_read: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Make `from_pretrained` defer a model's experts inside the `with` block. Dense models load as usual.

    `ZeroEngine` and `FrozenModule` fill the deferred parameters. `on_read` is called after each later read.
    """
    from transformers import core_model_loading, modeling_utils

    load = core_model_loading.convert_and_load_state_dict_in_model

    def load_without_experts(model: nn.Module, **arguments: Any) -> Any:
        experts = {name: one for name, one in model.named_parameters() if EXPERTS in name}
        with ExitStack() as stack:
            if experts:
                stack.enter_context(_serial_loading())
                for kind in (core_model_loading.WeightConverter, core_model_loading.WeightRenaming):
                    convert = _deferring(kind.convert, experts, on_read)
                    stack.enter_context(_replaced(kind, "convert", convert))
            return load(model=model, **arguments)

    with _replaced(modeling_utils, "convert_and_load_state_dict_in_model", load_without_experts):
        yield


def _deferring(
    convert: Callable[..., Any], experts: dict[str, nn.Parameter], on_read: Callable[[], None]
) -> Callable[..., Any]:
    """Wrap the method with which transformers builds a parameter from a checkpoint's tensors, to defer `experts`."""

    def read(transform: Any, name: str, model: Any) -> Tensor:
        unused = copy.copy(transform)  # A conversion consumes its list of tensors.
        unused.collected_tensors = dict(transform.collected_tensors)
        advice = "Check that the files at model.path are complete and match config.json."
        try:
            values = convert(unused, name, model=model, config=model.config)[name]
        except (RuntimeError, ValueError) as error:
            raise DataError(f"Cannot read {name} from {model.name_or_path}: {first_line(error)} {advice}") from error
        tensor: Tensor = values[0] if isinstance(values, list) else values
        if tensor.shape != experts[name].shape:
            raise DataError(
                f"{name} has the shape {list(tensor.shape)} in {model.name_or_path}, but the model needs "
                f"{list(experts[name].shape)}. {advice}"
            )
        on_read()
        return tensor

    def convert_or_defer(transform: Any, name: str, model: Any, **options: Any) -> Any:
        if name not in experts or len(transform.target_patterns) > 1 or options.get("hf_quantizer") is not None:
            return convert(transform, name, model=model, **options)
        parameter = nn.Parameter(_unallocated_zeros(experts[name]))
        setattr(parameter, _READER, partial(read, transform, name, model))
        return {name: parameter}

    return convert_or_defer


def _unallocated_zeros(like: Tensor) -> Tensor:
    """Return zeros with the shape and dtype of `like`. The kernel allocates their pages only when they are written."""
    pages = mmap.mmap(-1, like.nbytes, flags=mmap.MAP_PRIVATE)
    return torch.frombuffer(pages, dtype=like.dtype).view(like.shape)


@contextmanager
def _serial_loading() -> Iterator[None]:
    """Make transformers read a tensor when it is converted. Its threads would read and cast all tensors in advance."""
    before = os.environ.get(_SERIAL_LOADING)
    os.environ[_SERIAL_LOADING] = "1"
    try:
        yield
    finally:
        if before is None:
            del os.environ[_SERIAL_LOADING]
        else:
            os.environ[_SERIAL_LOADING] = before


@contextmanager
def _replaced(owner: object, name: str, value: object) -> Iterator[None]:
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)
