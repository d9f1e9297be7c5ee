"""A colocated run on the simulated GPU times each part of its handover, and accounts for all of its time."""

from __future__ import annotations

import asyncio
import json
import time

import pytest

from quorum.api import train
from quorum.configs.load import load_config
from quorum.learner.memory import CpuOffloader
from quorum.orchestration.monitoring.account import read_account
from quorum.orchestration.monitoring.metrics import TIME_PARTS, read_metrics
from tests.simulation.gpu_node import SimulatedVllm
from tests.simulation.settings import NO_GUARD, SEVEN_B, node_of, overrides_for

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]

DELAY = 0.2


def test_handover_has_its_own_timers_and_a_resume_adds_to_the_account(tmp_path, monkeypatch):
    wake_up, restore = SimulatedVllm.wake_up, CpuOffloader.restore

    async def slow_wake_up(engine, tags):
        await asyncio.sleep(DELAY)
        await wake_up(engine, tags)

    monkeypatch.setattr(SimulatedVllm, "wake_up", slow_wake_up)
    monkeypatch.setattr(CpuOffloader, "restore", lambda offloader: time.sleep(DELAY) or restore(offloader))
    node, run = node_of(SEVEN_B, "h100", 4), tmp_path / "run"
    words = [*overrides_for(tmp_path, load_config("srt"), SEVEN_B), *NO_GUARD, "run.num_steps=2", "report.trace=1"]
    with node.running():
        train("srt", words, live=False)
    assert node.plan.colocate and node.plan.offloads_learner
    first, last = (row for row in read_metrics(run).to_pylist() if row["time/step_seconds"])
    for row in (first, last):
        phases = [row[f"time/{part}_seconds"] for part in TIME_PARTS]
        assert min(phases) >= 0 and sum(phases) == pytest.approx(row["time/step_seconds"])
        assert row["time/sleep_seconds"] > 0
        assert row["time/wake_seconds"] >= 2 * DELAY, "the weights and the KV cache"
        assert row["time/offload_seconds"] >= DELAY, "the ranks restore their state inside the update"
    assert first["time/check_seconds"] == 0 < last["time/check_seconds"]
    events = json.loads(min((run / "trace").iterdir()).read_text())["traceEvents"]
    assert {"sleep", "offload", "wake", "restore"} <= {event["name"] for event in events}

    account = read_account(run)
    assert min(account.seconds.values()) > 0 and sum(account.shares.values()) == pytest.approx(1)
    assert account.gpu_hours == pytest.approx(4 * account.total_seconds / 3600)
    assert account.seconds["learning"] == pytest.approx(first["time/learn_seconds"] + last["time/learn_seconds"])
    began = time.monotonic()
    with node.running():
        train(overrides=["run.num_steps=3"], resume=run, live=False)
    resumed = read_account(run)
    assert resumed.total_seconds - account.total_seconds <= time.monotonic() - began
    assert all(resumed.seconds[part] > seconds for part, seconds in account.seconds.items())
