"""Replaces vLLM's compiled CPU operators for linear layers, experts and latent attention.

The parameters keep vLLM's names.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from quorum.host.machine import release_pages

# ---- Linear layers

_TYPICAL_BATCH_SIZE = 32
"""The number of tokens for which oneDNN chooses the layout of a packed weight."""


class PackedLinear:
    """A copy of a weight in oneDNN's layout. Unlike in `torch.linear`, a row's product is the same in every batch."""

    def __init__(self, weight: Tensor) -> None:
        is_supported = weight.dtype == torch.bfloat16 and torch.ops.mkldnn._is_mkldnn_bf16_supported()
        self._dtype = torch.bfloat16 if is_supported else torch.float32
        self._packed = torch.ops.mkldnn._reorder_linear_weight(weight.detach().to(self._dtype), _TYPICAL_BATCH_SIZE)

    def __call__(self, x: Tensor, weight: Tensor | None = None, bias: Tensor | None = None) -> Tensor:
        """Multiply `x` by the packed weight. vLLM also passes the original `weight`, which is ignored."""
        if x.numel() == x.shape[-1]:  # oneDNN sums a single row in another order.
            return self(x.reshape(1, -1).repeat(2, 1), bias=bias)[0].view(*x.shape[:-1], -1)
        bias = None if bias is None else bias.to(self._dtype)
        return torch.ops.mkldnn._linear_pointwise(x.to(self._dtype), self._packed, bias, "none", [], "").to(x.dtype)


def pack_linear(layer: Any, remove_weight: bool) -> None:
    """Prepare a linear layer's product. vLLM calls this function after loading the model and after each update."""
    weight = layer.weight
    if weight.ndim != 2 or weight.is_meta:  # vLLM also stores convolutions in linear layers.
        return
    layer.cpu_linear = None  # Free the old copy first.
    layer.cpu_linear = PackedLinear(weight)
    if remove_weight:  # Release only the memory, because the next update writes into this tensor.
        release_pages(weight.data_ptr(), weight.nbytes)


# ---- Experts


def _activate(x: Tensor, name: str) -> Tensor:
    """Apply the activation that vLLM calls `name` to the output of an expert's first layer."""
    if name == "relu2_no_mul":
        return x.relu().square()
    if name == "swigluoai":  # gpt-oss interleaves the two halves, and has these constants.
        gate, up = x[:, ::2].clamp(max=7.0), x[:, 1::2].clamp(-7.0, 7.0)
        return gate * torch.sigmoid(1.702 * gate) * (up + 1)
    gate, up = x.chunk(2, dim=-1)
    if name == "silu":
        return functional.silu(gate) * up
    return functional.gelu(gate, approximate={"gelu": "none", "gelu_tanh": "tanh"}[name]) * up


class PackedExperts:
    """Holds the packed copies of a layer's experts from their first use until the next weight update."""

    def __init__(self) -> None:
        self._pairs: list[tuple[PackedLinear, PackedLinear]] = []

    def clear(self) -> None:
        """Free the copies, so that the next use packs the current weights."""
        self._pairs = []

    def get(self, w13: Tensor, w2: Tensor) -> list[tuple[PackedLinear, PackedLinear]]:
        """Return both linear layers of each expert. Packing them releases the memory of `w13` and `w2`."""
        if not self._pairs:
            self._pairs = [(PackedLinear(first), PackedLinear(second)) for first, second in zip(w13, w2, strict=True)]
            for weight in (w13, w2):  # Release only the memory, because the next update writes into these tensors.
                release_pages(weight.data_ptr(), weight.nbytes)
        return self._pairs


def reset_experts(
    unquantized_backend: Any, moe_config: Any, w13_weight: Any, w2_weight: Tensor, layer: Any = None
) -> tuple[Tensor, Tensor]:
    """Discard a layer's packed experts. vLLM calls this function after loading the model and after each update.

    The experts are not packed here, because vLLM may still pad the weights or copy them to other tensors.
    """
    if not hasattr(layer, "cpu_experts"):  # `run_experts` receives the first load's parameter, but not the layer.
        layer.cpu_experts = w13_weight.cpu_experts = PackedExperts()
    layer.cpu_experts.clear()
    return w13_weight, w2_weight


def run_experts(
    out: Tensor,
    input: Tensor,
    w13: Any,
    w2: Tensor,
    w13_bias: Tensor | None,
    w2_bias: Tensor | None,
    topk_weights: Tensor,
    topk_ids: Tensor,
    act: str,
    isa: str,
    skip_weighted: bool = False,
) -> None:
    """Write the weighted sum of each token's experts to `out`. With `skip_weighted`, the input is weighted already."""
    packed = w13.cpu_experts.get(w13, w2)
    total = torch.zeros(out.shape, dtype=torch.float32)
    for expert in topk_ids.unique().tolist():
        tokens, choices = torch.where(topk_ids == expert)
        first, second = packed[expert]
        hidden = first(input[tokens], bias=None if w13_bias is None else w13_bias[expert])
        hidden = _activate(hidden.float(), act).to(input.dtype)
        result = second(hidden, bias=None if w2_bias is None else w2_bias[expert]).float()
        total[tokens] += result if skip_weighted else result * topk_weights[tokens, choices, None]
    out.copy_(total)


def keep_expert_layout(weight: Tensor, isa: str) -> Tensor:
    """Return the experts' weights unchanged, so that an update can overwrite them in place."""
    return weight


# ---- Latent attention (MLA)


def decode_latent(
    out: Tensor, query: Tensor, kv_cache: Tensor, scale: float, block_tables: Tensor, seq_lens: Tensor
) -> None:
    """Attend to the cache with one token per request. A cache entry is the key, and its first part is the value."""
    block_size = kv_cache.shape[1]
    for request, length in enumerate(seq_lens.tolist()):
        blocks = block_tables[request, : -(-length // block_size)]
        keys = kv_cache[blocks].flatten(0, 1)[:length].float()
        weights = (query[request].float() @ keys.T * scale).softmax(-1)
        out[request] = weights @ keys[:, : out.shape[-1]]


REPLACEMENTS: dict[str, Callable[..., Any]] = {
    "vllm.model_executor.layers.utils.dispatch_cpu_unquantized_gemm": pack_linear,
    "vllm.model_executor.layers.fused_moe.oracle.unquantized.convert_to_unquantized_kernel_format": reset_experts,
    "vllm._cpu_ops.cpu_fused_moe": run_experts,
    "vllm._cpu_ops.cpu_prepack_moe_weight": keep_expert_layout,
    "vllm._cpu_ops.mla_decode_kvcache_cpu": decode_latent,
}
