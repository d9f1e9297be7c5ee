"""Tests the timeout of the learner's start, and that its stop kills a rank that does not react to `ray.kill`."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

pytest.importorskip("ray")

from quorum.configs.sections import changed  # noqa: E402
from quorum.errors import FailureKind, RankFailure  # noqa: E402
from quorum.learner.rank import Rank  # noqa: E402
from quorum.learner.rank_group import LearnerRanks  # noqa: E402
from tests.simulation.in_process_ray import in_process_ray  # noqa: E402
from tests.support.integration.learner_processes import make_config  # noqa: E402


@pytest.mark.slow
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


START_SECONDS, NUM_PAUSES, PAUSE_SECONDS = 1.0, 40, 0.05


def start_slowly(folder: Path, monkeypatch: pytest.MonkeyPatch, sign: str | None) -> LearnerRanks:
    """Start a rank that takes twice its timeout. After each pause, it reads a page and gives the `sign` of progress."""
    usage = SimpleNamespace(num_bytes=0)

    class SlowRank(Rank):
        async def start(self, host: str, port: int) -> tuple[dict[str, float], bool]:
            """Pause asynchronously, so that the actor's only thread can answer the requests for progress."""
            self._report("loading")
            for _ in range(NUM_PAUSES):
                await asyncio.sleep(PAUSE_SECONDS)
                usage.num_bytes += 50_000_000 if sign == "reads" else 4096
                if sign == "report":
                    self._report("reading the experts")
            return {}, True

        def pid(self) -> int:
            return 2**23  # No process has this ID, so the driver's signals reach nothing.

        def import_libraries(self) -> None:
            self._report("importing")

        def open_rendezvous(self) -> tuple[str, int]:
            return "127.0.0.1", 0

    monkeypatch.setattr("quorum.learner.rank_group.POLL_SECONDS", PAUSE_SECONDS)
    monkeypatch.setattr("quorum.host.machine._bytes_read", lambda _: usage.num_bytes)
    config = changed(make_config(folder, num_ranks=1), {"deadlines.start_seconds": START_SECONDS})
    with mock.patch.dict(os.environ), in_process_ray({Rank: SlowRank}):
        return LearnerRanks.start(config)


@pytest.mark.slow
@pytest.mark.parametrize("sign", ["report", "reads"])
def test_a_slow_start_may_exceed_its_timeout_while_it_makes_progress(tmp_path, monkeypatch, sign):
    assert start_slowly(tmp_path, monkeypatch, sign).start_seconds


@pytest.mark.slow
def test_a_hung_start_times_out_despite_occasional_reads(tmp_path, monkeypatch):
    with pytest.raises(RankFailure, match="no progress for 1 s.*deadlines.start_seconds.*rank 0: loading") as caught:
        start_slowly(tmp_path, monkeypatch, None)
    assert caught.value.kind == FailureKind.start_timeout("cpu")
