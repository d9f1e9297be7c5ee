"""Jobs on a real Ray cluster on loopback: submitting, scaling, stopping and recovering from a killed driver."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorum.orchestration.records.checkpoint import latest_checkpoint
from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.job_cluster import RAY, JobCluster, job_cluster, repository
from tests.support.integration.run_helpers import ROOT, SIMULATED, history, wait_for_ledger

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.xdist_group("jobs")]

STEPS, PROMPTS, K = 6, 16, 8
ALL_JOBS = "import sys; from ray.job_submission import JobSubmissionClient as C; print(C(sys.argv[1]).list_jobs())"
PLANTED = "planted-s3cr3t-0123456789abcdef"


@pytest.fixture(scope="module")
def cluster() -> Iterator[JobCluster]:
    """Start a head without CPUs and one worker. Nodes and clients have dummy secrets in their environment."""
    with job_cluster(0, 8, env={"WANDB_API_KEY": PLANTED, "HF_TOKEN": PLANTED[::-1]}) as running:
        yield running


def submit(run: Path, *overrides: str) -> list[str]:
    """Return the `quorum submit` arguments for a small run of the demo model."""
    return [
        "submit",
        "demo",
        f"run.dir={run}",
        f"model.path={ROOT / 'data/demo/base'}",
        f"run.num_steps={STEPS}",
        f"rollout.prompts_per_step={PROMPTS}",
        f"rollout.completions_per_prompt={K}",
        "rollout.num_samplers=1",
        "learner.num_ranks=1",
        "evaluation.data=[]",
        "checkpoint.every_steps=2",
        "report.tensorboard=false",
        "report.audit=false",
        f"--working-dir={repository()}",
        *overrides,
    ]


def test_a_run_is_submitted_scaled_and_stopped(cluster: JobCluster, tmp_path: Path) -> None:
    scaled = tmp_path / "scaled"
    begin(cluster, scaled, *SIMULATED)
    scale(cluster, scaled)
    stop(cluster, scaled)
    assert_planted_nowhere(cluster, tmp_path, "quorum-scaled-1")


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_run_finishes_on_nodes_that_share_rays_folder(tmp_path: Path) -> None:
    """The worker replaces the upload in which the driver runs, as when both nodes are started on one machine."""
    with job_cluster(0) as shared:
        shared.add_node(8, shares_folder=True)
        done = shared.quorum(*submit(tmp_path / "run", *SIMULATED))
    assert done.code == 0, done.output[-3000:]
    assert "ray start --temp-dir" in done.output
    assert len(history(tmp_path / "run").ledger) == STEPS * PROMPTS


def begin(cluster: JobCluster, run: Path, *words: str) -> None:
    """Submit a long run without waiting for it."""
    begun = cluster.quorum(*submit(run, "run.num_steps=400", "--no-wait", *words))
    assert begun.code == 0, begun.output


def scale(cluster: JobCluster, scaled: Path) -> None:
    """Add a second sampler to a run, addressing the run by name."""
    wait_for_ledger(scaled, PROMPTS, limit=400)
    more = cluster.quorum("scale", scaled.name, "--samplers", "2")
    assert more.code == 0 and "2 samplers READY" in more.output, more.output


def stop(cluster: JobCluster, run: Path) -> None:
    """Stop a run by name after it has completed `STEPS` steps."""
    wait_for_ledger(run, STEPS * PROMPTS, limit=400)
    stopped = cluster.quorum("stop", run.name)
    assert stopped.code == 0 and "stopped after" in stopped.output, stopped.output
    saved = latest_checkpoint(run)
    assert read_info(run).state == "interrupted" and saved is not None and saved[1].step >= STEPS


def assert_planted_nowhere(cluster: JobCluster, runs: Path, job: str) -> None:
    """Assert that no secret appears in Ray's job list, the cluster's logs or the run directories."""
    # Use a subprocess, because Ray caches the first token that a process reads.
    asked = subprocess.run(
        [sys.executable, "-c", ALL_JOBS, cluster.url], env=cluster.env, capture_output=True, text=True, timeout=120
    )
    told = asked.stdout
    assert job in told, asked.stderr[-2000:]
    secrets = [PLANTED, PLANTED[::-1], Path(cluster.env["RAY_AUTH_TOKEN_PATH"]).read_text()]
    assert not any(secret in told for secret in secrets)
    files = [*runs.rglob("*"), *cluster.folder.glob("n*/session_*/logs/**/*")]
    read = [file for file in files if file.is_file()]
    assert len(read) > 20
    holders = [str(file) for file in read if any(secret.encode() in file.read_bytes() for secret in secrets)]
    assert holders == []


def test_client_with_a_wrong_token_is_told_how_to_provide_one(cluster: JobCluster, tmp_path: Path) -> None:
    env = {name: value for name, value in cluster.env.items() if name != "RAY_AUTH_TOKEN_PATH"}
    stranger = JobCluster(0, 0, tmp_path, env | {"HOME": str(tmp_path), "RAY_AUTH_TOKEN": "w" * 40})
    refused = stranger.quorum("status")
    assert refused.code == 4 and "RAY_AUTH_TOKEN_PATH" in refused.output, refused.output
