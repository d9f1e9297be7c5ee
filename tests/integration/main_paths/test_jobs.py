"""Jobs on a real Ray cluster on loopback: submitting, scaling, stopping and authentication."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from quorum.orchestration.records.run_config import stored_config
from tests.support.integration.job_cluster import JobCluster, job_cluster
from tests.support.integration.run_helpers import SIMULATED
from tests.support.integration.submitted_runs import (
    PLANTED,
    assert_planted_nowhere,
    begin,
    scale,
    stop,
)

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.xdist_group("jobs")]


@pytest.fixture(scope="module")
def cluster() -> Iterator[JobCluster]:
    """Start a head without CPUs and one worker. Nodes and clients have dummy secrets in their environment."""
    with job_cluster(0, 8, env={"WANDB_API_KEY": PLANTED, "HF_TOKEN": PLANTED[::-1]}) as running:
        yield running


def test_a_run_is_submitted_scaled_and_stopped(cluster: JobCluster, tmp_path: Path) -> None:
    scaled = tmp_path / "scaled"
    begin(cluster, scaled, *SIMULATED)
    scale(cluster, scaled)
    stop(cluster, scaled)
    assert stored_config(scaled).rollout.num_samplers == 2, "a resume keeps the added sampler"
    assert_planted_nowhere(cluster, tmp_path, "quorum-scaled-1")


def test_client_with_a_wrong_token_is_told_how_to_provide_one(cluster: JobCluster, tmp_path: Path) -> None:
    env = {name: value for name, value in cluster.env.items() if name != "RAY_AUTH_TOKEN_PATH"}
    stranger = JobCluster(0, 0, tmp_path, env | {"HOME": str(tmp_path), "RAY_AUTH_TOKEN": "w" * 40})
    refused = stranger.quorum("status")
    assert refused.code == 4 and "RAY_AUTH_TOKEN_PATH" in refused.output, refused.output
