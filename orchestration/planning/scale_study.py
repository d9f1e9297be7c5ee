"""Estimates which shared resource becomes the bottleneck first as a run grows to 1,000 GPUs.

No figure here was measured on a GPU.

More GPUs add samplers and learner ranks, but a run always has one driver, one log writer and one weight transfer. Such
a shared resource becomes the bottleneck when its time per step exceeds the step time.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from statistics import linear_regression
from typing import NamedTuple

from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError

from ..records.group_log import MAX_GROUPS_PER_RECORD
from .estimate import Planner
from .fit_suggestions import GB, NETWORK, Hardware
from .memory import HALF
from .shape import DEVICES, PUBLISHED, ModelShape, make_shape

SIZES = (8, 64, 256, 1000)
"""The cluster sizes, in GPUs, for which bottlenecks are projected."""
GROUPS_PER_GPU, COMPLETIONS = 4, 32
MAX_PROMPT, MAX_COMPLETION, MEAN_COMPLETION = 1024, 3072, 1000
ANSWERS_PER_WORKER = 4500.0
"""How many answers one voting worker compares per second with math-verify, as measured by `quorum bench vote`.

The measurement started with an empty cache.
"""
LOG_BYTES_PER_TOKEN = 12.3
"""Measured bytes per generated token in the rollout log.

The token ID and its log-probability take 4 bytes each, and the text takes the rest.
"""
LOG_BYTES_PER_SECOND = 4e8
"""The assumed disk throughput of one log writer with fsync. Real disks vary widely."""
FSYNC_SECONDS = 5e-3
"""The assumed time of one fsync on an SSD.

The log writer needs only one fsync for the completions of up to `MAX_GROUPS_PER_RECORD` prompts.
"""
RECORD_SECONDS = 0.7e-3
"""The measured CPU time to write one prompt's 32 completions, of 1,000 tokens each, to the rollout log."""
CALL_SECONDS = 0.2e-3
"""The assumed driver time per actor call. Each weight sync makes two calls per sampler."""
MODELS = {"1.5B": 1, "7B": 1, "32B": 4, "72B": 8}
"""Maps each Qwen2.5 model size to the number of GPUs per sampler."""


class DriverCost(NamedTuple):
    """The CPU milliseconds that the driver process spends per prompt, modeled as `base + slope * num_samplers`."""

    base: float
    slope: float

    def at(self, num_samplers: int) -> float:
        return self.base + self.slope * num_samplers


MEASURED = DriverCost(0.65, 0.0)
"""The driver's CPU time per prompt, as measured by `quorum bench scale` with 1,024 simulated samplers."""


def fit_driver(costs: Mapping[int, float]) -> DriverCost:
    """Fit a line to `costs`, which maps a number of samplers to the driver's measured CPU milliseconds per prompt.

    A negative slope is replaced by 0. Measurements with fewer than 64 samplers are ignored if at least two others
    remain, because a mostly idle driver has a misleadingly high cost per prompt.
    """
    large = {size: cost for size, cost in costs.items() if size >= 64}
    points = large if len(large) > 1 else costs
    slope, base = linear_regression(list(points), list(points.values()))
    return DriverCost(base, slope) if slope > 0 else DriverCost(sum(points.values()) / len(points), 0.0)


def fit_of_file(path: Path) -> DriverCost:
    """Read the saved output of `quorum bench scale`, and fit a linear model of the driver's CPU time per prompt.

    The measurements are in the JSON line, starting with RESULT, that the command prints last.

    Raises:
        ConfigError: the file cannot be read or has no valid RESULT line.
    """
    start = "controller_ms_per_group_at_"
    try:
        lines = [line for line in path.read_text(encoding="utf-8").splitlines() if line.startswith("RESULT ")]
        values = json.loads(lines[-1].removeprefix("RESULT "))
        return fit_driver({int(name.removeprefix(start)): v for name, v in values.items() if name.startswith(start)})
    except (OSError, IndexError, ValueError) as error:
        raise ConfigError(
            f"Cannot read --fit {path}: {error}. Pass a file with the output of `quorum bench scale`."
        ) from error


def study(cost: DriverCost = MEASURED) -> str:
    """Return a Markdown table of the projected bottleneck for each model size and number of GPUs."""
    return "\n".join(
        [
            f"driver: {cost.at(1000):.2f} ms of CPU per group at 1,000 samplers; one dedicated core handles "
            f"{1e3 / cost.at(1000):,.0f} groups/s",
            "",
            "| model | GPUs | samplers + ranks | groups | step, s | groups/s "
            "| busiest resource | fraction of the step | second busiest |",
            "|---|---|---|---|---|---|---|---|---|",
            *(_row(name, gpus, cost) for name in MODELS for gpus in SIZES),
        ]
    )


def _row(name: str, gpus: int, cost: DriverCost) -> str:
    shape, device = make_shape(name, PUBLISHED[f"qwen2.5-{name.lower()}"]), DEVICES["h100"]
    hardware = Hardware(gpus=gpus, gpu_bytes=GB * device.memory_gb, device=device)
    step = Planner(shape, hardware, mean_tokens=MEAN_COMPLETION).best_split(study_config(MODELS[name], gpus))
    if step is None:
        return f"| {name} | {gpus:,} | does not fit | | | | | | |"
    # The study compares each resource with the GPUs' own time.
    step = replace(step, seconds=step.seconds - step.host_seconds)
    groups = GROUPS_PER_GPU * gpus
    shares = [
        (seconds / step.seconds, what) for what, seconds in _resources(shape, cost, groups, step.num_samplers, gpus)
    ]
    (most, first), (less, second), *_ = sorted(shares, key=lambda one: -one[0])
    return (
        f"| {name} | {gpus:,} | {step.num_samplers} + {step.num_ranks} | {groups:,} | {step.seconds:.1f} | "
        f"{groups / step.seconds:.1f} | {first} | {most:.0%} | {second}, {less:.0%} |"
    )


def _resources(
    shape: ModelShape, cost: DriverCost, groups: int, num_samplers: int, gpus: int
) -> Iterator[tuple[str, float]]:
    """Yield (name, busy seconds per step) for each possible bottleneck, such as the driver or the log writer.

    `groups` is the number of prompts per step.
    """
    logged = groups * COMPLETIONS * MEAN_COMPLETION * LOG_BYTES_PER_TOKEN
    yield "driver", groups * cost.at(num_samplers) / 1e3
    yield "driver calls for weight sync", 2 * num_samplers * CALL_SECONDS
    yield "voting (one worker per 8 GPUs)", groups * COMPLETIONS / ANSWERS_PER_WORKER / max(1, gpus // 8)
    yield (
        "log writer",
        groups * (FSYNC_SECONDS / MAX_GROUPS_PER_RECORD + RECORD_SECONDS) + logged / LOG_BYTES_PER_SECOND,
    )
    yield "weight transfer", HALF * shape.num_parameters / NETWORK


def study_config(workers: int, gpus: int) -> RunConfig:
    """Return the configuration that the study assumes for `gpus` GPUs, with `workers` GPUs per sampler.

    The batch grows in proportion to the number of GPUs (weak scaling). Training is asynchronous and uses ZeRO-3 with
    gradient checkpointing.
    """
    return RunConfig.model_validate(
        {
            "run": {"dir": "unused"},
            "model": {"path": "unused"},
            "data": {"train": [{"path": "unused.jsonl"}], "max_prompt_tokens": MAX_PROMPT},
            "rollout": {
                "prompts_per_step": GROUPS_PER_GPU * gpus,
                "completions_per_prompt": COMPLETIONS,
                "max_completion_tokens": MAX_COMPLETION,
                "tensor_parallel_size": workers,
                "max_off_policy_steps": 1,
            },
            "learner": {
                "num_ranks": 1,
                "zero_stage": 3,
                "gradient_checkpointing": True,
                "importance": {"mode": "truncate"},
                "old_logprobs": "current",
            },
        }
    )
