"""An end-to-end test of `quorum bench run --tune`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from quorum.orchestration.records.jsonl import read_rows
from quorum.rollout.watchdog import marked
from tests.support.integration.run_helpers import quorum, seconds_until_gone

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.exclusive  # Beside another test, starting two trials can take the whole budget.
def test_tuning_with_the_real_stack_trains_the_same_and_keeps_its_budget(tmp_path: Path) -> None:
    poor = ("learner.gradient_checkpointing=true", "learner.max_tokens_per_micro_batch=64", "learner.zero_stage=3")
    small = ("rollout.num_samplers=1", "rollout.prompts_per_step=8", "report.audit=false")
    options = ("--tune", "--budget", "3", "--steps", "1", "--keep", str(tmp_path))
    done = quorum("bench", "run", "demo", *poor, *small, *options, env=os.environ | {"TUNE_TEST": str(tmp_path)})
    assert done.code == 0 and done.seconds < 240, done.output
    seconds_until_gone(marked(f"TUNE_TEST={tmp_path}"), 10)
    guess = done.result["trials"][1]
    assert "failure" not in guess and "learner.num_ranks=1" in guess["changes"], done.output
    before, after = (list(read_rows(tmp_path / f"trial-{number}/metrics.jsonl")) for number in (1, 2))
    for name in ("rollout/num_generated_tokens", "learn/grad_norm"):
        values = [row[name] for row in before if name in row]
        assert len(values) == 2 and [row[name] for row in after if name in row] == pytest.approx(values, rel=1e-3)
