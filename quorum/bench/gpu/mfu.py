"""The stages of `make gpu-check` that measure one learner rank's model FLOPs utilization (MFU), with its optimizer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count, islice
from statistics import median
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.learner.computed_work import tokens_of
from quorum.learner.rank import Rank
from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.orchestration.planning.flops import count_flops
from quorum.orchestration.planning.shape import ModelShape, known_device, make_shape
from quorum.orchestration.setup.resolve import resolve

from ..components import learn
from ..harness import learner_config
from ..models import PROMPT_TOKENS, SHAPES, SyntheticBatch, save_model
from ..results import Figures
from .run_figures import GIB
from .stage import StageJob
from .workloads import random_overrides, random_workload, timed_run_overrides

TIMED_STEPS = 3
H100_FLOPS = 989e12
"""The dense bfloat16 FLOPS that are assumed for a GPU whose data sheet is unknown."""


def mfu_of_defaults(job: StageJob) -> Figures:
    """Measure single updates of the random workload, with the settings that a run chooses, such as its KL ceiling."""
    workload = random_workload(job)
    batch = workload.batch
    assert workload.mean_tokens is not None
    run = resolve(None, [*random_overrides(workload, job), *timed_run_overrides(job)])
    run.require_complete()
    # The synthetic completions have no true log-probabilities, so a second update would clip all their ratios.
    prompts = batch.prompts // batch.updates
    one_update = {"rollout.prompts_per_step": prompts, "learner.updates_per_step": 1, "learner.num_ranks": 1}
    prompt_tokens = int(median(workload.prompt_tokens))
    work = SyntheticBatch(
        prompts, batch.k, mean_tokens=workload.mean_tokens, max_tokens=batch.max_tokens, prompt_tokens=prompt_tokens
    )

    def time_steps(rank: Rank) -> Iterator[learn.TimedStep]:
        return (learn.time_step(rank, replace(work, seed=seed)) for seed in count())

    return _measure(job.device, changed(run.config, one_update), workload.shape, work, time_steps)


def mfu_of_long_sequences(job: StageJob, *, name: str, sequences: int, tokens: int, **learner: Any) -> Figures:
    """Measure updates on sequences of up to 2,048 random tokens.

    Args:
        name: The model architecture. Its weights are random.
        sequences: The number of sequences in the batch.
        tokens: The number of tokens per micro-batch.
        learner: Overrides for the settings in the `learner` section.
    """
    name, length = ("tiny", 64) if job.is_tiny else (name, 2048)
    work = SyntheticBatch(1 if job.is_tiny else sequences // 4, 4, tokens=length - PROMPT_TOKENS)
    usual = {"precision": "bfloat16", "zero_stage": 2, "max_tokens_per_micro_batch": tokens}
    model = save_model(job.root / "model", SHAPES[name], dtype="bfloat16", device=job.device)
    limits = {"max_completion_tokens": length}
    config = learner_config(model, cores=usable_cores(), rollout=limits, **{**usual, **learner})
    return _measure(job.device, config, name, work, lambda rank: learn.time_steps(rank, work))


def _measure(
    device: str,
    config: RunConfig,
    shape_name: str,
    work: SyntheticBatch,
    time_steps: Callable[[Rank], Iterator[learn.TimedStep]],
) -> Figures:
    import torch

    shape = make_shape(shape_name, SHAPES[shape_name])
    rank, *_ = learn.open_rank(config, work, device)
    if device == "cuda":  # Exclude the memory that creating the model used.
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
    warm_up, *steps = islice(time_steps(rank), 1 + TIMED_STEPS)
    rank.stop()
    peak = _peak_flops(device, shape)
    return {
        "mfu": median(_model_flops(config, shape, step) / step.seconds for step in steps) / peak,
        "update_seconds": median(step.seconds for step in steps),
        "tokens_per_second": median(step.tokens_per_second for step in steps),
        "first_update_seconds": warm_up.seconds,
        "peak_gib": torch.cuda.max_memory_allocated() / GIB if device == "cuda" else 0.0,
        "max_update_kl": config.learner.max_update_kl,
    }


def _peak_flops(device: str, shape: ModelShape) -> float:
    import torch

    if device == "cpu":
        return learn.matmul_rate(shape.hidden)
    data_sheet = known_device(torch.cuda.get_device_name())
    return data_sheet.flops if data_sheet else H100_FLOPS


def _model_flops(config: RunConfig, shape: ModelShape, step: learn.TimedStep) -> float:
    lora, tokens = config.learner.lora, tokens_of(step.micro_batches)
    flops = count_flops(shape, tokens.ranges, tokens.num_scored, shape.adapter_parameters(lora) if lora.rank else 0)
    return flops.with_backward(is_lora=lora.rank > 0)
