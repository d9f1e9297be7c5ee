"""Tests of how complete runs end: on request, with unparsable answers, and on a full disk."""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import pytest

from quorum.orchestration.records.checkpoint import checkpoint_steps, latest_checkpoint
from quorum.orchestration.records.group_table import read_groups
from quorum.orchestration.records.jsonl import read_ledger
from quorum.orchestration.records.run_dir import read_info
from quorum.utils.deadline import poll
from tests.support.integration.chaos import processes
from tests.support.integration.cluster import LOOPBACK_ENV
from tests.support.integration.exact_runs import PROMPTS, STEPS, plain_arguments
from tests.support.integration.run_helpers import (
    SIMULATED,
    Finished,
    descendants,
    finish,
    history,
    quorum,
    seconds_until_gone,
    start,
    wait_for_ledger,
)

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1500)]

GONE_SECONDS = 10.0
"""Every process of a run must exit within this time after the driver."""
TRIALS = int(os.environ.get("SIGTERM_TRIALS", "2"))
"""How often the SIGTERM test stops its run. `make chaos` asks for more."""
FEW = 8
ONE_SAMPLER = "rollout.num_samplers=1"
SMALL = (f"rollout.prompts_per_step={FEW}", ONE_SAMPLER, *SIMULATED, "report.audit=false")


@pytest.fixture(scope="module")
def unparsed_run(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Finished]:
    """Return a run in which no answer could be extracted."""
    run = tmp_path_factory.mktemp("unparsed_run") / "run"
    return run, quorum(*plain_arguments(run, *SMALL, "rollout.engine.options.answers=[He has 7 apples]"))


def test_run_without_extractable_answers_ends_before_its_second_step(unparsed_run: tuple[Path, Finished]) -> None:
    run, ended = unparsed_run
    assert ended.code == 3, ended.output[-3000:]
    assert ended.output.count("| He has 7 apples") == 3 and "voting.extractor=auto" in ended.output
    assert f"quorum train --resume {run}" in ended.output and "Traceback" not in ended.output
    rows = [row for row in read_ledger(run) if row.step == 0]
    assert len(rows) == FEW
    assert set(read_groups(run, step=0).column("prompt_id").to_pylist()) == {row.prompt_id for row in rows}


def test_ctrl_c_after_a_resume_saves_prints_the_resume_command_and_leaves_no_process(
    unparsed_run: tuple[Path, Finished],
) -> None:
    run, _ = unparsed_run
    process = start("train", "--resume", str(run), "run.num_steps=200", "run.max_empty_steps=200")
    wait_for_ledger(run, 3 * FEW, limit=200)
    pids, began = descendants(process.pid), time.monotonic()
    assert len(pids) > 3, "Ray, a sampler and a voter run below the driver"
    os.kill(process.pid, signal.SIGINT)
    stopped = finish(process, began)
    assert stopped.code == 130, stopped.output[-3000:]
    assert f"quorum train --resume {run}" in stopped.output and "Traceback" not in stopped.output
    seconds_until_gone(pids, GONE_SECONDS)
    assert read_info(run).state == "interrupted"
    saved, rows = latest_checkpoint(run), read_ledger(run)
    assert saved is not None and 3 <= saved[1].step < 200
    assert [row.step for row in rows] == [step for step in range(saved[1].step) for _ in range(FEW)]
    assert len(rows) == len({row.group_id for row in rows})


def process_tree(driver: int) -> list[int]:
    """Return the process IDs of the driver, its descendants and the detached watchdogs."""
    family = [driver, *descendants(driver)]
    found = set(family)
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            words = (entry / "cmdline").read_bytes().decode(errors="replace").split("\0")
            if any(word.endswith("watchdog.py") for word in words) and {str(pid) for pid in family} & set(words):
                found.add(int(entry.name))
    return sorted(found)


def begin(run: Path, *words: str) -> subprocess.Popen[str]:
    """Start a run that saves no checkpoint until it is stopped."""
    unsaved = ("run.num_steps=1000", "checkpoint.every_steps=1000", "evaluation.data=[]", "report.audit=false")
    return start(*plain_arguments(run, *unsaved, "rollout.completions_per_prompt=4", *words))


def terminate_all_processes(process: subprocess.Popen[str]) -> Finished:
    """Send SIGTERM to all processes at once, as systemd, `timeout` and Slurm do. Check that none survives."""
    pids, began = process_tree(process.pid), time.monotonic()
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    done = finish(process, began, timeout=120)
    seconds_until_gone(pids, GONE_SECONDS)
    assert done.code == 143 and "Traceback" not in done.output, done.output[-3000:]
    return done


@pytest.mark.timeout(400 * TRIALS)
def test_sigterm_to_all_processes_always_leaves_a_checkpoint(tmp_path: Path) -> None:
    run, seen, chance = tmp_path / "run", 0, random.Random(TRIALS)
    for trial in range(TRIALS):
        process = start("train", "--resume", str(run)) if trial else begin(run)
        wait_for_ledger(run, PROMPTS * (seen + 1), limit=240)
        time.sleep(chance.uniform(0, 6))
        output = terminate_all_processes(process).output
        assert "--resume" in output
        saved = max(checkpoint_steps(run), default=0)
        assert saved > seen, f"trial {trial}: nothing saved after {seen} steps\n{output[-3000:]}"
        assert read_info(run).state == "interrupted"
        seen = saved


def test_stop_before_the_first_step_reports_no_checkpoint(tmp_path: Path) -> None:
    process = begin(tmp_path / "run", *SIMULATED, "rollout.engine.options.start_seconds=200")
    began = time.monotonic()
    while not processes(process.pid, "voter"):  # Wait until Ray is running, but before any group finishes.
        assert process.poll() is None and time.monotonic() - began < 240, finish(process, began, 10.0).output[-3000:]
        time.sleep(0.1)
    assert "before the first step finished" in terminate_all_processes(process).output


def test_a_full_disk_ends_the_run_and_keeps_what_was_written(tmp_path: Path) -> None:
    mount = tmp_path / "small"
    mount.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", str(mount)], capture_output=True, timeout=30, check=False
    )
    if mounted.returncode:
        pytest.skip("mounting a small file system needs root")
    try:
        process = start(*plain_arguments(mount / "run", "checkpoint.every_steps=1", "checkpoint.keep=50", ONE_SAMPLER))
        poll((mount / "run/run.json").exists, 120, "the run's start")
        (mount / "another program's file").write_bytes(bytes(180 << 20))  # The run's own check has passed.
        done = finish(process, time.monotonic())
        assert done.code == 5, done.output[-3000:]
        assert "disk full" in done.output and "--resume" in done.output
        written = [file for file in (mount / "run" / "groups").glob("*.parquet") if not file.name.startswith("greedy")]
        assert 0 < len(written) <= STEPS
    finally:
        subprocess.run(["umount", str(mount)], timeout=30, check=False)


@pytest.mark.parametrize(("after_seconds", "signum"), [(6.0, signal.SIGTERM), (20.0, signal.SIGINT)])
def test_signal_during_actor_startup_ends_the_run_and_leaves_no_process(
    tmp_path: Path, after_seconds: float, signum: signal.Signals
) -> None:
    run = tmp_path / "run"
    process = start(*plain_arguments(run))
    time.sleep(after_seconds)
    pids = descendants(process.pid)
    began = time.monotonic()
    os.kill(process.pid, signum)
    done = finish(process, began, timeout=60)
    assert done.code == 128 + signum, done.output[-3000:]
    assert done.seconds < 40
    assert "Traceback" not in done.output
    seconds_until_gone(pids, GONE_SECONDS)


def test_run_on_an_existing_cluster_gives_the_same_results(undisturbed: Path, tmp_path: Path) -> None:
    """The cluster's workers have another working directory, and the cluster outlives the run."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    ray = [sys.executable, "-m", "ray.scripts.scripts", "start", "--head", "--block", "--num-cpus=8"]
    options = ["--node-ip-address=127.0.0.1", f"--port={address.split(':')[1]}", "--include-dashboard=false"]
    options += ["--min-worker-port=0", "--max-worker-port=0"]  # Another test's cluster may use the default range.
    environment = os.environ | LOOPBACK_ENV | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "0" * 64}
    with open(tmp_path / "ray.log", "w") as log:
        began = subprocess.Popen([*ray, *options], env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        wait_until_reached(address, limit=60)
        done = quorum(
            *plain_arguments(tmp_path / "cluster", f"cluster.address={address}", ONE_SAMPLER), env=environment
        )
        assert done.code == 0, done.output[-3000:]
        assert began.poll() is None
        small = quorum(
            *plain_arguments(tmp_path / "large", f"cluster.address={address}", "learner.num_ranks=20"),
            env=environment,
        )
        assert small.code == 4 and "the cluster has 8" in small.output
    finally:
        os.killpg(began.pid, signal.SIGTERM)
        began.wait(timeout=60)
        forget(address)
    assert history(tmp_path / "cluster") == history(undisturbed)


def wait_until_reached(address: str, limit: float) -> None:
    host, port = address.split(":")
    began = time.monotonic()
    while time.monotonic() - began < limit:
        try:
            socket.create_connection((host, int(port)), timeout=1).close()
            return
        except OSError:
            time.sleep(0.2)
    raise AssertionError(f"nobody listened on {address} within {limit:.0f} s")


def forget(address: str) -> None:
    """Remove the address that `ray start` records for later clients, which stays even after the cluster stops."""
    current = Path(tempfile.gettempdir()) / "ray" / "ray_current_cluster"
    if current.exists() and current.read_text().strip() == address:
        current.unlink()
