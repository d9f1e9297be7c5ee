"""Compiles the learner's functions and decoder layers for a GPU.

A compiled layer fuses its norms, rotary embeddings, activations and residual sums. With torch's attention kernel, a
layer is one graph. Other kinds of attention split it into four graphs, each of which costs time on the host.

A compiled layer delivers its gradients in another order than a plain one. ZeRO sums the ranks' gradients in their order
of arrival, so no rank may ever run a plain layer while another runs a compiled one.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from transformers import AttentionInterface
from transformers.modeling_layers import GradientCheckpointingLayer

from .attention import KINDS, PACKED, configured_window, is_traceable, packed_attention

OPTIONS = {
    "compile_threads": 1,
    "deterministic": True,  # Otherwise torch would choose a kernel by timing, and rounding could differ between runs.
    "triton.mix_order_reduction": False,  # It would need another compilation for small micro-batches.
}
MAX_VARIANTS = 4
"""The most distinct sets of floating-point constants among a model's layers. Each set is compiled separately."""


def compiled(function: Callable[..., Any], *, dynamic: bool | None = None) -> Callable[..., Any]:
    """Wrap `function` in `torch.compile`. The compilation happens in the first call."""
    # Ranks set TORCHDYNAMO_DISABLE so that other libraries compile nothing. Only the call to torch.compile reads it.
    disabled = os.environ.pop("TORCHDYNAMO_DISABLE", None)
    try:
        return torch.compile(function, dynamic=dynamic, options=OPTIONS)
    finally:
        if disabled is not None:
            os.environ["TORCHDYNAMO_DISABLE"] = disabled


def can_compile_layers(model: Any) -> bool:
    """Return whether `model` is a dense model of transformers, with packed attention and layers that share code."""
    layer_types = getattr(model.config.get_text_config(), "layer_types", None) or ()
    has_only_attention = model.config._attn_implementation == PACKED and KINDS.issuperset(layer_types)
    has_experts = any(parameter.dim() > 2 for layer in _layers(model) for parameter in layer.parameters())
    is_built_in = type(model).__module__.startswith("transformers.")
    variants = set(map(_float_constants, _layers(model)))
    return is_built_in and has_only_attention and not has_experts and len(variants) <= MAX_VARIANTS


def compile_layers(model: nn.Module) -> None:
    """Compile each decoder layer for any number of tokens. Layers of one class share their compiled code."""
    torch._dynamo.config.specialize_float = True
    # Beyond these limits, or after a suppressed error, torch would run the plain layer on this rank alone.
    torch._dynamo.config.recompile_limit = sys.maxsize
    torch._dynamo.config.accumulated_recompile_limit = sys.maxsize
    torch._dynamo.config.suppress_errors = False
    torch.fx.experimental._config.use_duck_shape = False  # torch would assume that equal sizes stay equal.
    untraced = torch.compiler.disable(packed_attention)

    def attention(module: nn.Module, query: Tensor, *rest: Any, **options: Any) -> Any:
        return (packed_attention if is_traceable(query, options) else untraced)(module, query, *rest, **options)

    AttentionInterface.register(PACKED, attention)
    for layer in _layers(model):
        for module in layer.children():
            module.quorum_window = configured_window(module)
        layer.forward = functools.partial(_forward, compiled(layer.forward, dynamic=True))


def has_compiled_layers(model: nn.Module) -> bool:
    return any(getattr(layer.forward, "func", None) is _forward for layer in _layers(model))


def _layers(model: Any) -> list[nn.Module]:
    return [layer for layer in model.get_decoder().modules() if isinstance(layer, GradientCheckpointingLayer)]


def _float_constants(layer: nn.Module) -> tuple[float, ...]:
    return tuple(value for module in layer.modules() for value in vars(module).values() if isinstance(value, float))


def _forward(fused: Callable[..., Any], *inputs: Any, **options: Any) -> Any:
    packing = options["packing"]
    packing.keys = packing.make_keys()  # A row without shared prefixes would otherwise need another compilation.
    return fused(*inputs, **options)
