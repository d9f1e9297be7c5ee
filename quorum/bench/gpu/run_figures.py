"""Summarizes a training run's metrics and records as the measurements of a stage of `make gpu-check`."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import RunConfig
from quorum.orchestration.cluster.fleet import resolve_backend
from quorum.orchestration.cluster.gpus import Gpu, visible_gpus
from quorum.orchestration.monitoring.display import LOG_FILE
from quorum.orchestration.planning.estimate import Planner
from quorum.orchestration.planning.fit_suggestions import Hardware
from quorum.orchestration.planning.gpu_budget import sampler_memory
from quorum.orchestration.planning.memory import learner_memory
from quorum.orchestration.planning.shape import known_device, read_shape
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from quorum.orchestration.records.start_times import read_start

from ..results import Figures

GIB = 2**30
Row = Mapping[str, Any]
_GPU_METRICS = {
    "mfu": "learn/mfu_share",
    "rollout_utilization": "gpu/rollout_utilization_share",
    "learn_utilization": "gpu/learn_utilization_share",
}
_KERNELS_IN_USE = re.compile(r"These kernels passed their checks and are in use: (.*)\.")
_KERNEL_FALLBACK = re.compile(r"The learner cannot use (.*?), so ")
_ENGINE_BACKENDS = re.compile(r"uses these back ends\. (.*)")


def run_figures(run_dir: Path, rows: Sequence[Row], device: str) -> Figures:
    """Return all measurements of a run whose steps have the metrics `rows`. The first step is a warm-up."""
    config = with_safe_mode(stored_config(run_dir))
    start = read_start(run_dir)
    figures = {
        **step_figures(rows),
        **speed_figures(rows[1:]),
        "ready_seconds": start["ready_seconds"],
        "first_update_seconds": start["seconds"],
        "num_restarts": read_info(run_dir).restarts + sum(row["rollout/num_lost"] for row in rows),
        "num_safe_mode_parts": len(config.safe_parts),
    }
    if device != "cuda":
        return figures
    log = (run_dir / LOG_FILE).read_text(errors="replace")
    planned = planned_figures(config, visible_gpus(), figures["completion_tokens_mean"])
    return {**figures, **fast_path_figures(config, log), **memory_figures(rows), **planned}


def step_figures(rows: Sequence[Row]) -> dict[str, Any]:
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


def _gap(row: Row) -> float:
    """Return a step's mean difference between the log-probabilities of the sampler and the learner.

    If the step did not measure it, return infinity, so that the stage cannot pass without the measurement.
    """
    gap = row.get("sync/logprob_gap_mean")
    return math.inf if gap is None or math.isnan(gap) else float(gap)


def speed_figures(rows: Sequence[Row]) -> dict[str, float]:
    """Return the mean times and token counts of the timed steps `rows`."""

    def mean_of(metric: str) -> float:
        return fmean(row.get(metric, 0.0) for row in rows)

    step, rollout, learn = (mean_of(f"time/{phase}_seconds") for phase in ("step", "rollout", "learn"))
    tokens = mean_of("rollout/num_generated_tokens")
    computed = fmean(row.get("learn/num_tokens", 0) * (1 - row.get("learn/skipped_token_share", 0)) for row in rows)
    figures = {
        "step_seconds": step,
        "rollout_seconds": rollout,
        "learn_seconds": learn,
        "overhead_share": 1 - (rollout + learn) / step,
        "tokens": tokens,
        "completion_tokens_mean": mean_of("rollout/completion_tokens_mean"),
        "trained_token_share": computed / tokens,
    }
    measured = {name: metric for name, metric in _GPU_METRICS.items() if all(metric in row for row in rows)}
    return figures | {name: mean_of(metric) for name, metric in measured.items()}


def failed_kernels(log: str) -> list[str]:
    """Return the names of the learner's kernels that failed their check, given the text of a run's log."""
    return sorted(set(_KERNEL_FALLBACK.findall(log)))


def fast_path_figures(config: RunConfig, log: str) -> Figures:
    """Return which of the fast GPU paths a run used, from its final configuration and the text of its log."""
    fallbacks = failed_kernels(log)
    kernels = "".join(_KERNELS_IN_USE.findall(log)[-1:])
    return {
        "cuda_graphs_enabled": not config.rollout.engine.options.get("enforce_eager"),
        "uses_ipc": resolve_backend(config, "cuda") == "ipc",
        "engine_backends": "".join(_ENGINE_BACKENDS.findall(log)[-1:]),
        "learner_kernels": kernels,
        "num_kernels_in_use": len(kernels.split(", ")) if kernels else 0,
        "failed_kernels": ", ".join(fallbacks),
        "num_failed_kernels": len(fallbacks),
    }


def memory_figures(rows: Sequence[Row]) -> Figures:
    """Return the peak memory of the learner's and the sampler's tensors, and of all processes on the GPU.

    A value that the run did not measure is omitted.
    """
    metrics = {
        "learner_gib": "learn/peak_memory_bytes",
        "sampler_gib": "rollout/peak_memory_bytes",
        "gpu_in_rollout_gib": "gpu/rollout_memory_bytes",
        "gpu_in_learning_gib": "gpu/learn_memory_bytes",
    }
    peaks = {name: max(row.get(metric, 0.0) for row in rows) for name, metric in metrics.items()}
    return {name: peak / GIB for name, peak in peaks.items() if peak}


def planned_figures(config: RunConfig, gpus: Sequence[Gpu], mean_tokens: float) -> Figures:
    """Return the estimates of `quorum plan` for completions of `mean_tokens` tokens. Times need a known GPU type."""
    gpu_bytes = gpus[0].num_bytes if gpus else None
    if gpu_bytes is None:
        return {}
    shape = read_shape(config.model)
    sampler = sampler_memory(config, shape, device_bytes=gpu_bytes, mean_completion_tokens=mean_tokens)
    figures = {
        "planned_learner_gib": learner_memory(config, shape, on_gpu=True).peak("device") / GIB,
        "planned_sampler_gib": sampler.limit_bytes / GIB,
    }
    if (device := known_device(gpus[0].name)) is None:
        return figures
    hardware = Hardware(gpus=len(gpus), gpu_bytes=gpu_bytes, device=device)
    step = Planner(shape, hardware, mean_tokens=mean_tokens).step(config)
    return figures | {
        "planned_step_seconds": step.seconds,
        "planned_rollout_seconds": step.rollout_seconds,
        "planned_learn_seconds": step.learn_seconds,
    }


def print_step(trainer: str, number: int, metrics: Row) -> None:
    """Print a step's raw measurements to the stage's log."""
    values = " ".join(f"{name}={value:.6g}" for name, value in metrics.items())
    print(f"{trainer} step {number}: {values}", flush=True)
