"""Submits, scales and stops small runs on a job cluster, and checks that no secret leaks."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from quorum.orchestration.records.checkpoint import latest_checkpoint
from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.job_cluster import JobCluster, repository
from tests.support.integration.run_helpers import ROOT, wait_for_ledger

STEPS, PROMPTS, K = 6, 16, 8
ALL_JOBS = "import sys; from ray.job_submission import JobSubmissionClient as C; print(C(sys.argv[1]).list_jobs())"
PLANTED = "planted-s3cr3t-0123456789abcdef"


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
