"""Jobs on a real Ray cluster with a killed driver, a plain `ray job submit`, and nodes that share Ray's folder."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.job_cluster import RAY, JobCluster, job_cluster, repository
from tests.support.integration.run_helpers import ROOT, SIMULATED, history, wait_for_ledger
from tests.support.integration.submitted_runs import (
    PLANTED,
    PROMPTS,
    STEPS,
    assert_planted_nowhere,
    begin,
    scale,
    stop,
    submit,
)

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.xdist_group("jobs")]


@pytest.fixture(scope="module")
def cluster() -> Iterator[JobCluster]:
    """Start a head without CPUs and one worker. Nodes and clients have dummy secrets in their environment."""
    with job_cluster(0, 8, env={"WANDB_API_KEY": PLANTED, "HF_TOKEN": PLANTED[::-1]}) as running:
        yield running


def test_a_killed_driver_is_resumed_while_another_run_is_scaled_and_stopped(
    cluster: JobCluster, tmp_path: Path
) -> None:
    """Two concurrent runs with the same settings produce the same groups and ledger despite different disruptions."""
    killed, scaled = tmp_path / "killed", tmp_path / "other"
    following = cluster.start(*submit(killed, "--retries=2"))
    begin(cluster, scaled)
    wait_for_ledger(killed, 3 * PROMPTS, limit=400)
    os.kill(read_info(killed).driver_pid, signal.SIGKILL)

    scale(cluster, scaled)
    done = cluster.end(following, timeout=400)
    assert done.code == 0, done.output[-3000:]
    assert "was ended by SIGKILL; retry 1 of 2" in done.output and "RESULT" in done.output
    stop(cluster, scaled)

    assert read_info(killed).incarnation == 1
    ours, theirs = history(killed), history(scaled)
    assert len(ours.ledger) == STEPS * PROMPTS
    assert ours.ledger == [row for row in theirs.ledger if row.step < STEPS]
    assert ours.groups == theirs.groups[: len(ours.groups)]
    assert_planted_nowhere(cluster, tmp_path, "quorum-killed-1")


def test_plain_ray_job_runs_on_the_cluster_and_refuses_a_relative_run_dir(cluster: JobCluster, tmp_path: Path) -> None:
    def train(run: Path) -> subprocess.CompletedProcess[str]:
        words = [word for word in submit(run, *SIMULATED)[1:] if not word.startswith("--")]
        command = [RAY, "job", "submit", "--working-dir", repository(), "--", "python", "-m", "quorum", "train", *words]
        return subprocess.run(command, env=cluster.env, capture_output=True, text=True, timeout=280)

    done = train(tmp_path / "plain")
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    assert read_info(tmp_path / "plain").address.endswith(f":{cluster.port}")
    refused = train(Path("runs/plain"))
    assert refused.returncode != 0 and "Ray's temporary copy" in refused.stdout, refused.stdout[-2000:]


def test_resumed_job_gets_the_edits_of_its_file(cluster: JobCluster, tmp_path: Path) -> None:
    run, file, upload = tmp_path / "edited", tmp_path / "work/my.yaml", f"--working-dir={tmp_path / 'work'}"
    file.parent.mkdir()
    file.write_text("extends: demo\nrollout: {temperature: 0.9, top_p: 0.9}\n")
    words = [word for word in submit(run, *SIMULATED)[2:] if not word.startswith("--")]
    typed = ["run.num_steps=1", "rollout.temperature=0.8", "rollout.top_p=0.8"]
    first = cluster.quorum("submit", str(file), *words, *typed, upload, f"--env=PYTHONPATH={ROOT}")
    assert first.code == 0, first.output[-3000:]
    file.write_text("extends: demo\nrollout: {temperature: 0.7, top_p: 0.9}\n")
    resumed = cluster.quorum("resume", "edited", "run.num_steps=2", upload)
    assert resumed.code == 0, resumed.output[-3000:]
    rollout = stored_config(run).rollout
    assert (rollout.temperature, rollout.top_p) == (0.7, 0.8)


def test_a_run_finishes_on_nodes_that_share_rays_folder(tmp_path: Path) -> None:
    """The worker replaces the upload in which the driver runs, as when both nodes are started on one machine."""
    with job_cluster(0) as shared:
        shared.add_node(8, shares_folder=True)
        done = shared.quorum(*submit(tmp_path / "run", *SIMULATED))
    assert done.code == 0, done.output[-3000:]
    assert "ray start --temp-dir" in done.output
    assert len(history(tmp_path / "run").ledger) == STEPS * PROMPTS
