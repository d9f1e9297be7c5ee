"""The stages of `make gpu-check` that measure a sampler's throughput.

Each side runs in a separate process, one after the other, with the same random model and prompts. Quorum's sampler has
its default options. It generates seeded groups and keeps their log-probabilities, as in training.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Any

from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm_options import engine_arguments, set_environment
from quorum.rollout.sampler import Sampler

from ...types import GroupRequest
from ..harness import BenchProcess
from ..models import make_request
from ..results import Figures
from .runs import run_of_demo
from .stage import LIMIT_SECONDS, StageJob
from .workloads import LONG, TINY, RandomWorkload, cached_model, random_workload

WARM_UP_TOKENS = 8
FULL_BATCH_DIVISOR = 16
"""The factor by which the limit is lowered, so that most completions run to it and the batch stays nearly full."""
_ONLY_FOR_TRAINING = ("weight_transfer_config", "worker_extension_cls", "logprobs_mode", "scheduler_cls")
_STARTS: dict[str, tuple[dict[str, Any], dict[str, str]]] = {
    "decode_graphs": ({"compilation_config": {"mode": 0, "cudagraph_mode": "FULL_DECODE_ONLY"}}, {}),
    "breakable_graphs": ({}, {"VLLM_USE_BREAKABLE_CUDAGRAPH": "1"}),
    "default": ({}, {}),
}
"""The engine options and environment variables of each way to start an engine. Only the default compiles the model."""
_COMPILER_CACHES = ("VLLM_CACHE_ROOT", "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR")
Rollout = Sequence[GroupRequest]


def engine_rate(job: StageJob) -> Figures:
    """Compare Quorum's sampler with plain vLLM, on a whole rollout and on the start of one."""
    work = random_workload(job)
    settings = _sampler_settings(job, work)
    limit = work.batch.max_tokens
    rollouts = _rollouts(work, limit, limit // FULL_BATCH_DIVISOR)
    ours, ours_full = _rates(job, "sampler", serve_sampler, settings, rollouts)
    figures = {"tokens_per_second": ours, "full_batch_tokens_per_second": ours_full}
    job.save(figures)
    theirs, theirs_full = _rates(job, "vllm", serve_vllm, settings, rollouts)
    return {
        "over_vllm": ours / theirs,
        "full_batch_over_vllm": ours_full / theirs_full,
        **figures,
        "vllm_tokens_per_second": theirs,
        "vllm_full_batch_tokens_per_second": theirs_full,
    }


def invariant_rate(job: StageJob) -> Figures:
    """Compare the sampler's batch-invariant mode with its default mode."""
    work = random_workload(job)
    settings = _sampler_settings(job, work)
    rollouts = _rollouts(work, work.batch.max_tokens)
    [usual] = _rates(job, "usual", serve_sampler, settings, rollouts)
    # Batch-invariant mode uses Triton kernels, which need a GPU.
    invariant_settings = replace(settings, is_batch_invariant=job.device == "cuda")
    [invariant] = _rates(job, "invariant", serve_sampler, invariant_settings, rollouts)
    return {"invariant_over_usual": invariant / usual, "tokens_per_second": usual}


def engine_start(job: StageJob) -> Figures:
    """Time a sampler up to its first tokens with cold caches, and then one rollout, for each of `_STARTS`."""
    work = random_workload(job)
    settings = _sampler_settings(job, work)
    rollouts = _rollouts(work, work.batch.max_tokens)
    figures: dict[str, float] = {}
    for name, (options, variables) in _STARTS.items():
        caches = {variable: str(job.root / name / variable) for variable in _COMPILER_CACHES}
        variant = replace(settings, engine_options=options)
        began = time.perf_counter()
        rates = _timed_rollouts(job, name, serve_sampler, variant, rollouts, variables | caches)
        next(rates)
        figures[f"{name}_start_seconds"] = time.perf_counter() - began
        [figures[f"{name}_tokens_per_second"]] = rates
        job.save(figures)
    return figures


def fp8_cache(job: StageJob) -> Figures:
    """Measure the speedup of long completions from an FP8 KV cache, and the gap of the demo's run with that cache."""
    work = replace(TINY, mean_tokens=None) if job.is_tiny else LONG
    settings = _sampler_settings(job, work)
    rollouts = _rollouts(work, work.batch.max_tokens)
    [usual] = _rates(job, "usual", serve_sampler, settings, rollouts)
    [fp8] = _rates(job, "fp8", serve_sampler, replace(settings, engine_options={"kv_cache_dtype": "fp8"}), rollouts)
    figures = {"fp8_speedup": fp8 / usual, "tokens_per_second": fp8}
    job.save(figures)
    return {**figures, **run_of_demo(job, "rollout.engine.options.kv_cache_dtype=fp8")}


def _sampler_settings(job: StageJob, work: RandomWorkload) -> SamplerSettings:
    on_gpu = job.device == "cuda"
    return SamplerSettings(
        sampler_id="rate",
        model=str(cached_model(work, job.device)),
        dtype="bfloat16",
        max_model_len=work.prompt_tokens[-1] + work.batch.max_tokens,
        device="cuda" if on_gpu else "cpu",
        num_threads=usable_cores(),
        weight_backend="nccl" if on_gpu else "gloo",
    )


def _rollouts(work: RandomWorkload, *limits: int) -> list[Rollout]:
    """Return a warm-up and one rollout for each length limit. No prompt is repeated, so none is cached."""
    batch, prompt_tokens = work.batch, work.prompt_tokens[-1]
    rollouts: list[Rollout] = []
    for index, limit in enumerate((WARM_UP_TOKENS, *limits)):
        group_ids = range(index * batch.prompts, (index + 1) * batch.prompts)
        rollouts.append([make_request(group_id, batch.k, 0, limit, prompt_tokens) for group_id in group_ids])
    return rollouts


def _rates(
    job: StageJob, name: str, serve: Callable[..., None], settings: SamplerSettings, rollouts: Sequence[Rollout]
) -> list[float]:
    """Return the tokens per second of each rollout after the warm-up."""
    return list(_timed_rollouts(job, name, serve, settings, rollouts, {}))[1:]


def _timed_rollouts(
    job: StageJob,
    name: str,
    serve: Callable[..., None],
    settings: SamplerSettings,
    rollouts: Sequence[Rollout],
    variables: Mapping[str, str],
) -> Iterator[float]:
    """Start an engine with further environment `variables`, and yield each rollout's tokens per second."""
    environment = dict(variables)
    set_environment(settings, environment)
    with BenchProcess(name, serve, settings, rollouts, env=environment, log=job.logs / f"{name}.log") as side:
        for _ in rollouts:
            tokens, seconds = side.wait_for_reply(LIMIT_SECONDS)
            print(f"{name}: {tokens} tokens in {seconds:.3f} s", flush=True)
            yield tokens / seconds


def serve_sampler(pipe: Connection, settings: SamplerSettings, rollouts: Sequence[Rollout]) -> None:
    """Send the tokens and the seconds of each rollout of Quorum's sampler through `pipe`."""

    async def generate() -> None:
        sampler = Sampler(settings)
        await asyncio.wait_for(sampler.start(), LIMIT_SECONDS)
        for requests in rollouts:
            began = time.perf_counter()
            results = await asyncio.wait_for(asyncio.gather(*map(sampler.generate, requests)), LIMIT_SECONDS)
            seconds = time.perf_counter() - began
            pipe.send((sum(len(one.token_ids) for _, group in results for one in group.completions), seconds))
        await asyncio.wait_for(sampler.stop(), LIMIT_SECONDS)

    asyncio.run(generate())


def plain_arguments(settings: SamplerSettings, num_sequences: int) -> dict[str, object]:
    """Return vLLM's fastest arguments: the sampler's, without what training needs, and with graphs for the batch."""
    arguments = {name: value for name, value in engine_arguments(settings).items() if name not in _ONLY_FOR_TRAINING}
    if settings.device == "cuda":
        arguments.pop("hf_overrides", None)  # The sampler computes its logits in float32.
        arguments["compilation_config"] = {"max_decode_cudagraph_capture_requests": num_sequences}
        arguments["max_num_seqs"] = num_sequences
    return arguments


def serve_vllm(pipe: Connection, settings: SamplerSettings, rollouts: Sequence[Rollout]) -> None:
    """Do the same with plain vLLM, which computes no log-probabilities and no text."""
    from vllm import LLM, SamplingParams

    k = rollouts[0][0].sampling.num_completions
    llm = LLM(**plain_arguments(settings, k * len(rollouts[0])))
    for requests in rollouts:
        prompts = [{"prompt_token_ids": request.prompt.token_ids.tolist()} for request in requests]
        sampling = SamplingParams(n=k, max_tokens=requests[0].sampling.max_completion_tokens, detokenize=False)
        began = time.perf_counter()
        results = llm.generate(prompts, sampling, use_tqdm=False)
        seconds = time.perf_counter() - began
        pipe.send((sum(len(one.token_ids) for result in results for one in result.outputs), seconds))
