"""The real driver measures simulated samplers, and removes those that cannot shorten a step."""

from __future__ import annotations

import pytest

from quorum.api import train
from quorum.configs.load import load_config
from quorum.orchestration.monitoring.metrics import read_metrics
from tests.simulation.settings import NO_GUARD, SMALL, node_of, overrides_for

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


def test_samplers_without_a_group_are_removed(tmp_path) -> None:
    words = [*overrides_for(tmp_path, load_config("srt"), SMALL), *NO_GUARD, "run.num_steps=4"]
    words += ["rollout.prompts_per_step=1", "rollout.num_samplers=3", "learner.num_ranks=1"]
    with node_of(SMALL, "h100", 4).running():
        train("srt", [*words, "rollout.autoscale={max_samplers: 3, interval_steps: 1}"], live=False)
    rows = [row for row in read_metrics(tmp_path / "run").to_pylist() if row["rollout/num_samplers"]]
    assert [row["rollout/num_samplers"] for row in rows] == [2, 1, 1, 1]
    running = rows[0]["rollout/num_generated_tokens"] / rows[0]["rollout/completion_tokens_max"]
    assert rows[0]["rollout/batch_size_mean"] == pytest.approx(running / 3)
