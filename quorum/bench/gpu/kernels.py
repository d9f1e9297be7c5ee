"""The stage `kernels` of `make gpu-check`, which compares learner steps with and without the fused kernels."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from statistics import median
from typing import Any
from unittest import mock

from quorum.learner.batching import plan_step

from ..harness import learner_config
from ..models import SHAPES, SyntheticBatch, save_model
from ..results import Figures
from .stage import StageJob

_COORDINATOR = "deepspeed.runtime.zero.partitioned_param_coordinator.PartitionedParameterCoordinator"


def compare_kernels(job: StageJob) -> Figures:
    """Measure how much the fused output layer and FlashAttention 4 each speed up a ZeRO-3 step of Qwen2.5-1.5B.

    Every timed step has new sequence lengths. One further batch runs with and without these kernels. The learning rate
    is 0, so that batch must give the same gradient norm and entropy up to rounding. A kernel that fails its check at
    startup counts as a fallback.
    """
    import torch

    from quorum.learner.model import attention, kernels
    from quorum.learner.model.head import FusedHead

    from ..components.learn import open_rank, time_steps

    device = job.device
    name, length = ("tiny", 120) if job.is_tiny else ("qwen2.5-1.5b", 8000)
    model = save_model(job.root / "model", SHAPES[name], dtype="bfloat16", device=device)
    section: dict[str, Any] = {"zero_stage": 3, "gradient_checkpointing": True, "learning_rate": 0.0}
    section |= {"flash_attention_4": True, "entropy_coefficient": 0.01}  # The bonus exercises the entropy's gradient.
    config = learner_config(model, rollout={"max_completion_tokens": length}, **section)
    work = SyntheticBatch(1, 4, tokens=length)
    rank, plan, groups = open_rank(config, work, device)
    policy = rank._models.policy.policy
    if device == "cpu":  # A CPU rank never selects the fused output layer itself.
        policy.fused_head = FusedHead(policy.temperature, length)
    supports_attention = device == "cuda" and torch.cuda.get_device_capability()[0] in kernels.FLASH_ATTENTION_4_GPUS
    num_fallbacks = (policy.fused_head is None) + (supports_attention and not attention.FASTER_KERNELS)

    steps = time_steps(rank, work)

    def tokens_per_second() -> float:
        # In the first three steps, the learner tunes its memory and records its prefetch order.
        return median(step.tokens_per_second for step in islice(steps, 3, 6))

    fused_rate, fused = tokens_per_second(), rank.step(plan, groups)
    shorter = replace(work, tokens=length // 2).batch()
    with count_prefetch_resets() as resets:
        rank.step(plan_step(shorter, config, device)[0], dict(enumerate(shorter.groups)))
    attention.FASTER_KERNELS.clear()
    head_rate = tokens_per_second()
    policy.fused_head = None
    plain_rate, plain = tokens_per_second(), rank.step(plan, groups)
    rank.stop()
    return {
        "num_fallbacks": num_fallbacks,
        "prefetch_resets": resets.call_count,
        "grad_norm_error": abs(fused.grad_norm / plain.grad_norm - 1),
        "entropy_error": abs(fused.mean("entropy") / plain.mean("entropy") - 1),
        "head_speedup": head_rate / plain_rate,
        "attention_speedup": fused_rate / head_rate,
    }


@contextmanager
def count_prefetch_resets() -> Iterator[mock.Mock]:
    """Yield a mock whose `call_count` says how often ZeRO-3 has discarded its recorded order of module calls.

    After such a reset, ZeRO-3 prefetches no parameters until it has recorded the order again.
    """
    from pkgutil import resolve_name

    own = resolve_name(_COORDINATOR)._invalidate_trace
    with mock.patch(f"{_COORDINATOR}._invalidate_trace", autospec=True, side_effect=own) as resets:
        yield resets
