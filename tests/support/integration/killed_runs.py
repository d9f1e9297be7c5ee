"""Kills the processes of a run, and checks what its resume recovered."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from quorum.orchestration.records.checkpoint import latest_checkpoint
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.jsonl import read_rows
from quorum.types import Role
from tests.support.integration.chaos import Chaos
from tests.support.integration.exact_runs import PROMPTS
from tests.support.integration.run_helpers import alive, descendants, finish, seconds_until_gone

LEG_SECONDS = 500.0
GONE_SECONDS = 10.0
"""The documented time within which all processes of a run exit after its driver."""


def kill_after(process: subprocess.Popen[str], run: Path, blows: Sequence[str], step: int) -> None:
    """Kill one process of each kind in `blows`. After `step` finishes, kill the driver and all its descendants."""
    chaos = Chaos(process.pid, run, blows, seed=0, pause=(0.0, 0.1), most=len(blows), apart=PROMPTS, in_turn=True)
    began = time.monotonic()

    def wait_until(has_come: Callable[[], bool]) -> None:
        while not has_come():
            assert process.poll() is None, finish(process, began).output[-3000:]
            assert time.monotonic() - began < LEG_SECONDS, f"the moment never came; blows: {chaos.done}"
            time.sleep(0.005)

    def has_finished_step() -> bool:
        return any(row["step"] >= step for row in read_rows(run / "ledger.jsonl"))

    try:
        wait_until(lambda: bool(list(run.glob("groups/*.running.arrow"))))
        chaos.start()
        wait_until(lambda: len(chaos.done) == len(blows) and has_finished_step())
        pids = descendants(process.pid)
        for pid in [process.pid, *pids]:
            if alive([pid]):
                os.kill(pid, signal.SIGKILL)
        process.communicate(timeout=30)
        seconds_until_gone(pids, GONE_SECONDS)
    finally:
        chaos.stop()
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)


def saved_steps(run: Path) -> int:
    found = latest_checkpoint(run)
    return 0 if found is None else found[1].step


def durable_groups(run: Path, copy: Path) -> Counter[int]:
    """Count the finished training groups since the last checkpoint, by step, in a copy of the stopped run's log."""
    shutil.copytree(run / "groups", copy / "groups")
    keys = GroupLogWriter(str(copy), incarnation=99).recover(0, Role.TRAIN, saved_steps(run))
    return Counter(key.group_id // PROMPTS for key in keys)


def check_recovered(run: Path, incarnation: int, owed: Counter[int]) -> None:
    """Check that every step of a restarted run reused all logged groups and generated only the missing ones."""
    rows = [row for row in read_rows(run / "metrics.jsonl") if row["incarnation"] == incarnation]
    steps = {row["step"]: row["rollout/num_recovered"] for row in rows if "rollout/num_recovered" in row}
    assert steps == {step: owed[step] for step in steps}
