"""The copying process: store outages, the final upload, restarts and its lifetime."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from rich.console import Console
from typer.testing import CliRunner

from quorum.cli.main import app
from quorum.cli.top import frame
from quorum.configs.trust import EVERYTHING, TRUSTED
from quorum.errors import Interrupted, StorageError
from quorum.orchestration.records.copy_lag import LAG, PENDING_FILE, lag_metrics, record_copied_until
from quorum.orchestration.records.copy_process import COMMAND, CopyProcess, background_copy
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.remote_fetch import fetch_run
from quorum.orchestration.records.remote_owner import NotTheOwner
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.records.store import Store
from tests.support.builders import run_config
from tests.support.source_rules import ROOT

SECONDS = 60.0


def make_run(tmp_path: Path) -> tuple[Path, Path, str]:
    """Create a run directory with one file. Return it, the store's folder and the copy's URL."""
    run, store = tmp_path / "run", tmp_path / "store"
    RunDir.create(run_config(run), "hash").close()
    (run / "ledger.jsonl").write_text("1\n")
    return run, store, f"file://{store}/a"


def wait_until(is_so: Callable[[], bool]) -> None:
    began = time.monotonic()
    while not is_so():
        assert time.monotonic() - began < SECONDS
        time.sleep(0.05)


@pytest.mark.slow
def test_store_outage_is_logged_once_and_the_upload_catches_up(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run, store, url = make_run(tmp_path)
    store.write_text("a file in place of the store's folder")
    with caplog.at_level(logging.INFO, "quorum"):
        process = CopyProcess(run, url)
        wait_until(lambda: "will be retried" in caplog.text)
        (run / "metrics.jsonl").write_text("meanwhile\n")
        time.sleep(3)  # Further attempts fail during this time.
        store.unlink()
        assert process.stop(SECONDS)
    assert (store / "a" / "metrics.jsonl").read_text() == "meanwhile\n"
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"] and "works again" in caplog.text


def test_interrupted_run_keeps_its_error_and_warns_of_an_incomplete_upload(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run, store, url = make_run(tmp_path)
    store.write_text("no folder")
    began = time.monotonic()
    config = run_config(run, run={"copy_to": url}, deadlines={"save_seconds": 1})
    with pytest.raises(Interrupted), background_copy(config, run, lambda name, detail: None):
        raise Interrupted(signal.SIGTERM)
    assert time.monotonic() - began < SECONDS
    command = f"{COMMAND} {run} {url}"
    assert f"upload the rest with `{command}`" in caplog.text
    store.unlink()
    subprocess.run([sys.executable, *command.split()[1:]], check=True, timeout=SECONDS, cwd=ROOT)
    assert (store / "a" / "ledger.jsonl").exists()


@pytest.mark.slow
def test_incomplete_upload_fails_the_run_and_a_resume_completes_it(tmp_path: Path) -> None:
    run, store = tmp_path / "run", tmp_path / "store"
    store.write_text("a file in place of the store's folder")
    config = run_config(run, run={"copy_to": f"file://{store}/a"}, deadlines={"save_seconds": 1})
    run_dir = RunDir.create(config, "hash")
    with pytest.raises(StorageError, match=f"is incomplete.*quorum train --resume {run}") as caught:
        with background_copy(config, run, lambda name, detail: None), run_dir.recording_end():
            (run / "model").mkdir()
            (run / "model" / "config.json").write_text("{}")
    assert caught.value.exit_code == 5
    store.unlink()
    done = CliRunner(env={TRUSTED: EVERYTHING}).invoke(
        app, ["train", "--resume", str(run), f"deadlines.save_seconds={SECONDS}"]
    )
    assert done.exit_code == 0 and "RESULT" in done.output, done.output
    assert (store / "a" / "model" / "config.json").exists() and not (run / PENDING_FILE).exists()


@pytest.mark.slow
def test_driver_that_has_lost_its_store_warns_and_ends_with_an_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run, _, url = make_run(tmp_path)
    RemoteCopy(run, Store(url)).copy()
    other, _ = fetch_run(url, [f"run.dir={tmp_path / 'other'}"])
    RunDir.resume(other, run_config(other, run={"copy_to": url})).close()
    RemoteCopy(other, Store(url)).copy()
    with pytest.raises(NotTheOwner, match=f"only in {run}.*run.copy_to=NEW_URL"):
        with background_copy(run_config(run, run={"copy_to": url}), run, lambda name, detail: None):
            wait_until(lambda: "no longer uploaded" in caplog.text)
    assert "restarted" not in caplog.text


def test_lag_shows_in_top_with_an_alarm_until_a_round_succeeds(tmp_path: Path) -> None:
    run, url = tmp_path / "run", f"file://{tmp_path}/store"
    RunDir.create(run_config(run, run={"copy_to": url}), "hash").close()
    (run / PENDING_FILE).touch()
    record_copied_until(run, time.time() - 4000)
    console = Console(width=200, record=True)
    console.print(frame(run, {}, ""))
    shown = console.export_text()
    assert "copy lag seconds" in shown and f"alarm: {LAG} is 4,0" in shown
    process = CopyProcess(run, url)
    assert process.stop(SECONDS) and lag_metrics(run)[LAG] < SECONDS


SLOW_STORE = """
import time
from fsspec import register_implementation
from fsspec.implementations.memory import MemoryFileSystem

class Slow(MemoryFileSystem):
    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(path.removeprefix("slow://"))

    def put_file(self, lpath, rpath, callback, **options):
        super().put_file(lpath, rpath)
        if lpath.endswith("report.html"):
            open(lpath + ".begun", "w").close()
        for _ in range(40 if lpath.endswith("report.html") else 0):
            time.sleep(0.1)
            callback.relative_update(1)

register_implementation("slow", Slow)
"""


@pytest.mark.slow
def test_final_upload_outlasts_the_timeout_while_bytes_move(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run, _, _ = make_run(tmp_path)
    (tmp_path / "sitecustomize.py").write_text(SLOW_STORE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (run / "report.html").touch()
    process = CopyProcess(run, "slow://bucket/a")
    wait_until((run / "report.html.begun").exists)
    assert process.stop(2.0), "the one file takes 4 s"


def test_process_killed_just_before_the_final_upload_is_restarted(tmp_path: Path) -> None:
    run, store, url = make_run(tmp_path)
    process = CopyProcess(run, url)
    os.kill(process._process.pid, signal.SIGKILL)
    assert process.stop(SECONDS) and (store / "a" / "ledger.jsonl").exists()


@pytest.mark.slow
def test_killed_copying_process_is_restarted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run, store, url = make_run(tmp_path)
    with caplog.at_level(logging.INFO, "quorum"):
        process = CopyProcess(run, url)
        wait_until((store / "a" / "copied.json").exists)
        os.kill(process._process.pid, signal.SIGKILL)
        (run / "metrics.jsonl").write_text("later")
        wait_until((store / "a" / "metrics.jsonl").exists)
        assert process.stop(SECONDS)
    assert "ended and is restarted" in caplog.text


@pytest.mark.slow
def test_copying_process_ignores_sigterm_and_exits_with_the_driver(tmp_path: Path) -> None:
    run, store, url = make_run(tmp_path)
    code = f"from quorum.orchestration.records.copy_process import *; p = CopyProcess(Path({str(run)!r}), {url!r}); "
    code += "print(p._process.pid, flush=True); time.sleep(100)"
    driver = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, cwd=ROOT)
    assert driver.stdout is not None
    pid = int(driver.stdout.readline())
    wait_until((store / "a" / "copied.json").exists)
    os.kill(pid, signal.SIGTERM)
    time.sleep(0.5)
    assert Path(f"/proc/{pid}").exists()
    driver.kill()
    driver.wait(timeout=SECONDS)
    wait_until(lambda: not Path(f"/proc/{pid}").exists() or " Z " in Path(f"/proc/{pid}/stat").read_text())
