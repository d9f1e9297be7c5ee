"""Tests of metric sinks: what they receive, how they catch up, and that a failing sink does not stop the run."""

from __future__ import annotations

import json
import math
import re
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest

from quorum.configs.schema import Plugin
from quorum.errors import ConfigError
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.monitoring.metrics import METRICS
from quorum.orchestration.monitoring.trackers import fan_out
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.monitoring.trackers.prometheus import label
from quorum.orchestration.monitoring.trackers.registry import temporary_store_problems
from quorum.orchestration.monitoring.trackers.sink import SinkRun, StepFacts
from quorum.orchestration.setup import preflight
from quorum.orchestration.setup.checked_run import check_run
from quorum.registry import Entry
from tests.support.captured_log import CapturedLog
from tests.unit.orchestration.monitoring.trackers.sink_runs import exported_names, log, writer_for

ROOT = Path(__file__).parents[5]
UPLOADED = Path("/tmp/ray/session_1/runtime_resources/working_dir_files/_ray_pkg_0")


class Tracker:
    """A fake sink whose server a test can take down. It keeps the rows of all attempts of a run."""

    is_down = False
    refused = -1
    """A step whose row the sink always rejects."""
    seconds = 0.0
    """The duration of `open` in seconds."""
    rows: list[tuple[int, Mapping[str, float]]] = []
    observed: list[int] = []
    failures = 0
    closed: list[bool] = []

    def __init__(self, run: SinkRun, options: Any) -> None:
        pass

    @classmethod
    def answer(cls) -> None:
        if cls.is_down:
            cls.failures += 1
            raise ConnectionError("no route to host")

    def open(self) -> dict[str, str]:
        time.sleep(self.seconds)
        self.answer()
        return {"id": "there"}

    def write(self, step: int, values: Mapping[str, float]) -> None:
        self.answer()
        if step == self.refused:
            raise ValueError("odd step")
        self.rows.append((step, values))

    def observe(self, facts: StepFacts) -> None:
        self.answer()
        self.observed.append(facts.step)

    def close(self, is_failed: bool) -> None:
        self.answer()
        self.closed.append(is_failed)


@pytest.fixture
def tracker(monkeypatch: pytest.MonkeyPatch) -> type[Tracker]:
    """Return a fresh fake sink class, and shorten the retry delay to 10 ms."""
    monkeypatch.setattr(fan_out, "FIRST_PAUSE", 0.01)
    monkeypatch.setattr(fan_out, "LONGEST_PAUSE", 0.02)
    return type("Fresh", (Tracker,), {"rows": [], "observed": [], "closed": []})


def started(path: Path, sink: type[Tracker]) -> MetricsWriter:
    return writer_for(path, "tracker", registry={"tracker": Entry(sink)})


def steps(writer: MetricsWriter, *numbers: int) -> None:
    for step in numbers:
        writer.log(step, 0, 0, {"learn/loss": float(step)})
        writer.observe(StepFacts(step=step))


def until(is_so: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not is_so():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_tracker_receives_missed_rows_once_and_in_order_after_an_outage(tmp_path: Path, tracker: type[Tracker]) -> None:
    said = CapturedLog()
    writer = started(tmp_path / "run", tracker)
    steps(writer, 0, 1)
    until(lambda: tracker.observed == [0, 1])
    tracker.is_down = True
    steps(writer, 2, 3)
    until(lambda: tracker.failures > 5)
    steps(writer, 4)
    tracker.is_down = False
    until(lambda: tracker.observed == [0, 1, 2, 3, 4])
    steps(writer, 5)
    writer.close()
    assert tracker.rows == [(step, {"learn/loss": float(step)}) for step in range(6)]
    assert tracker.observed == [0, 1, 2, 3, 4, 5] and tracker.closed == [False]
    fails, works = said
    assert "no route to host" in fails and "works again" in works


@pytest.mark.parametrize("down_from", [0, 2])
def test_tracker_receives_missed_rows_after_a_resume(tmp_path: Path, tracker: type[Tracker], down_from: int) -> None:
    said = CapturedLog()
    writer = started(tmp_path / "run", tracker)
    steps(writer, *range(down_from))
    until(lambda: len(tracker.observed) == down_from)
    tracker.is_down = True
    steps(writer, *range(down_from, 4))
    writer.close()
    assert "The unsent metrics are in metrics.jsonl" in said[-1]
    assert len(tracker.rows) == down_from or not down_from
    tracker.is_down = False
    for first in (4, 6):
        writer = started(tmp_path / "run", tracker)
        steps(writer, first, first + 1)
        writer.close()
    assert [step for step, _ in tracker.rows] == list(range(8))


def test_permanently_rejected_row_does_not_block_later_rows(tmp_path: Path, tracker: type[Tracker]) -> None:
    said = CapturedLog()
    tracker.refused = 1
    writer = started(tmp_path / "run", tracker)
    steps(writer, 0, 1, 2, 3)
    until(lambda: len(tracker.rows) == 3)
    writer.close()
    assert [step for step, _ in tracker.rows] == [0, 2, 3] and tracker.closed == [False]
    assert "Tracker tracker keeps rejecting a row of metrics.jsonl, so it is skipped: ValueError: odd step" in said


def test_hanging_sink_does_not_block_logging_and_close_times_out(
    tmp_path: Path, tracker: type[Tracker], monkeypatch: pytest.MonkeyPatch
) -> None:
    reached, release = threading.Event(), threading.Event()

    def hang(self: Tracker, step: int, values: Mapping[str, float]) -> None:
        reached.set()
        release.wait(timeout=60)

    monkeypatch.setattr(tracker, "write", hang)
    monkeypatch.setattr(fan_out, "CLOSE_SECONDS", 0.2)
    said = CapturedLog()
    writer = started(tmp_path / "run", tracker)
    steps(writer, *range(20))
    assert reached.wait(timeout=60)
    writer.close()
    release.set()
    [line] = said
    assert "did not finish within 0.2 s" in line


def test_old_sinks_file_without_an_offset_causes_no_duplicate_rows(tmp_path: Path, tracker: type[Tracker]) -> None:
    steps(started(tmp_path / "run", tracker), 0)
    until(lambda: tracker.observed == [0])
    (tmp_path / "run" / "sinks.json").write_text('{"tracker": {"id": "there"}}')
    writer = started(tmp_path / "run", tracker)
    steps(writer, 1)
    writer.close()
    assert [step for step, _ in tracker.rows if step == 0] == [0]


def test_row_after_a_partially_written_row_is_delivered(
    tmp_path: Path, tracker: type[Tracker], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracker, "open", lambda self: {})
    (tmp_path / "metrics.jsonl").write_text('{"step": 0, "bra')
    writer = started(tmp_path, tracker)
    steps(writer, 1)
    writer.close()
    assert [step for step, _ in tracker.rows] == [1]


def test_missing_tracker_package_is_reported_and_does_not_stop_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    said = log(tmp_path / "run", "wandb")
    assert said and all("import of wandb" in line for line in said)


def test_tensorboard_reads_back_what_was_logged_and_forgets_superseded_steps(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    first = writer_for(tmp_path, tensorboard=True)
    for step in range(4):
        first.log(step, 0, 0, {"vote/agreement_mean": step / 10, "learn/loss": math.nan})
    first.close()
    (old,) = (tmp_path / "tensorboard").iterdir()
    old.rename(old.with_name("events.out.tfevents.0000000001.host.1.1"))
    second = writer_for(tmp_path, tensorboard=True)
    second.log(2, 0, 1, {"vote/agreement_mean": 0.9})
    second.close()
    events = EventAccumulator(str(tmp_path / "tensorboard"))
    events.Reload()
    points = [(event.step, round(event.value, 4)) for event in events.Scalars("vote/agreement_mean")]
    assert points == [(0, 0.0), (1, 0.1), (2, 0.9)]


@pytest.mark.parametrize(
    ("uri", "problem"),
    [
        (None, "MLFLOW_TRACKING_URI is not set"),
        ("sqlite:///mlflow.db", "MLFLOW_TRACKING_URI is sqlite:///mlflow.db, a relative path"),
        ("mlruns", "MLFLOW_TRACKING_URI is mlruns, a relative path"),
        ("file:mlruns", "MLFLOW_TRACKING_URI is file:mlruns, a relative path"),
        ("sqlite:////shared/mlflow.db", ""),
        ("file:///shared/mlruns", ""),
        ("/shared/mlruns", ""),
        ("https://mlflow.example", ""),
        ("postgresql+psycopg2://db/mlflow", ""),
        ("databricks", ""),
    ],
)
def test_relative_mlflow_store_is_rejected_in_an_uploaded_job_folder(
    monkeypatch: pytest.MonkeyPatch, uri: str | None, problem: str
) -> None:
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    if uri is not None:
        monkeypatch.setenv("MLFLOW_TRACKING_URI", uri)
    sinks = load_run_config("demo", ["run.dir=x", "report.sinks=[mlflow]"]).report.sinks
    found = temporary_store_problems(sinks, UPLOADED)
    assert problem in found[0] if problem else not found
    assert temporary_store_problems(sinks, Path("/home/me/quorum")) == []


@pytest.mark.parametrize(("log_dir", "is_refused"), [("events", True), ("/shared/events", False)])
def test_relative_tensorboard_directory_is_rejected_in_an_uploaded_job_folder(log_dir: str, is_refused: bool) -> None:
    found = temporary_store_problems([Plugin(name="tensorboard", options={"log_dir": log_dir})], UPLOADED)
    assert ["log_dir is a relative path" in problem for problem in found] == [True] * is_refused


def test_tracker_run_names_include_experiment_and_arm() -> None:
    names = [SinkRun(Path(path), "").name for path in ("runs/srt", "/runs/srt/high/seed-1", "/data/seed-1")]
    assert names == ["srt", "srt-high-seed-1", "data-seed-1"]


@pytest.mark.parametrize("name", ["a\u202eb", "名", "été", "a\x1b[31m\n", "\udc80", "🙂"])
def test_prometheus_label_is_printable_ascii_for_any_run_name(name: str) -> None:
    assert label(name).isascii() and label(name).isprintable()
    assert unquote(label(name), errors="surrogatepass") == name
    assert label('lr[seed=3] "x" 50%') == 'lr[seed=3] "x" 50%'


def test_sink_with_a_missing_package_is_rejected_before_the_run_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preflight, "find_spec", lambda name: None if name == "mlflow" else name)
    config = load_run_config("demo", ["run.dir=x", "report.sinks=[wandb, mlflow, prometheus]"])
    with pytest.raises(ConfigError, match="report.sinks"):
        check_run(config, purpose="preview")


def test_sinks_are_checked_when_the_configuration_is_loaded() -> None:
    loaded = load_run_config("demo", ["run.dir=x", "report.sinks=[wandb, {name: mlflow}, prometheus]"])
    assert [sink.name for sink in loaded.report.sinks] == ["wandb", "mlflow", "prometheus"]
    assert load_run_config("demo", ["run.dir=x"]).report.sinks == ()
    with pytest.raises(ConfigError, match="report.sinks.1.name"):
        load_run_config("demo", ["run.dir=x", "report.sinks=[mlflow, wandbb]"])
    with pytest.raises(ConfigError, match=r"report.sinks.0.options.api_key"):
        load_run_config("demo", ["run.dir=x", "report.sinks=[wandb]", "report.sinks.0.options.api_key=k"])


def test_dashboard_queries_use_only_exported_metrics() -> None:
    dashboard = json.loads((ROOT / "configs/cluster/grafana-dashboard.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    queries += [one["query"]["query"] for one in dashboard["templating"]["list"] if one["type"] == "query"]
    asked = {name for query in queries for name in re.findall(r"\bray_\w+", query)}
    assert asked - exported_names() == set()
    assert all(re.search(r"\bray_\w+", query) for query in queries) and len(queries) > 20
    assert {f"ray_quorum_{name.replace('/', '_')}" for name in METRICS} <= exported_names()
