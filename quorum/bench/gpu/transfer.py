"""The stages of `make gpu-check` that time a weight sync."""

from __future__ import annotations

from ...types import WeightBackend
from ..components.sync import measure_transfer
from ..results import Figures
from .stage import StageJob
from .workloads import cached_model, random_workload


def transfer(job: StageJob, *, backend: WeightBackend) -> Figures:
    """Time a weight sync from the learner to a sampler, and compare it with a plain copy of the same bytes."""
    model = cached_model(random_workload(job), job.device)
    return measure_transfer(model, "gloo" if job.device == "cpu" else backend, 3 if job.is_tiny else 7)
