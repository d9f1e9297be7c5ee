"""The gauges of a run's state, and the alert rules that read them."""

from __future__ import annotations

import io
import os
import re
import shutil
import subprocess
import time
from collections import defaultdict
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from quorum.errors import Interrupted, ResourceError, StoppedByGuard
from quorum.orchestration.monitoring.display import Display
from quorum.orchestration.monitoring.run_status import GAUGES, STATES, StatusExporter
from quorum.orchestration.monitoring.trackers.registry import active_sinks
from quorum.orchestration.records.guard_record import GuardRecord, Intervention
from quorum.orchestration.records.run_dir import RunDir, read_info
from quorum.utils.progress import Task
from quorum.utils.ray_job import JOB_CONFIG
from tests.support.builders import run_config
from tests.support.checkpoints import checkpoints, save

ROOT = Path(__file__).parents[4]
RULES = ROOT / "configs/cluster/prometheus-alerts.yaml"


@pytest.fixture
def run(tmp_path):
    config = run_config(tmp_path / "a", report={"sinks": ["prometheus"]})
    run_dir = RunDir.create(config)
    with run_dir.recording_end(), Display(config, run_dir.path, stream=io.StringIO()) as display:
        yield Mock(config=config, dir=run_dir, display=display, status=StatusExporter(config, run_dir, display))


def test_gauges_have_the_values_of_the_run(run):
    assert run.status.measure().keys().isdisjoint({"steps_done", "time_left_seconds", "checkpoint_age_seconds"})
    run.status.mark_running(Mock(alive=["a", "b"], supervisor=Mock(num_lost=4)))
    run.dir.count_restart()
    run.display.step(0, {"time/step_seconds": 100.0})
    save(checkpoints(run.dir.path), 1)
    os.utime(run.dir.path / "checkpoints/latest", (0, time.time() - 5000))
    for kind, actions in [("warning", ()), ("warning", ("stop",)), ("alarm", ())]:
        GuardRecord(run.dir.path).add(Intervention(branch=0, step=1, kind=kind, score=1, reason="", actions=actions))
    assert run.status.measure() == {
        "restarts": 1,
        "steps_done": 1,
        "total_steps": run.config.run.num_steps,
        "time_left_seconds": pytest.approx(100 * (run.config.run.num_steps - 1), abs=40),
        "checkpoint_age_seconds": pytest.approx(5000, abs=40),
        "progress_timestamp_seconds": pytest.approx(time.time(), abs=40),
        "samplers_alive": 2,
        "samplers_lost": 4,
        "collapse_alarms": 2,
    }


def test_only_work_counts_as_progress(run):
    def progressed_at():
        return run.status.measure()["progress_timestamp_seconds"]

    run.display.phase("learn")
    with Task(4, "micro-batches") as task:
        first = progressed_at()
        run.display.phase("learn", "waiting for 20 s")
        assert progressed_at() == first
        task.update(1)
        second = progressed_at()
        run.display.phase("sync")
        assert first < second < progressed_at()


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (None, "done"),
        (Interrupted(15), "interrupted"),
        (StoppedByGuard("", 0), "stopped"),
        (ResourceError(""), "failed"),
    ],
)
def test_last_export_has_the_final_state(run, monkeypatch, error, state):
    gauges = defaultdict(Mock)
    monkeypatch.setattr(pytest.importorskip("ray.util.metrics"), "Gauge", lambda name, *_, **__: gauges[name])
    run.status.start()
    run.status.end(error)
    last = {call.kwargs["tags"]["state"]: call.args[0] for call in gauges["quorum_run_state"].set.mock_calls}
    assert last == dict.fromkeys(STATES, 0) | {state: 1}


@pytest.mark.parametrize(
    ("state", "restarts"), [("interrupted", 0), ("stopped", 0), ("done", 0), ("failed", 1), ("running", 1)]
)
def test_resume_is_a_restart_only_after_a_failure(run, state, restarts):
    run.dir.begin_branch(1)
    run.dir.set_state(state)
    run.dir.close()
    RunDir.resume(run.dir.path, run.config).close()
    assert read_info(run.dir.path).restarts == restarts


@pytest.mark.parametrize("sinks", [["wandb"], ["wandb", "prometheus"]])
def test_ray_job_exports_to_prometheus_and_keeps_its_trackers(tmp_path, monkeypatch, sinks):
    config = run_config(tmp_path, report={"sinks": sinks})
    assert [sink.name for sink in active_sinks(config)] == sinks
    monkeypatch.setenv(JOB_CONFIG, "{}")
    assert [sink.name for sink in active_sinks(config)] == ["wandb", "prometheus"]


@pytest.mark.parametrize("sinks", [[], ["prometheus"]])
def test_jobs_automatic_export_can_be_turned_off(tmp_path, monkeypatch, sinks):
    monkeypatch.setenv(JOB_CONFIG, "{}")
    config = run_config(tmp_path, report={"sinks": sinks, "prometheus_in_jobs": False})
    assert [sink.name for sink in active_sinks(config)] == sinks


def test_rules_use_exported_gauges_and_both_are_documented():
    assert set(re.findall(r"ray_quorum_(\w+)", RULES.read_text())) <= GAUGES.keys()
    page = (ROOT / "docs/reference/prometheus.md").read_text()
    for name in [*(f"ray_quorum_{name}" for name in GAUGES), *re.findall(r"alert: (\w+)", RULES.read_text())]:
        assert f"`{name}`" in page


def driver(first, last, end="running", **gauges):
    """Return the series of a driver that lives from minute `first` to `last`. Gauges are functions of the minute."""

    def series(name, value, label=""):
        values = ["_"] * first + [str(int(value(minute))) for minute in range(first, last + 1)] + ["stale"]
        return {"series": f'ray_quorum_{name}{{run="a",WorkerId="{first}"{label}}}', "values": " ".join(values)}

    def state(name):
        return series("run_state", lambda minute: name == (end if minute == last else "running"), f',state="{name}"')

    gauges.setdefault("progress_timestamp_seconds", lambda minute: 60 * minute)
    return [*map(state, STATES), *(series(name, value) for name, value in gauges.items())]


SCENARIOS = {
    "healthy": (driver(0, 60), None),
    "frozen": (driver(0, 43), "QuorumRunStalled"),
    "briefly silent": (driver(0, 47), None),
    "hung": (driver(0, 60, progress_timestamp_seconds=lambda minute: 60 * min(minute, 14)), "QuorumRunStalled"),
    "finished": (driver(0, 10, "done"), None),
    "stopped by the user": (driver(0, 10, "interrupted"), None),
    "failed": (driver(0, 10, "failed"), "QuorumRunFailed"),
    "failed and restarted": (driver(0, 10, "failed") + driver(12, 60), None),
    "killed, then finished": (driver(0, 10) + driver(12, 20, "done"), None),
    "resumed, then frozen": (driver(0, 10, "interrupted") + driver(12, 20), "QuorumRunStalled"),
    "two new restarts": (driver(0, 60, restarts=lambda minute: 7 + minute // 20), None),
    "three restarts": (
        driver(0, 10, restarts=lambda minute: 0) + driver(12, 60, restarts=lambda minute: 1 + minute // 20),
        "QuorumRepeatedRestarts",
    ),
    "scaled down": (driver(0, 60, samplers_lost=lambda minute: 0, samplers_alive=lambda minute: 99 - minute), None),
    "sampler replaced": (
        driver(0, 60, samplers_lost=lambda minute: minute >= 20, samplers_alive=lambda minute: 4 - (minute == 20)),
        None,
    ),
    "sampler not replaced": (
        driver(0, 60, samplers_lost=lambda minute: minute >= 20, samplers_alive=lambda minute: 4 - (minute >= 20)),
        "QuorumSamplersLost",
    ),
    "samplers keep failing": (driver(0, 60, samplers_lost=lambda minute: minute // 10), "QuorumSamplersLost"),
    "collapse ends the run": (driver(0, 20, "done", collapse_alarms=lambda minute: minute == 20), "QuorumCollapse"),
    "resumed after a collapse": (driver(0, 60, collapse_alarms=lambda minute: 1), None),
}


@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
@pytest.mark.parametrize(("series", "alert"), SCENARIOS.values(), ids=SCENARIOS)
def test_alerts_after_fifty_minutes(tmp_path, series, alert):
    check = {
        "expr": 'count by (alertname, run) (ALERTS{alertstate="firing"})',
        "eval_time": "50m",
        "exp_samples": [{"labels": f'{{alertname="{alert}",run="a"}}', "value": 1}] if alert else [],
    }
    case, file = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}, tmp_path / "test.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [case]}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr
