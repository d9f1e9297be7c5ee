"""Tests that a trial of `--tune` ends in time and leaves no process, however its child process behaves."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import pytest

from quorum.bench import tune_trial
from quorum.bench.tune_trial import TrialRequest, run_trial
from quorum.errors import Interrupted, StageError
from quorum.utils.signals import StopSignals
from tests.support.integration.run_helpers import seconds_until_gone

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


def misbehave(pipe, request):
    """Start a detached worker, ignore SIGTERM, and then act as `request.source` says."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    worker = subprocess.Popen(["sleep", "100"], start_new_session=True)
    request.run_dir.write_text(f"{os.getpid()} {worker.pid}")
    if request.source == "crash":
        sys.exit("out of luck")
    if request.source == "ctrl-c":
        os.kill(os.getppid(), signal.SIGINT)
    time.sleep(100)


@pytest.mark.parametrize(
    ("behavior", "error", "text"),
    [("crash", StageError, "out of luck"), ("hang", TimeoutError, "limit of 15 s"), ("ctrl-c", Interrupted, "SIGINT")],
)
def test_no_process_outlives_a_trial(tmp_path, monkeypatch, behavior, error, text):
    monkeypatch.setenv("PYTHONPATH", ":".join(sys.path))
    monkeypatch.setattr(tune_trial, "serve_trial", misbehave)
    monkeypatch.setattr(tune_trial, "STOP_SECONDS", 0.1)
    with pytest.raises(error, match=text), StopSignals():
        run_trial(TrialRequest(behavior, [], tmp_path / "pids", 1, 0), 15)
    seconds_until_gone([int(pid) for pid in (tmp_path / "pids").read_text().split()], 5)


def test_error_of_the_run_reaches_the_parent(tmp_path):
    with pytest.raises(StageError, match=r"^learner\.lr.*learner\.learning_rate"):
        run_trial(TrialRequest("demo", ["learner.lr=1"], tmp_path / "run", 1, 0), 100)
