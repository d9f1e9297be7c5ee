"""Compiles the learner's fused kernels for an H100 without running them, and inspects the generated code."""

from __future__ import annotations

import functools
import importlib
import os
import re
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest import mock

import torch
import torch._inductor.config
from torch import Tensor

from quorum.errors import LearnerError
from quorum.learner.model import head, kernel_checks, kernels
from quorum.learner.model.attention import AttentionShape
from tests.gpu.rehearsal.update import GPU, STATISTICS_READS, fake_gpu, patched_cuda

VOCABULARY = 152_064
ATTENTION_SHAPE = AttentionShape(heads=28, key_heads=4, head_dim=128, has_window=False)
"""The vocabulary size and the attention shape of Qwen2.5-7B."""


def compile_kernels() -> dict[str, Any]:
    """Return how often each compiled function reads and writes a tensor as large as the logits, and any problems.

    A problem is a difference from the numbers that the rehearsal's byte count assumes. If FlashAttention 4 does not
    compile, its error is raised.
    """
    os.environ.update(FLASH_ATTENTION_ARCH="sm_90a", CUTE_DSL_ARCH="sm_90a")
    os.environ.update(FLASH_ATTENTION_NUM_SMS=str(GPU.multi_processor_count))
    _compile_attention()
    rows = kernel_checks.CHECKED_ROWS[0]
    with fake_gpu():
        logits, statistics, upstream = (torch.empty(rows, width, device="cuda") for width in (VOCABULARY, 5, 3))
        targets = torch.empty(rows, dtype=torch.int64, device="cuda")
    found = {
        "token_statistics": _count_passes(head.token_statistics, logits, targets, 1.0),
        "logit_gradient": _count_passes(
            head.logit_gradient, logits, targets, statistics, upstream, 1.0, torch.bfloat16
        ),
    }
    assumed = {
        "token_statistics": {"reads": STATISTICS_READS, "writes": 0},
        "logit_gradient": {"reads": 1, "writes": 1},
    }
    problems = [
        f"The compiled {name} makes the passes {found[name]} over its logits, but the byte count assumes {passes}."
        for name, passes in assumed.items()
        if found[name] != passes
    ]
    return {**found, "flash_attention_4": "the forward and backward passes compile", "problems": problems}


def _compile_attention() -> None:
    """Run the startup check of FlashAttention 4 on fake tensors, which compiles its kernels but launches none."""
    with patched_cuda():
        kernel = functools.partial(kernels.flash_attention_4, importlib.import_module(kernels.FLASH_ATTENTION_4))
    with fake_gpu():
        kernel_checks.check_attention(kernel, ATTENTION_SHAPE, "cuda")


def _count_passes(function: Callable[..., Tensor], *arguments: Any) -> dict[str, int]:
    """Generate the Triton code of `function`, and count its loads and stores of tensors as large as the logits."""
    code = _triton_code(function, *arguments)
    if "'deterministic': True" not in code:
        raise LearnerError(f"torch.compile ignored the option 'deterministic' for {function.__name__}.")
    spans_vocabulary = rf"\(\w+ \+ \((?:r0_\d+ \+ {VOCABULARY}\*x\d+|x2)\)"
    return {
        "reads": len(re.findall(rf"tl\.load{spans_vocabulary}", code)),
        "writes": len(re.findall(rf"tl\.store{spans_vocabulary}", code)),
    }


def _triton_code(function: Callable[..., Tensor], *arguments: Any) -> str:
    """Compile `function` as the learner does, but stop before the generated code is loaded, and return that code."""

    class Generated(BaseException):
        """Carries the code out of the compiler, which catches ordinary exceptions."""

    def stop(graph: Any) -> None:
        raise Generated(graph.codegen()[0].value)

    patches: dict[str, Callable[..., Any]] = {
        "torch._inductor.graph.GraphLowering.compile_to_module": stop,
        "torch.utils._triton.triton_hash_with_backend": lambda: "rehearsal",
        "torch.cuda.get_rng_state": lambda *_: torch.zeros(1),
        "torch.cuda.set_rng_state": lambda *_: None,
        "torch.cuda._get_device_properties": lambda *_: GPU,
        # The compiler would create real GPU tensors to prepare its rules for attention, which these functions lack.
        "torch._inductor.fx_passes.fuse_attention._sfdp_init": lambda *_: None,
    }
    with ExitStack() as stack:
        stack.enter_context(patched_cuda())
        stack.enter_context(torch._inductor.config.patch(force_disable_caches=True))
        for name, replacement in patches.items():
            stack.enter_context(mock.patch(name, replacement, create=True))
        try:
            head.compile_rowwise(function)(*arguments)
        except Generated as generated:
            return str(generated)
    raise LearnerError(f"torch.compile generated no code for {function.__name__}. Unset TORCH_COMPILE_DISABLE.")
