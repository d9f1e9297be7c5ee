"""End-to-end tests of `quorum bench run`, on a local Ray and as a Ray job."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorum.bench.models import write_prompts
from quorum.orchestration.records.jsonl import read_rows
from tests.support.integration.job_cluster import job_cluster
from tests.support.integration.run_helpers import ROOT, quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("jobs")]


def arguments(folder: Path) -> list[str]:
    write_prompts(folder / "prompts.jsonl", 64, 0)
    return [
        *("bench", "run", "bench", f"model.path={ROOT / 'data/demo/base'}", f"run.dir={folder / 'runs/mine'}"),
        *(f"data.train.0.path={folder / 'prompts.jsonl'}", "run.mode=rollout_only", "rollout.engine.name=fake"),
        *("rollout.prompts_per_step=4", "rollout.max_completion_tokens=16", "voting.extractor=boxed"),
        *("--samplers", "1,2", "--steps", "2", "--json", str(folder / "result.json")),
        *("--chart", str(folder / "chart.html")),
    ]


def test_one_live_run_is_scaled_down_and_warm_up_steps_are_discarded(tmp_path: Path) -> None:
    done = quorum(*arguments(tmp_path), "--keep", str(tmp_path / "kept"), timeout=400)
    assert done.code == 0, done.output
    [run] = (tmp_path / "kept").glob("samplers-*")
    rows = [row for row in read_rows(run / "metrics.jsonl") if "time/step_seconds" in row]
    assert [row["rollout/num_samplers"] for row in rows] == [2, 2, 2, 1, 1, 1]
    one, two = done.result["points"]
    for point, measured in ((two, rows[1:3]), (one, rows[4:6])):
        assert point["step_seconds"] == pytest.approx(sum(row["time/step_seconds"] for row in measured) / 2, abs=1e-4)
        logged = sum(row["time/tokens_per_second_per_device"] * row["time/step_seconds"] for row in measured)
        assert point["tokens_per_second_per_device"] == pytest.approx(logged / 2 / point["step_seconds"], rel=0.01)
    assert done.result["tradeoffs"] == [], "two steps are too few for advice"
    assert "1 sampler: measuring step 2 of 2" in done.output


def test_job_runs_on_the_cluster_and_the_client_stores_result_and_chart(tmp_path: Path) -> None:
    with job_cluster(0, 4, env={"PYTHONPATH": str(ROOT)}) as cluster:
        done = cluster.quorum(*arguments(tmp_path), "--address", cluster.url, "--working-dir", "none", timeout=400)
    assert done.code == 0, done.output
    stored = json.loads((tmp_path / "result.json").read_text())
    assert [point["samplers"] for point in stored["figures"]["points"]] == [1, 2]
    assert "measured, samplers 2" in (tmp_path / "chart.html").read_text()
    assert list((tmp_path / "runs").iterdir()) == [], "the benchmark leaves nothing next to run.dir"
