"""Tests for creating and locking a run directory, and for the metadata files in it."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorum.analysis.report.summary import story
from quorum.errors import (
    ConfigError,
    DataError,
    Interrupted,
    ResourceError,
    StoppedByGuard,
    StorageError,
)
from quorum.host.machine import SUBMITTED_AS
from quorum.orchestration.records import run_dir, start_times
from quorum.orchestration.records.run_dir import RunDir, is_locked, read_info, resolve_run
from quorum.orchestration.records.start_times import (
    ACTORS,
    FILES,
    GROUPS,
    IMPORTS,
    RAY,
    UPDATE,
    WEIGHTS,
    StartTimes,
    read_start,
)
from quorum.orchestration.setup import preflight
from quorum.utils.storage import write_atomic
from tests.support.builders import run_config
from tests.support.captured_log import CapturedLog


def test_existing_directory_is_rejected_with_the_applicable_fixes(tmp_path: Path) -> None:
    RunDir.create(run_config(tmp_path / "run"), "hash of its training prompts").close()
    with pytest.raises(ConfigError, match=r"exists.*run\.dir=.*--resume"):
        RunDir.create(run_config(tmp_path / "run"))
    RunDir.create(run_config(tmp_path / "evaluation")).close()
    with pytest.raises(ConfigError, match=r"exists.*run\.dir=") as caught:
        RunDir.create(run_config(tmp_path / "evaluation"))
    assert "--resume" not in str(caught.value)


def test_kill_during_creation_leaves_no_run_directory(tmp_path: Path) -> None:
    """Creating the directory waits for Git, which can be slow. A run killed at that point can be started again."""
    code = (
        "import os, sys\n"
        "from quorum.orchestration.records import run_dir; from tests.support.builders import run_config\n"
        "run_dir.commit = lambda: os._exit(9)\n"
        "run_dir.RunDir.create(run_config(sys.argv[1]))"
    )
    words = [sys.executable, "-c", code, str(tmp_path / "run")]
    assert subprocess.run(words, timeout=60, check=False, cwd=Path(__file__).parents[4]).returncode == 9
    assert not list(tmp_path.iterdir())
    RunDir.create(run_config(tmp_path / "run")).close()
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_only_one_of_two_concurrent_drivers_creates_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def meanwhile() -> str:
        monkeypatch.undo()
        winners.append(RunDir.create(run_config(tmp_path / "run")))
        return "commit"

    winners: list[RunDir] = []
    monkeypatch.setattr("quorum.orchestration.records.run_dir.commit", meanwhile)
    with pytest.raises(ConfigError, match="exists"):
        RunDir.create(run_config(tmp_path / "run"))
    [winner] = winners
    assert is_locked(winner.path) and read_info(winner.path) == winner.info
    assert [path.name for path in tmp_path.iterdir()] == ["run"]
    winner.close()


def test_second_driver_is_refused_while_the_first_is_running(tmp_path: Path) -> None:
    run = RunDir.create(run_config(tmp_path / "run"))
    with pytest.raises(ResourceError, match=f"pid {os.getpid()}"):
        RunDir.resume(run.path, run_config(run.path))
    run.close()


def test_a_run_is_found_by_path_or_by_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    RunDir.create(run_config(tmp_path / "runs" / "mine")).close()
    assert resolve_run("mine") == resolve_run("runs/mine") == tmp_path / "runs" / "mine"
    with pytest.raises(DataError, match=r"runs/\. Available runs: mine"):
        resolve_run("other")


def test_a_failed_atomic_write_leaves_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "no space left")

    write_atomic(tmp_path / "state.json", "old")
    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(StorageError, match="disk full"):
        write_atomic(tmp_path / "state.json", "new")
    assert [file.read_text() for file in tmp_path.iterdir()] == ["old"]


@pytest.mark.parametrize("name", ["", "my-run"])
def test_resume_hint_uses_the_job_name_for_a_submitted_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv(SUBMITTED_AS, name)
    run = RunDir.create(run_config(tmp_path / "run"), "hash of prompts")
    way_on = "quorum resume my-run" if name else f"quorum train --resume {tmp_path / 'run'}"
    with pytest.raises(Interrupted, match=f"continue with `{way_on}`"), run.recording_end():
        raise Interrupted(15)
    assert f"to resume: {way_on}" in story(run.path)


def test_uncreatable_directory_raises_a_resource_error() -> None:
    with pytest.raises(ResourceError, match="run.dir"):
        RunDir.create(run_config(Path("/proc/x/y")))


def test_original_error_is_raised_when_the_final_state_cannot_be_saved(tmp_path: Path) -> None:
    run = RunDir.create(run_config(tmp_path / "run"), "hash of prompts")
    (run.path / "run.json").unlink()
    (run.path / "run.json").mkdir()  # Renaming a file onto a directory fails.
    with pytest.raises(StorageError, match="disk full") as told, run.recording_end():
        raise StorageError("disk full")
    assert "Finished work has been saved" in told.value.__notes__[0]
    for end in (Interrupted(15), StoppedByGuard("collapsed", 3)):
        with pytest.raises(type(end)), run.recording_end():
            raise end


def test_preflight_detects_an_unwritable_run_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path) != tmp_path)
    with pytest.raises(ResourceError, match="run.dir"):
        preflight._check_run_dir(run_config(tmp_path / "run"))
    preflight._check_run_dir(run_config(tmp_path / "not there yet" / "run"))


class Clock:
    """A fake monotonic clock that the test advances."""

    now = 100.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(start_times, "time", made)
    return made


def started(clock: Clock) -> StartTimes:
    times = StartTimes(clock.monotonic())
    for name, seconds in ((IMPORTS, 1.0), (RAY, 2.0), (ACTORS, 10.0), (FILES, 0.5), (WEIGHTS, 1.5)):
        clock.now += seconds
        times.mark(name)
    times.parts |= {"samplers": 9.5, "learner": 6.0}
    return times


def test_startup_phases_sum_to_the_time_of_the_first_update(clock: Clock, tmp_path: Path) -> None:
    times, said = started(clock), CapturedLog()
    clock.now += 3.0
    times.mark(GROUPS)
    clock.now += 1.0
    times.end(tmp_path)
    table = read_start(tmp_path)
    assert table["seconds"] == sum(times.phases.values()) == 19.0
    assert table["ready_seconds"] == 15.0, "the run is ready when every sampler has the weights"
    assert list(times.phases) == [IMPORTS, RAY, ACTORS, FILES, WEIGHTS, GROUPS, UPDATE]
    [line] = said
    assert "first update after 19.0 s" in line and "start.json" in line
    assert (table["phases"][ACTORS], table["phases"][FILES]) == (10.0, 0.5)
    assert table["parts"] == {"learner": 6.0, "samplers": 9.5}


def test_startup_timing_stops_after_the_first_update(clock: Clock, tmp_path: Path) -> None:
    times, said = started(clock), CapturedLog()
    times.end(tmp_path)
    before = read_start(tmp_path)
    clock.now += 50.0
    times.mark(GROUPS)
    times.end(tmp_path)
    assert read_start(tmp_path) == before and len(said) == 1
    assert StartTimes.over().phases == {}


@pytest.mark.parametrize(
    ("edited", "suffix"),
    [
        ("docs/results/summary.json", ""),
        ("untracked.txt", ""),
        ("orchestration/run_dir.py", "-dirty"),
        ("configs/stable.yaml", "-dirty"),
    ],
)
def test_commit_is_dirty_after_a_change_outside_the_published_results(tmp_path, monkeypatch, edited, suffix):
    git = ["git", "-C", str(tmp_path), "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    for name in ("docs/results/summary.json", "orchestration/run_dir.py", "configs/stable.yaml"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("old")
    for command in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "-m", "First"]):
        subprocess.run([*git, *command], check=True, capture_output=True)
    head = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
    monkeypatch.setattr(run_dir, "__file__", str(tmp_path / "orchestration/run_dir.py"))
    monkeypatch.delenv(run_dir.COMMIT, raising=False)

    (tmp_path / edited).write_text("changed")

    assert run_dir.commit() == head + suffix
