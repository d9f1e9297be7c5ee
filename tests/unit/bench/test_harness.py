"""Tests of the benchmark helpers: child processes, alternating repeats, progress output and the choice of dtype."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorum.bench.harness import (
    BenchProcess,
    run_alternating,
    sample_memory,
    sampler_dtype,
)
from quorum.errors import StageError
from tests.support.worker_processes import left_after

TOY = """
import subprocess, sys, time

def serve(pipe):
    while (order := pipe.recv()) != "die":
        if order == "sleep":
            time.sleep(60)
        held = 200_000_000 if order == "hold 200 MB" else 0
        code = f"import time; held = b'x' * {held}; time.sleep(600)"
        away = subprocess.Popen([sys.executable, "-c", code], start_new_session=True)
        pipe.send(away.pid)
    sys.exit("no memory left")
"""


@pytest.fixture
def side(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BenchProcess]:
    (tmp_path / "toy_side.py").write_text(TOY)
    monkeypatch.syspath_prepend(tmp_path)
    import toy_side

    with BenchProcess("the toy", toy_side.serve, env={"PYTHONPATH": ":".join(sys.path)}) as made:
        yield made
    del sys.modules["toy_side"]


@pytest.mark.slow
def test_exit_ends_all_descendant_processes(side: BenchProcess) -> None:
    pids = [side.ask("start one"), side.ask("start another")]
    side.__exit__()
    assert left_after(pids, 10) == []


def test_memory_of_descendant_processes_is_included(side: BenchProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorum.bench.harness.MEMORY_SAMPLE_SECONDS", 0.05)
    with sample_memory(side.pid) as held:
        side.ask("hold 200 MB")
        until = time.monotonic() + 30
        while max(held) < 0.18 and time.monotonic() < until:
            time.sleep(0.05)
    assert 0.18 < max(held) < 0.4


def test_timeout_error_names_the_implementation(side: BenchProcess) -> None:
    side.send_request("sleep")
    with pytest.raises(StageError, match=r"the toy did not answer within 0\.1 s"):
        side.wait_for_reply(0.1)


def test_exit_error_quotes_the_last_output(side: BenchProcess) -> None:
    with pytest.raises(StageError, match="the toy exited. Its last output was: no memory left"):
        side.ask("die")


def test_call_order_alternates_and_warm_up_is_discarded() -> None:
    calls: list[str] = []
    steps = run_alternating(2, lambda: calls.append("a") or len(calls), lambda: calls.append("b") or len(calls))
    assert calls == ["b", "a", "a", "b", "b", "a"]
    assert steps == [(3, 4), (6, 5)]


@pytest.mark.parametrize(("device", "wanted"), [("cuda", "bfloat16"), ("cpu", "float32")])
def test_dtype_follows_the_device_on_a_host_without_bfloat16(
    monkeypatch: pytest.MonkeyPatch, device: str, wanted: str
) -> None:
    monkeypatch.setattr("quorum.orchestration.cluster.diagnostics.has_bfloat16_units", lambda: False)
    monkeypatch.setattr("quorum.bench.harness.detect_device", lambda: device)
    assert sampler_dtype() == sampler_dtype(device) == wanted
