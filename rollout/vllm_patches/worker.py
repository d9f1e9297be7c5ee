"""Installs the patches of a vLLM worker, once it has loaded its model."""

from __future__ import annotations

from functools import partial
from typing import Any

from .logprobs import use_large_blocks
from .multi_step import MultiStepRunner


def patch_worker(runner: Any, *, is_safe: bool) -> None:
    """Apply PhiMoE's output bias, which vLLM loads but then ignores. Speed up decoding, except in safe mode."""
    model = runner.get_model()
    if type(model).__name__ == "PhiMoEForCausalLM" and model.config.lm_head_bias:
        model.compute_logits = partial(model.logits_processor, model.lm_head, embedding_bias=model.lm_head.bias)
    if is_safe:
        return
    if runner.device.type == "cuda":
        use_large_blocks()
    MultiStepRunner(runner)
