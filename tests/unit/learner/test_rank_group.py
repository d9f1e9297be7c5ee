"""Tests that stopping the learner also kills a rank that does not react to `ray.kill`."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

pytest.importorskip("ray")

from quorum.learner.rank_group import LearnerRanks  # noqa: E402
from tests.support.integration.learner_processes import make_config  # noqa: E402


@pytest.mark.ci
def test_a_stopped_process_is_killed_too(tmp_path: Path) -> None:
    rank = subprocess.Popen(["sleep", "60"])
    try:
        os.kill(rank.pid, signal.SIGSTOP)
        group = LearnerRanks(make_config(tmp_path, num_ranks=1), [], "cpu")
        group.pids = [rank.pid]
        began = time.monotonic()
        group.stop(4.0)
        assert rank.wait(timeout=1) == -signal.SIGKILL
        assert time.monotonic() - began < 50
    finally:
        rank.kill()
        rank.wait(timeout=10)
