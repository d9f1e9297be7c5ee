"""A run whose samplers differ in size, on the real stack."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.jsonl import read_ledger
from tests.support.integration.exact_runs import PROMPTS, plain_arguments
from tests.support.integration.run_helpers import quorum

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(400)]

STEPS = 2


def test_samplers_with_one_and_two_workers_serve_one_run(tmp_path: Path) -> None:
    done = quorum(
        *plain_arguments(tmp_path / "run"),
        f"run.num_steps={STEPS}",
        "rollout.fleet=[{num_samplers: 1, tensor_parallel_size: 2}, {num_samplers: 1}]",
        "learner.num_ranks=1",
        "checkpoint.every_steps=0",
        "evaluation.data=[]",
    )
    assert done.code == 0, done.output[-3000:]
    assert len(read_ledger(tmp_path / "run")) == STEPS * PROMPTS
    rows = read_metrics(tmp_path / "run").to_pylist()[:STEPS]
    assert [row["rollout/num_samplers"] for row in rows] == [2] * STEPS
    assert all(row["sync/num_checked_tensors"] > 0 for row in rows), "the samplers' weights were verified"
    assert max(row["sync/logprob_gap_mean"] for row in rows) < 0.02, "each worker loaded its own shard"
