"""A retried job that finds an empty disk and a finished run in the store."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorum.cli.main import app
from quorum.cli.train import _finish_upload
from quorum.configs.trust import EVERYTHING, TRUSTED, missing, needs
from quorum.orchestration.jobs import fetch_copy
from quorum.orchestration.records.copy_lag import PENDING_FILE
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.remote_fetch import fetch_run
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir, read_info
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


def outdated_run(tmp_path: Path) -> tuple[Path, Path]:
    """Return a run's first directory, and the one in which it has continued."""
    run, url = tmp_path / "run", f"file://{tmp_path}/store"
    RunDir.create(run_config(run, run={"copy_to": url}), "hash").close()
    RemoteCopy(run, Store(url)).copy()
    later, _ = fetch_run(url, [f"run.dir={tmp_path / 'later'}"])
    RunDir.resume(later, run_config(later, run={"copy_to": url})).close()
    RemoteCopy(later, Store(url)).copy()
    (run / "notes.txt").write_text("mine")
    return run, later


@pytest.mark.parametrize("was_interrupted", [False, True])
def test_job_that_returns_to_an_outdated_directory_continues_from_the_store(tmp_path: Path, was_interrupted) -> None:
    run, later = outdated_run(tmp_path)
    words = []
    if was_interrupted:
        (run / ".outdated/unfinished").mkdir(parents=True)
        (run / "run.json").rename(run / ".outdated/unfinished/run.json")
        words = ["demo", f"run.copy_to=file://{tmp_path}/store"]
    for _ in range(2):
        assert fetch_copy.main([str(run), *words]) == 0
    assert read_info(run) == read_info(later) and not (run / "notes.txt").exists()
    assert [file.parent.name for file in run.glob(".outdated/*/notes.txt")] == ["1"]
    assert read_info(run / ".outdated/1").incarnation == 0


@pytest.mark.parametrize("case", ["copy", "other URL"])
def test_directory_that_is_not_the_stores_is_not_replaced(tmp_path: Path, case: str) -> None:
    run, _ = outdated_run(tmp_path)
    path = shutil.copytree(run, tmp_path / "copy") if case == "copy" else run
    assert fetch_copy.main([str(path), *([] if case == "copy" else ["run.copy_to="])]) == 0
    assert (path / "notes.txt").exists()


def test_fork_on_an_empty_disk_is_fetched_with_the_approvals_of_its_overrides(tmp_path: Path, monkeypatch) -> None:
    _, later = outdated_run(tmp_path)
    monkeypatch.setenv(TRUSTED, "")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    fork, url = tmp_path / "fork", f"file://{tmp_path}/store"
    assert fetch_copy.main([str(fork), f"--fork-override=run.copy_to={url}"]) == 0
    assert read_info(fork) == read_info(later)
    assert url not in [need.subject for need in missing(needs(stored_config(fork)))]
