"""`quorum bench run --tune` drives the real training loop on a simulated GPU node."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from quorum.bench.tune_speedup import GENERATED, STEP
from quorum.bench.tune_trial import serve_trial
from quorum.cli.main import app
from quorum.configs.load import load_config
from quorum.errors import StageError
from tests.simulation.settings import NO_GUARD, SEVEN_B, node_of, overrides_for

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


def test_first_guess_runs_within_the_memory_of_the_gpus(tmp_path, monkeypatch):
    node, plans = node_of(SEVEN_B, "h100", 8), []

    def run_in_this_process(request, seconds):
        if len(plans) == 2:
            raise StageError("The test runs only two trials.")
        with node.running():
            serve_trial(pipe := Mock(), request)
        [timing] = pipe.send.call_args.args
        assert not isinstance(timing, str) and timing[GENERATED] and timing[STEP], timing
        plans.append(node.plan)
        return timing

    monkeypatch.setattr("quorum.bench.tune.run_trial", run_in_this_process)
    monkeypatch.setattr("os.setsid", lambda: None)
    words = [*overrides_for(tmp_path, load_config("srt"), SEVEN_B), *NO_GUARD, "rollout.prompts_per_step=8"]
    words += ["rollout.num_samplers=4", "learner.num_ranks=4", "--tune", "--steps=1"]
    with node.running():
        done = CliRunner().invoke(app, ["bench", "run", "srt", *words])
    assert done.exit_code == 0 and "RESULT" in done.output, done.output
    assert [(plan.colocate, plan.total_gpus) for plan in plans] == [(False, 8), (True, 8)]
    assert node.failures == [] and not list(tmp_path.glob(".bench-*"))
