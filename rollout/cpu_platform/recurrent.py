"""Replaces vLLM's compiled CPU operators for recurrent layers: short convolutions, Mamba-2 and the gated delta rule.

The functions advance a state one token at a time, which is simple but slow for long prompts. The parameters keep vLLM's
names. Speculative decoding is not supported.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from vllm.forward_context import get_forward_context
from vllm.model_executor.layers.mamba.mamba_utils import is_conv_state_dim_first
from vllm.utils.torch_utils import LayerNameType, _resolve_layer_name, direct_register_custom_op

# ---- Causal convolution


def _convolve(x: Tensor, state: Tensor, weight: Tensor, bias: Tensor | None, activation: str | None) -> Tensor:
    """Convolve `x` [..., channels, tokens], which follows the inputs in `state`. Store the last inputs in `state`."""
    inputs = torch.cat((state, x.to(state.dtype)), dim=-1)
    state.copy_(inputs[..., x.shape[-1] :])
    result = (inputs.float().unfold(-1, weight.shape[-1], 1) * weight[:, None].float()).sum(-1)
    if bias is not None:
        result += bias[:, None]
    return (functional.silu(result) if activation else result).to(x.dtype)


def update_convolution(
    x: Tensor,
    conv_state: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    activation: str | None,
    conv_state_indices: Tensor,
    query_start_loc: Tensor | None = None,
    pad_slot_id: int = 0,
) -> Tensor:
    """Convolve one new token per request. `x` has the shape [requests, channels]."""
    slots = conv_state_indices.flatten()
    states = conv_state[slots]
    result = _convolve(x[..., None], states, weight, bias, activation)
    conv_state[slots] = states
    return result[..., 0]


# ---- Mamba-2


def _advance_mamba(
    state: Tensor, x: Tensor, dt: Tensor, A: Tensor, B: Tensor, C: Tensor, D: Tensor | None, z: Tensor | None
) -> Tensor:
    """Advance `state` [..., heads, head size, state size] by the token `x` [..., heads, head size]. Return its output.

    Groups of heads share `B` and `C`, which have the shape [..., groups, state size].
    """
    B, C = (one.float().repeat_interleave(x.shape[-2] // one.shape[-2], dim=-2)[..., None, :] for one in (B, C))
    state.mul_(torch.exp(dt[..., None] * A)).add_((dt * x)[..., None] * B)
    result = (state * C).sum(-1)
    if D is not None:
        result += x.float() * D
    return result if z is None else result * functional.silu(z.float())


def update_mamba(
    state: Tensor,
    x: Tensor,
    dt: Tensor,
    A: Tensor,
    B: Tensor,
    C: Tensor,
    D: Tensor | None,
    z: Tensor | None,
    dt_bias: Tensor | None,
    dt_softplus: bool,
    state_batch_indices: Tensor,
    dst_state_batch_indices: Tensor | None,
    null_block_id: int,
    out: Tensor,
    num_accepted_tokens: Tensor | None,
    cu_seqlens: Tensor | None,
) -> None:
    """Process one new token per request."""
    dt = dt.float() if dt_bias is None else dt.float() + dt_bias
    states = state[state_batch_indices.flatten()].float()
    out.copy_(_advance_mamba(states, x, functional.softplus(dt) if dt_softplus else dt, A, B, C, D, z))
    targets = state_batch_indices if dst_state_batch_indices is None else dst_state_batch_indices
    state[targets.flatten()] = states.to(state.dtype)


def scan_mamba(
    out: Tensor,
    final_states: Tensor,
    x: Tensor,
    dt: Tensor,
    A: Tensor,
    B: Tensor,
    C: Tensor,
    D: Tensor | None,
    z: Tensor | None,
    cu_seqlens: Tensor,
    chunk_states: Tensor | None = None,
    cu_chunk_seqlens: Tensor | None = None,
) -> None:
    """Process prompts, starting from `final_states`. Only prefix caching would ask for `chunk_states`."""
    A, D = A[:, None, None], None if D is None else D.view(len(D), -1)
    for state, (start, end) in zip(final_states, pairwise(cu_seqlens.tolist()), strict=True):
        for t in range(start, end):
            out[t] = _advance_mamba(state, x[t], dt[t, :, None], A, B[t], C[t], D, None if z is None else z[t])


# ---- The gated delta rule, which is the linear attention of Qwen3.5


def scan_delta_rule(
    state: Tensor, query: Tensor, key: Tensor, value: Tensor, a: Tensor, b: Tensor, A_log: Tensor, dt_bias: Tensor
) -> Tensor:
    """Advance one request's `state` [heads, value size, key size] by its tokens, and return their outputs.

    `query`, `key` and `value` have the shape [tokens, heads, size], where several value heads may share a key head.
    The gates `a` and `b` have the shape [tokens, heads].
    """

    def normalize(x: Tensor) -> Tensor:
        x = x.float().repeat_interleave(len(state) // x.shape[1], dim=1)
        return (x * torch.rsqrt(x.square().sum(-1, keepdim=True) + 1e-6))[:, :, None]

    query, key = normalize(query) * key.shape[-1] ** -0.5, normalize(key)
    decay, rate = torch.exp(-A_log.float().exp() * functional.softplus(a.float() + dt_bias)), b.float().sigmoid()
    memory, outputs = state.float(), torch.empty_like(value)
    for t in range(len(value)):
        memory = memory * decay[t, :, None, None]
        correction = (value[t] - (memory * key[t]).sum(-1)) * rate[t, :, None]
        memory += correction[..., None] * key[t]
        outputs[t] = (memory * query[t]).sum(-1)
    state.copy_(memory)
    return outputs


def _run_delta_layer(mixed_qkv: Tensor, b: Tensor, a: Tensor, out: Tensor, layer_name: LayerNameType) -> None:
    """Apply a layer's convolution and delta rule to each request of the batch."""
    context = get_forward_context()
    if context.attn_metadata is None:  # vLLM is measuring memory.
        return
    layer = context.no_compile_layers[_resolve_layer_name(layer_name)]
    batch = context.attn_metadata[layer.prefix]
    conv_states, states = layer.kv_cache
    if not is_conv_state_dim_first():
        conv_states = conv_states.transpose(1, 2)
    slots = batch.non_spec_state_indices_tensor.tolist()
    for request, (start, end) in enumerate(pairwise(batch.non_spec_query_start_loc.tolist())):
        conv_state, state = conv_states[slots[request]], states[slots[request]]
        if batch.has_initial_state is not None and not batch.has_initial_state[request]:
            conv_state.zero_()
            state.zero_()
        conv = layer.conv1d
        mixed = _convolve(mixed_qkv[start:end].T, conv_state, conv.weight[:, 0], conv.bias, layer.activation).T
        query, key, value = (part[0] for part in layer.rearrange_mixed_qkv(mixed))
        gates = a[start:end], b[start:end], layer.A_log, layer.dt_bias
        out[start:end] = scan_delta_rule(state, query, key, value, *gates)


@cache
def register_delta_layer() -> None:
    """Define the operator that vLLM's gated delta layers call on a CPU."""
    direct_register_custom_op("cpu_gdn_attention_core", _run_delta_layer, mutates_args=["out"])


REPLACEMENTS: dict[str, Callable[..., Any]] = {
    "vllm._cpu_ops.causal_conv1d_update_cpu_vec": update_convolution,
    "vllm._cpu_ops.selective_state_update_cpu": update_mamba,
    "vllm._cpu_ops.mamba_chunk_scan_fwd_cpu": scan_mamba,
    "vllm.model_executor.layers.mamba.ops.cpu.gdn_attention.register_cpu_gdn_attention_ops": register_delta_layer,
}
