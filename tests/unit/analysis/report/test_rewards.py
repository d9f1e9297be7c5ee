"""Tests how reward functions appear in the report, in the report of a remote copy and in the model card."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorum.analysis.report.report import _lines, story, write_remote_report, write_report
from quorum.analysis.report.run_view import RunView
from quorum.errors import DataError
from quorum.orchestration.driver.export_model import describe_rewards
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.group_table import StepRecord
from quorum.orchestration.records.remote_fetch import fetch_records
from quorum.types import EndState, Role, TermValues
from tests.support.run_builder import group_on, make_run, make_tally
from tests.support.votes import decide
from tests.unit.analysis.report.test_report import checked


@pytest.fixture
def run(tmp_path):
    path, answers = tmp_path / "run", ["<b>", "<b>", "3"]
    config = make_run(path, voting={"rewards": ["vote", {"function": "absent.py:mine", "weight": 0.5}]})
    writer, group = MetricsWriter(path), group_on(config, 0, answers, Role.TRAIN)
    tally = replace(make_tally(0, answers), terms=(TermValues("mine", "<b>", (0, 0, 1)),))
    for step in range(2):
        record = StepRecord(group.key, tally, decide(tally), EndState.NO_SIGNAL)
        GroupLogWriter(str(path), 0).close_step(step, 0, Role.TRAIN, [record], group)
        writer.log(step, 0, 0, {"vote/reward_mean": 1, "reward/mine_mean": step, "reward/total_mean": 1 + step / 2})
    return path


def test_total_terms_and_warning_are_shown(run):
    page = checked(write_report(run))
    for text in (page, " ".join(story(run).split())):
        assert "total reward went from 1 to 1.5" in text and "mine (weight 0.5) went from 0 to 1" in text
        assert "absent.py:mine did not favor" in text
    assert all(part in page for part in ("<h3>Total reward", "<h3>Reward term mine", "<td>reward/mine_mean"))
    assert _lines(RunView(run), {"reward/total_mean": ""})[0].xs == [1, 2]
    assert "| `vote` | 1 |\n| `mine` | 0.5 |" in describe_rewards(RunView(run).config.voting)


def test_remote_copy_is_reported_without_its_weights(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(DataError, match="There is no run at"):
        write_remote_report(run.as_uri())
    (run / "run.json").write_text('{"run_id": "a", "incarnation": 0}')
    (run / "model").mkdir()
    (run / "model/model.safetensors").touch()
    summary, page = write_remote_report(run.as_uri())
    assert f"--resume {run.as_uri()}" in summary and page == tmp_path / "run-report.html"
    assert "<h3>Total reward" in checked(page)
    assert not (fetch_records(run.as_uri(), tmp_path / "fetched") / "model").exists()
