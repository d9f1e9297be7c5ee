"""Tests the decisions about learner restarts and rollbacks, without starting any process."""

from __future__ import annotations

import io
import re
import signal
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from quorum.configs.schema import RunConfig
from quorum.errors import (
    Interrupted,
    LearnerError,
    LearnerOutOfMemory,
    NonFiniteLoss,
    NothingToLearn,
    RankFailure,
    StageError,
    StorageError,
    VotingError,
)
from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.driver.attempts import Attempts
from quorum.orchestration.driver.groups.votes import StepVote
from quorum.orchestration.driver.guard_actions import RollbackOrdered
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.driver.recovery import RESTARTABLE
from quorum.orchestration.driver.reporting.step_metrics import StepClock
from quorum.orchestration.driver.settings import RunSettings
from quorum.orchestration.driver.training import _attempt
from quorum.orchestration.monitoring.display import Display
from quorum.orchestration.records.guard_record import GuardRecord, Intervention
from quorum.orchestration.records.run_dir import RunDir, read_info
from quorum.utils.signals import StopSignals
from tests.support.builders import run_config
from tests.support.checkpoints import state
from tests.unit.orchestration.driver.test_guard_actions import checkpoint

DIED = RankFailure("learner rank 1 (pid 12) died during the update of step 3: killed.")
OUT = LearnerOutOfMemory("learner rank 0 ran out of memory in the update of step 3")


class Stack:
    """Records the learner restarts. The first `failures` restarts fail."""

    def __init__(self, failures: int = 0) -> None:
        self.restarts: list[tuple[int, str]] = []
        self._failures = failures
        self.pool, self.pools, self.plan = None, [], Mock()
        self.learner_failure = None
        self.cluster = Mock(address="local")
        self.update_voting = self.kill_learner = Mock()

    def replace_learner(self, config: RunConfig, namespace: str, checkpoint: Path | None) -> None:
        self.restarts.append((config.learner.max_tokens_per_micro_batch, namespace))
        if len(self.restarts) <= self._failures:
            raise RankFailure("learner rank 0 died during start")


DISPLAYS = ExitStack()


@pytest.fixture(autouse=True)
def close_displays():
    with DISPLAYS, patch("quorum.orchestration.driver.attempts.TrainingLoop"):
        yield


def make(path: Path, actors: Stack, **learner: Any) -> tuple[Attempts, io.StringIO]:
    config = run_config(
        path,
        learner={"max_tokens_per_micro_batch": 2048, **learner},
        report={"audit": False},
        cluster={"device": "cpu"},
    )
    said = io.StringIO()
    display = DISPLAYS.enter_context(Display(config, path, live=False, stream=said))
    checked = SimpleNamespace(plan=make_plan(config), gpus=(), teacher=None, train=None, evaluation=None)
    run_dir = RunDir.create(config)
    settings = RunSettings(config, run_dir, checked)
    made = Attempts(settings, run_dir, checked, display, StopSignals(), lambda *_: nullcontext(actors))
    attempt(made)
    return made, said


def attempt(attempts: Attempts) -> None:
    with attempts.open():
        pass


def restart(attempts: Attempts, error: LearnerError) -> None:
    """Recover from `error` and from any failed starts that follow it."""
    attempts.recover(error)
    try:
        attempt(attempts)
    except RankFailure as another:
        restart(attempts, another)


def test_rank_failure_starts_a_new_attempt_with_a_new_rank_namespace(tmp_path: Path) -> None:
    actors = Stack()
    attempts, said = make(tmp_path / "run", actors)
    first = attempts.run_dir.info
    restart(attempts, DIED)
    info = read_info(tmp_path / "run")
    assert (info.incarnation, info.namespace) == (1, first.namespace), "samplers keep their names"
    assert actors.restarts == [(2048, info.rank_namespace)]
    assert info.rank_namespace != first.rank_namespace
    assert "(pid 12) died during the update of step 3: killed. Restarting the learner (restart 1 of" in said.getvalue()


def test_stop_that_a_library_turns_into_an_error_is_exported_as_a_stop(tmp_path: Path) -> None:
    with patch("quorum.orchestration.driver.attempts.StatusExporter") as exporter:
        attempts, _ = make(tmp_path / "run", Stack())
    with pytest.raises(Interrupted), attempts.signals, attempts:
        try:
            signal.raise_signal(signal.SIGTERM)
        except Interrupted as stop:
            raise SystemError from stop
    assert isinstance(exporter().end.call_args.args[0], Interrupted)


def test_failures_during_startup_count_as_restarts(tmp_path: Path) -> None:
    actors = Stack(failures=2)
    attempts, _ = make(tmp_path / "run", actors)
    restart(attempts, DIED)
    assert len(actors.restarts) == read_info(tmp_path / "run").restarts == 3
    assert len({namespace for _, namespace in actors.restarts}) == 3
    with pytest.raises(RankFailure) as caught:
        restart(attempts, DIED)
    assert caught.value is DIED and "max_restarts=3" in caught.value.__notes__[-1]


def test_restart_count_resets_after_a_new_checkpoint(tmp_path: Path) -> None:
    attempts, said = make(tmp_path / "run", Stack(), max_restarts=1)
    for step in (2, 4):
        checkpoint(tmp_path / "run", step)
        restart(attempts, DIED)
    assert said.getvalue().count("(restart 1 of at most 1)") == 2
    with pytest.raises(RankFailure):
        restart(attempts, DIED)


def test_rollback_starts_a_branch_without_using_a_restart(tmp_path: Path) -> None:
    actors = Stack()
    attempts, _ = make(tmp_path / "run", actors, max_restarts=0)
    row = {"score": 1.0, "reason": "it collapses", "kind": "alarm", "actions": ("rollback",)}
    GuardRecord(tmp_path / "run").add(Intervention(branch=0, step=4, rollback_to=0, **row))
    attempts.roll_back(RollbackOrdered(0))
    attempt(attempts)
    info = read_info(tmp_path / "run")
    assert (info.branch, info.incarnation) == (1, 1)
    assert actors.restarts == [(2048, info.rank_namespace)]


def test_out_of_memory_halves_the_budget_once(tmp_path: Path) -> None:
    actors = Stack()
    attempts, said = make(tmp_path / "run", actors)
    restart(attempts, OUT)
    restart(attempts, DIED)
    assert [budget for budget, _ in actors.restarts] == [1024, 1024]
    assert "=1024, because the learner ran out of memory with the value 2048" in said.getvalue()
    with pytest.raises(LearnerOutOfMemory) as caught:
        restart(attempts, LearnerOutOfMemory("again"))
    assert re.search("already halved, to 1024.*gradient_checkpointing", caught.value.__notes__[-1])
    assert len(actors.restarts) == 2


def test_stop_signal_prevents_a_restart(tmp_path: Path) -> None:
    actors = Stack()
    attempts, _ = make(tmp_path / "run", actors)
    attempts.signals.signum = 15
    with pytest.raises(Interrupted):
        restart(attempts, RankFailure("died"))
    assert actors.restarts == []


@pytest.mark.parametrize(
    ("error", "is_saved"),
    [
        (VotingError("a replica is late"), True),
        (StageError("the groups of data.groups are used up"), True),
        (NothingToLearn("3 of 512 completions have an answer"), True),
        (StorageError("disk full"), False),
        (DIED, False),
    ],
)
def test_failure_outside_the_learner_saves_a_checkpoint(error: Exception, is_saved: bool) -> None:
    saved: list[int] = []

    def train() -> None:
        raise error

    loop = SimpleNamespace(train=train, can_checkpoint=True, save=lambda: saved.append(1))
    run_dir = SimpleNamespace(record_final_step=lambda step: None)
    attempts: Any = SimpleNamespace(signals=StopSignals(), open=lambda: nullcontext(loop), run_dir=run_dir)
    with pytest.raises(type(error)):
        _attempt(attempts)
    assert bool(saved) == is_saved


def test_run_ended_by_empty_steps_can_still_be_checkpointed() -> None:
    loop: Any = TrainingLoop.__new__(TrainingLoop)
    loop.config, loop.clock, loop.state = run_config(), StepClock(), replace(state(40), num_empty_steps=4)
    loop.actors = SimpleNamespace(plan=SimpleNamespace(colocate=False), pool=None, learner=None)
    loop.run, loop.stop_reason = Mock(signals=StopSignals()), ""
    loop.time_limit, loop._awaits_grades = SimpleNamespace(is_reached=False), False
    loop.weights = SimpleNamespace(version=40, syncs=[])
    with pytest.raises(StageError, match="5 steps in a row"):
        loop._learn(StepVote())
    assert loop.can_checkpoint


@pytest.mark.parametrize("kind", [NonFiniteLoss, StorageError, LearnerError])
def test_deterministic_errors_are_not_restartable(kind: type[Exception]) -> None:
    assert not issubclass(kind, RESTARTABLE)
