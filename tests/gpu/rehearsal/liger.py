"""Runs the real Liger kernels on a CPU, in Triton's interpreter, through the learner's own startup check."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

import numpy as np
import torch
import triton.language as tl
from transformers import AutoConfig, AutoModelForCausalLM
from triton.runtime import interpreter

from quorum.configs.learner_sections import LoraSection
from quorum.errors import LearnerError
from quorum.learner import devices
from quorum.learner.model import kernel_checks
from quorum.learner.model.lora import add_adapters
from quorum.learner.model.policy import Policy

SIZES = {
    "vocab_size": 64,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "head_dim": 32,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 1,
}
CASES = (("qwen2", 0), ("qwen2", 4), ("qwen3", 0), ("llama", 0), ("gemma3_text", 0))
"""The checked model families, each with a LoRA rank. Liger's expert kernels need a real GPU driver."""
LENGTHS = ((7, 12, 3, 5), (4, 9, 2, 1))
"""Two packed rows that replace those of the startup check, because the interpreter is slow."""


def check_liger() -> dict[str, Any]:
    """Return the largest relative error of Liger's layers for each model family, and any problems.

    The interpreter does not support bfloat16, so the models compute in float32.
    """
    errors, problems = {}, []
    for family, lora_rank in CASES:
        name, policy = family + " with LoRA" * bool(lora_rank), _tiny_policy(family, lora_rank)
        source = sys.modules[type(policy.model).__module__]
        with _interpreted():
            check = kernel_checks.ModelCheck(policy, "cpu")
            errors[name] = max(check.errors(devices.LIGER).values())
            try:
                check(devices.LIGER)
            except LearnerError as error:
                problems.append(f"Liger fails the startup check with {name}. {error}")
        if not devices.apply_liger(policy.model):
            problems.append(f"Liger replaced no layer of {name}.")
        if "liger" in inspect.unwrap(source.apply_rotary_pos_emb).__module__:
            problems.append(f"{name} uses Liger's rotary embedding, which compiles kernels for each length on an H100.")
    return {"relative_errors": errors, "problems": problems}


def _tiny_policy(family: str, lora_rank: int) -> Policy:
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(family, **SIZES), dtype=torch.float32).train()
    model.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": True})
    with torch.no_grad():
        for vector in (one for one in model.parameters() if one.dim() == 1):
            vector.add_(0.1 * torch.randn_like(vector))
    if lora_rank:
        add_adapters(model, LoraSection(rank=lora_rank))
    return Policy(model, temperature=1.0, use_reentrant=True)


@contextmanager
def _interpreted() -> Iterator[None]:
    """Supply what the interpreter lacks, which is float arguments and NVIDIA's math library. Shorten the rows too."""
    convert = interpreter._implicit_cvt

    def convert_floats_too(argument: Any) -> Any:
        if not isinstance(argument, float):
            return convert(argument)
        return tl.tensor(interpreter.TensorHandle(np.array([argument], np.float32), tl.float32), tl.float32)

    replaced = {
        "triton.runtime.interpreter._implicit_cvt": convert_floats_too,
        "liger_kernel.ops.rms_norm.rsqrt": lambda x: 1 / tl.sqrt(x),
        "liger_kernel.ops.geglu.tanh": lambda x: 2 / (1 + tl.exp(-2 * x)) - 1,
        "quorum.learner.model.kernel_checks.CHECKED_LENGTHS": LENGTHS,
    }
    with ExitStack() as stack:
        for name, replacement in replaced.items():
            stack.enter_context(mock.patch(name, replacement))
        yield
