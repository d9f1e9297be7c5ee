"""Stand-ins that let a rank on a CPU select and use the GPU kernels. Each of them can be made to fail."""

from __future__ import annotations

import sys
import types

import torch

from quorum.learner import devices
from quorum.learner.devices import COMPILED_HEAD, FLASH_ATTENTION, FLOAT32_LOGITS, LIGER, VARLEN_ATTENTION
from quorum.learner.model import attention, kernels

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
    patch.setattr(kernels, "compile_rowwise", compile_rowwise)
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
