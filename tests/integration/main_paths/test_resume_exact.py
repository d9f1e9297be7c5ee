"""Tests that a killed and resumed run is bitwise identical to a fault-free one. Its ground truth is all wrong."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorum.orchestration.records.run_dir import read_info
from tests.support.integration.exact_runs import FAST, arguments, assert_same, data, environment
from tests.support.integration.killed_runs import check_recovered, durable_groups, kill_after
from tests.support.integration.run_helpers import quorum, start

pytestmark = [pytest.mark.stack, pytest.mark.timeout(900)]


def test_killed_run_resumes_to_the_same_results(undisturbed: Path, tmp_path: Path) -> None:
    """The run loses a voting worker, and is then killed completely with SIGKILL."""
    run = tmp_path / "run"
    env = environment(tmp_path)
    process = start(*arguments(run, *data(corrupted=True), *FAST), env=env)
    kill_after(process, run, ["voter"], step=4)
    owed = durable_groups(run, tmp_path / "copy")
    done = quorum("train", "--resume", str(run), env=env)
    assert done.code == 0, done.output[-3000:]
    assert read_info(run).incarnation == 1
    check_recovered(run, 1, owed)
    assert_same(run, undisturbed)
