"""Selects the learner's fused GPU kernels at startup.

The compiled output layer and FlashAttention 4 first run on random inputs with the model's dimensions. Their outputs and
gradients are compared with those of the plain computation. If a kernel is missing, fails or disagrees, the learner logs
a warning and keeps the plain computation.
"""

from __future__ import annotations

import functools
import importlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from quorum.errors import LearnerError, first_line

from . import attention, devices, memory
from .attention import AttentionShape, Packing
from .head import FusedHead, compile_rowwise, logit_gradient, token_statistics
from .policy import Policy

logger = logging.getLogger(__name__)

FLASH_ATTENTION_4 = "vllm.vllm_flash_attn.cute.interface"
"""The module of the FlashAttention 4 that vLLM's GPU package includes.

Quorum calls the module directly. torch 2.13 has an adapter for FlashAttention 4, but the adapter expects two return
values from the forward function, and this version returns four.
"""
FLASH_ATTENTION_4_GPUS = (9, 10)
"""The major compute capabilities on which FlashAttention 4 can be used: Hopper, and Blackwell for data centers."""
FLOAT32_TOLERANCE, BFLOAT16_TOLERANCE = 1e-4, 2e-2
"""The largest accepted relative error of a kernel's result, for results that are computed in each precision."""
CHECKED_ROWS = 512
"""The number of tokens on which the compiled output layer is checked.

The compiler tunes a kernel for its first input. With fewer rows, it would split each row across several kernels.
"""


def enable_fused_kernels(policies: Sequence[Policy], device: str, *, want_flash_attention_4: bool = False) -> None:
    """On a GPU, switch the models to each fused kernel that passes its check. All ranks must call this together."""
    if device == "cpu":
        return
    devices.apply_fused_kernels([policy.model for policy in policies], device)
    for policy in policies:
        enable_fused_head(policy, device)
    if not want_flash_attention_4:
        return
    shapes = dict.fromkeys(shape for policy in policies for shape in attention_shapes(policy))
    if not shapes or torch.cuda.get_device_capability()[0] not in FLASH_ATTENTION_4_GPUS:
        logger.warning(
            "learner.flash_attention_4=true has no effect in this run. FlashAttention 4 needs bfloat16, a model that "
            "supports sequence packing, and a GPU with compute capability 9 or 10, such as an H100 or B200."
        )
        return
    for shape in shapes:
        enable_flash_attention(shape, device)


def _passes(name: str, check: Callable[[], None]) -> bool:
    """Run a kernel's check and return whether it passed. If it did not, log the reason as a warning."""
    try:
        check()
    except Exception as error:  # noqa: BLE001 - compilers and kernel libraries raise many types of errors
        logger.warning(
            "The learner cannot use %s, and runs a slower computation instead. To skip all fused kernels, set "
            "learner.fused_kernels=false. The cause was %s: %s",
            name,
            type(error).__name__,
            first_line(error),
        )
        return False
    return True


def _compare(name: str, found: Tensor, expected: Tensor, tolerance: float) -> None:
    """Raise LearnerError if the norm of `found - expected` exceeds `tolerance` times the norm of `expected`."""
    error = float((found.detach().float() - expected.detach().float()).norm() / expected.detach().float().norm())
    if not error <= tolerance:
        raise LearnerError(f"The relative error of the kernel's {name} is {error:.2g}, but the limit is {tolerance:g}.")


def _random_tensors(device: str, *shapes: tuple[int, ...]) -> list[Tensor]:
    """Return standard normal tensors of the given shapes, without changing torch's global random state."""
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(shape, generator=generator).to(device) for shape in shapes]


# ---- The output layer


def enable_fused_head(policy: Policy, device: str) -> None:
    """Give `policy` the compiled output layer if that layer passes its check on all ranks. This is a collective call.

    All ranks must make the same choice, because the choice changes the collective operations of ZeRO-3.
    """
    if not policy.can_fuse_head:
        return
    head = FusedHead(policy.temperature, policy.max_chunk)

    def compile_and_check() -> None:
        nonlocal head
        head = replace(head, statistics=compile_rowwise(token_statistics), gradient=compile_rowwise(logit_gradient))
        check_head(head, policy.model.config.get_text_config().vocab_size, policy.compute_dtype, device)

    if memory.min_over_ranks(int(_passes("the compiled log-probability kernel", compile_and_check)), device):
        policy.fused_head = head


def check_head(head: FusedHead, vocabulary: int, dtype: torch.dtype, device: str) -> None:
    """Compare the scores and gradients of `head` with those of a float32 softmax over `vocabulary` tokens.

    Raises:
        LearnerError: the results differ by more than rounding errors.
    """
    hidden, weight, upstream = _random_tensors(device, (CHECKED_ROWS, 16), (vocabulary, 16), (CHECKED_ROWS, 2))
    inputs = [one.to(dtype).requires_grad_() for one in (hidden, weight)]
    targets = torch.linspace(0, vocabulary - 1, CHECKED_ROWS, device=device).long()
    log_p = torch.log_softmax(inputs[0].float() @ inputs[1].float().T / head.temperature, dim=-1)
    expected = torch.stack([log_p.gather(-1, targets.unsqueeze(-1)).squeeze(-1), -(log_p.exp() * log_p).sum(-1)], -1)
    found = head(inputs[0], inputs[1], targets)[:, :2]
    for column, name in enumerate(("log-probabilities", "entropies")):
        _compare(name, found[:, column], expected[:, column], FLOAT32_TOLERANCE)
    for own, plain in zip(*(torch.autograd.grad(one, inputs, upstream) for one in (found, expected)), strict=True):
        _compare("gradient", own, plain, BFLOAT16_TOLERANCE)


# ---- Attention


def attention_shapes(policy: Policy) -> list[AttentionShape]:
    """Return the shapes with which this rank's attention layers call the variable-length kernel.

    The list is empty if the model does not use that kernel.
    """
    config = policy.model.config.get_text_config()
    is_packed = policy.model.config._attn_implementation in (attention.PACKED, attention.ULYSSES)
    if not is_packed or policy.compute_dtype != torch.bfloat16:
        return []
    heads = config.num_attention_heads
    key_heads = getattr(config, "num_key_value_heads", None) or heads
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // heads
    parallel = attention.groups()
    ranks = parallel.size if parallel else 1
    windows = (False, True) if getattr(config, "sliding_window", None) else (False,)
    return [AttentionShape(heads // ranks, max(1, key_heads // ranks), head_dim, one) for one in windows]


def enable_flash_attention(shape: AttentionShape, device: str) -> None:
    """Use FlashAttention 4 for attention layers of this shape if it is installed and passes its check."""

    def load_and_check() -> None:
        kernel = functools.partial(flash_attention_4, importlib.import_module(FLASH_ATTENTION_4))
        check_attention(kernel, shape, device)
        attention.FASTER_KERNELS[shape] = kernel

    _passes("FlashAttention 4", load_and_check)


def flash_attention_4(
    module: Any, packing: Packing, query: Tensor, key: Tensor, value: Tensor, scaling: float | None, window: int
) -> Tensor:
    """Compute the same result as `attention.variable_length_attention`, with FlashAttention 4 from `module`."""
    output: Tensor
    output, _ = module.flash_attn_varlen_func(
        *(states.squeeze(0) for states in (query, key, value)),
        cu_seqlens_q=packing.bounds,
        cu_seqlens_k=packing.key_bounds,
        max_seqlen_q=max(packing.lengths),
        max_seqlen_k=packing.max_keys,
        softmax_scale=scaling,
        causal=True,
        window_size=(window - 1, 0) if window else (None, None),
    )
    return output.unsqueeze(0)


def check_attention(kernel: Callable[..., Tensor], shape: AttentionShape, device: str) -> None:
    """Compare the output and gradients of an attention kernel with those of torch's variable-length kernel.

    The checked row has a prompt that two completions share, and one separate sequence.

    Raises:
        LearnerError: the results differ by more than rounding errors.
    """
    packing = Packing((70, 333, 5, 129), torch.device(device), (-1, 0, 0, -1))
    queries = (1, sum(packing.lengths), shape.heads, shape.head_dim)
    keys = (1, sum(packing.lengths) + sum(packing.pasts), shape.key_heads, shape.head_dim)
    upstream, query, key, value = (one.bfloat16() for one in _random_tensors(device, queries, queries, keys, keys))
    inputs = [one.requires_grad_() for one in (query, key, value)]
    window = 7 if shape.has_window else 0  # With a short window, a mask that is off by one token gives a large error.
    found = kernel(packing, query, key, value, 0.1, window)
    expected = attention.variable_length_attention(packing, query, key, value, 0.1, window)
    _compare("output", found, expected, BFLOAT16_TOLERANCE)
    for own, plain in zip(*(torch.autograd.grad(one, inputs, upstream) for one in (found, expected)), strict=True):
        _compare("gradient", own, plain, BFLOAT16_TOLERANCE)
