"""Stores the GPUs for which a run's layout was chosen, and which settings of that layout are automatic."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from .record_file import read_record, write_record

FILE_NAME = "layout.json"
RESIZABLE = frozenset(
    {
        "cluster.colocate",
        "rollout.num_samplers",
        "rollout.tensor_parallel_size",
        "rollout.fleet",
        "learner.num_ranks",
        "learner.zero_stage",
        "learner.gradient_checkpointing",
        "learner.offload",
        "learner.max_tokens_per_micro_batch",
        "voting.service.num_replicas",
        "sync.bucket_mib",
    }
)
"""The settings that follow from the GPUs, and that change the training only by rounding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LayoutRecord:
    """The contents of `layout.json`."""

    num_gpus: int
    """The number of GPUs that the run could use. It is 0 on CPUs."""
    gpu_name: str
    """The name of the largest GPU, or "" if it is unknown."""
    gpu_gib: int
    """The memory of that GPU, or 0 if it is unknown."""
    automatic: list[str]
    """The settings of the layout and of the learner's memory that the user has never set."""


def write_layout(run_path: Path, record: LayoutRecord) -> None:
    write_record(run_path / FILE_NAME, record)


def read_layout(run_path: Path) -> LayoutRecord | None:
    """Return the run's record, or None if the file is missing. Raise DataError for a damaged file."""
    return read_record(run_path / FILE_NAME, LayoutRecord)
