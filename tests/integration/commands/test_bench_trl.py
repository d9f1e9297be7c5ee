"""Tests that TRL with vLLM does the same work as Quorum in their comparison."""

import pytest

from quorum.bench.components.pipeline_trl_natural import measure_pair
from quorum.bench.models import prepare, small
from quorum.orchestration.config_loader import load_run_config

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]


def test_both_sides_generate_the_same_tokens_for_four_updates(tmp_path):
    words = prepare(tmp_path, small(128, 2), 16, 0)
    words += [f"run.dir={tmp_path}/run", "rollout.dtype=float32", "rollout.num_samplers=1", "learner.num_ranks=1"]
    words += ["rollout.prompts_per_step=8", "rollout.completions_per_prompt=4", "learner.updates_per_step=4"]
    ours, theirs = measure_pair(load_run_config("bench", words), rows=(2, 4))
    assert ours["learn/num_updates"] == 4
    assert ours["rollout/completion_tokens_mean"] == pytest.approx(theirs["completions/mean_length"])
    assert ours["rollout/completion_tokens_mean"] < ours["rollout/completion_tokens_max"] <= ours["rollout/num_passes"]
    assert 0 < theirs["rollout_seconds"] < theirs["seconds"]
