"""The stages of `make gpu-check`, in order, with the conditions that their measurements must meet to pass."""

from __future__ import annotations

import json
import shutil
import threading
import time
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from ..harness import folder
from ..results import Figures
from .beside_trl import beside_default_trl, beside_tuned_trl, quorum_steps
from .cluster import train_on_cluster
from .eight_gpus import NUM_GPUS, train_on_eight_gpus
from .engine_rates import engine_rate, engine_start, fp8_cache, invariant_rate
from .faults import recover_large_model, recover_toy_model
from .first_run import first_run
from .kernels import compare_kernels
from .mfu import mfu_of_defaults, mfu_of_long_sequences
from .random_start import sync_to_random_sampler
from .runs import gpu_tests, run_of_demo
from .stage import Stage, StageJob, StageOptions
from .transfer import transfer
from .workloads import ONE_UPDATE, THINKING

COPY_SECONDS = 20.0


def serve_stage(pipe: Connection, name: str, options: StageOptions, logs: Path) -> None:
    """Run the stage `name`. Send pairs of (measurements, whether they are final) through `pipe`."""

    def send(figures: Figures, *, is_final: bool = False) -> None:
        text = json.dumps(dict(figures))
        print(text, flush=True)
        pipe.send((json.loads(text), is_final))

    with folder() as root:
        job = StageJob(options, root, logs, send)
        threading.Thread(target=_keep_copying_records, args=(job,), daemon=True).start()
        try:
            figures = STAGES[name].measure(job)
        finally:
            _copy_records(job)
    send(figures, is_final=True)


def _keep_copying_records(job: StageJob) -> None:
    """Copy the run's records regularly, because a stage that hangs is killed."""
    while True:
        time.sleep(COPY_SECONDS)
        _copy_records(job)


def _copy_records(job: StageJob) -> None:
    for record in filter(Path.is_file, job.run_dir.glob("*")):
        with suppress(FileNotFoundError):  # The run replaces some files.
            shutil.copy(record, job.logs)


_TRAINS_WELL = ("logprob_gap_max <= 0.02", "num_checked_tensors >= 1")
_RECOVERS = ("steps_after_resume >= 1", "killed_samplers >= 1", "unplanned_restarts <= 0")
_SURVIVES = (*_TRAINS_WELL, "gpu_fill >= 0.72", *_RECOVERS)
_HAS_NO_FALLBACK = ("num_restarts <= 0", "num_safe_mode_parts <= 0", "num_failed_kernels <= 0")
_TRAINS_ON_ALL = "trained_token_share >= 0.99"
_BEATS_TRL = ("over_trl >= 1", "length_mismatch <= 0.1")
_GAP_OF_A_LARGER_RUN = "logprob_gap_max <= 0.05"
_PASSES = ("failed <= 0", "passed >= 1")
_SEVEN_B: dict[str, Any] = {"name": "qwen2.5-7b", "sequences": 16, "tokens": 4096}
STAGES = {
    "first-run": Stage(
        "`quorum train --model --data` with the defaults, for three steps and to its export",
        first_run,
        (
            *(*_HAS_NO_FALLBACK, "num_kernels_in_use >= 3", "cuda_graphs_enabled >= 1", "uses_ipc >= 1"),
            *(_GAP_OF_A_LARGER_RUN, "num_checked_tensors >= 1", "num_exported_weight_files >= 1"),
        ),
        usual_seconds=180.0,
        is_default=True,
        reads_inputs=True,
    ),
    "recovery": Stage(
        "a toy model's run with SIGTERM, a resume and a killed engine",
        recover_toy_model,
        (*_RECOVERS, _GAP_OF_A_LARGER_RUN, "num_checked_tensors >= 1"),
        usual_seconds=120.0,
        is_default=True,
    ),
    "cluster": Stage(
        "Ray jobs with two ranks: one is scaled, loses an engine and is resumed, and one has the default layout",
        train_on_cluster,
        (
            *(*_RECOVERS, _GAP_OF_A_LARGER_RUN, "num_checked_tensors >= 1", "num_gradient_checks >= 2"),
            *("num_transport_warnings <= 0", f"default_{_GAP_OF_A_LARGER_RUN}", "default_unplanned_restarts <= 0"),
            *("num_failed_kernels <= 0", "default_num_failed_kernels <= 0"),
            *("default_num_ranks >= 2", "default_num_gradient_checks >= 1", "default_num_exported_weight_files >= 1"),
        ),
        usual_seconds=500.0,
        is_default=True,
        reads_inputs=True,
    ),
    "beside-trl": Stage(
        "speedup over tuned TRL, for whole steps of Qwen2.5-1.5B on 64 x 16 completions with four updates",
        beside_tuned_trl,
        (*_BEATS_TRL, _TRAINS_ON_ALL, *_HAS_NO_FALLBACK),
        usual_seconds=500.0,
        min_gpu_gib=70,
        is_default=True,
    ),
    "beside-trl-one-update": Stage(
        "beside-trl with one update per rollout, for which TRL needs no pass for old log-probabilities",
        partial(beside_tuned_trl, workload=ONE_UPDATE),
        (*_BEATS_TRL, _TRAINS_ON_ALL, *_HAS_NO_FALLBACK),
        usual_seconds=500.0,
        min_gpu_gib=70,
    ),
    "steps": Stage(
        "Quorum's side of beside-trl",
        quorum_steps,
        (_TRAINS_ON_ALL, *_HAS_NO_FALLBACK),
        usual_seconds=150.0,
        min_gpu_gib=70,
    ),
    "gsm8k-beside-trl": Stage(
        "speedup over TRL for whole steps of granite-4.0-350m on GSM8K, with each trainer's defaults",
        partial(beside_default_trl, trl_updates=1),
        (*_BEATS_TRL, *_HAS_NO_FALLBACK),
        usual_seconds=400.0,
        reads_inputs=True,
    ),
    "gsm8k-beside-trl-four-updates": Stage(
        "gsm8k-beside-trl with four updates per rollout in TRL too",
        partial(beside_default_trl, trl_updates=4),
        (*_BEATS_TRL, *_HAS_NO_FALLBACK),
        usual_seconds=400.0,
        reads_inputs=True,
    ),
    "8b-beside-trl": Stage(
        "speedup over tuned TRL, for whole steps of Qwen3-8B with LoRA on 8 x 16 long completions",
        partial(beside_tuned_trl, workload=THINKING),
        (*_BEATS_TRL, _TRAINS_ON_ALL, *_HAS_NO_FALLBACK),
        usual_seconds=2400.0,
        min_gpu_gib=120,
    ),
    "8b-steps": Stage(
        "Quorum's side of 8b-beside-trl",
        partial(quorum_steps, workload=THINKING),
        (_TRAINS_ON_ALL, *_HAS_NO_FALLBACK),
        usual_seconds=900.0,
        min_gpu_gib=70,
    ),
    "engine-start": Stage(
        "a sampler's start with cold caches and its throughput, with and without vLLM's compilation",
        engine_start,
        usual_seconds=400.0,
        min_gpu_gib=70,
    ),
    "eight-gpus": Stage(
        "the layout that auto chooses for eight GPUs: one sampler on all of them, colocated with eight ZeRO-2 ranks",
        train_on_eight_gpus,
        (*_TRAINS_WELL, "unplanned_restarts <= 0"),
        usual_seconds=420.0,
        min_gpus=NUM_GPUS,
        has_cpu_form=False,
    ),
    "srt-wide": Stage(
        "the srt stage with a sampler on two GPUs and two ranks on two others; its engine dies in an NCCL transfer",
        partial(recover_large_model, is_wide=True),
        _SURVIVES,
        usual_seconds=420.0,
        min_gpus=4,
    ),
    "srt": Stage(
        "the preset srt on the largest model that fits one GPU, with SIGTERM, a resume and a killed engine",
        recover_large_model,
        _SURVIVES,
        usual_seconds=420.0,
    ),
    "tests": Stage(
        "complete training runs on the GPU", partial(gpu_tests, file="test_run_on_gpu.py"), _PASSES, has_cpu_form=False
    ),
    "train": Stage("the demo, with the sampler and the learner on one device", run_of_demo, _TRAINS_WELL),
    "random-start": Stage(
        "a sampler that starts from random weights agrees with the learner after one sync",
        lambda job: sync_to_random_sampler(job.root, job.device, job.is_tiny),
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
    "mfu-1.5b": Stage(
        "MFU of an update of beside-trl, with the learner's defaults",
        mfu_of_defaults,
        ("mfu >= 0.4",),
        usual_seconds=60.0,
        min_gpu_gib=70,
    ),
    "engine-rate": Stage(
        "sampler throughput with 1,024 sequences, relative to plain vLLM",
        engine_rate,
        ("over_vllm >= 0.95",),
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
        invariant_rate,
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
        partial(mfu_of_long_sequences, **_SEVEN_B, lora={"rank": 32}),
        ("mfu >= 0.45",),
        min_gpu_gib=70,
    ),
    "mfu-7b-full": Stage(
        "MFU of a full update of Qwen2.5-7B, with float32 weights and no ZeRO sharding",
        partial(mfu_of_long_sequences, **_SEVEN_B, zero_stage=0, gradient_checkpointing=True),
        ("mfu >= 0.45",),
        min_gpu_gib=135,
    ),
}
