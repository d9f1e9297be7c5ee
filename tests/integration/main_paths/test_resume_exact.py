"""Tests that a resumed run is bitwise identical to a fault-free one, however it was interrupted.

The run's ground-truth answers are all wrong. It loses a sampler or engine and a voting worker, is killed completely
with SIGKILL, and then loses a learner rank. The moments come from a fixed seed, and RESUME_SEED=N selects others.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import socket
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import yaml

from quorum.cli.main import load_command
from quorum.errors import ConfigError, DataError
from quorum.orchestration.driver.export_model import export
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.checkpoint import latest_checkpoint
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.orchestration.records.jsonl import read_rows
from quorum.orchestration.records.run_dir import read_info
from quorum.types import Role
from tests.support.integration.chaos import Chaos
from tests.support.integration.exact_runs import FAST, PROMPTS, arguments, assert_same, data, environment
from tests.support.integration.run_helpers import (
    Finished,
    alive,
    descendants,
    finish,
    quorum,
    seconds_until_gone,
    start,
)

pytestmark = [pytest.mark.stack, pytest.mark.timeout(900)]

SEED = int(os.environ.get("RESUME_SEED", "0"))
LEG_SECONDS = 500.0
GONE_SECONDS = 10.0
"""The documented time within which all processes of a run exit after its driver."""


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("exact")


@pytest.mark.parametrize("seed", [SEED])
def test_kills_resumes_and_wrong_ground_truth_do_not_change_the_results(
    undisturbed: Path, root: Path, seed: int
) -> None:
    """The run starts on two samplers and resumes on one."""
    folder = root / "once"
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

    try:
        wait_until(lambda: bool(list(run.glob("groups/*.running.arrow"))))
        chaos.start()
        wait_until(lambda: len(chaos.done) == len(blows) and read_rows(run / "ledger.jsonl")[-1]["step"] >= step)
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


@pytest.mark.slow
def test_a_replay_of_several_steps_equals_the_next_checkpoint_bit_for_bit(
    undisturbed: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = sorted((path, path.stat().st_mtime_ns) for path in undisturbed.rglob("*"))
    load_command("replay").main([str(undisturbed), "--steps", "2..4"], standalone_mode=False)
    out = capsys.readouterr().out
    result = json.loads(out.splitlines()[-1].removeprefix("RESULT "))
    assert result["equal"] is True and result["weights_compared"] is True and result["num_updates"] == 2
    assert result["num_differing_tensors"] == result["num_differing_votes"] == 0 < result["num_tensors"]
    assert "EQUAL" in out and "DIFFERENT" not in out
    rows = [line for line in out.splitlines() if line.strip()[:1].isdigit()]
    assert len(rows) == 2 and all(row.count(" =") >= 4 for row in rows), "loss, norm, entropy, tokens: the same numbers"
    after = sorted((path, path.stat().st_mtime_ns) for path in undisturbed.rglob("*"))
    assert after == before, "a replay changes nothing of its run"


def test_invalid_export_fails_immediately(undisturbed: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="exists"):
        export(str(undisturbed), tmp_path)
    with pytest.raises(DataError, match="2, 4, 6, 8"):
        export(str(undisturbed), tmp_path / "other", step=3)


@pytest.mark.slow
def test_exported_checkpoint_equals_the_final_model(undisturbed: Path, root: Path) -> None:
    """The copy of the run claims a GPU cluster that has ended, so one local rank converts and exports it."""
    run = shutil.copytree(undisturbed, root / "ended")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        settings = yaml.safe_load((run / "config.yaml").read_text())
        settings["cluster"] |= {"address": f"127.0.0.1:{closed.getsockname()[1]}", "device": "cuda"}
        (run / "config.yaml").write_text(yaml.safe_dump(settings))
        done = quorum("export", str(run), str(root / "exported"), env=environment(root / "peace"))
    assert done.code == 0 and "uses this machine" in done.output, done.output[-3000:]
    for name in ("model.safetensors", "config.json", "tokenizer.json"):
        assert (root / "exported" / name).read_bytes() == (undisturbed / "model" / name).read_bytes(), name


@pytest.mark.slow
def test_out_of_memory_halves_the_micro_batch_and_a_resume_keeps_it(root: Path) -> None:
    run, env = root / "memory", environment(root / "small")
    (root / "small" / "oom1").touch()
    process, began = start(*arguments(run), env=env), time.monotonic()
    while not (run / "learned_budgets.json").exists():
        assert process.poll() is None and time.monotonic() - began < LEG_SECONDS, finish(process, began, 1).output
        time.sleep(0.1)
    (root / "small" / "oom2").touch()
    done = finish(process, began)
    assert done.code == 5, done.output[-3000:]
    assert "max_tokens_per_micro_batch=1024, because" in done.output and "(restart 1 of at most 3)" in done.output
    assert "The micro-batch budget was already halved, to 1024 tokens. Lower learner.max_tokens" in error_of(done)
    log = run / "run.log"
    earlier = log.read_text()
    resumed = quorum("train", "--resume", str(run), env=env)
    assert resumed.code == 0, resumed.output[-3000:]
    assert "=1024, because the learner ran out of memory with the value 2048" in log.read_text().removeprefix(earlier)


@pytest.mark.slow
def test_without_restarts_a_dead_rank_ends_the_run_and_is_named(root: Path) -> None:
    env = environment(root / "strict")
    (root / "strict" / "die").write_text("0")
    done = quorum(*arguments(root / "none", "learner.max_restarts=0"), env=env)
    assert done.code == 5, done.output[-3000:]
    assert "learner rank " in error_of(done) and "The learner has no restarts left" in error_of(done)


def error_of(done: Finished) -> str:
    [line] = [line for line in done.output.splitlines() if line.startswith("quorum: error:")]
    return line
