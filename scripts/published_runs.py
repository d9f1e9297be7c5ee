"""Compares the planner with the GPU runs that other trainers have published, and fits its constants to them.

python scripts/published_runs.py [CSV] [--fit]
"""

from __future__ import annotations

import argparse
import csv
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np

from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig
from quorum.orchestration.planning.estimate import ERROR_FACTOR, FITTED, Fitted, Planner
from quorum.orchestration.planning.fit_suggestions import GB, Hardware
from quorum.orchestration.planning.memory import GIB, learner_memory
from quorum.orchestration.planning.shape import PUBLISHED, ModelShape, find_device, make_shape, model_sizes

RUNS = Path(__file__).parents[1] / "docs/results/published-runs.csv"
FIGURES = ("step_seconds", "rollout_seconds", "learn_seconds", "sync_seconds", "learner_peak_gib")
QWEN3 = {"model_type": "qwen3", "head_dim": 128}
EXPERTS = {"model_type": "qwen3_moe", "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768}
MODELS = PUBLISHED | {
    "qwen3-0.6b": model_sizes(1024, 3072, 28, 16, 8, 151936, tie_word_embeddings=True, **QWEN3),
    "qwen3-4b": model_sizes(2560, 9728, 36, 32, 8, 151936, tie_word_embeddings=True, **QWEN3),
    "qwen3-32b": model_sizes(5120, 25600, 64, 64, 8, 151936, **QWEN3),
    "qwen3-30b-a3b": model_sizes(2048, 6144, 48, 32, 4, 151936, **QWEN3 | EXPERTS),
    "llama-3.1-70b": model_sizes(8192, 28672, 80, 64, 8, 128256, model_type="llama"),
}
START = Fitted(layer_seconds=10e-6, learner_efficiency=0.4, expert_cost=1.0, load_bandwidth=10e9)
"""The start of a fit. A constant keeps this value if no figure depends on it."""
LOWEST = Fitted(layer_seconds=1e-6, learner_efficiency=0.01, expert_cost=1.0, load_bandwidth=1e6)
FIT_STEPS, NUDGE, OUTLIER = 12, 0.01, 0.2
"""The steps of a fit, its relative change for a derivative, and the log error above which a figure loses weight."""


@dataclass(frozen=True)
class Run:
    """A row of the file, as input for the planner."""

    row: Mapping[str, str]
    config: RunConfig
    planner: Planner

    @property
    def trainer(self) -> str:
        return self.row["system"].split()[0]

    def predict(self, fitted: Fitted = FITTED) -> dict[str, float]:
        """Predict the figures that were published for this run."""
        step = replace(self.planner, fitted=fitted).step(self.config)
        peak = learner_memory(self.config, self.planner.shape, on_gpu=True).peak("device") / GIB
        gpu_seconds = step.seconds - step.host_seconds  # The wait for the host was measured for Quorum alone.
        values = gpu_seconds, step.rollout_seconds, step.learn_seconds, step.sync_seconds, peak
        return {name: value for name, value in zip(FIGURES, values, strict=True) if self.row[name]}


@cache
def _shape(model: str) -> ModelShape:
    return make_shape(model, MODELS[model])


def _settings(row: Mapping[str, str]) -> dict[str, object]:
    """Translate a row into overrides of the preset `srt`."""
    width = int(row["tensor_parallel"] or 1)
    values: dict[str, object] = {
        "cluster.colocate": row["colocated"] or "true",
        "rollout.tensor_parallel_size": width,
        "rollout.num_samplers": int(row["sampler_gpus"] or row["gpus"]) // width,
        "learner.num_ranks": row["learner_gpus"],
    }
    if row["kind"] != "sync":
        values |= {
            "data.max_prompt_tokens": 2 * int(row["prompt_tokens"]),  # The planner assumes half of the limit.
            "rollout.max_completion_tokens": int(row["max_total_tokens"]) - int(row["prompt_tokens"]),
            "rollout.prompts_per_step": row["prompts"],
            "rollout.completions_per_prompt": row["completions_per_prompt"],
            "learner.updates_per_step": row["updates_per_step"],
            "learner.max_tokens_per_micro_batch": row["max_total_tokens"],
            "learner.gradient_checkpointing": "full" if row["recompute"] == "true" else "false",
            "learner.lora.rank": row["lora_rank"],
            "learner.kl.coefficient": row["kl"],
        }
    if row["kind"] == "step":
        values |= {
            "learner.kl.place": "loss",
            "learner.old_logprobs": "recompute",
            "learner.importance.mode": "truncate",
            "rollout.max_off_policy_steps": row["staleness"],
            "rollout.engine.options.gpu_memory_utilization": row["engine_memory_share"],
        }
    return values


def read_runs(path: Path) -> list[Run]:
    runs = []
    for row in csv.DictReader(path.read_text("utf-8-sig").splitlines()):
        device = find_device(row["device"])
        hardware = Hardware(gpus=int(row["gpus"]), gpu_bytes=GB * device.memory_gb, device=device)
        config = load_config("srt", [f"{name}={value}" for name, value in _settings(row).items()])
        runs.append(Run(row, config, Planner(_shape(row["model"]), hardware, None, float(row["mean_tokens"] or 0))))
    return runs


def log_errors(runs: Sequence[Run], fitted: Fitted = FITTED) -> list[float]:
    """Return the logarithm of each prediction divided by its published figure."""
    return [math.log(value / float(run.row[name])) for run in runs for name, value in run.predict(fitted).items()]


def score(runs: Sequence[Run], fitted: Fitted = FITTED) -> str:
    """Say how many figures lie within the range that the planner prints."""
    errors = log_errors(runs, fitted)
    return f"{sum(abs(error) <= math.log(ERROR_FACTOR) for error in errors)} of {len(errors)}"


def fit(runs: Sequence[Run]) -> Fitted:
    """Minimize the Huber loss of the log errors, with Gauss-Newton steps on the constants' logarithms."""
    point, nudges = np.log(START), NUDGE * np.eye(len(START))
    for _ in range(FIT_STEPS):
        errors, *nudged = np.array([log_errors(runs, Fitted(*np.exp(at))) for at in (point, *(point + nudges))])
        weights = np.maximum(abs(errors), OUTLIER) ** -0.5
        slopes = (np.array(nudged) - errors) / NUDGE
        point -= np.linalg.lstsq((slopes * weights).T, errors * weights, rcond=1e-6)[0].clip(-0.7, 0.7)
        point = np.maximum(point, np.log(LOWEST))
    return Fitted(*(float(f"{value:.2g}") for value in np.exp(point)))


def table(runs: Sequence[Run]) -> str:
    """Return a Markdown table of predicted and published figures. Those outside the planner's range are bold."""
    lines = ["| Trainer | Model | GPUs | Step | Rollout | Learning | Sync | Memory |", "|---" * 8 + "|"]
    for run in runs:
        row, cells = run.row, dict.fromkeys(FIGURES, "")
        for (name, value), error in zip(run.predict().items(), log_errors([run]), strict=True):
            mark = "**" if abs(error) > math.log(ERROR_FACTOR) else ""
            cells[name] = f"{mark}{value:.3g} / {row[name]}{mark}"
        model = row["model"] + (", LoRA" if run.config.learner.lora.rank else "")
        gpus = f"{row['gpus']} {row['device'].upper()}" + (", asynchronous" if int(row["staleness"] or 0) else "")
        lines.append(f"| {' | '.join([row['system'], model, gpus, *cells.values()])} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("csv", nargs="?", type=Path, default=RUNS)
    parser.add_argument("--fit", action="store_true", help="Fit to all runs, and then without each trainer's runs.")
    arguments = parser.parse_args()
    runs = read_runs(arguments.csv)
    print(f"{table(runs)}\n\n{score(runs)} figures are within a factor of {ERROR_FACTOR}.")
    if arguments.fit:
        print(f"All runs: {fit(runs)}")
        for trainer in sorted({run.trainer for run in runs}):
            fitted = fit([run for run in runs if run.trainer != trainer])
            own = [run for run in runs if run.trainer == trainer]
            print(f"Without {trainer}: {fitted} predicts {score(own, fitted)} of its figures.")


if __name__ == "__main__":
    main()
