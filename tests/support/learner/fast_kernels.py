"""Stand-ins that let a rank on a CPU select and use the GPU kernels. Each of them can be made to fail."""

from __future__ import annotations

import sys
import types
from contextlib import contextmanager

import torch

from quorum.learner import devices
from quorum.learner.devices import (
    COMPILED_HEAD,
    COMPILED_LAYERS,
    FLASH_ATTENTION,
    FLOAT32_LOGITS,
    LIGER,
    VARLEN_ATTENTION,
)
from quorum.learner.model import attention, compiled, kernels, sink_attention

KERNELS = (VARLEN_ATTENTION, FLOAT32_LOGITS, LIGER, COMPILED_HEAD, FLASH_ATTENTION)
FAULTS = ("raises", "raises at the second length", "wrong values", "wrong gradient")


def faulty(function, fault):
    """Return `function` with one of FAULTS, or unchanged if `fault` is None."""
    sizes = []

    def call(*arguments, **options):
        result = function(*arguments, **options)
        sizes.append(result.numel() // result.shape[-1])
        if fault == "raises" or (fault == "raises at the second length" and sizes[-1] != sizes[0]):
            raise RuntimeError("no kernel image is available for execution on the device")
        if fault == "wrong values":
            return result.roll(1, -1)
        return 2 * result - result.detach() if fault == "wrong gradient" else result

    return function if fault is None else call


def install(patch, faults):
    """Install the stand-ins with the `monkeypatch` object `patch`. `faults` maps kernel names to their faults."""

    def apply_liger(model):
        for norm in (one for one in model.modules() if "RMSNorm" in type(one).__name__):
            norm.forward = types.MethodType(liger_norm, norm)
        return True

    def flash_attention(*states, softmax_scale, causal, window_size, **sizes):
        sizes = [sizes[f"{kind}_{side}"] for kind in ("cu_seqlens", "max_seqlen") for side in "qk"]
        window = (-1 if window_size[0] is None else window_size[0], 0)
        return flash_kernel(*states, *sizes, scale=softmax_scale, window_size=window, enable_gqa=True), None

    def compile_rowwise(function):
        fault = faults.get(COMPILED_HEAD)
        if fault == "wrong gradient":
            return faulty(function, "wrong values" if function.__name__ == "logit_gradient" else None)
        return faulty(function, fault)

    liger_norm = faulty(lambda norm, hidden: type(norm).forward(norm, hidden), faults.get(LIGER))
    flash_kernel = faulty(variable_lengths_by_hand, faults.get(FLASH_ATTENTION))
    patch.setitem(devices.DEVICES, "cpu", devices.DEVICES["cpu"]._replace(has_fast_kernels=True))
    patch.setattr(devices, "disabled_kernels", set())
    patch.setattr(devices, "apply_liger", apply_liger)
    patch.setattr(devices, "float32_product", faulty(devices.float32_product, faults.get(FLOAT32_LOGITS)))
    patch.setattr(attention, "FASTER_KERNELS", {})
    patch.setattr(attention, "varlen_attn", faulty(variable_lengths_by_hand, faults.get(VARLEN_ATTENTION)))
    patch.setattr(sink_attention, "varlen_attn", with_log_totals_by_hand)
    patch.setattr(sink_attention, "varlen_backward", backward_by_hand)
    patch.setattr(kernels, "compile_rowwise", compile_rowwise)
    patch.setattr(compiled, "compiled", lambda function, **_: faulty(function, faults.get(COMPILED_LAYERS)))
    patch.setattr(torch.cuda, "get_device_capability", lambda: (9, 0))
    patch.setitem(sys.modules, kernels.FLASH_ATTENTION_4, types.SimpleNamespace(flash_attn_varlen_func=flash_attention))


def variable_lengths_by_hand(query, key, value, cu_q, cu_k, max_q, max_k, *, scale, window_size, enable_gqa=False):
    """Emulate torch's variable-length kernel as documented, aligning each sequence's queries with its last keys."""
    assert (max_q, max_k) == (max(cu_q.diff()), max(cu_k.diff()))
    made = []
    for q, start, end in zip(query.split(cu_q.diff().tolist()), cu_k, cu_k[1:], strict=False):
        mask = torch.ones(len(q), end - start, dtype=torch.bool).tril(end - start - len(q))
        mask = mask.triu(end - start - len(q) - window_size[0]) if window_size[0] >= 0 else mask
        states = (states.transpose(0, 1) for states in (q, key[start:end], value[start:end]))
        out = torch.nn.functional.scaled_dot_product_attention(*states, mask, scale=scale, enable_gqa=enable_gqa)
        made.append(out.transpose(0, 1))
    return torch.cat(made)


def _scores_by_hand(query, key, layout, scale, window_size):
    """Return the float32 scores [heads, queries, keys] of a packed row, with -inf for the keys that are not seen."""
    query_sequences, key_sequences = (torch.repeat_interleave(bounds.diff()) for bounds in layout[:2])
    own_keys = torch.arange(len(query)) + (layout[1] - layout[0])[query_sequences + 1]
    distances = own_keys[:, None] - torch.arange(len(key))
    reach = window_size[0] if window_size[0] >= 0 else len(key)
    is_seen = (query_sequences[:, None] == key_sequences) & (distances >= 0) & (distances <= reach)
    scores = scale * torch.einsum("qhd,khd->hqk", query.float(), _for_each_head(key, query))
    return scores.masked_fill(~is_seen, float("-inf"))


def _for_each_head(states, query):
    return states.float().repeat_interleave(query.shape[1] // states.shape[1], 1)


def with_log_totals_by_hand(query, key, value, *layout, scale, window_size, enable_gqa, return_aux):
    """Emulate torch's variable-length kernel when it also returns the logs [heads, tokens] of the denominators."""
    assert return_aux.lse
    options = {"scale": scale, "window_size": window_size, "enable_gqa": enable_gqa}
    output = variable_lengths_by_hand(query, key, value, *layout, **options)
    return output, _scores_by_hand(query, key, layout, scale, window_size).logsumexp(-1)


def backward_by_hand(gradient, query, key, value, output, log_total, layout, scale, window_size):
    """Emulate FlashAttention's backward pass, which trusts the given output and denominators."""
    weights = (_scores_by_hand(query, key, layout, scale, window_size) - log_total[..., None]).exp()
    gradient = gradient.float()
    weight_grad = torch.einsum("qhd,khd->hqk", gradient, _for_each_head(value, query))
    score_grad = scale * weights * (weight_grad - (gradient * output).sum(-1).T[..., None])
    query_grad = torch.einsum("hqk,khd->qhd", score_grad, _for_each_head(key, query))
    key_grad = torch.einsum("hqk,qhd->khd", score_grad, query.float())
    value_grad = torch.einsum("hqk,qhd->khd", weights, gradient)
    return query_grad, *(one.unflatten(1, (key.shape[1], -1)).sum(2) for one in (key_grad, value_grad))


@contextmanager
def flash_operators_on_cpu():
    """Implement the operators behind torch's variable-length kernel, so that the real function runs and is traced."""

    def forward(query, key, value, *rest, scale, window_size_left, **_):
        layout, window = rest[:4], (window_size_left, 0)
        output = variable_lengths_by_hand(query, key, value, *layout, scale=scale, window_size=window, enable_gqa=True)
        log_totals = _scores_by_hand(query, key, layout, scale, window).logsumexp(-1)
        return torch.empty_like(query).copy_(output), log_totals, *(torch.zeros(0) for _ in range(3))

    def backward(gradient, query, key, value, output, log_totals, *rest, scale, window_size_left, **_):
        found = backward_by_hand(gradient, query, key, value, output, log_totals, rest, scale, (window_size_left, 0))
        return tuple(torch.empty_like(one).copy_(grad) for one, grad in zip((query, key, value), found, strict=True))

    with torch.library._scoped_library("aten", "IMPL") as library:
        library.impl("_flash_attention_forward", forward, "CPU")
        library.impl("_flash_attention_backward", backward, "CPU")
        yield
