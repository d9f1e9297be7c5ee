"""The supervisor with real child processes: retries, stop signals and cleanup of the driver."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from quorum.configs.load import load_config
from quorum.orchestration.jobs import prestop, supervisor
from quorum.orchestration.records.remote_copy import RemoteCopy
from quorum.orchestration.records.run_dir import RunDir, read_info
from quorum.orchestration.records.store import Store
from tests.support.worker_processes import left_after

ROOT = Path(__file__).parents[4]
SECONDS = 30.0
DRIVER = """
import os, signal, sys, time
from pathlib import Path
run = Path(sys.argv[1]); words = sys.argv[2:]
with open(run / "attempts", "a") as file:
    print(*words, file=file)
if "wait" in words or (run / "wait").exists():
    def came(signum, frame):
        with open(run / "signals", "a") as file:
            print(signum, file=file)
    signal.signal(signal.SIGTERM, came)
    (run / "pid").write_text(str(os.getpid()))
    deadline = time.monotonic() + 30
    while not (run / "signals").exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    time.sleep(1.0)  # Leave time for a second signal to arrive.
    sys.exit(143)
codes = (run / "codes").read_text().split()
if codes[0].startswith("+"):
    (run / "checkpoints").mkdir(exist_ok=True)
    (run / "checkpoints" / "latest").write_text(str(len(codes)))
    codes[0] = codes[0][1:]
(run / "codes").write_text(" ".join(codes[1:]))
(run / "run.json").write_text("{}")
if codes[0] == "kill":
    os.kill(os.getpid(), signal.SIGKILL)
sys.exit(int(codes[0]))
"""

DRIVER_WHOSE_UPLOAD_IS_REPLACED = """
import shutil, sys
from pathlib import Path
upload = Path(sys.argv[1])
if not (upload / "my.yaml").exists():
    shutil.rmtree(upload)
    upload.mkdir()
    (upload / "my.yaml").write_text("extends: demo")
sys.exit(0 if Path("my.yaml").exists() else 2)
"""


@pytest.fixture
def driver(tmp_path: Path) -> list[str]:
    """Return a fake driver command that records its arguments and exits as the file `codes` specifies."""
    (tmp_path / "driver.py").write_text(DRIVER)
    return [sys.executable, str(tmp_path / "driver.py"), str(tmp_path)]


def supervise(run: Path, driver: list[str], *words: str, cwd: Path = ROOT) -> subprocess.Popen[str]:
    code = (
        "import sys; from quorum.orchestration.jobs import supervisor as s; "
        f"s.FIRST_WAIT_SECONDS = s.LONGEST_WAIT_SECONDS = 0.05; sys.exit(s.main(sys.argv[1:], {driver!r}))"
    )
    return subprocess.Popen(
        [sys.executable, "-c", code, "--run", str(run), *words], cwd=cwd, stderr=subprocess.PIPE, text=True
    )


def attempts(run: Path) -> list[str]:
    return (run / "attempts").read_text().splitlines()


def until(path: Path) -> str:
    deadline = time.monotonic() + SECONDS
    while not (path.exists() and path.read_text()):
        assert time.monotonic() < deadline, f"{path.name} was never written"
        time.sleep(0.02)
    return path.read_text()


def test_killed_and_failed_drivers_are_resumed_and_logged(tmp_path: Path, driver: list[str]) -> None:
    (tmp_path / "codes").write_text("kill 5 4 0")
    process = supervise(tmp_path, driver, "--retries", "3", "--set=a=1", "--", "my.yaml", "x=2")
    _, log = process.communicate(timeout=SECONDS)
    assert process.returncode == 0
    assert attempts(tmp_path) == ["my.yaml x=2 a=1"] + [f"--resume {tmp_path} a=1"] * 3
    assert "was ended by SIGKILL; retry 1 of 3" in log
    assert "ended with exit code 5; retry 2 of 3" in log


@pytest.mark.parametrize("code", [0, 2, 3, 4, 130, 143])
def test_permanent_exit_codes_are_not_retried(tmp_path: Path, driver: list[str], code: int) -> None:
    (tmp_path / "codes").write_text(f"{code} 0")
    process = supervise(tmp_path, driver, "--retries", "3", "--", "my.yaml")
    process.communicate(timeout=SECONDS)
    assert (process.returncode, len(attempts(tmp_path))) == (code, 1)


def test_a_driver_is_restarted_in_the_new_copy_of_a_replaced_upload(tmp_path: Path) -> None:
    upload = tmp_path / "upload"
    upload.mkdir()
    driver = [sys.executable, "-c", DRIVER_WHOSE_UPLOAD_IS_REPLACED, str(upload)]
    process = supervise(tmp_path, driver, "--retries", "1", "--", "my.yaml", cwd=upload)
    _, log = process.communicate(timeout=SECONDS)
    assert process.returncode == 0, log
    assert "ray start --temp-dir" in log


def test_an_upload_that_is_unpacked_after_the_driver_failed_is_entered(tmp_path: Path, monkeypatch) -> None:
    upload = tmp_path / "upload"
    upload.mkdir()
    monkeypatch.chdir(upload)
    driver = ["sh", "-c", f"test -e my.yaml || {{ rmdir {upload}; exit 2; }}"]
    supervised = supervisor.Supervisor(tmp_path, 1, driver)

    def unpack_during_the_delay(seconds, child=None):
        if child is None:
            upload.mkdir()
            (upload / "my.yaml").touch()
        return False

    monkeypatch.setattr(supervised, "_wait", unpack_during_the_delay)
    assert supervised.drive(["my.yaml"]) == 0


@pytest.mark.parametrize(("codes", "code"), [("5 kill 1", 5), ("kill 1 5", 1)])
def test_retries_end_with_the_last_code_but_not_137(tmp_path: Path, driver: list[str], codes: str, code: int) -> None:
    """Exit code 137 would make the client treat the job as lost and submit it again."""
    (tmp_path / "codes").write_text(codes)
    process = supervise(tmp_path, driver, "--retries", "1", "--", "my.yaml")
    _, log = process.communicate(timeout=SECONDS)
    assert process.returncode == code and len(attempts(tmp_path)) == 2
    assert "all 1 retries are used up" in log


@pytest.mark.parametrize(("how", "kept"), [("--resume", "a.b=1 c=2 "), ("--again", "")])
def test_resumed_submission_passes_its_file_but_no_preset(
    tmp_path: Path, driver: list[str], how: str, kept: str
) -> None:
    (tmp_path / "codes").write_text("5 0 0")
    (tmp_path / "run.json").write_text("{}")
    file = tmp_path / "my.yaml"
    file.touch()
    for config in (str(file), "srt"):
        words = [config, f"run.dir={tmp_path}", "a.b=1", "c=2"]
        process = supervise(tmp_path, driver, "--retries", "1", how, "--set=c=3", "--", *words)
        process.communicate(timeout=SECONDS)
        assert process.returncode == 0
    assert attempts(tmp_path) == [*[f"--resume {tmp_path} {file} {kept}c=3"] * 2, f"--resume {tmp_path} {kept}c=3"]


@pytest.mark.parametrize("has_config", [True, False])
def test_resumed_submission_passes_no_stored_file_of_another_run(
    tmp_path: Path, driver: list[str], has_config: bool
) -> None:
    (tmp_path / "codes").write_text("0")
    (tmp_path / "other").mkdir()
    for name in ("run.json", "other/run.json", "other/config.yaml"):
        (tmp_path / name).write_text("{}")
    config = [str(tmp_path / "other/config.yaml")] if has_config else []
    process = supervise(tmp_path, driver, "--resume", "--", *config, "a.b=1", f"run.dir={tmp_path}")
    process.communicate(timeout=SECONDS)
    assert attempts(tmp_path) == [f"--resume {tmp_path} a.b=1"]


@pytest.mark.parametrize("how", ["--resume", "--again"])
def test_a_run_that_lost_its_node_waits_for_its_resources(tmp_path: Path, driver: list[str], how: str) -> None:
    (tmp_path / "codes").write_text("4 4 0")
    (tmp_path / "run.json").write_text("{}")
    process = supervise(tmp_path, driver, "--retries", "3", how, "--", "my.yaml")
    process.communicate(timeout=SECONDS)
    assert (process.returncode, len(attempts(tmp_path))) == (0, 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "has_copy"),
    [("--resume", True), ("--resume", False), pytest.param("--again", True, marks=pytest.mark.slow)],
)
def test_retried_job_on_an_empty_disk_resumes_from_the_remote_copy(
    tmp_path: Path, driver: list[str], how: str, has_copy: bool
) -> None:
    run, url = tmp_path / "scratch" / "a", f"file://{tmp_path}/store"
    words = ["demo", f"run.dir={run}", f"run.copy_to={url}"]
    if has_copy:
        first = RunDir.create(load_config("demo", [f"run.dir={tmp_path}/lost", words[2]]), "hash")
        RemoteCopy(first.path, Store(url)).copy()
        first.close()
    (tmp_path / "codes").write_text("0")
    process = supervise(run, driver, how, "--", *words)
    _, log = process.communicate(timeout=SECONDS)
    assert process.returncode == 0, log
    if has_copy:
        assert attempts(tmp_path)[0].startswith(f"--resume {run}") and read_info(run).run_id == first.info.run_id
    else:
        assert attempts(tmp_path) == [" ".join(words)]


@pytest.mark.slow
def test_unreachable_store_is_retried_and_no_new_run_starts(tmp_path: Path, driver: list[str]) -> None:
    (tmp_path / "store").write_text("a file in place of the store's folder")
    words = ["demo", f"run.dir={tmp_path}/a", f"run.copy_to=file://{tmp_path}/store/a"]
    process = supervise(tmp_path / "a", driver, "--resume", "--retries=1", "--", *words)
    _, log = process.communicate(timeout=SECONDS)
    assert process.returncode == 4 and log.count("cannot be used") == 2 and not (tmp_path / "attempts").exists()


def tell(pid: int) -> None:
    """Send SIGTERM from a process that is not an ancestor of `pid`."""
    subprocess.run([sys.executable, "-c", f"import os; os.kill({pid}, 15)"], timeout=SECONDS, check=True)


@pytest.mark.parametrize("is_ancestor", [True, False])
def test_the_driver_gets_exactly_one_signal_to_stop(tmp_path: Path, driver: list[str], is_ancestor: bool) -> None:
    """Ray signals the whole process tree, including the driver. Other senders signal only the supervisor."""
    process = supervise(tmp_path, driver, "--retries", "3", "--", "wait")
    pid = int(until(tmp_path / "pid"))
    if is_ancestor:
        for target in (process.pid, pid):
            os.kill(target, signal.SIGTERM)
    else:
        tell(process.pid)
    process.communicate(timeout=SECONDS)
    assert process.returncode == 143
    assert (tmp_path / "signals").read_text().split() == ["15"]
    assert len(attempts(tmp_path)) == 1


def test_a_stopped_supervisor_reaps_the_orphans_of_its_driver(tmp_path: Path) -> None:
    """Ray would wait for them, and a container without an init process would leave them as zombies."""
    driver = ["sh", "-c", f"sleep 2 2>/dev/null & echo $! > {tmp_path}/orphan; wait"]
    process = supervise(tmp_path, driver)
    orphan = int(until(tmp_path / "orphan"))
    tell(process.pid)
    process.communicate(timeout=SECONDS)
    assert process.returncode == 143
    assert not Path(f"/proc/{orphan}").exists()


def test_prestop_hook_finds_only_supervisors(tmp_path: Path) -> None:
    """Start a dummy with a supervisor's command line, under a shell whose command contains the same text.

    The option -S keeps Python from finding the real module.
    """
    modules = tmp_path.joinpath(*prestop.SUPERVISOR.split("."))
    modules.parent.mkdir(parents=True)
    modules.with_suffix(".py").write_text("import time; print('ready', flush=True); time.sleep(30)")
    command = f"{sys.executable} -S -m {prestop.SUPERVISOR} --run /shared/a; echo ended by $?"
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    shell = subprocess.Popen(["sh", "-c", command], cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True)
    assert shell.stdout is not None and shell.stdout.readline() == "ready\n"
    (found,) = [pid for pid in prestop.supervisors() if psutil.Process(shell.pid) in psutil.Process(pid).parents()]
    os.kill(found, signal.SIGTERM)
    assert shell.communicate(timeout=SECONDS)[0] == "ended by 143\n"


def test_no_driver_outlives_its_supervisor(tmp_path: Path, driver: list[str]) -> None:
    process = supervise(tmp_path, driver, "--", "wait")
    pid = int(until(tmp_path / "pid"))
    process.kill()
    process.communicate(timeout=SECONDS)
    assert left_after([pid], SECONDS) == []


def test_driver_receives_the_submitted_run_name(tmp_path: Path) -> None:
    code = f"import os; open({str(tmp_path / 'name')!r}, 'w').write(os.environ['{supervisor.SUBMITTED_AS}'])"
    supervised = supervisor.Supervisor(tmp_path, 0, [sys.executable, "-c", code], name="a")
    assert supervised.drive(["x"]) == 0
    assert (tmp_path / "name").read_text() == "a"


def commands_of(run: Path, monkeypatch, drivers: list[str | None], *, again: bool, fork: str = "") -> list[str]:
    """Return the commands of a job whose drivers fail in turn, and leave these contents of `run.json`."""
    supervised, commands = supervisor.Supervisor(run, 9, ["train"], fetch_command=["fetch"], fork=fork), []

    def run_child(command):
        commands.append(" ".join(command).replace(str(run), "RUN"))
        if command[0] == "fetch" or not drivers:
            return 0
        if (info := drivers.pop(0)) is not None:
            (run / "run.json").write_text(info)
        return 5

    monkeypatch.setattr(supervised, "_run_child", run_child)
    monkeypatch.setattr(supervised, "_wait", lambda seconds: False)
    assert supervised.drive(["my.yaml", "a.b=1"], again=again) == 0
    return commands


def test_only_the_start_of_a_job_checks_whether_its_directory_is_outdated(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "run.json").write_text("{}")
    (tmp_path / "copying.log").touch()
    assert commands_of(tmp_path, monkeypatch, ["{}"], again=True) == ["fetch RUN", *["train --resume RUN"] * 2]


def test_fork_is_retried_with_its_overrides_until_it_has_stored_them(tmp_path: Path, monkeypatch) -> None:
    drivers = [None, '{"drivers": []}', '{"drivers": ["a", "b"]}']
    assert commands_of(tmp_path, monkeypatch, drivers, again=False, fork="STEP") == [
        "train --resume STEP my.yaml a.b=1",
        "fetch RUN --fork-override=a.b=1",
        "train --resume STEP my.yaml a.b=1",
        "train --resume RUN my.yaml a.b=1",
        "train --resume RUN",
    ]
