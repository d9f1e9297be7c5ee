"""The stages of `make gpu-check`, in order, with the conditions that their measurements must meet to pass."""

from __future__ import annotations

import asyncio
import json
import math
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any
from xml.etree import ElementTree

from quorum.learner.computed_work import tokens_of
from quorum.learner.micro_batches import Row
from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.planning.flops import count_flops
from quorum.orchestration.planning.shape import make_shape
from quorum.orchestration.records.run_dir import read_info
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm_options import engine_arguments, set_environment
from quorum.rollout.sampler import Sampler

from ...api import train
from ..components.pipeline_trl import REAL_ON_GPU, TINY, measure
from ..components.sync import measure_transfer
from ..harness import BenchProcess, folder, learner_config
from ..models import PROMPT_TOKENS, SHAPES, SyntheticBatch, make_request, save_model
from ..results import Figures
from .eight_gpus import NUM_GPUS, train_on_eight_gpus
from .faults import train_through_faults
from .kernels import compare_kernels
from .random_start import sync_to_random_sampler

ROOT = Path(__file__).resolve().parents[3]
LIMIT_SECONDS = 480.0
"""The time limit of one GPU test or benchmark. It is short enough for a job that may last only ten minutes."""


@dataclass(frozen=True, slots=True)
class Stage:
    """One test or measurement, which runs in a separate process."""

    about: str
    measure: Callable[[Path, str, bool], Figures]
    """The function that runs the stage and returns its measurements by name.

    Its arguments are a working folder, the device ("cuda" or "cpu") and whether to use tiny models.
    """
    bounds: tuple[str, ...] = ()
    """Conditions for passing, such as "mfu >= 0.4". They are checked only on a GPU with full-size models."""
    usual_seconds: float = 240.0
    """The estimated duration. The stage is postponed if it would exceed the command's time limit, `--budget`."""
    min_gpus: int = 1
    min_gpu_gib: float = 0.0
    """The memory that the first GPU must have."""
    has_cpu_form: bool = True
    """Whether the stage can run with --device cpu."""

    def obstacle(self, device: str, gpus: Sequence[Mapping[str, str]]) -> str:
        """Return the reason why this test cannot run, such as too few GPUs, or an empty string if it can run."""
        if device == "cpu":
            return "" if self.has_cpu_form else "cannot run on a CPU"
        if len(gpus) < self.min_gpus:
            return f"needs {self.min_gpus} GPUs, this machine has {len(gpus)}"
        gib = float(gpus[0]["memory"].split()[0]) / 1024
        return f"needs {self.min_gpu_gib:g} GiB of GPU memory, this GPU has {gib:.0f}" if gib < self.min_gpu_gib else ""


def is_met(bound: str, figures: Mapping[str, Any]) -> bool:
    """Return whether `figures` satisfy a condition such as "mfu >= 0.4". A missing measurement fails it."""
    name, sign, limit = bound.split()
    value = figures.get(name)
    if not isinstance(value, int | float):
        return False
    return value >= float(limit) if sign == ">=" else value <= float(limit)


def serve_stage(pipe: Connection, name: str, device: str, is_tiny: bool) -> None:
    """Run the GPU test or benchmark called `name`, and send its measurements to the parent process through `pipe`."""
    with folder() as root:
        pipe.send(json.loads(json.dumps(dict(STAGES[name].measure(root, device, is_tiny)))))


# ---- Complete training runs, colocated on one device or spread over several GPUs


_LIKE_A_REAL_RUN = (
    *("cluster.colocate=true", "rollout.dtype=bfloat16", "learner.precision=bfloat16"),
    *("learner.zero_stage=3", "learner.gradient_checkpointing=true"),
)


def run_of_demo(root: Path, device: str, is_tiny: bool, *overrides: str) -> Figures:
    """Train the demo's model, and return measurements that show whether the sampler gets the learner's weights.

    On a GPU, the sampler and the learner are colocated. With `is_tiny`, the run has 2 small steps instead of 16.
    """
    words = [f"cluster.device={device}", "sync.verify_every=1", "rollout.num_samplers=1", "learner.num_ranks=1"]
    words += ["evaluation.data=[]", "report.tensorboard=false", "report.audit=false", f"run.dir={root / 'run'}"]
    words += ["run.safe_mode=never", *(_LIKE_A_REAL_RUN if device == "cuda" else ())]  # A check must not hide a fault.
    words += overrides
    small = ["run.num_steps=2", "rollout.prompts_per_step=8", "rollout.completions_per_prompt=4"]
    train("demo", words + (small if is_tiny else ["run.num_steps=16"]), live=False)
    return step_figures(read_metrics(root / "run").to_pylist())


def run_of_srt(root: Path, device: str, is_tiny: bool, *, is_wide: bool = False) -> Figures:
    """Train the preset `srt` on the largest model that fits, and test recovery from a stop and a vLLM engine crash."""
    faults = train_through_faults(root, device, is_tiny=is_tiny, is_wide=is_wide)
    return {**faults, **step_figures(read_metrics(root / "run").to_pylist())}


def run_on_eight_gpus(root: Path, device: str, is_tiny: bool) -> Figures:
    """Train in the layout that Quorum chooses for eight GPUs, and count the restarts that may hide a failure."""
    run = train_on_eight_gpus(root, is_tiny=is_tiny)
    return {"unplanned_restarts": read_info(run).incarnation, **step_figures(read_metrics(run).to_pylist())}


def step_figures(rows: Sequence[Mapping[str, Any]]) -> Figures:
    """Summarize a run's per-step metrics (`rows`) as the measurements that decide whether a GPU test passes.

    The result has the number of updates, the number of tensors verified by checksum, and the largest mismatch between
    sampler and learner log-probabilities. It also has the median step time, without the first step (the warm-up).
    """
    steps = [row for row in rows if row.get("learn/num_updates") is not None]
    return {
        "logprob_gap_max": max((_gap(row) for row in steps if row["learn/num_updates"]), default=math.inf),
        "num_checked_tensors": sum(row.get("sync/num_checked_tensors") or 0 for row in steps),
        "num_updates": sum(row["learn/num_updates"] for row in steps),
        "step_seconds": median([row["time/step_seconds"] for row in steps[1:]] or [0.0]),
    }


def _gap(row: Mapping[str, Any]) -> float:
    """Return a step's mean difference between the log-probabilities of the sampler and the learner.

    If the step did not measure it, return infinity, so that the stage cannot pass without the measurement.
    """
    gap = row.get("sync/logprob_gap_mean")
    return math.inf if gap is None or math.isnan(gap) else float(gap)


# ---- GPU tests, and GPU variants of the benchmarks


def gpu_tests(root: Path, device: str, is_tiny: bool, *, file: str) -> Figures:
    """Run a test file in tests/gpu and return the numbers of passed and failed tests."""
    command = [sys.executable, "-m", "pytest", f"tests/gpu/{file}", "-q", f"--junitxml={root / 'report.xml'}"]
    subprocess.run(command, cwd=ROOT, timeout=LIMIT_SECONDS)
    cases = list(ElementTree.parse(root / "report.xml").iter("testcase"))
    ends = [{part.tag for part in case} & {"failure", "error", "skipped"} for case in cases]
    return {"passed": ends.count(set()), "failed": len(cases) - ends.count(set()) - ends.count({"skipped"})}


def transfer(root: Path, device: str, is_tiny: bool, *, backend: str) -> Figures:
    """Time a weight sync from the learner to a sampler, and compare it with a plain copy of the same bytes."""
    shape = SHAPES["tiny" if is_tiny else "qwen2.5-1.5b"]
    model = save_model(root / "model", shape, dtype="bfloat16", device=device)
    return measure_transfer(model, "gloo" if device == "cpu" else backend, 3 if is_tiny else 7)  # type: ignore[arg-type]


def beside_trl(root: Path, device: str, is_tiny: bool) -> Figures:
    """Time complete training steps in Quorum and in TRL, one after the other."""
    return measure(TINY if is_tiny else REAL_ON_GPU, root, device, 1 if is_tiny else 3, seed=0)


# ---- Model FLOPs utilization (MFU) of an update, including the optimizer's time

PEAK_OPERATIONS = 989e12
"""The dense bfloat16 FLOPS of an H100 or H200 (SXM), from the data sheet."""


def share_of_peak(
    root: Path,
    device: str,
    is_tiny: bool,
    *,
    name: str = "qwen2.5-1.5b",
    sequences: int = 32,
    tokens: int = 8192,
    **learner: Any,
) -> Figures:
    """Measure the model FLOPs utilization (MFU) of one learner rank on sequences of up to 2,048 random tokens.

    Args:
        name: The model architecture. Its weights are random.
        sequences: The number of sequences in the batch.
        tokens: The number of tokens per micro-batch.
        learner: Overrides for the settings in the `learner` section.
    """
    import torch

    from ..components.learn import matmul_rate, open_rank, time_steps

    name, length = ("tiny", 64) if is_tiny else (name, 2048)
    shape = make_shape(name, SHAPES[name])
    work = SyntheticBatch(1 if is_tiny else sequences // 4, 4, tokens=length - PROMPT_TOKENS)
    usual = {"precision": "bfloat16", "zero_stage": 2, "max_tokens_per_micro_batch": tokens}
    model = save_model(root / "model", SHAPES[name], dtype="bfloat16", device=device)
    limits = {"max_completion_tokens": length}
    config = learner_config(model, cores=usable_cores(), rollout=limits, **{**usual, **learner})
    rank, *_ = open_rank(config, work, device)
    if device == "cuda":  # Exclude the memory that creating the model used.
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
    steps = list(islice(time_steps(rank, work), 1, 4))  # The first step is a warm-up.
    rank.stop()
    lora = config.learner.lora

    def operations(rows: Sequence[Row]) -> float:
        tokens = tokens_of([tuple(rows)])
        flops = count_flops(shape, tokens.ranges, tokens.num_scored, shape.adapter_parameters(lora) if lora.rank else 0)
        return flops.with_backward(is_lora=lora.rank > 0)

    peak = PEAK_OPERATIONS if device == "cuda" else matmul_rate(shape.hidden)
    return {
        "mfu": median(operations(step.rows) / step.seconds for step in steps) / peak,
        "update_seconds": median(step.seconds for step in steps),
        "tokens_per_second": median(step.tokens_per_second for step in steps),
        "peak_gib": torch.cuda.max_memory_allocated() / 2**30 if device == "cuda" else 0.0,
    }


# ---- Sampler throughput, compared with vLLM's own benchmark or with batch-invariant mode
#
# Each side runs in a separate process, one after the other, with the same random model, lengths and engine arguments
# and with CUDA graphs. Quorum's sampler generates seeded groups and keeps their log-probabilities, as in training.


def _rate_settings(root: Path, device: str, is_tiny: bool, max_model_len: int) -> SamplerSettings:
    """Save a model with random weights, and return the settings of a sampler for it."""
    shape = SHAPES["tiny" if is_tiny else "qwen2.5-1.5b"]
    return SamplerSettings(
        sampler_id="rate",
        model=str(save_model(root / "model", shape, dtype="bfloat16", device=device)),
        dtype="bfloat16",
        max_model_len=max_model_len,
        device="cuda" if device == "cuda" else "cpu",
        num_threads=usable_cores(),
        weight_backend="nccl" if device == "cuda" else "gloo",
    )


def engine_rate(root: Path, device: str, is_tiny: bool, *, beside: str) -> Figures:
    """Compare the tokens per second of Quorum's sampler with those of a baseline.

    With `beside="vllm"`, the baseline is vLLM's own throughput benchmark. With `beside="invariant"`, it is Quorum's
    sampler in batch-invariant mode.
    """
    prompts, k, prompt_tokens, tokens = (4, 2, 16, 16) if is_tiny else (64, 16, 256, 512)
    requests = [make_request(number, k, 0, tokens, prompt_tokens) for number in range(prompts)]
    on_gpu = {"gpu_memory_utilization": 0.85, "max_num_batched_tokens": 8192} if device == "cuda" else {}
    settings = _rate_settings(root, device, is_tiny, prompt_tokens + tokens)
    settings = replace(settings, engine_options={"max_num_seqs": 512, **on_gpu})
    ours = _rate(settings, serve_sampler, requests)
    if beside == "invariant":
        # Batch-invariant mode uses Triton kernels, which need a GPU.
        invariant = _rate(replace(settings, is_batch_invariant=device == "cuda"), serve_sampler, requests)
        return {"invariant_over_usual": invariant / ours, "tokens_per_second": ours}
    theirs = _rate(settings, serve_vllm, requests)
    return {"over_vllm": ours / theirs, "tokens_per_second": ours, "vllm_tokens_per_second": theirs}


def fp8_cache(root: Path, device: str, is_tiny: bool) -> Figures:
    """Measure the speedup of long completions from an FP8 KV cache, and the gap of the demo's run with that cache."""
    prompts, k, prompt_tokens, tokens = (4, 2, 16, 16) if is_tiny else (12, 16, 256, 6144)
    requests = [make_request(number, k, 0, tokens, prompt_tokens) for number in range(prompts)]
    settings = _rate_settings(root, device, is_tiny, prompt_tokens + tokens)
    rates = {}
    for dtype in ("auto", "fp8"):
        rates[dtype] = _rate(replace(settings, engine_options={"kv_cache_dtype": dtype}), serve_sampler, requests)
    run = run_of_demo(root, device, is_tiny, "rollout.engine.options.kv_cache_dtype=fp8")
    return {"fp8_speedup": rates["fp8"] / rates["auto"], "tokens_per_second": rates["fp8"], **run}


def _rate(settings: Any, function: Callable[..., None], requests: Sequence[Any]) -> float:
    environment: dict[str, str] = {}
    set_environment(settings, environment)
    with BenchProcess(function.__name__.removeprefix("serve_"), function, settings, requests, env=environment) as side:
        return float(side.wait_for_reply())


def serve_sampler(pipe: Connection, settings: Any, requests: Sequence[Any]) -> None:
    """Measure the output tokens per second of Quorum's sampler after a warm-up, and send the result through `pipe`."""

    async def rate() -> float:
        sampler = Sampler(settings)
        await asyncio.wait_for(sampler.start(), LIMIT_SECONDS)
        for part in (requests[:8], requests):
            began = time.perf_counter()
            drawn = await asyncio.wait_for(asyncio.gather(*map(sampler.generate, part)), LIMIT_SECONDS)
            seconds = time.perf_counter() - began
        await asyncio.wait_for(sampler.stop(), LIMIT_SECONDS)
        return sum(len(one.token_ids) for _, group in drawn for one in group.completions) / seconds

    pipe.send(asyncio.run(rate()))


def serve_vllm(pipe: Connection, settings: Any, requests: Sequence[Any]) -> None:
    """Measure plain vLLM's output tokens per second, using the code of `vllm bench throughput`.

    The engine is started without the arguments that only training needs.
    """
    from vllm import EngineArgs
    from vllm.benchmarks.datasets import SampleRequest
    from vllm.benchmarks.throughput import run_vllm

    arguments = engine_arguments(settings)
    for ours_alone in ("weight_transfer_config", "worker_extension_cls", "logprobs_mode"):
        del arguments[ours_alone]
    k, tokens = requests[0].sampling.num_completions, requests[0].sampling.max_completion_tokens
    asked = [
        SampleRequest({"prompt_token_ids": one.prompt.token_ids.tolist()}, len(one.prompt.token_ids), tokens)
        for one in requests
    ]
    seconds, _ = run_vllm(asked, k, EngineArgs(**arguments), do_profile=False, warmup_requests=asked[:8])
    pipe.send(len(requests) * k * tokens / seconds)


_TRAINS_WELL = ("logprob_gap_max <= 0.02", "num_checked_tensors >= 1")
_SURVIVES = (
    *_TRAINS_WELL,
    *("gpu_fill >= 0.72", "steps_after_resume >= 1", "killed_samplers >= 1", "unplanned_restarts <= 0"),
)
_PASSES = ("failed <= 0", "passed >= 1")
_SEVEN_B: dict[str, Any] = {"name": "qwen2.5-7b", "sequences": 16, "tokens": 4096}
STAGES = {
    "eight-gpus": Stage(
        "the layout that auto chooses for eight GPUs: one sampler on all of them, colocated with eight ZeRO-2 ranks",
        run_on_eight_gpus,
        (*_TRAINS_WELL, "unplanned_restarts <= 0"),
        usual_seconds=420.0,
        min_gpus=NUM_GPUS,
        has_cpu_form=False,
    ),
    "srt-wide": Stage(
        "the srt stage with a sampler on two GPUs and two ranks on two others; its engine dies in an NCCL transfer",
        partial(run_of_srt, is_wide=True),
        _SURVIVES,
        usual_seconds=420.0,
        min_gpus=4,
    ),
    "srt": Stage(
        "the preset srt on the largest model that fits one GPU, with SIGTERM, a resume and a killed engine",
        run_of_srt,
        _SURVIVES,
        usual_seconds=420.0,
    ),
    "tests": Stage(
        "complete training runs on the GPU", partial(gpu_tests, file="test_run_on_gpu.py"), _PASSES, has_cpu_form=False
    ),
    "train": Stage("the demo, with the sampler and the learner on one device", run_of_demo, _TRAINS_WELL),
    "random-start": Stage(
        "a sampler that starts from random weights agrees with the learner after one sync",
        sync_to_random_sampler,
        ("gap_before_sync >= 1", "gap_after_sync <= 0.05"),
        usual_seconds=180.0,
    ),
    "transfer-ipc": Stage(
        "transfer time of a 1.5B model to a sampler on the same GPU, relative to a plain copy",
        partial(transfer, backend="ipc"),
        ("over_copy <= 1.25",),
        usual_seconds=60.0,
    ),
    "transfer-nccl": Stage(
        "transfer time of a 1.5B model to a sampler on another GPU, relative to a plain copy",
        partial(transfer, backend="nccl"),
        ("over_copy <= 1.25",),
        min_gpus=2,
        has_cpu_form=False,
    ),
    "kernels": Stage(
        "ZeRO-3 steps of Qwen2.5-1.5B with and without the fused output layer and FlashAttention 4",
        compare_kernels,
        (
            *("num_fallbacks <= 0", "prefetch_resets <= 0", "grad_norm_error <= 0.02", "entropy_error <= 0.001"),
            *("head_speedup >= 1.05", "attention_speedup >= 0.98"),
        ),
        min_gpu_gib=70,
    ),
    "mfu-1.5b": Stage("MFU of a full update of Qwen2.5-1.5B", share_of_peak, ("mfu >= 0.4",), min_gpu_gib=70),
    "engine-rate": Stage(
        "sampler throughput relative to `vllm bench throughput`",
        partial(engine_rate, beside="vllm"),
        ("over_vllm >= 0.95",),
        min_gpu_gib=70,
    ),
    "beside-trl": Stage(
        "speedup over TRL for complete steps of Qwen2.5-1.5B",
        beside_trl,
        ("over_trl >= 1",),
        usual_seconds=400.0,
        min_gpu_gib=70,
    ),
    "chaos": Stage(
        "a run whose engine is killed gives the same results as a fault-free run",
        partial(gpu_tests, file="test_chaos_on_gpu.py"),
        _PASSES,
        has_cpu_form=False,
    ),
    "invariant-rate": Stage(
        "sampler throughput in batch-invariant mode, relative to the default mode",
        partial(engine_rate, beside="invariant"),
        min_gpu_gib=70,
    ),
    "fp8-cache": Stage(
        "the speedup of long completions from an FP8 KV cache, and the demo's gap with that cache",
        fp8_cache,
        ("fp8_speedup >= 1.1", "logprob_gap_max <= 0.2", "num_checked_tensors >= 1"),
        usual_seconds=420.0,
        min_gpu_gib=70,
    ),
    "mfu-7b-lora": Stage(
        "MFU of a LoRA update of Qwen2.5-7B",
        partial(share_of_peak, **_SEVEN_B, lora={"rank": 32}),
        ("mfu >= 0.45",),
        min_gpu_gib=70,
    ),
    "mfu-7b-full": Stage(
        "MFU of a full update of Qwen2.5-7B, with float32 weights and no ZeRO sharding",
        partial(share_of_peak, **_SEVEN_B, zero_stage=0, gradient_checkpointing=True),
        ("mfu >= 0.45",),
        min_gpu_gib=135,
    ),
}
