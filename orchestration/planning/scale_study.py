"""Estimates which shared resource becomes the bottleneck first as a run grows to 1,000 GPUs.

No figure here was measured on a GPU.

More GPUs add samplers and learner ranks, but a run always has one driver, one log writer and one weight transfer. Such
a shared resource becomes the bottleneck when its time per step exceeds the step time.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import linear_regression
from typing import NamedTuple

from quorum.configs.schema import RunConfig
from quorum.errors import ConfigError

from ..records.group_log import MAX_GROUPS_PER_RECORD
from .estimate import NETWORK, Planner
from .fit_suggestions import GB, Hardware
from .memory import HALF
from .shape import DEVICES, PUBLISHED, ModelShape, make_shape

SIZES = (8, 64, 256, 1000)
"""The numbers of GPUs in the study."""
GROUPS_PER_GPU, COMPLETIONS = 4, 32
MAX_PROMPT, MAX_COMPLETION, MEAN_COMPLETION = 1024, 3072, 1000
ANSWERS_PER_WORKER = 4500.0
"""Answers that one voting worker checks per second with math-verify and a cold cache (`quorum bench vote`)."""
LOG_BYTES_PER_TOKEN = 12.3
"""Measured log size per token: 4 bytes each for the ID and the log-probability, and about 4 characters of text."""
LOG_BYTES_PER_SECOND = 4e8
"""The assumed disk throughput of one log writer with fsync. Real disks vary widely."""
FSYNC_SECONDS = 5e-3
"""The assumed time of one fsync on an SSD. Up to `MAX_GROUPS_PER_RECORD` waiting groups share one fsync."""
RECORD_SECONDS = 0.7e-3
"""The measured CPU time that the log writer needs to store one group of 32 completions of 1,000 tokens each."""
CALL_SECONDS = 0.2e-3
"""The assumed driver time per actor call. Each weight sync makes two calls per sampler."""
MODELS = {"1.5B": 1, "7B": 1, "32B": 4, "72B": 8}
"""Maps each Qwen2.5 model size to the number of GPUs per sampler."""


class DriverCost(NamedTuple):
    """The driver's CPU milliseconds per group, as a linear function of the number of samplers."""

    base: float
    slope: float

    def at(self, num_samplers: int) -> float:
        return self.base + self.slope * num_samplers


MEASURED = DriverCost(0.65, 0.0)
"""The driver's CPU time per group, as `quorum bench scale` measured it with 1,024 simulated samplers."""


def fit_driver(costs: Mapping[int, float]) -> DriverCost:
    """Fit a non-decreasing line to `costs`, which maps a number of samplers to the driver's CPU ms per group.

    With few samplers, the driver is mostly idle and its cost per group is misleadingly high. Points below 64 samplers
    are therefore ignored, provided that at least two points remain.
    """
    large = {size: cost for size, cost in costs.items() if size >= 64}
    points = large if len(large) > 1 else costs
    slope, base = linear_regression(list(points), list(points.values()))
    return DriverCost(base, slope) if slope > 0 else DriverCost(sum(points.values()) / len(points), 0.0)


def fit_of_file(path: Path) -> DriverCost:
    """Fit the driver's CPU time per group to the measurements in a saved output of `quorum bench scale`.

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
    """Yield the name and the seconds per step of each shared resource."""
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
