"""A retried job that finds an empty disk and a finished run in the store."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorum.cli.main import app
from quorum.cli.train import _finish_upload
from quorum.configs.trust import EVERYTHING, TRUSTED
from quorum.orchestration.jobs import fetch_copy
from quorum.orchestration.records.copy_lag import PENDING_FILE
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.records.store import Store
from quorum.types import Role
from tests.support.builders import run_config
from tests.support.run_builder import close_step, make_run


@pytest.fixture(autouse=True)
def trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(TRUSTED, EVERYTHING)


def fetch_finished_run(tmp_path: Path, *, has_model: bool, mode: str = "train") -> Path:
    """Upload a finished run without its report, delete its directory and fetch it as a retried job does."""
    run, url = tmp_path / "run", f"file://{tmp_path}/store"
    with RunDir.create(run_config(run, run={"copy_to": url, "mode": mode}), "hash").recording_end():
        if has_model:
            (run / "model").mkdir()
            (run / "model/config.json").write_text("{}")
    RemoteCopy(run, Store(url)).copy()
    shutil.rmtree(run)
    assert fetch_copy.main([str(run), "demo", f"run.copy_to={url}"]) == 0
    return run


def test_first_override_can_be_longer_than_a_file_name(tmp_path: Path) -> None:
    words = [f"data.system_prompt={'x' * 300}", "model.path=base", "data.train.0.path=prompts.jsonl", "run.dir=run"]
    assert fetch_copy.main([str(tmp_path / "run"), *words]) == 0


def test_retry_of_a_finished_run_succeeds(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run = fetch_finished_run(tmp_path, has_model=True)
    assert "no checkpoint of step" in caplog.text
    done = CliRunner().invoke(app, ["train", "--resume", str(run)])
    assert done.exit_code == 0 and "RESULT" in done.output, done.output
    assert (tmp_path / "store/report.html").exists() and not (run / PENDING_FILE).exists()


def test_retry_of_a_run_that_ended_early_reports_its_trained_steps(tmp_path: Path) -> None:
    run = fetch_finished_run(tmp_path, has_model=True)
    close_step(run, make_run(tmp_path / "other"), 6, {0: ["7", "7", "9"]}, Role.TRAIN)
    result = _finish_upload(None, [], str(run))
    assert result.num_steps == 7


@pytest.mark.parametrize("mode", ["train", "rollout_only"])
def test_copy_without_results_does_not_count_as_finished(tmp_path: Path, mode: str) -> None:
    assert not (fetch_finished_run(tmp_path, has_model=False, mode=mode) / PENDING_FILE).exists()
