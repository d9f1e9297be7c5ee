"""Tests of a run's account of time, as it is kept, estimated and shown."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorum.analysis.report.report import _phase_lines, render
from quorum.analysis.report.run_view import RunView
from quorum.analysis.report.summary import closing, story
from quorum.errors import DataError
from quorum.orchestration.driver.reporting import accountant
from quorum.orchestration.driver.reporting.accountant import Accountant
from quorum.orchestration.monitoring.account import PARTS, Account, read_account
from quorum.orchestration.records.run_dir import RunDir
from tests.support.builders import run_config

PHASES = {"rollout": 40, "vote": 1, "sleep": 2, "learn": 20, "offload": 3, "wake": 4, "sync": 5, "check": 6, "wait": 9}
STEP = {f"time/{name}_seconds": float(seconds) for name, seconds in (PHASES | {"step": 90}).items()}


@pytest.fixture
def time(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(accountant, "time", clock)
    return clock


def new_run(path: Path, **sections: dict[str, object]) -> Path:
    run = RunDir.create(run_config(path, **sections))
    run.close()
    return run.path


def train(run: Path, time: SimpleNamespace, num_gpus: int) -> Accountant:
    """Spend 100 s on the start, 30 s on an evaluation, 90 s on a step, 7 s on a checkpoint and 3 s on the shutdown."""
    keeper = Accountant(run, time.now, num_gpus)
    time.now += 100
    keeper.switch("other")
    with keeper.spending("evaluation"):
        time.now += 30
    time.now += 90
    keeper.add_step(time.now - 90, STEP, 0)
    with keeper.spending("saving"):
        time.now += 7
    time.now += 3
    return keeper


def test_every_second_is_charged_to_one_part(tmp_path: Path, time: SimpleNamespace) -> None:
    train(tmp_path, time, 8).write()
    account = read_account(tmp_path)
    assert account.seconds == dict(zip(PARTS, (100, 40, 1, 20, 20, 30, 7, 12), strict=True))
    assert account.gpu_hours == pytest.approx(8 * time.now / 3600)
    assert account.shares == pytest.approx({part: seconds / time.now for part, seconds in account.seconds.items()})
    assert not account.is_estimate


def test_a_resume_adds_its_time_on_its_own_gpus_but_not_the_pause(tmp_path: Path, time: SimpleNamespace) -> None:
    train(tmp_path, time, 8).write()
    time.now += 5000
    train(tmp_path, time, 2).write()
    account = read_account(tmp_path)
    assert (account.total_seconds, account.gpu_hours) == pytest.approx((2 * 230, (8 + 2) * 230 / 3600))


def test_a_killed_run_keeps_its_finished_steps(tmp_path: Path, time: SimpleNamespace) -> None:
    train(tmp_path, time, 1)
    assert read_account(tmp_path).total_seconds == 100 + 30 + 90


def test_asynchronous_samplers_count_as_generation_except_in_the_handover() -> None:
    account = Account()
    account.add_step(STEP, num_gpus=8, num_async_gpus=6)
    assert account.gpu_seconds["generation"] == 8 * 40 + 6 * (1 + 20 + 9)
    assert (account.gpu_seconds["learning"], account.gpu_seconds["handover"]) == (2 * 20, 8 * 20)
    assert account.gpu_hours == pytest.approx(8 * 90 / 3600) and account.total_seconds == 90


@pytest.mark.parametrize(("colocate", "num_gpus"), [(True, 4), (False, 8)])
def test_an_older_run_gets_an_estimate_that_a_resume_continues(
    tmp_path: Path, time: SimpleNamespace, colocate: bool, num_gpus: int
) -> None:
    cluster = {"device": "cuda", "colocate": colocate}
    run = new_run(tmp_path / "run", cluster=cluster, rollout={"num_samplers": 4}, learner={"num_ranks": 4})
    times = {"step": 10, "rollout": 5, "vote": 0, "learn": 3, "sync": 1, "wait": 1, "evaluation": 6}
    values = {f"time/{name}_seconds": seconds for name, seconds in times.items()} | {"rollout/num_samplers": 4.0}
    rows = [{"step": 0, "branch": 0, "incarnation": attempt, **values} for attempt in (0, 1)]
    (run / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    phases = {"imports": 8, "actors": 60, "evaluation": 6, "first groups": 5, "first update": 3}
    (run / "start.json").write_text(json.dumps({"phases": phases}))
    account = read_account(run)
    assert account.seconds == dict(zip(PARTS, (68, 10, 0, 6, 2, 12, 0, 2), strict=True)), "a repeated step costs twice"
    assert account.is_estimate and account.gpu_hours == pytest.approx(num_gpus * 100 / 3600)
    train(run, time, 1).write()
    assert read_account(run).is_estimate and read_account(run).total_seconds == 100 + 230


@pytest.mark.parametrize("text", ["{", '{"seconds": {"start": Infinity}}'])
def test_a_damaged_account_is_named(tmp_path: Path, text: str) -> None:
    (tmp_path / "account.json").write_text(text)
    with pytest.raises(DataError, match=r"account\.json is not readable"):
        read_account(tmp_path)


def test_summary_and_report_give_gpu_hours_and_shares(tmp_path: Path, time: SimpleNamespace) -> None:
    run = new_run(tmp_path / "run")
    assert "Where the time went" not in story(run)
    train(run, time, 8).write()
    row = {
        "step": 0,
        "branch": 0,
        "incarnation": 0,
        "gpu/learn_utilization_share": 0.9,
        "gpu/learn_memory_bytes": 2**33,
    }
    (run / "metrics.jsonl").write_text(json.dumps(row) + "\n")
    lines = [" ".join(line.split()) for line in story(run).splitlines()]
    assert "The run took 3 min 50 s, and used 0.511 GPU-hours." in lines
    assert "learning 20 s 0.0444 8.7% 90% 8.0 GiB" in lines
    assert "time:    0.511 GPU-hours: start 43%, generation 17%, evaluation 13%" in closing(run)
    page = render(RunView(run))
    assert "0.511 GPU-hours" in page and all(f">{part}<" in page for part in PARTS)


def test_the_phase_chart_covers_steps_from_before_the_handover_had_timers():
    def series(name):
        return {1: 1.0} if name in ("time/sleep_seconds", "time/wake_seconds") else {0: 1.0, 1: 1.0}

    lines = _phase_lines(SimpleNamespace(series=series))
    assert {tuple(line.xs) for line in lines} == {(1, 2)}
