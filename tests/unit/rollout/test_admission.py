"""Tests of the KV cache's forecast, metrics and warning."""

from __future__ import annotations

import pytest

from quorum.rollout.cache_monitor import CacheMonitor
from quorum.rollout.engines.admission import NUM_LENGTHS, Admission, Demand, LayerGroup
from quorum.types import Device
from quorum.types.cache_use import CacheUse

NEW = Demand(role="train", generated=0, limit=30_000, shared_blocks=(), unshared=1)
FULL = LayerGroup(10)


def having_seen(*lengths: int, layers: LayerGroup = FULL) -> Admission:
    admission = Admission(1001, [layers], 10)  # The forecast may fill 950 blocks.
    for arrival, length in enumerate(lengths):
        admission.record("train", arrival, length)
    return admission


def count(admission: Admission, demand: Demand = NEW) -> int:
    return admission.count_fitting([demand] * 1000, is_all=False)


def test_recent_lengths_and_the_limit_bound_the_forecast() -> None:
    assert count(having_seen(500)) == 19
    assert count(having_seen(500), NEW._replace(limit=100)) == 95
    assert count(having_seen(*[500] * 100, *[20] * NUM_LENGTHS)) == 475


def test_completions_that_end_early_leave_space_for_the_others() -> None:
    assert count(having_seen(20, 500)) == 38


def test_long_completions_do_not_delay_those_of_another_role() -> None:
    assert count(having_seen(5000), NEW._replace(role="eval")) == count(having_seen()) > 100


def test_a_shared_prompt_counts_once() -> None:
    assert count(having_seen(500), NEW._replace(shared_blocks=range(450))) == 10


def test_a_recurrent_state_does_not_grow() -> None:
    assert count(having_seen(500, layers=LayerGroup(10, window=1))) == 950


def test_one_completion_always_runs() -> None:
    assert count(having_seen(20_000)) == 1


def test_a_batch_that_nearly_fits_starts_together() -> None:
    assert [having_seen(500).count_fitting([NEW] * size, is_all=True) for size in (21, 30)] == [21, 19]


@pytest.mark.parametrize(("device", "fix"), [("cpu", "cluster.kv_cache_gib"), ("cuda", "gpu_memory_utilization")])
def test_a_limiting_cache_is_reported_once(device: Device, fix: str, caplog: pytest.LogCaptureFixture) -> None:
    monitor = CacheMonitor()
    monitor.add(CacheUse(1000, 200.0, 100, 1), device)
    assert not caplog.messages
    for _ in range(4):
        monitor.add(CacheUse(250, 200.0, 175, 2), device)
    [message] = caplog.messages
    assert "70%" in message and fix in message
    assert monitor.take_metrics() == {
        "rollout/num_passes": 2000,
        "rollout/cache_used_share": 0.5,
        "rollout/cache_limited_share": 0.4,
        "rollout/num_preemptions": 9,
    }
    assert monitor.take_metrics() == {}
