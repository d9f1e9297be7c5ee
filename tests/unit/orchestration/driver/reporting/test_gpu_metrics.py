"""Tests of the sampling of GPUs through NVML, and of the metrics of each phase."""

from __future__ import annotations

import math
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.host.gpu_load import GpuSample, LoadSampler
from quorum.orchestration.driver.reporting.gpu_metrics import collect_samples, gpu_metrics
from quorum.orchestration.monitoring.trace import Span
from tests.support.fake_nvml import FakeGpu, fake_nvml

GPUS = [
    FakeGpu(percent=10, used_bytes=1),
    FakeGpu(percent=80, used_bytes=2),
    FakeGpu(uuid="MIG-a", percent=None, used_bytes=3),
    FakeGpu(percent=None, mib=None),
]


@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    ("visible", "wanted"),
    [
        ("1", {"GPU-1": (0.8, 2)}),
        ("0, 7,GPU-gone", {"GPU-0": (0.1, 1)}),
        ("MIG-a,3", {"MIG-a": (math.nan, 3), "GPU-3": (math.nan, math.nan)}),
    ],
)
def test_only_visible_gpus_are_read_and_refused_queries_are_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, visible: str, wanted: dict[str, tuple[float, float]]
) -> None:
    library = fake_nvml(tmp_path, monkeypatch, GPUS)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    sampler = LoadSampler()
    found: dict[str, GpuSample] = {}
    while len(found) < len(wanted):
        time.sleep(0.01)
        found |= {name: samples[0] for name, samples in sampler.take().items() if samples}
    sampler.stop()
    while library.num_open:
        time.sleep(0.01)
    assert found.keys() == wanted.keys()
    assert all(one.at <= 0 and one[1:] == pytest.approx(wanted[name], nan_ok=True) for name, one in found.items())


def test_each_phase_gets_the_mean_utilization_and_the_peak_memory_of_its_samples() -> None:
    spans = [Span("rollout", 0, 2), Span("vote", 2, 2.1), Span("sleep", 3, 4), Span("learn", 4, 5), Span("sync", 5, 6)]
    readings = [(0.5, 1.0, 70), (1.5, 0.5, 60), (2.5, 0.0, 99), (3.5, 0.0, 30), (4.5, math.nan, 40), (5.5, 0.2, 20)]
    assert gpu_metrics([GpuSample(*one) for one in readings], spans) == {
        "gpu/rollout_utilization_share": 0.75,
        "gpu/rollout_memory_bytes": 70,
        "gpu/handover_utilization_share": 0.1,
        "gpu/handover_memory_bytes": 30,
        "gpu/learn_memory_bytes": 40,
    }
    assert gpu_metrics([], spans) == {}


def test_a_shared_gpu_counts_once_and_a_dead_or_silent_worker_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    ray = pytest.importorskip("ray")

    def worker(reply: object) -> SimpleNamespace:
        method: Any = SimpleNamespace(remote=lambda function: reply, options=lambda **_: method)
        return SimpleNamespace(__ray_call__=method)

    def get(reply: object, timeout: float) -> object:
        if reply == "dead":
            raise ray.exceptions.ActorDiedError()
        return reply

    monkeypatch.setattr(ray, "wait", lambda calls, **_: ([call for call in calls if call != "silent"], []))
    monkeypatch.setattr(ray, "get", get)
    reading = {"GPU-0": [GpuSample(-1.0, 0.5, 9.0)]}
    replies = (reading, "dead", "silent")
    samplers = [SimpleNamespace(actor=worker(reply), settings=SimpleNamespace(device="cuda")) for reply in replies]
    learner = SimpleNamespace(actors=[worker(reading)])
    pools = [SimpleNamespace(alive=samplers)]
    actors: Any = SimpleNamespace(plan=SimpleNamespace(total_gpus=3), learner=learner, pools=pools)
    before = time.monotonic()
    [sample] = collect_samples(actors)
    assert sample[1:] == (0.5, 9.0) and before <= sample.at + 1 <= time.monotonic()
