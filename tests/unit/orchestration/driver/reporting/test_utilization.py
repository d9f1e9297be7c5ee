"""Tests of the utilization metrics of a step."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.driver.reporting.step_metrics import tokens_per_second
from quorum.orchestration.driver.reporting.utilization import (
    count_devices,
    device_throughput,
    peak_seconds_per_token,
    trained_tokens,
    utilization_metrics,
)
from quorum.orchestration.planning.shape import count_parameters
from tests.support.builders import make_completion, make_group, make_prompt, make_receipt, make_scored, run_config

CONFIG = run_config(model={"path": "data/demo/base"})
LENGTHS = ((10, "stop"), (20, "length"), (40, "stop"))
REWARDS = ([1.0, 0.0, 0.0], [1.0, 1.0, 1.0])
TIMES = {"time/learn_seconds": 3.0, "time/sync_seconds": 1.0, "time/step_seconds": 10.0}


def plan(**fields: Any) -> Any:
    return SimpleNamespace(**{"device": "cpu", "num_ranks": 2, "colocate": False} | fields)


def load(actors: Any, values: dict[str, float], peak: float | None = None) -> dict[str, float]:
    """Compute the metrics of a step with two groups, one of which has equal rewards and so no gradient.

    Each group has one truncated completion, which is masked.
    """
    config = run_config(learner={"overlong": {"mask": True}, "skip": {"enabled": False}})
    completions = [make_completion(i, [7] * n, finish_reason=end) for i, (n, end) in enumerate(LENGTHS)]
    groups = [make_group(completions, prompt=make_prompt(0, (1, 2, 3, 4, 5))) for _ in range(2)]
    receipts = [make_receipt(make_scored(group, rewards)) for group, rewards in zip(groups, REWARDS, strict=True)]
    return utilization_metrics(actors, values, None if peak is None else peak * trained_tokens(config, receipts))


def test_bubble_share_is_the_mean_idle_time_of_samplers_and_ranks() -> None:
    values = TIMES | {"rollout/idle_share": 0.2, "rollout/num_samplers": 6.0, "learn/num_updates": 1.0}
    found = load(plan(), values)
    assert found == pytest.approx({"learn/idle_share": 0.6, "time/bubble_share": (6 * 0.2 + 2 * 0.6) / 8})


def test_metrics_that_cannot_be_measured_are_omitted() -> None:
    shared = load(plan(colocate=True), TIMES | {"rollout/idle_share": 0.2})
    assert set(shared) == {"learn/idle_share"}
    assert load(plan(num_ranks=0), TIMES) == {}


def test_mfu_is_six_flop_per_parameter_and_token_over_the_peak() -> None:
    peak = 6 * 1000 / 1e6
    found = load(plan(), TIMES | {"learn/num_updates": 1.0}, peak)
    tokens = (10 + 40) + 2 * 5
    assert found["learn/mfu_share"] == pytest.approx((6 + 2) * 1000 * tokens / (3.0 * 1e6)), "forward only: 2 FLOP"
    assert "learn/mfu_share" not in load(plan(), TIMES | {"learn/num_updates": 0.0}, peak)


def test_peak_is_summed_over_the_ranks_gpus_and_needs_all_of_them_known() -> None:
    parameters = count_parameters(CONFIG.model)
    assert parameters is not None
    assert peak_seconds_per_token(CONFIG, ["H100"] * 4) == pytest.approx(6 * parameters / (4 * 989e12), abs=0)
    assert peak_seconds_per_token(CONFIG, ["H100", "L4"]) == pytest.approx(6 * parameters / (989e12 + 121e12), abs=0)
    assert peak_seconds_per_token(CONFIG, ["H100", "V100"]) is None
    assert peak_seconds_per_token(CONFIG, []) is None


def test_lora_costs_four_flop_per_parameter_and_two_without_a_gradient() -> None:
    config = run_config(model={"path": "data/demo/base"}, learner={"lora": {"rank": 8}, "skip": {"enabled": False}})
    completions = [make_completion(index, [7] * 10) for index in range(3)]
    groups = [make_group(completions, prompt=make_prompt(0, (1, 2, 3, 4, 5))) for _ in range(2)]
    receipts = [make_receipt(make_scored(group, rewards)) for group, rewards in zip(groups, REWARDS, strict=True)]
    seconds, parameters = peak_seconds_per_token(config, ["H100"]), count_parameters(config.model)
    assert seconds is not None and parameters is not None
    assert seconds * trained_tokens(config, receipts) * 989e12 == pytest.approx((4 + 2) * parameters * 45)


def test_skipped_and_repeated_completions_do_not_count_as_work() -> None:
    group = make_group([[7] * 10, [8] * 20, [8] * 20], prompt=make_prompt(0, (1, 2, 3, 4, 5)))
    receipts = [make_receipt(make_scored(group, rewards)) for rewards in REWARDS]
    assert trained_tokens(CONFIG, receipts) == (5 + 10) + (5 + 20)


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
