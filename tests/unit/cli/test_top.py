"""Tests of the `quorum top` view for running, finished and killed runs."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console
from typer.testing import CliRunner

from quorum.cli import top as top_view
from quorum.cli.main import app
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.run_dir import RunDir
from tests.support.builders import run_config

STATUS = {
    "phase": "rollout step 7: 3/16 groups",
    "samplers": {"sampler-0": "ready", "sampler-1": "stale"},
    "details": {
        "sampler-0": {"version": 7, "groups": 5, "tokens_per_second": 1234.0},
        "sampler-1": {"version": -1, "groups": 0, "tokens_per_second": None},
    },
    "events": ["sampler sampler-2 is lost: killed"],
}


@pytest.fixture
def run(tmp_path: Path) -> Path:
    made = RunDir.create(run_config(tmp_path / "my-run"))
    made.set_state("done")
    made.close()
    writer = MetricsWriter(made.path)
    writer.log(5, 0, 0, {"time/step_seconds": 4.0, "vote/agreement_mean": 0.25})
    writer.log(6, 0, 0, {"time/step_seconds": 4.0, "vote/agreement_mean": 0.75, "vote/truncated_share": 0.9})
    writer.log(5, 0, 0, {"audit/label_accuracy": 0.5})
    return made.path


def text(renderable: Any) -> str:
    console = Console(width=110, file=io.StringIO())
    console.print(renderable)
    return console.file.getvalue()  # type: ignore[attr-defined]


def test_once_shows_the_last_state_of_a_run_that_has_ended(run: Path) -> None:
    result = CliRunner().invoke(app, ["top", str(run), "--once"])
    assert result.exit_code == 0
    for words in ("done", "step 7/100", "agreement", "75.0%", "alarm:"):
        assert words in result.stdout


def test_top_exits_by_itself_for_a_finished_run(run: Path) -> None:
    result = CliRunner().invoke(app, ["top", str(run)])
    assert result.exit_code == 0 and "step 7/100" in result.stdout


def test_live_run_shows_every_sampler_and_the_current_phase(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(top_view, "is_live", lambda path: True)
    shown = text(top_view.frame(run, STATUS, ""))
    assert "running" in shown and "rollout step 7: 3/16 groups" in shown and "sampler-2 is lost" in shown
    (line,) = [line for line in shown.splitlines() if "sampler-0" in line]
    assert line.split()[1:6] == ["sampler-0", "READY", "7", "5", "1,234"]


def test_run_without_a_driver_is_shown_as_killed(run: Path) -> None:
    info = json.loads((run / "run.json").read_text())
    (run / "run.json").write_text(json.dumps(info | {"state": "running"}))
    assert "killed  step 7/100" in text(top_view.frame(run, {}, ""))


def test_malformed_metric_lines_are_skipped(run: Path) -> None:
    whole = (run / "metrics.jsonl").read_text()
    (run / "metrics.jsonl").write_text('{"step": 4, "ti\n[1]\n' + whole)
    step, values = top_view.last_values(run)
    assert step == 6 and values["vote/agreement_mean"] == 0.75


SAMPLED = {"eval/health": 0.7, "eval/health_noise": 0.01, "eval/health_completions": 8.0}
OLD_GREEDY = {"eval/health": 1.0, "eval/health_noise": 0.0}


@pytest.mark.parametrize(
    ("first", "last", "shown"),
    [
        (SAMPLED, SAMPLED | {"eval/health": 0.8}, 0.8),
        (SAMPLED, {}, None),  # The run was resumed with greedy evaluation, which gives no estimate.
        (OLD_GREEDY, OLD_GREEDY | {"eval/health": 0.6}, None),
        (OLD_GREEDY, SAMPLED, 0.7),
    ],
)
def test_estimated_accuracy_is_shown_only_if_the_latest_evaluation_has_a_valid_one(run: Path, first, last, shown):
    writer = MetricsWriter(run)
    for step, values in ((0, first), (6, last)):
        writer.log(step, 0, 0, {"eval/agreement_mean": 1.0, **values})
    assert top_view.last_values(run)[1].get("eval/health") == shown
