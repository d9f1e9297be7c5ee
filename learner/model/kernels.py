"""Selects the learner's GPU kernels at startup.

Each kernel must first pass a check from `kernel_checks.py`. If a kernel fails or gives wrong results on any rank, the
learner logs a warning and all ranks use the plain computation instead.
"""

from __future__ import annotations

import functools
import importlib
import logging
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from quorum.configs.schema import RunConfig
from quorum.errors import first_line

from .. import devices, memory
from ..batching import allows_compiled_layers, keeps_logit_gradient
from ..devices import (
    COMPILED_HEAD,
    COMPILED_LAYERS,
    DELTA_RULE,
    FLASH_ATTENTION,
    FLOAT32_LOGITS,
    LIGER,
    VARLEN_ATTENTION,
)
from . import attention
from .attention import AttentionShape, Packing
from .compiled import can_compile_layers, compile_layers
from .head import FusedHead, compile_rowwise, logit_gradient, token_statistics
from .kernel_checks import ModelCheck, check_attention, check_head
from .layer_memory import layer_memory_of
from .linear_attention import has_delta_rule
from .norms import use_fast_norms
from .policy import Policy

logger = logging.getLogger(__name__)

FLASH_ATTENTION_4 = "vllm.vllm_flash_attn.cute.interface"
"""The module of the FlashAttention 4 that vLLM's GPU package includes."""
FLASH_ATTENTION_4_GPUS = (9, 10)
"""The major compute capabilities on which FlashAttention 4 can be used: Hopper, and Blackwell for data centers."""
_ALL_KERNELS = "its GPU kernels"


def select_kernels(policy: Policy, config: RunConfig, device: str, on_check: Callable[[], None] = lambda: None) -> None:
    """On a GPU, switch a model to each kernel that passes its check. On a CPU, replace only the norms.

    All ranks must call this together, before ZeRO shards the model. `on_check` is called before each check.
    """
    if not devices.DEVICES[device].has_fast_kernels:
        use_fast_norms(policy.model)
        return
    # cuDNN's attention, which torch prefers on recent GPUs, builds a new kernel for every sequence length.
    torch.backends.cuda.enable_cudnn_sdp(False)
    on_check()
    checks: list[ModelCheck] = []
    is_safe = "learner" in config.safe_parts
    if is_safe or not _passes(_ALL_KERNELS, device, lambda: checks.append(ModelCheck(policy, device))):
        devices.disabled_kernels.update(devices.ON_BY_DEFAULT)
        return

    def passes(name: str) -> bool:
        on_check()
        return _passes(name, device, functools.partial(checks[0], name))

    section = config.learner
    wanted = {
        VARLEN_ATTENTION: attention_shapes(policy) != [],
        FLOAT32_LOGITS: policy.compute_dtype == torch.bfloat16,
        DELTA_RULE: policy.compute_dtype == torch.bfloat16 and has_delta_rule(policy.model),
    }
    used = [name for name, is_wanted in wanted.items() if is_wanted and passes(name)]
    on_check()
    # The layers are compiled for their attention kernel, so that is chosen first.
    if section.fused_kernels and section.flash_attention_4 and enable_flash_attention(policy, device):
        used.append(FLASH_ATTENTION)
    if allows_compiled_layers(section) and can_compile_layers(policy.model) and passes(COMPILED_LAYERS):
        compile_layers(policy.model)
        used.append(COMPILED_LAYERS)
    elif section.fused_kernels and passes(LIGER) and memory.min_over_ranks(int(checks[0].has_liger), device):
        devices.apply_liger(policy.model)
        used.append(LIGER)
    on_check()
    if section.fused_kernels and enable_fused_head(policy, device, keeps_logit_gradient(section)):
        used.append(COMPILED_HEAD)
    if used:
        logger.info("These kernels passed their checks and are in use: %s.", ", ".join(used))


def _passes(name: str, device: str, check: Callable[[], None]) -> bool:
    """Run a kernel's check and return whether it passed on all ranks. This is a collective call.

    If the check fails, the first failing rank logs a warning, and the kernel is not tried on later models. All ranks
    must make the same choice, because a kernel can change the order of ZeRO's collective operations.
    """
    if name in devices.disabled_kernels:
        return False
    cause = ""
    try:
        check()
    except Exception as error:  # noqa: BLE001 - compilers and kernel libraries raise many types of errors
        cause = f"{type(error).__name__}: {first_line(error)}"
    first_failing = memory.min_over_ranks(dist.get_rank() if cause else sys.maxsize, device)
    if first_failing == sys.maxsize:
        return True
    devices.disabled_kernels.add(name)
    if cause and first_failing == dist.get_rank():
        logger.warning("The learner cannot use %s, so all ranks use the plain computation. Cause: %s", name, cause)
    return False


def enable_fused_head(policy: Policy, device: str, keeps_gradient: bool = False) -> bool:
    """Give `policy` the compiled output layer if that layer passes its check, and return whether it did."""
    transform = policy.logit_transform
    if transform is None or not policy.can_fuse_head or FLOAT32_LOGITS in devices.disabled_kernels:
        return False
    head = FusedHead(policy.temperature, policy.max_chunk, keeps_gradient=keeps_gradient)

    def compile_and_check() -> None:
        nonlocal head
        head = replace(head, statistics=compile_rowwise(token_statistics), gradient=compile_rowwise(logit_gradient))
        check_head(head, policy.model.config.get_text_config().vocab_size, policy.compute_dtype, device, transform)

    if _passes(COMPILED_HEAD, device, compile_and_check):
        policy.fused_head = head
    return policy.fused_head is not None


# ---- Attention


def attention_shapes(policy: Policy) -> list[AttentionShape] | None:
    """Return the shapes with which this rank's attention layers call the variable-length kernel.

    The list is empty if the model does not use that kernel. The result is None if the model cannot be traced.
    """
    config = policy.model.config
    is_packed = config._attn_implementation in (attention.PACKED, attention.ULYSSES)
    if not is_packed or policy.compute_dtype != torch.bfloat16:
        return []
    with devices.only_kernels(()):  # No kernel may run before its check.
        shapes = layer_memory_of(config).attention_shapes()
    if shapes is None:
        return None
    parallel = attention.groups()
    ranks = parallel.size if parallel else 1
    return sorted(one._replace(heads=one.heads // ranks, key_heads=max(1, one.key_heads // ranks)) for one in shapes)


def enable_flash_attention(policy: Policy, device: str) -> bool:
    """Use FlashAttention 4 for the attention layers of `policy` if it passes its check, and return whether it did."""
    shapes = [] if VARLEN_ATTENTION in devices.disabled_kernels else attention_shapes(policy) or []
    is_supported = bool(shapes) and torch.cuda.get_device_capability()[0] in FLASH_ATTENTION_4_GPUS
    if not memory.min_over_ranks(int(is_supported), device):
        logger.warning(
            "learner.flash_attention_4=true has no effect in this run. FlashAttention 4 needs bfloat16, a model that "
            "supports sequence packing, and a GPU with compute capability 9 or 10, such as an H100 or B200."
        )
        return False
    checked = {}

    def load_and_check() -> None:
        kernel = functools.partial(flash_attention_4, importlib.import_module(FLASH_ATTENTION_4))
        for shape in shapes:
            check_attention(kernel, shape, device)
            checked[shape] = kernel

    if has_passed := _passes(FLASH_ATTENTION, device, load_and_check):
        attention.FASTER_KERNELS.update(checked)
    return has_passed


def flash_attention_4(
    module: Any, packing: Packing, query: Tensor, key: Tensor, value: Tensor, scaling: float | None, window: int
) -> Tensor:
    """Compute the same result as `attention.variable_length_attention`, with FlashAttention 4 from `module`."""
    output: Tensor
    output, _ = module.flash_attn_varlen_func(
        *(states.squeeze(0) for states in (query, key, value)),
        cu_seqlens_q=packing.bounds,
        cu_seqlens_k=packing.key_bounds,
        max_seqlen_q=packing.max_queries,
        max_seqlen_k=packing.max_keys,
        softmax_scale=scaling,
        causal=True,
        window_size=(window - 1, 0) if window else (None, None),
    )
    return output.unsqueeze(0)
