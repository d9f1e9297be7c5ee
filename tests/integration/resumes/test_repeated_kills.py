"""Tests that a resumed run is bitwise identical to a fault-free one, after several kinds of faults.

The run's ground-truth answers are all wrong. The moments of the faults come from a fixed seed, and RESUME_SEED=N
selects others.
"""

from __future__ import annotations

import os
import random
from collections import Counter
from pathlib import Path

import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.exact_runs import FAST, arguments, assert_same, data, environment
from tests.support.integration.killed_runs import check_recovered, durable_groups, kill_after
from tests.support.integration.run_helpers import quorum, start

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

SEED = int(os.environ.get("RESUME_SEED", "0"))


@pytest.mark.parametrize("seed", [SEED])
def test_kills_resumes_and_wrong_ground_truth_do_not_change_the_results(
    undisturbed: Path, tmp_path: Path, seed: int
) -> None:
    """The run starts on two samplers. It loses a sampler or engine and a voting worker, and is then killed completely.

    It resumes on one sampler and loses a learner rank.
    """
    folder = tmp_path / "once"
    draw, run, env = random.Random(seed), folder / "run", environment(folder)
    unsaved = draw.choice((4, 5))
    words = ["rollout.num_samplers=2", "report.audit=true", *FAST]
    blows = (draw.choice(("sampler", "engine")), "voter")
    kill_after(start(*arguments(run, *data(corrupted=True), *words), env=env), run, blows, unsaved)
    check_recovered(run, 0, Counter())
    owed = durable_groups(run, folder / "copy")

    (folder / "die").write_text(str(draw.uniform(0, 0.2)))
    done = quorum("train", "--resume", str(run), "rollout.num_samplers=1", env=env)
    assert done.code == 0, done.output[-3000:]
    assert "Restarting the learner (restart 1 of at most 3)" in done.output
    assert read_info(run).incarnation == 2, "the resume and a restart of the learner"
    check_recovered(run, 1, owed)
    assert not list((run / "checkpoints").glob(".*")), "what the kills left is cleared away"
    assert_same(run, undisturbed)
    audited = read_metrics(run).column("audit/label_accuracy").drop_null().to_pylist()
    assert audited and max(audited) == 0.0, "the audit did read the wrong references"
