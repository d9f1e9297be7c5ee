"""The stages of `make gpu-check` that time whole training steps of Quorum, and then of TRL, on one GPU.

Each trainer runs in a child process, which is killed after its last step. Neither writes a checkpoint or a model.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import fmean
from typing import Any

from quorum.orchestration.cluster.gpus import visible_gpus
from quorum.orchestration.driver.callbacks import Step
from quorum.orchestration.records.start_times import StartTimes
from quorum.rollout.vllm_patches import backends

from ...api import train
from ...inputs.options import with_options
from ..components.pipeline_natural import baseline_environment
from ..harness import BenchProcess, user_hub_mode
from ..results import Figures
from .run_figures import GIB, Row, print_step, run_figures
from .stage import LIMIT_SECONDS, StageJob
from .trl_steps import TrlRequest, serve_trl_steps
from .workloads import (
    FULL_SIZE,
    GSM8K_BATCH,
    THINKING,
    TINY,
    RandomWorkload,
    pretrained_inputs,
    random_overrides,
    random_workload,
    timed_run_overrides,
)

NUM_STEPS = 3
"""One warm-up step and two timed ones."""
TRL_ENGINE_GIB, TRL_THINKING_ENGINE_GIB = 20, 60
"""The GPU memory of TRL's engine for the 1.5B and the 8B model. Its KV cache holds the workload's peak."""
TRL_GIB_FOR_16_ROWS = 120
"""The GPU memory from which 16 completions of the maximum length fit in a micro-batch without recomputation."""


def quorum_steps(job: StageJob, *, workload: RandomWorkload = FULL_SIZE) -> Figures:
    """Time Quorum's side of `beside_tuned_trl` alone."""
    return _time_quorum(job, random_overrides(random_workload(job, workload), job))


def beside_tuned_trl(job: StageJob, *, workload: RandomWorkload = FULL_SIZE) -> Figures:
    """Compare with tuned TRL on a model with random weights. Both sides make the same updates on every completion."""
    gpu_bytes = visible_gpus()[0].num_bytes if job.device == "cuda" else None
    settings = tuned_trl_settings(gpu_bytes, is_thinking=workload == THINKING)
    sized = random_workload(job, workload)
    return _compare(job, lambda: random_overrides(sized, job), settings, sized.batch.updates)


def beside_default_trl(job: StageJob, *, trl_updates: int) -> Figures:
    """Compare the two trainers' defaults on a pretrained model, with the same batch. Quorum makes four updates."""
    model, data = pretrained_inputs(job)
    batch = TINY.batch if job.is_tiny else GSM8K_BATCH
    overrides = with_options(None, [*batch.overrides, f"run.dir={job.run_dir}"], model=model, data=data)
    return _compare(job, lambda: overrides, default_trl_settings(), trl_updates)


def tuned_trl_settings(gpu_bytes: float | None, *, is_thinking: bool = False) -> dict[str, Any]:
    """Return TRL's tuned options for a GPU of this size, or for a CPU if the size is None.

    TRL 1.21 has no padding-free GRPO. It sorts each update's completions by length, and trims the padding.
    With `is_thinking`, the options suit the 8B model, whose longest completion fits only with recomputation.
    """
    settings = {
        "rows": 8,
        "activation_checkpointing": is_thinking,
        "vllm_importance_sampling_correction": False,
        "generation_kwargs": {"detokenize": False},
    }
    if gpu_bytes is None:
        return settings
    short_rows = 16 if gpu_bytes >= TRL_GIB_FOR_16_ROWS * GIB else 8
    engine_gib = TRL_THINKING_ENGINE_GIB if is_thinking else TRL_ENGINE_GIB
    return settings | {
        "rows": 2 if is_thinking else short_rows,
        "bf16": True,
        "model_init_kwargs": {"dtype": "bfloat16"},
        "use_liger_kernel": True,
        "vllm_gpu_memory_utilization": engine_gib * GIB / gpu_bytes,
    }


def default_trl_settings() -> dict[str, Any]:
    """Return TRL's defaults for the options that affect its speed, with colocated vLLM."""
    return {
        "rows": 8,
        "bf16": True,
        "model_init_kwargs": {"dtype": "float32"},
        "activation_checkpointing": True,
        "vllm_gpu_memory_utilization": 0.3,
        "vllm_importance_sampling_correction": True,
    }


def _compare(
    job: StageJob, prepare: Callable[[], Sequence[str]], trl_settings: Mapping[str, Any], trl_updates: int
) -> Figures:
    """Time Quorum with the overrides that `prepare` returns, and then TRL on the same prompts."""
    environment = _trl_environment(job.device)
    conditions = {"trl_settings": dict(trl_settings), "trl_updates": trl_updates}
    # TRL's process imports its libraries meanwhile, but loads no model before the request.
    with BenchProcess("TRL", serve_trl_steps, env=environment, log=job.logs / "trl.log") as trl:
        ours = _time_quorum(job, prepare())
        job.save(ours)
        trl.send_request(TrlRequest(job.run_dir, job.device, dict(trl_settings), trl_updates, NUM_STEPS))
        timed_steps = []
        for step in islice(_receive_steps(trl), 1, None):
            timed_steps.append(step)
            figures = {**compared_figures(ours, timed_steps), **ours, **conditions}
            job.save(figures)
    return figures


def compared_figures(ours: Mapping[str, Any], trl_steps: Sequence[Row]) -> Figures:
    """Return Quorum's speedup and the means of TRL's timed steps."""
    theirs = {name: fmean(step[name] for step in trl_steps) for name in trl_steps[0]}
    return {
        "over_trl": theirs["step_seconds"] / ours["step_seconds"],
        "length_mismatch": abs(ours["completion_tokens_mean"] / theirs["completion_tokens_mean"] - 1),
        **{f"trl_{name}": value for name, value in theirs.items()},
    }


def _trl_environment(device: str) -> dict[str, str]:
    if device == "cpu":
        return baseline_environment() | user_hub_mode()
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    # Like Quorum's engine, TRL's must work without a CUDA toolkit.
    no_compiler = backends.ENVIRONMENT | backends.toolkit_environment({})
    environment = {"CUDA_VISIBLE_DEVICES": first_gpu, "VLLM_NO_USAGE_STATS": "1", **no_compiler, **user_hub_mode()}
    if environment.get("HF_HUB_OFFLINE") == "1":  # transformers would fail to download its default kernels.
        environment["USE_HUB_KERNELS"] = "NO"
    return environment


def _receive_steps(trainer: BenchProcess) -> Iterator[Row]:
    for number in range(1, NUM_STEPS + 1):
        step = trainer.wait_for_reply(LIMIT_SECONDS)
        print_step(trainer.name, number, step)
        yield step


def _time_quorum(job: StageJob, workload: Sequence[str]) -> Mapping[str, Any]:
    length = f"run.num_steps={NUM_STEPS + 1}"  # A run's last step has an extra check of the weights.
    overrides = [*workload, *timed_run_overrides(job), length]
    arguments = (overrides, job.run_dir, job.device)
    with BenchProcess("Quorum", serve_quorum, *arguments, env=user_hub_mode(), log=job.logs / "quorum.log") as quorum:
        list(_receive_steps(quorum))
        figures: Mapping[str, Any] = quorum.wait_for_reply(LIMIT_SECONDS)
    return figures


def serve_quorum(pipe: Connection, overrides: Sequence[str], run_dir: Path, device: str) -> None:
    """Train, and send each step's metrics and then the run's measurements through `pipe`."""
    rows: list[Row] = []

    def report(step: Step) -> None:
        rows.append(step.metrics)
        pipe.send(step.metrics)
        if step.number == NUM_STEPS:
            pipe.send(run_figures(run_dir, rows, device))
            time.sleep(LIMIT_SECONDS)  # The parent now kills this process. Any other end would save a checkpoint.

    train(None, overrides, callbacks=[report], live=False, times=StartTimes.of_process())
