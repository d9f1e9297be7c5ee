"""Defines a stage of `make gpu-check`, its inputs and its pass conditions."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..results import Figures

ROOT = Path(__file__).resolve().parents[3]
LIMIT_SECONDS = 3600.0
"""The time limit of one stage. It only detects a hang, so it allows for cold caches and slow hosts."""


@dataclass(frozen=True, slots=True)
class StageOptions:
    """The options of the command that a stage reads."""

    device: str
    """Either "cuda" or "cpu"."""
    is_tiny: bool = False
    model: str | None = None
    """The pretrained model that replaces the default one."""
    data: str | None = None
    """The prompts that replace the default ones."""


@dataclass(frozen=True, slots=True)
class StageJob:
    """Everything that a running stage works with."""

    options: StageOptions
    root: Path
    """A temporary working folder."""
    logs: Path
    """A folder for the logs of the stage's child processes. It is kept."""
    save: Callable[[Figures], None]
    """Stores intermediate measurements, which remain in the result if the stage then fails."""

    @property
    def device(self) -> str:
        return self.options.device

    @property
    def is_tiny(self) -> bool:
        return self.options.is_tiny

    @property
    def run_dir(self) -> Path:
        """The directory for the stage's training run. Its metrics and logs are copied to `logs`."""
        return self.root / "run"


@dataclass(frozen=True, slots=True)
class Stage:
    """One test or measurement, which runs in a separate process."""

    about: str
    measure: Callable[[StageJob], Figures]
    bounds: tuple[str, ...] = ()
    """Conditions for passing, such as "mfu >= 0.4". They are checked only on a GPU with full-size models."""
    usual_seconds: float = 240.0
    """The estimated duration. The stage is postponed if it would exceed the command's time limit, `--budget`."""
    min_gpus: int = 1
    min_gpu_gib: float = 0.0
    """The memory that the first GPU must have."""
    has_cpu_form: bool = True
    """Whether the stage can run with --device cpu."""
    is_default: bool = False
    """Whether the stage runs without `--only` or `--all`."""
    reads_inputs: bool = False
    """Whether the result depends on `--model` and `--data`."""

    def obstacle(self, device: str, gpus: Sequence[Mapping[str, str]]) -> str:
        """Return the reason why this test cannot run, such as too few GPUs, or an empty string if it can run."""
        if device == "cpu":
            return "" if self.has_cpu_form else "cannot run on a CPU"
        if len(gpus) < self.min_gpus:
            return f"needs {self.min_gpus} GPUs, this machine has {len(gpus)}"
        if not gpus[0]["memory"]:  # NVML may refuse the query.
            return ""
        gib = float(gpus[0]["memory"].split()[0]) / 1024
        return f"needs {self.min_gpu_gib:g} GiB of GPU memory, this GPU has {gib:.0f}" if gib < self.min_gpu_gib else ""


def is_met(bound: str, figures: Mapping[str, Any]) -> bool:
    """Return whether `figures` satisfy a condition such as "mfu >= 0.4". A missing measurement fails it."""
    name, sign, limit = bound.split()
    value = figures.get(name)
    if not isinstance(value, int | float):
        return False
    return value >= float(limit) if sign == ">=" else value <= float(limit)
