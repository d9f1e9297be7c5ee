"""An end-to-end test of `quorum bench run` on a local Ray."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorum.orchestration.records.jsonl import read_rows
from tests.support.integration.bench_runs import bench_arguments
from tests.support.integration.run_helpers import quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("jobs")]


def test_one_live_run_is_scaled_down_and_warm_up_steps_are_discarded(tmp_path: Path) -> None:
    done = quorum(*bench_arguments(tmp_path), "--keep", str(tmp_path / "kept"), timeout=400)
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
