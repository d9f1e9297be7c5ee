"""Tests the sampler pool with real Ray actors and the fake engine."""

import asyncio
import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any

import psutil
import pytest

from quorum.configs.rollout_sections import DispatchSection, RestartSection, RolloutSection
from quorum.configs.schema import DeadlineSection
from quorum.errors import ResourceError, RolloutError
from quorum.orchestration.records.log_client import WriteAheadLog
from quorum.rollout import watchdog
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.rollout.pool import FinishedGroup, SamplerPool
from quorum.types import GroupRequest
from tests.support.captured_log import CapturedLog
from tests.support.integration.local_ray import local_ray
from tests.support.integration.run_helpers import seconds_until_gone
from tests.support.rollouts import ListedPlacements, fake_sampler, make_request

LOG = CapturedLog()


@pytest.fixture(autouse=True)
def clear_captured_log():
    LOG.clear()


pytestmark = [pytest.mark.stack, pytest.mark.timeout(300), pytest.mark.xdist_group("ray")]


@pytest.fixture(scope="module")
def ray_cluster() -> Any:
    return local_ray()


def start(
    *engine_options: dict[str, Any],
    rollout_seconds: float = 60,
    start_seconds: float = 120,
    probe_seconds: float = 15,
    max_restarts: int = 0,
    most: int = 1024,
    dispatch: dict[str, Any] | None = None,
    actor_options: list[dict[str, Any]] | None = None,
) -> Any:
    settings = [fake_sampler(f"s{i}", **options) for i, options in enumerate(engine_options)]
    deadlines = DeadlineSection(
        start_seconds=start_seconds, rollout_seconds=rollout_seconds, probe_seconds=probe_seconds, stop_seconds=5
    )
    section = RolloutSection(
        restart=RestartSection(max_restarts=max_restarts, backoff_seconds=0.1, max_backoff_seconds=0.5),
        dispatch=DispatchSection(max_completions_per_sampler=most, **(dispatch or {})),
    )
    placements = ListedPlacements(settings, actor_options or ())
    return SamplerPool.start(placements, num_samplers=len(settings), section=section, deadlines=deadlines)


@contextmanager
def started(*engine_options: dict[str, Any], **settings: Any) -> Iterator[Any]:
    """Yield a started pool and always stop it afterwards."""
    pool = start(*engine_options, **settings)
    try:
        yield pool
    finally:
        pool.stop(10)


def drain(pool: SamplerPool, seconds: float = 60) -> list[FinishedGroup]:
    finished: list[FinishedGroup] = []
    deadline = time.monotonic() + seconds
    while pool.num_unfinished and time.monotonic() < deadline:
        finished += pool.poll(1.0)
    return finished


def drawn_alone(*requests: GroupRequest) -> dict[int, str]:
    """Generate the groups on an otherwise idle engine and return their content hashes by group ID."""

    async def draw() -> dict[int, str]:
        engine = FakeEngine(fake_sampler(), FakeOptions())
        groups = [(await engine.generate(request, 0))[0] for request in requests]
        return {group.group_id: group.content_hash() for group in groups}

    return asyncio.run(draw())


@pytest.mark.slow
def test_distributed_groups_equal_those_of_a_single_sampler(ray_cluster: Any) -> None:
    with started({"seconds_per_group": 0.02}, {"seconds_per_group": 0.02}, most=8) as pool:
        pool.submit(*map(make_request, range(12)))
        two = {done.receipt.group_id: done for done in drain(pool)}
        assert {done.receipt.sampler_id for done in two.values()} == {"s0", "s1"}
        group = ray_cluster.get(two[3].group_ref, timeout=30)
        assert group.group_id == 3 and group.content_hash() == two[3].receipt.content_hash
        assert pool.poll(0.1) == []
    hashes = {group_id: done.receipt.content_hash for group_id, done in two.items()}
    assert hashes == drawn_alone(*map(make_request, range(12)))


@pytest.mark.slow
def test_stalled_sampler_is_reported_and_its_groups_are_reassigned(ray_cluster: Any) -> None:
    with started({"hang_groups": (5, 6)}, {}, rollout_seconds=2, most=8) as pool:
        hanging, free = pool.samplers
        pool.submit(*map(make_request, (5, 6)))
        assert hanging.calls
        began = time.monotonic()
        done, told = drain(pool, 30), LOG.take()
        assert {one.request.key.group_id for one in done if one.receipt} == {5, 6}
        assert time.monotonic() - began < 50, "the general 60 s timeout must not apply"
        assert any("produced no token for 2 s" in line and "responds, so the engine hangs" in line for line in told)
        assert pool.supervisor.num_lost == 1 and pool.samplers == [free]


def test_replacement_regenerates_identical_groups(ray_cluster: Any) -> None:
    hashes = drawn_alone(*map(make_request, range(6)))
    with started({"seconds_per_group": 1.0}, {"seconds_per_group": 1.0}, max_restarts=9) as pool:
        pool.submit(*map(make_request, range(6)))
        victim = pool.samplers[0]
        lost = [work.group_id for work in victim.calls.values()]
        os.kill(victim.info.pid, signal.SIGKILL)
        done = {one.request.key.group_id: one for one in drain(pool)}
        assert {group_id: one.receipt.content_hash for group_id, one in done.items()} == hashes
        assert {group_id for group_id, one in done.items() if one.request.attempt} == set(lost) and lost
        deadline = time.monotonic() + 30
        while pool.num_ready < 2 and time.monotonic() < deadline:
            pool.poll(0.2)
        assert [sampler.sampler_id for sampler in pool.samplers] == ["s1", "s0.1"]
        [told] = LOG.take()
        assert told.startswith("sampler s0 is lost: ") and "another takes its place" in told


@pytest.mark.slow
def test_pool_waits_for_a_starting_replacement(ray_cluster: Any) -> None:
    with started({"start_seconds": 2.0}, max_restarts=1, probe_seconds=1.0) as pool:
        [first] = pool.alive
        os.kill(first.info.pid, signal.SIGKILL)
        while first in pool.samplers or not pool.supervisor.num_starting:
            pool.poll(0.1)
        assert pool.alive == []
        pool.finish_starting()
        assert len(pool.alive) == 1


@pytest.mark.slow
def test_dead_or_frozen_idle_sampler_is_detected(ray_cluster: Any) -> None:
    with started({}, {}, probe_seconds=1.0, max_restarts=9) as pool:
        stopped = pool.samplers[1].info.pid
        os.kill(pool.samplers[0].info.pid, signal.SIGKILL)
        os.kill(stopped, signal.SIGSTOP)
        deadline = time.monotonic() + 20
        while pool.supervisor.num_lost < 2 and time.monotonic() < deadline:
            pool.poll(0.2)
        assert pool.supervisor.num_lost == 2
        told = LOG.take()
        assert any("s1 is lost: it has not answered for" in line for line in told), told
    seconds_until_gone([stopped], 5)


@pytest.mark.slow
def test_crashing_or_rejected_groups_are_dropped_and_others_finish(ray_cluster: Any) -> None:
    with started({"die_groups": (9,), "fail_groups": (3,), "seconds_per_group": 0.3}, max_restarts=20) as pool:
        pool.submit(make_request(3), make_request(4))
        done = drain(pool)
        [told] = LOG.take()
        assert (
            told.startswith("Group 3 is dropped (quarantined): ")
            and "group 3 was rejected as set in fail_groups" in told
        )
        pool.submit(*map(make_request, range(8, 12)))
        done += drain(pool, 90)
        assert {one.request.key.group_id for one in done if one.receipt} == {4, 8, 10, 11}
        assert {one.request.key.group_id for one in done if not one.receipt} == {3, 9}
        assert any(
            "9 is dropped (quarantined): 4 samplers failed while generating it, and 2 of them" in line
            for line in LOG.take()
        )


@pytest.mark.slow
def test_too_few_samplers_raise_a_descriptive_error(ray_cluster: Any) -> None:
    with started({"die_groups": (9,)}, max_restarts=0) as pool:
        pool.submit(make_request(9))
        with pytest.raises(RolloutError, match="rollout.min_samplers"):
            drain(pool, 30)


@pytest.mark.slow
def test_a_pool_grows_and_shrinks_and_no_group_is_lost(ray_cluster: Any) -> None:
    with started({"seconds_per_group": 0.3}, {"seconds_per_group": 0.3}, {"seconds_per_group": 0.3}, most=4) as pool:
        pool.resize(1)
        pool.submit(*map(make_request, range(8)))
        done = pool.poll(1.0)
        assert len(pool.alive) == 1
        with pytest.raises(ResourceError, match="3 samplers"):
            pool.resize(2)
        done += drain(pool)
        assert sorted(one.request.key.group_id for one in done) == list(range(8))
        assert sum("has left" in line for line in LOG.take()) == 2


@pytest.mark.slow
def test_unschedulable_replacement_waits_while_others_work(ray_cluster: Any) -> None:
    with started({}, {}, max_restarts=1) as pool:
        pool.supervisor._placements.listed[0] = {"num_cpus": 64}
        pool.supervisor._deadlines = pool.supervisor._deadlines.model_copy(update={"start_seconds": 1.0})
        pool.supervisor.handle_failure(pool.samplers[0], "its node went")
        told, deadline = [], time.monotonic() + 60
        while len(told) < 4 and time.monotonic() < deadline:
            pool.poll(0.2)
            told += [line for line in LOG.take() if "It keeps waiting for a node" in line]
        assert len(told) == 4 and "s0.1 could not be placed" in told[0]
        assert pool.supervisor.num_wanted == 2, "waiting for resources is not a failed start"
        assert (pool.supervisor.num_starting, pool.supervisor.num_unschedulable) == (0, 1)
        pool.finish_starting()  # This must not wait for an unschedulable sampler.


@pytest.mark.slow
@pytest.mark.parametrize("split", ["spread", "tail"])
def test_split_group_uses_all_samplers_and_equals_the_unsplit_group(ray_cluster: Any, tmp_path, split: str) -> None:
    slow = {"seconds_per_group": 0.5}
    log = WriteAheadLog.start(tmp_path, 0, 60)
    with closing(log), started(slow, slow, slow, dispatch={"split_groups": split}) as pool:
        pool.join = log.join
        pool.submit(make_request(1, k=7))
        assert [len(sampler.calls) for sampler in pool.samplers] == [1, 1, 1]
        [done] = drain(pool)
        assert sum(done.receipt.finish_counts.values()) == 7
        group = ray_cluster.get(done.group_ref, timeout=30)
        assert [completion.index for completion in group.completions] == list(range(7))
        assert done.receipt.sampler_id.count("s") == 3
        assert drawn_alone(make_request(1, k=7)) == {1: done.receipt.content_hash} == {1: group.content_hash()}


def watchdogs_of(pid: int) -> list[int]:
    """Return the watchdogs of a process. Their command lines end with the IDs that they watch."""
    words = {str(pid), os.path.abspath(watchdog.__file__)}
    found = [one.pid for one in psutil.process_iter(["cmdline"]) if words <= set(one.info["cmdline"] or ())]
    return [one for one in found if watchdog.started_at(one) is not None]


@pytest.mark.slow
def test_departing_sampler_stops_its_engine_before_releasing_resources(ray_cluster: Any) -> None:
    with started({}, {}) as pool:
        released: list[tuple[int, list[int]]] = []
        leaving = pool.samplers[1]
        pool.supervisor._placements.release = lambda slot: released.append((slot, watchdogs_of(leaving.info.pid)))
        assert watchdogs_of(leaving.info.pid)
        pool.resize(1)
        assert leaving not in pool.samplers and released == []
        deadline = time.monotonic() + 20
        while not released and time.monotonic() < deadline:
            pool.poll(0.1)
        assert released == [(1, [])], "its own stop had ended the watchdog"
        seconds_until_gone([leaving.info.pid], 10)


@pytest.mark.slow
def test_departing_sampler_requeues_unfinished_groups(ray_cluster: Any) -> None:
    with started({"seconds_per_group": 60}, {"seconds_per_group": 60}) as pool:
        pool.submit(*map(make_request, range(4)))
        leaving = pool.samplers[1] if pool.samplers[1].load <= pool.samplers[0].load else pool.samplers[0]
        pool.resize(1)
        assert len(leaving.calls) == 2
        pool.retire_leaving()
        assert leaving not in pool.samplers and pool.num_unfinished == 4
        pool.abandon()
        assert pool.num_unfinished == 0 and pool.poll(0.1) == []


@pytest.mark.slow
def test_a_start_that_fails_names_the_sampler_and_the_cause(ray_cluster: Any) -> None:
    with pytest.raises(ResourceError, match="sampler s1"):
        start({}, {"fail_start": "no memory left"})


@pytest.mark.slow
def test_a_start_may_exceed_its_timeout_while_the_engine_reads_its_model(ray_cluster: Any) -> None:
    settings = replace(fake_sampler(start_seconds=20), engine="reading", plugins=("tests.support.reading_engine",))
    deadlines = DeadlineSection(start_seconds=10)
    placements = ListedPlacements([settings])
    pool = SamplerPool.start(placements, num_samplers=1, section=RolloutSection(), deadlines=deadlines)
    try:
        assert pool.samplers[0].info.start_seconds > 20
    finally:
        pool.stop(5)


@pytest.mark.slow
def test_slow_start_and_unschedulable_sampler_give_different_errors(ray_cluster: Any) -> None:
    began = time.monotonic()
    with pytest.raises(ResourceError) as caught:
        start(
            {"start_seconds": 300.0},
            {},
            start_seconds=8,
            actor_options=[{"num_cpus": 1}, {"num_cpus": 64, "num_gpus": 2}],
        )
    assert time.monotonic() - began < 100, "the pool must not wait for the 300 s startup"
    assert "sampler s0: its engine was not ready within 8 s" in str(caught.value)
    assert "sampler s1 could not be placed within 8 s: it needs {'num_cpus': 64" in str(caught.value)
