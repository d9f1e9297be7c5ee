"""Compiles the learner's functions and decoder layers for a GPU.

A compiled layer fuses its norms, rotary embeddings, activations and residual sums. With torch's attention kernel, a
layer is one graph. Other kinds of attention split it into four graphs, each of which costs time on the host.
"""

from __future__ import annotations

import functools
import os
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
MAX_VARIANTS = 32
"""The most compilations of a layer. Each attention window needs its own, with and without gradients."""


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
    """Return whether `model` is a dense model of transformers whose layers all use packed attention."""
    layer_types = getattr(model.config.get_text_config(), "layer_types", None) or ()
    has_only_attention = model.config._attn_implementation == PACKED and KINDS.issuperset(layer_types)
    has_experts = any(parameter.dim() > 2 for layer in _layers(model) for parameter in layer.parameters())
    return type(model).__module__.startswith("transformers.") and has_only_attention and not has_experts


def compile_layers(model: nn.Module) -> None:
    """Compile each decoder layer for any number of tokens. Layers of one class share their compiled code."""
    torch._dynamo.config.specialize_float = True
    torch._dynamo.config.recompile_limit = MAX_VARIANTS
    torch.fx.experimental._config.use_duck_shape = False  # torch would assume that equal sizes stay equal.
    untraced = torch.compiler.disable(packed_attention)

    def attention(module: nn.Module, query: Tensor, *rest: Any, **options: Any) -> Any:
        return (packed_attention if is_traceable(query, options) else untraced)(module, query, *rest, **options)

    AttentionInterface.register(PACKED, attention)
    for layer in _layers(model):
        for module in layer.children():
            module.quorum_window = configured_window(module)
        layer.forward = functools.partial(_forward, layer.forward, compiled(layer.forward, dynamic=True))


def _layers(model: Any) -> list[nn.Module]:
    return [layer for layer in model.get_decoder().modules() if isinstance(layer, GradientCheckpointingLayer)]


def _forward(plain: Callable[..., Any], fused: Callable[..., Any], hidden: Tensor, *rest: Any, **options: Any) -> Any:
    packing = options["packing"]
    packing.keys = packing.make_keys()  # A row without shared prefixes would otherwise need another compilation.
    is_dummy = hidden.shape[-2] == 1  # torch would compile separate kernels for a single token.
    return (plain if is_dummy else fused)(hidden, *rest, **options)
