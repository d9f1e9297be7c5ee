"""An end-to-end test of `quorum bench run` as a Ray job."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.integration.bench_runs import bench_arguments
from tests.support.integration.job_cluster import job_cluster
from tests.support.integration.run_helpers import ROOT

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("jobs")]


def test_job_runs_on_the_cluster_and_the_client_stores_result_and_chart(tmp_path: Path) -> None:
    with job_cluster(0, 4, env={"PYTHONPATH": str(ROOT)}) as cluster:
        done = cluster.quorum(
            *bench_arguments(tmp_path), "--address", cluster.url, "--working-dir", "none", timeout=400
        )
    assert done.code == 0, done.output
    stored = json.loads((tmp_path / "result.json").read_text())
    assert [point["samplers"] for point in stored["figures"]["points"]] == [1, 2]
    assert "measured, samplers 2" in (tmp_path / "chart.html").read_text()
    assert list((tmp_path / "runs").iterdir()) == [], "the benchmark leaves nothing next to run.dir"
