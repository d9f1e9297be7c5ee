"""The stage of `make gpu-check` that trains in the layout that Quorum chooses for Qwen3-8B on eight GPUs."""

from __future__ import annotations

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.run_dir import read_info

from ...api import train
from ..models import SHAPES, prepare, small
from ..results import Figures
from .faults import settings
from .run_figures import step_figures
from .stage import StageJob

NUM_GPUS = 8
SHORTENED = {**SHAPES["qwen3-8b"], "num_hidden_layers": 4}
"""The stage's model. With all layers, its checkpoint would take 115 GB and much of the stage's time."""
OVERRIDES = (
    *settings("cuda", is_tiny=False, is_wide=False),
    f"rollout.tensor_parallel_size={NUM_GPUS}",
    f"learner.num_ranks={NUM_GPUS}",
    "learner.zero_stage=2",
    "learner.dither=true",
)
"""The overrides of the preset `srt`. They state the layout, so that a failure cannot fall back to eight samplers."""


def train_on_eight_gpus(job: StageJob) -> Figures:
    """Train a model with random weights for a few steps, and count the restarts that may hide a failure."""
    import torch

    sizes = small(512, 2) if job.is_tiny else SHORTENED
    inputs = prepare(job.root, sizes, 256, seed=0, ends=False, device="cuda")
    torch.cuda.empty_cache()  # The model was created on the GPU.
    run = train("srt", [*OVERRIDES, *inputs, f"run.dir={job.run_dir}"], live=False).path
    return {"unplanned_restarts": read_info(run).incarnation, **step_figures(read_metrics(run).to_pylist())}
