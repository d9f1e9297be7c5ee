"""Recovery of jobs after a stop or the loss of the driver's node, compared with a plain `ray job submit`."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorum.orchestration.records.checkpoint import latest_checkpoint
from quorum.orchestration.records.run_dir import read_info
from quorum.rollout import watchdog
from tests.support.integration.job_cluster import RAY, JobCluster, job_cluster
from tests.support.integration.run_helpers import ROOT, history, wait_for_ledger
from tests.support.integration.submitted_runs import PROMPTS, STEPS, submit

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.xdist_group("jobs")]


@pytest.fixture(scope="module")
def cluster() -> Iterator[JobCluster]:
    with job_cluster(0, 4, 4) as running:
        yield running


def test_plain_ray_job_matches_a_stopped_and_resumed_run(cluster: JobCluster, tmp_path: Path) -> None:
    plain, stopped = tmp_path / "plain", tmp_path / "stopped"
    words = [word for word in submit(plain)[1:] if not word.startswith("--")]
    command = [RAY, "job", "submit", "--working-dir", str(ROOT), "--", "python", "-m", "quorum", "train"]
    done = subprocess.run([*command, *words], env=cluster.env, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    assert read_info(plain).address.endswith(f":{cluster.port}"), "the actors ran on the job's cluster"
    following = cluster.start(*submit(stopped, "run.num_steps=400"))
    wait_for_ledger(stopped, 3 * PROMPTS, limit=400)
    assert cluster.quorum("stop", "stopped").code == 0
    assert cluster.end(following).code == 143
    saved = latest_checkpoint(stopped)
    assert saved is not None
    num_steps = max(STEPS, saved[1].step + 1)
    resumed = cluster.quorum("resume", "stopped", f"run.num_steps={num_steps}", f"--working-dir={ROOT}")
    assert resumed.code == 0, resumed.output[-3000:]
    ours, theirs = history(plain), history(stopped)
    assert len(theirs.ledger) == num_steps * PROMPTS
    assert ours.ledger == [row for row in theirs.ledger if row.step < STEPS]
    assert ours.groups == theirs.groups[: len(ours.groups)]


def test_run_resumes_after_losing_the_driver_node(cluster: JobCluster, tmp_path: Path) -> None:
    run = tmp_path / "lost"
    following = cluster.start(*submit(run, "--driver-cpus=1", "--retries=2"))
    wait_for_ledger(run, 3 * PROMPTS, limit=250)
    driver = read_info(run).driver_pid
    (index,) = [index for index, mark in cluster.marks.items() if driver in watchdog.marked(mark)]
    assert index > 0, "a driver that reserves a CPU cannot run on a head without CPUs"
    cluster.kill_node(index)
    done = cluster.end(following, timeout=300)
    assert done.code == 0, done.output[-3000:]
    assert "was lost" in done.output and "submitted again as quorum-lost-2" in done.output
    assert len(history(run).ledger) == STEPS * PROMPTS
