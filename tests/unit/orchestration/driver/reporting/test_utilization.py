"""Tests of the utilization metrics of a step."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.driver.reporting.step_metrics import tokens_per_second
from quorum.orchestration.driver.reporting.utilization import (
    PeakSpeed,
    count_devices,
    device_throughput,
    utilization_metrics,
)
from quorum.orchestration.planning.flops import count_flops
from quorum.orchestration.planning.shape import make_shape, model_sizes
from quorum.types import ComputedTokens, UpdateStats
from tests.support.builders import run_config

CONFIG = run_config(model={"path": "data/demo/base"})
TIMES = {"time/learn_seconds": 3.0, "time/sync_seconds": 1.0, "time/step_seconds": 10.0}


def plan(**fields: Any) -> Any:
    return SimpleNamespace(**{"device": "cpu", "num_ranks": 2, "colocate": False} | fields)


def test_bubble_share_is_the_mean_idle_time_of_samplers_and_ranks() -> None:
    values = TIMES | {"rollout/idle_share": 0.2, "rollout/num_samplers": 6.0, "learn/num_updates": 1.0}
    found = utilization_metrics(plan(), values, None)
    assert found == pytest.approx({"learn/idle_share": 0.6, "time/bubble_share": (6 * 0.2 + 2 * 0.6) / 8})


def test_metrics_that_cannot_be_measured_are_omitted() -> None:
    shared = utilization_metrics(plan(colocate=True), TIMES | {"rollout/idle_share": 0.2}, None)
    assert set(shared) == {"learn/idle_share"}
    assert utilization_metrics(plan(num_ranks=0), TIMES, None) == {}


def test_mfu_is_the_time_at_peak_speed_over_the_learning_time() -> None:
    assert utilization_metrics(plan(), TIMES | {"learn/num_updates": 1.0}, 1.5)["learn/mfu_share"] == 0.5
    assert "learn/mfu_share" not in utilization_metrics(plan(), TIMES | {"learn/num_updates": 0.0}, 1.5)


def test_peak_is_summed_over_the_ranks_gpus_and_needs_all_of_them_known(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    peak = PeakSpeed.of(CONFIG, ["H100", "L4"])
    assert peak is not None and peak.flops_per_second == 989e12 + 121e12
    assert PeakSpeed.of(CONFIG, ["H100", "V100"]) is None
    assert PeakSpeed.of(CONFIG, []) is None
    assert PeakSpeed.of(run_config(model={"path": str(tmp_path)}), ["H100"]) is None


def test_mfu_of_a_mixture_of_experts_counts_only_the_active_parameters() -> None:
    """Qwen3-30B-A3B trains 5,682 tokens per second on an H100. All of its 30.5B parameters would give 105%."""
    pytest.importorskip("transformers")
    experts = {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768}
    sizes = model_sizes(2048, 6144, 48, 32, 4, 151936, model_type="qwen3_moe", head_dim=128, **experts)
    shape = make_shape("qwen3-30b-a3b", sizes)
    assert 6 * shape.num_parameters * 5682 / 989e12 == pytest.approx(1.05, abs=0.005)

    def mfu(length: int) -> float:
        stats = UpdateStats(step=0, version=1, trained=ComputedTokens(((0, length),) * (5682 // length), 5682))
        return PeakSpeed(CONFIG, shape, 989e12).seconds(stats)

    assert mfu(1) == pytest.approx(0.105, abs=0.0005)
    assert mfu(2841) == pytest.approx(0.124, abs=0.0005), "attention counts too"


def test_every_epoch_counts_and_tokens_without_a_gradient_cost_a_forward_pass() -> None:
    pytest.importorskip("transformers")
    config = run_config(learner={"epochs_per_step": 2, "updates_per_step": 2})
    shape = make_shape("tiny", model_sizes(8, 16, 2, 2, 1, 10))
    tokens = ComputedTokens(((0, 9),), 4)
    stats = UpdateStats(step=0, version=1, trained=tokens, measured=tokens)
    assert PeakSpeed(config, shape, 1.0).seconds(stats) == 2 * (3 + 1) * count_flops(shape, [(0, 9)], 4).forward


@pytest.mark.parametrize(
    ("cluster", "num_samplers", "wanted"),
    [({"device": "cuda"}, 3, 3 * 2 + 4), ({"device": "cuda", "colocate": True}, 2, 4), ({"device": "cpu"}, 1, 2 + 4)],
)
def test_devices_follow_the_live_sampler_count(cluster: dict[str, Any], num_samplers: int, wanted: int) -> None:
    rollout = {"num_samplers": 2, "tensor_parallel_size": 2}
    config = run_config(rollout=rollout, learner={"num_ranks": 4}, cluster=cluster)
    assert count_devices(make_plan(config, cluster={"CPU": 64, "GPU": 16}), num_samplers) == wanted


def test_throughput_per_device_uses_the_whole_step_and_all_devices() -> None:
    actors = make_plan(run_config(learner={"num_ranks": 2}), cluster={"CPU": 64, "GPU": 16})
    values = TIMES | {"rollout/tokens_per_second": 500.0, "rollout/num_samplers": 3.0}
    assert device_throughput(actors, values, 4.0) == {"time/tokens_per_second_per_device": 500 * 4 / 10 / 5}
    assert device_throughput(actors, TIMES, 4.0) == {}


def test_tokens_per_second_are_summed_by_sampler() -> None:
    receipts: Any = [SimpleNamespace(sampler_id=name, num_tokens=n) for name, n in (("a", 10), ("b", 4), ("a", 20))]
    assert tokens_per_second(receipts, 2.0) == {"a": 15.0, "b": 2.0}
