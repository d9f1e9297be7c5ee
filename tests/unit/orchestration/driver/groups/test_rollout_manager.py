"""Tests how the rollout manager logs groups and handles lost ones."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.configs.load import load_config
from quorum.errors import DataError, StageError, StorageError, storage_error
from quorum.orchestration.driver.groups import rollout_manager
from quorum.orchestration.driver.groups.generation_task import GenerationTask
from quorum.orchestration.driver.groups.rollout_manager import RolloutManager
from quorum.orchestration.records.log_client import WriteAheadLog, is_lost
from quorum.orchestration.setup.sampling import train_key, train_sampling
from quorum.rollout.engine import EngineProbe
from quorum.rollout.handle import SamplerHandle, Work
from quorum.rollout.pool import FinishedGroup
from quorum.types import EndState, Role
from quorum.utils.progress import describe_tasks
from tests.support.builders import make_prompt
from tests.support.captured_log import CapturedLog
from tests.support.rollouts import make_request

exceptions = pytest.importorskip("ray.exceptions")


def failed_call(cause: Exception) -> Exception:
    """Return the error that Ray reports for a remote call that raised `cause`."""
    made: Exception = exceptions.RayTaskError("append", "the traceback", cause).as_instanceof_cause()
    return made


def test_object_loss_errors_are_recognized() -> None:
    for kind in (exceptions.ObjectLostError, exceptions.OwnerDiedError, exceptions.ObjectReconstructionFailedError):
        assert is_lost(kind("ab" * 28, None, ""))
        assert is_lost(failed_call(kind("ab" * 28, None, "")))


def test_full_disk_and_dead_writer_are_reported_as_storage_errors() -> None:
    full, dead = failed_call(StorageError("disk full")), exceptions.ActorDiedError()
    assert not is_lost(full) and not is_lost(dead)
    assert str(storage_error(full, "append")) == "disk full"
    assert str(storage_error(dead, "append")).startswith("could not append: ")
    not_made = exceptions.RayTaskError("__init__", "  File log.py\nDataError: step-3 is damaged", DataError("step-3"))
    assert "step-3 is damaged" in str(storage_error(exceptions.ActorDiedError(not_made), "append"))


class Pool:
    """A fake sampler pool that finishes every group immediately."""

    def __init__(self) -> None:
        self.finished: list[FinishedGroup] = []
        self.samplers: list[SamplerHandle] = []

    def submit(self, request: Any) -> None:
        self.finished.append(FinishedGroup(request, SimpleNamespace(), "the group"))  # type: ignore[arg-type]

    @property
    def num_unfinished(self) -> int:
        return len(self.finished)

    def poll(self, seconds: float) -> list[FinishedGroup]:
        finished, self.finished = self.finished, []
        return finished

    def take_finished(self) -> list[FinishedGroup]:
        return self.poll(0.0)

    def describe(self) -> list[str]:
        return ["sampler-0 is idle"]


KEY = train_key(0, 0)


@pytest.fixture
def make_manager(monkeypatch: pytest.MonkeyPatch) -> Callable[..., RolloutManager]:
    """Return a factory for a manager with one submitted group, whose log write resolves with `written`."""
    monkeypatch.setattr("ray.get", lambda refs, timeout: refs)  # There are no recovered groups to fetch.

    def make(
        pool: Pool | None, written: Future[Any], recovered: Any = None, save_seconds: float = 60.0
    ) -> RolloutManager:
        config = load_config("demo", [f"deadlines.save_seconds={save_seconds}", "run.dir=runs/mine"])
        append = SimpleNamespace(remote=lambda *_: SimpleNamespace(future=lambda: written))
        actors = SimpleNamespace(
            plan=SimpleNamespace(device="cuda"),
            pools=[pool] if pool else [],
            pool_of=lambda role: pool,
            voting=SimpleNamespace(poll=lambda: None, reader_for=lambda *_: None),
        )
        log = WriteAheadLog(SimpleNamespace(append_all=append), 1)
        manager = RolloutManager(config, actors, log, lambda: None)  # type: ignore[arg-type]
        manager.submit([manager.request(KEY, make_prompt(), train_sampling(config), 0)], 0, recovered)
        return manager

    return make


def test_group_dropped_by_an_earlier_attempt_is_not_regenerated(make_manager) -> None:
    manager = make_manager(pool := Pool(), Future(), {KEY: None})
    assert manager.groups[KEY].end_state is EndState.QUARANTINED and pool.finished == []


def test_dropped_group_waits_for_its_teacher_group(make_manager) -> None:
    manager, own = make_manager(Pool(), Future()), make_request(1)
    manager.submit([own, replace(own, key=own.key._replace(role=Role.TEACHER))], 0, {own.key: None})
    assert (manager.groups[own.key].end_state, manager.groups[own.key].place) == (EndState.QUARANTINED, None)


def test_exhausted_stored_groups_error_names_the_setting(make_manager) -> None:
    with pytest.raises(StageError, match="voting.batch.max_rounds above 1, a step uses extra prompts"):
        make_manager(None, Future())


def test_hanging_log_write_raises_an_error_with_the_path(make_manager, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rollout_manager, "STALL_SECONDS", 0.0)
    said, manager = CapturedLog(), make_manager(Pool(), Future(), save_seconds=0.2)
    with pytest.raises(StorageError, match=r"runs/mine/groups .*deadlines\.save_seconds.*--resume"):
        manager.wait(lambda: [KEY])
    assert "train 0. Status: 1 generated groups are waiting to be written to the log; sampler-0 is idle" in said[0]


def test_unfinished_group_shows_progress_and_stalls_only_when_tokens_stop(make_manager, monkeypatch) -> None:
    now, shown, pool = [0], {}, Pool()
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    said, manager = CapturedLog(), make_manager(pool, Future())
    pool.samplers.append(sampler := SamplerHandle(0, None, None))
    sampler.add(0, Work(manager.groups[KEY].request, ()))
    size = sampler.num_completions

    def poll(seconds: float) -> None:
        shown[now[0]] = describe_tasks()[0], len(said)
        now[0] += 10
        sampler.note_probe(EngineProbe(tokens_generated=min(now[0], 200), num_running=size - now[0] // 100), size)

    monkeypatch.setattr(manager, "poll", poll)
    manager.wait(lambda: [KEY] if now[0] < 300 else [])
    assert shown[10][0] == f"0/{size} completions, 10 tokens", "first tokens must not give an estimate of the time left"
    assert shown[20][0].startswith(f"0/{size} completions, 20 tokens, up to ")
    assert shown[200][0].startswith(f"2/{size} completions, 200 tokens")
    assert shown[260][1] == 0 and len(said) == 1 and "No new token for 70 s" in said[0]


def test_time_left_is_an_upper_bound_while_it_assumes_the_length_limit(make_manager) -> None:
    request = make_manager(pool := Pool(), Future()).groups[KEY].request
    size, limit = request.sampling.num_completions, request.sampling.max_completion_tokens
    pool.samplers.append(sampler := SamplerHandle(0, None, None))
    sampler.add(0, Work(request, ()))
    task = GenerationTask([request], [pool])
    for num_done, word in ((1, "up to"), (3, "about")):
        sampler.note_probe(EngineProbe(tokens_generated=2 * limit + num_done, num_running=size - num_done), size)
        task.refresh([KEY])
        assert word in task.describe()


def test_throughput_ignores_queued_completions_and_idle_time(make_manager, monkeypatch) -> None:
    now = [0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    sampler, work = SamplerHandle(0, None, None), Work(make_manager(Pool(), Future()).groups[KEY].request, ())
    for num_requests in (1, 100):
        for number in range(num_requests):
            sampler.add(number, work)
        assert sampler.tokens_per_second() is None
        now[0] += 2
        sampler.note_probe(EngineProbe(tokens_generated=sampler.num_tokens + 150, num_running=1), 1)
        assert sampler.tokens_per_second() == 75
        sampler.take_all()
        now[0] += 500
        assert sampler.tokens_per_second() is None


def test_group_lost_during_shutdown_is_not_resubmitted(make_manager) -> None:
    manager = make_manager(pool := Pool(), written := Future())
    manager.poll(0.0)
    written.set_exception(exceptions.ObjectLostError("ab" * 28, None, ""))
    manager.flush_finished_groups()
    assert pool.finished == [], "the group must not be resubmitted to an abandoned pool"


def test_groups_that_finish_during_shutdown_are_logged(make_manager) -> None:
    manager = make_manager(pool := Pool(), Future(), save_seconds=0.1)
    manager.flush_finished_groups()
    assert pool.finished == [] and manager.num_on_the_way == 1, "the group is being written to the log"


def test_requests_keep_the_end_of_the_answer_that_the_extractor_needs() -> None:
    extractor = "voting.extractor={name: regex, options: {pattern: '(.+) END'}}"
    config = load_config("demo", ["rollout.stop=[END]", extractor])
    actors = SimpleNamespace(plan=SimpleNamespace(device="cuda"), pools=[], voting=None)
    manager = RolloutManager(config, actors, WriteAheadLog(SimpleNamespace(), 1), lambda: None)  # type: ignore[arg-type]
    assert manager.request(KEY, make_prompt(), train_sampling(config), 0).sampling.answer_endings == (" END",)
