"""Tests that a resumed run is bitwise identical to a fault-free one, however it was interrupted.

The runs' ground-truth answers are all wrong. The moments of the faults come from a fixed seed, and RESUME_SEED=N
selects others.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.checkpoint import latest_checkpoint
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.jsonl import read_rows
from quorum.orchestration.records.run_dir import read_info
from quorum.types import Role
from tests.support.integration.chaos import Chaos
from tests.support.integration.exact_runs import FAST, PROMPTS, arguments, assert_same, data, environment
from tests.support.integration.run_helpers import alive, descendants, finish, quorum, seconds_until_gone, start

pytestmark = [pytest.mark.stack, pytest.mark.timeout(900)]

SEED = int(os.environ.get("RESUME_SEED", "0"))
LEG_SECONDS = 500.0
GONE_SECONDS = 10.0
"""The documented time within which all processes of a run exit after its driver."""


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


@pytest.mark.slow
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
