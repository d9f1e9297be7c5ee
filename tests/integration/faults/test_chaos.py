"""Tests that killing samplers, engines and voting workers leaves a run bitwise identical to a fault-free one.

An asynchronous run must instead finish every group exactly once and respect the staleness limit. The faults come from
a fixed seed, and CHAOS_SEED=N selects others.
"""

from __future__ import annotations

import json
import os
import random
import time
from collections import Counter
from pathlib import Path

import psutil
import pytest

from quorum.orchestration.records.jsonl import read_ledger, read_rows
from quorum.rollout.watchdog import shared_names
from quorum.types import EndState
from tests.support.integration.chaos import Chaos, kill_while_starting, ownerless_memory, processes
from tests.support.integration.exact_runs import FAST, PROMPTS, STEPS, arguments, assert_same, environment
from tests.support.integration.run_helpers import Finished, descendants, finish, quorum, seconds_until_gone, start

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

WHO = ("sampler", "rank0", "rank1")
"""These mirror tests.support.integration.transfer_saboteur, which must not be imported here."""
PHASES = os.environ.get("TRANSFER_PHASES", "update").split()
"""The phases of a weight transfer in which processes are killed. `make chaos` asks for all four."""
SEED = int(os.environ.get("CHAOS_SEED", "0"))
GONE_SECONDS = 15.0
MOST_SECONDS = 600.0


def disturbed(run: Path, words: list[str], chaos: dict[str, object], folder: Path) -> tuple[Finished, Chaos]:
    """Run to the end with faults, starting after the first groups arrive. Check that no process is left."""
    shared: set[str] = set()  # Only this run's shared memory counts, because another test may be killing its own run.
    process, began = start(*words, env=environment(folder)), time.monotonic()
    blows = Chaos(process.pid, run, **chaos)  # type: ignore[arg-type]
    seen: set[int] = set()
    try:
        while not list(run.glob("groups/*.running.arrow")):
            assert process.poll() is None, finish(process, began).output[-3000:]
            assert time.monotonic() - began < MOST_SECONDS
            time.sleep(0.1)
        blows.start()
        while process.poll() is None and time.monotonic() - began < MOST_SECONDS:
            seen |= set(descendants(process.pid))
            shared |= shared_names(seen)
            time.sleep(0.5)
    finally:
        blows.stop()
        done = finish(process, began, 30)
    seconds_until_gone([pid for pid in seen if psutil.pid_exists(pid)], GONE_SECONDS)
    assert not ownerless_memory() & shared, f"left behind: {ownerless_memory() & shared}"
    assert done.code == 0, f"{blows.done}\n{done.output[-4000:]}"
    return done, blows


@pytest.mark.parametrize("seed", [SEED])
def test_kills_hangs_and_rescaling_do_not_change_the_results(undisturbed: Path, tmp_path: Path, seed: int) -> None:
    words = arguments(tmp_path / "run", "rollout.num_samplers=2", *FAST)
    kinds = random.Random(seed).sample(("sampler", "engine", "voter", "hang", "scale"), 5)
    chaos = {"kinds": kinds, "seed": seed, "pause": (0.0, 0.5), "most": 5, "apart": PROMPTS, "in_turn": True}
    done, blows = disturbed(tmp_path / "run", words, chaos, tmp_path / "sabotage")
    assert len(blows.done) >= 4, blows.done
    assert_same(tmp_path / "run", undisturbed)
    assert "quarantined" not in done.output
    assert "is lost: " in done.output and "another takes its place" in done.output


@pytest.mark.parametrize("seed", [SEED])
def test_asynchronous_run_finishes_every_group_once_within_the_staleness_limit(tmp_path: Path, seed: int) -> None:
    overlap = ("rollout.max_off_policy_steps=1", "rollout.carried_groups=8", "learner.importance.mode=truncate")
    words = arguments(tmp_path / "run", "rollout.num_samplers=2", *overlap, *FAST)
    chaos = {"kinds": ("sampler", "engine"), "seed": seed, "pause": (0.0, 0.5), "most": 2, "apart": PROMPTS}
    _, blows = disturbed(tmp_path / "run", words, chaos, tmp_path / "sabotage")
    assert len(blows.done) == 2, blows.done
    rows = read_ledger(tmp_path / "run")
    assert len(rows) == len({row.group_id for row in rows}) == STEPS * PROMPTS
    assert {row.end_state for row in rows} <= {EndState.TRAINED, EndState.NO_LABEL}
    assert set(Counter(row.step for row in rows).values()) == {PROMPTS}
    assert all(row.step - min(row.versions) <= 1 for row in rows)
    metrics = read_rows(tmp_path / "run" / "metrics.jsonl")
    assert max(row["rollout/staleness_max"] for row in metrics if "rollout/staleness_max" in row) == 1


def test_run_with_too_few_samplers_saves_a_checkpoint_and_can_resume(undisturbed: Path, tmp_path: Path) -> None:
    run, env = tmp_path / "run", environment(tmp_path / "sabotage")
    words = arguments(run, "rollout.restart.max_restarts=0", "checkpoint.every_steps=0", *FAST)
    process, began = start(*words, env=env), time.monotonic()
    while len(read_rows(run / "ledger.jsonl")) < 2 * PROMPTS:
        assert process.poll() is None and time.monotonic() - began < MOST_SECONDS
        time.sleep(0.1)
    [engine] = processes(process.pid, "engine")
    engine.kill()
    done = finish(process, began)
    assert done.code == 5, done.output[-3000:]
    assert "0 samplers are left, but rollout.min_samplers is 1, and no replacement will start" in done.output
    saved = json.loads(
        (run / "checkpoints" / (run / "checkpoints" / "latest").read_text().strip() / "state.json").read_text()
    )
    assert saved["step"] >= 2
    resumed = quorum("train", "--resume", str(run), env=env)
    assert resumed.code == 0, resumed.output[-3000:]
    assert_same(run, undisturbed)


def test_kills_of_a_starting_sampler_engine_and_rank_do_not_change_the_results(
    undisturbed: Path, tmp_path: Path
) -> None:
    process, began = start(*arguments(tmp_path / "run"), env=environment(tmp_path / "sabotage")), time.monotonic()
    kill_while_starting(process, ["sampler", "engine", "rank"])
    done = finish(process, began, MOST_SECONDS)
    assert done.code == 0, done.output[-4000:]
    assert "while starting, is gone" in done.output and "engine did not start" in done.output, done.output[-4000:]
    assert "Restarting the learner" in done.output and "The saved completions of 0 prompts" in done.output
    assert_same(tmp_path / "run", undisturbed)


def directed(run: Path, folder: Path, kills: tuple[str, ...], wait_rows: int) -> Finished:
    """Train a run in which each listed process is killed in turn, at its given phase of a weight transfer."""
    words = arguments(run, "rollout.num_samplers=2", "sync.bucket_mib=1", "sync.join_seconds=10", *FAST)
    plugins = "run.plugins=[tests.support.integration.saboteur,tests.support.integration.transfer_saboteur]"
    env = environment(folder)
    if not wait_rows:
        for kill in kills:
            (folder / kill).touch()
    words += [plugins, "deadlines.sync_seconds=20", "learner.max_restarts=9", "sync.backend=gloo"]
    process, began = start(*words, env=env), time.monotonic()
    for kill in kills if wait_rows else ():
        known = len(read_rows(run / "ledger.jsonl"))
        while len(read_rows(run / "ledger.jsonl")) < known + wait_rows:
            assert process.poll() is None, finish(process, began).output[-3000:]
            assert time.monotonic() - began < MOST_SECONDS
            time.sleep(0.05)
        (folder / kill).touch()
        while not (folder / f"taken-{kill}").exists():
            assert process.poll() is None, finish(process, began).output[-3000:]
            time.sleep(0.05)
    done = finish(process, began, MOST_SECONDS)
    assert done.code == 0, done.output[-4000:]
    assert all((folder / f"taken-{kill}").exists() for kill in kills)
    return done


@pytest.mark.parametrize("phase", PHASES)
def test_process_death_in_any_transfer_phase_does_not_change_results(
    undisturbed: Path, tmp_path: Path, phase: str
) -> None:
    kills = tuple(f"{who}-{phase}" for who in WHO)
    directed(tmp_path / "run", tmp_path / "sabotage", kills, wait_rows=0 if phase == "init" else PROMPTS)
    assert_same(tmp_path / "run", undisturbed)
