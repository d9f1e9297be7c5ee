"""Tests that `quorum plan` fits every paper preset on 8 GPUs. They need no GPU, weights or network."""

from __future__ import annotations

import pytest

from quorum.configs.load import preset_names
from quorum.orchestration.cluster.resources import make_plan, teacher_of
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.planning.estimate import Planner, make_estimate
from quorum.orchestration.planning.fit_suggestions import Hardware
from quorum.orchestration.planning.shape import find_device
from tests.support.published_models import shape_of
from tests.support.resolving import with_gpu_layout

PRESETS = [name for name in preset_names() if name.startswith("paper/")]


@pytest.fixture(autouse=True)
def _skip_asynchronous_layouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the slowest part of the layout search, which does not affect whether a preset fits."""
    monkeypatch.setattr("quorum.orchestration.planning.tradeoffs.STALENESSES", ())


@pytest.mark.slow
@pytest.mark.parametrize("name", PRESETS)
def test_a_paper_preset_fits_one_node_of_eight_gpus(name: str) -> None:
    pytest.importorskip("transformers")
    config = with_gpu_layout(load_run_config(name), 8)
    device = find_device("h200")
    hardware = Hardware(gpus=8, gpu_bytes=1e9 * device.memory_gb, gpus_per_node=8, device=device)
    made = make_estimate(config, Planner(shape_of(config.model.path), hardware))
    assert made.problems == ()
    teacher = teacher_of(config)
    with_learner = config.run.mode != "rollout_only"
    plan = make_plan(
        config,
        with_learner=with_learner,
        cluster={"CPU": 128, "GPU": 8},
        num_teachers=teacher.num_samplers if teacher else 0,
    )
    assert plan.total_gpus <= 8
    assert plan.total_gpus == 8 or not with_learner
