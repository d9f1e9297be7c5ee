"""Replacing failed samplers, and choosing which samplers to remove when a pool shrinks."""

from __future__ import annotations

import random
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.configs.rollout_sections import RestartSection
from quorum.configs.schema import DeadlineSection, RolloutSection
from quorum.errors import KILLED_FOR_MEMORY, EngineDied, RolloutError, reason, translate
from quorum.rollout.engine import NO_VERSION
from quorum.rollout.handle import SamplerHandle, SamplerState, Work
from quorum.rollout.supervisor import (
    HOUR_SECONDS,
    MAX_FAILED_STARTS,
    MAX_UNPRODUCTIVE_SAMPLERS,
    Restarts,
    SamplerSupervisor,
    choose_to_remove,
)
from quorum.utils.inbox import Inbox
from tests.support.rollouts import ListedPlacements, fake_sampler, make_request


def test_sampler_that_did_work_is_replaced_immediately() -> None:
    restarts = Restarts(RestartSection())
    assert [restarts.due(0, now, did_work=True) for now in (1.0, 2.0, 3.0)] == [1.0, 2.0, 3.0]


def test_backoff_grows_to_its_limit_while_samplers_finish_nothing() -> None:
    restarts = Restarts(RestartSection(backoff_seconds=2, max_backoff_seconds=5))
    waits = [restarts.due(0, 10.0, did_work=False) for _ in range(5)]
    assert waits == [10.0, 12.0, 14.0, 15.0, 15.0]
    assert restarts.due(1, 10.0, did_work=False) == 10.0, "each slot has its own backoff"
    assert restarts.due(0, 10.0, did_work=True) == 10.0
    assert restarts.due(0, 10.0, did_work=False) == 10.0, "finished work resets the backoff"


def test_slot_is_abandoned_if_its_samplers_never_finish_a_group() -> None:
    restarts = Restarts(RestartSection())
    assert all(restarts.due(0, 0.0, did_work=False) >= 0.0 for _ in range(MAX_UNPRODUCTIVE_SAMPLERS - 1))
    assert restarts.due(0, 0.0, did_work=False) == "20 consecutive samplers failed before finishing a group"
    assert restarts.due(1, 0.0, did_work=False) == 0.0


def test_restart_budget_covers_one_hour() -> None:
    restarts = Restarts(RestartSection(max_restarts=2))
    assert [restarts.due(slot, now, did_work=True) for slot, now in ((0, 0.0), (1, 60.0))] == [0.0, 60.0]
    assert "rollout.restart.max_restarts" in restarts.due(2, 70.0, did_work=True)
    assert restarts.due(2, HOUR_SECONDS + 1, did_work=True) == HOUR_SECONDS + 1


def test_slot_is_abandoned_after_repeated_failed_starts() -> None:
    restarts = Restarts(RestartSection())
    for _ in range(MAX_FAILED_STARTS):
        assert restarts.due(0, 0.0, did_work=False) >= 0.0
        restarts.failed_starts[0] += 1
    assert restarts.due(0, 0.0, did_work=False) == "3 consecutive replacements failed to start"
    restarts.failed_starts[0] = 0
    assert restarts.due(0, 0.0, did_work=False) >= 0.0


def test_second_out_of_memory_kill_in_a_slot_ends_the_run() -> None:
    nobody: Any = None
    supervisor = SamplerSupervisor(nobody, RolloutSection(), DeadlineSection(), None, Inbox(), nobody)
    supervisor._due = {0: 0.0}
    starved = f"{KILLED_FOR_MEMORY}: 22.9 of 23.5 GiB were in use"
    for slot, cause in ((0, "its engine died"), (0, starved), (0, "its engine died"), (1, starved)):
        supervisor._check_strength(slot, cause)
        assert supervisor.failure is None
    supervisor._check_strength(0, starved)
    assert isinstance(supervisor.failure, RolloutError) and "same cause" in str(supervisor.failure)


def samplers_on(nodes: str, seed: int = 0) -> dict[SamplerHandle, str | None]:
    """Return ready samplers with random loads, one on the node named by each letter of `nodes`."""
    rng = random.Random(seed)
    return {
        SamplerHandle(slot, fake_sampler(f"s{slot}"), None, SamplerState.READY, load=rng.random()): node
        for slot, node in enumerate(nodes)
    }


def nodes_kept(nodes: dict[SamplerHandle, str | None], count: int, in_other_use: str = "") -> str:
    removed = choose_to_remove(nodes, count, set(in_other_use))
    assert len(set(removed)) == count
    return "".join(sorted(str(node) for sampler, node in nodes.items() if sampler not in removed))


@pytest.mark.parametrize("layout", ["abcd" * 4, "aaaabbbbccccdddd"])
@pytest.mark.parametrize(("num_removed", "num_nodes_kept"), [(4, 3), (8, 2), (10, 2), (12, 1)])
def test_scaling_down_empties_whole_nodes(layout: str, num_removed: int, num_nodes_kept: int) -> None:
    for seed in range(20):
        assert len(set(nodes_kept(samplers_on(layout, seed), num_removed))) == num_nodes_kept


def test_scaling_down_starts_with_the_emptiest_node_that_can_be_released() -> None:
    assert nodes_kept(samplers_on("abbccc"), 3) == "ccc"
    assert nodes_kept(samplers_on("abbccc"), 2, in_other_use="a") == "accc"


def test_scaling_down_removes_unplaced_and_starting_samplers_first() -> None:
    nodes = samplers_on("abbb")
    starting, unplaced = list(nodes)[1:3]
    starting.state = unplaced.state = SamplerState.STARTING
    nodes[unplaced] = None
    assert choose_to_remove(nodes, 2, set()) == [unplaced, starting]


class DrainingPlacements(ListedPlacements):
    """Slot 0 is on a draining node, and the other slots are on healthy ones."""

    def node_of(self, slot: int) -> str:
        return f"node-{slot}"

    def draining_nodes(self) -> set[str]:
        return {"node-0"}

    def inherit(self, slot: int, predecessor: int) -> None:
        assert (slot, predecessor) == (1, 0)


class ActorlessRoster(SamplerSupervisor):
    """A roster whose samplers have a stand-in for their Ray actor."""

    def _start(self, slot: int) -> None:
        self._num_starts[slot] += 1
        actor = SimpleNamespace(stop=SimpleNamespace(remote=lambda: SimpleNamespace(future=Future)))
        self.samplers.append(SamplerHandle(slot, fake_sampler(f"s{slot}"), actor, info=SimpleNamespace()))


def test_sampler_on_a_draining_node_finishes_its_groups_once_its_replacement_is_ready() -> None:
    supervisor = ActorlessRoster(
        DrainingPlacements([]), RolloutSection(), DeadlineSection(), None, Inbox(), lambda *_: ""
    )
    supervisor.add()
    [old] = supervisor.samplers
    old.enter(SamplerState.READY)
    old.add(0, Work(make_request(), (0,)))

    def states() -> list[SamplerState]:
        supervisor._evict_from_draining_nodes()
        assert supervisor.num_wanted == 1
        return [sampler.state for sampler in supervisor.samplers]

    assert states() == states() == [SamplerState.READY, SamplerState.STARTING]
    supervisor.samplers[1].enter(SamplerState.READY)
    assert states() == [SamplerState.DRAINING, SamplerState.READY]
    old.take(0)
    assert states() == [SamplerState.READY] and supervisor.num_lost == 0


READY, STARTING, STALE = SamplerState.READY, SamplerState.STARTING, SamplerState.STALE


def two_samplers(monkeypatch: pytest.MonkeyPatch, draining: set[str]) -> SamplerSupervisor:
    """Return a supervisor with ready samplers in slots 0 and 1. The nodes in `draining` are draining."""
    placements = DrainingPlacements([])
    monkeypatch.setattr(placements, "draining_nodes", lambda: draining)
    monkeypatch.setattr(placements, "inherit", lambda slot, predecessor: None)
    monkeypatch.setattr("quorum.rollout.supervisor.end", lambda actor, info: None)
    supervisor = ActorlessRoster(placements, RolloutSection(), DeadlineSection(), None, Inbox(), lambda *_: "")
    monkeypatch.setattr(supervisor, "_relay_messages", lambda sampler: None)
    for slot in range(2):
        supervisor.add()
        supervisor.samplers[slot].enter(READY)
    return supervisor


def states_after_eviction(supervisor: SamplerSupervisor) -> dict[int, SamplerState]:
    supervisor._evict_from_draining_nodes()
    return {sampler.slot: sampler.state for sampler in supervisor.samplers}


def test_evicted_sampler_waits_for_its_own_replacement(monkeypatch: pytest.MonkeyPatch) -> None:
    draining = {"node-0"}
    supervisor = two_samplers(monkeypatch, draining)
    assert states_after_eviction(supervisor) == {0: READY, 1: READY, 2: STARTING}
    draining.add("node-2")
    assert states_after_eviction(supervisor) == {0: READY, 1: READY, 3: STARTING}
    replacement = supervisor.samplers[-1]
    replacement.settings = replace(replacement.settings, initial_version=NO_VERSION)
    supervisor._started(replacement, SimpleNamespace(backends={}), None)
    assert "is waiting for the current weights" in supervisor.history[-1]
    assert states_after_eviction(supervisor) == {0: READY, 1: READY, 3: STALE}
    supervisor.samplers[-1].enter(READY)
    assert states_after_eviction(supervisor) == {1: READY, 3: READY}


def test_evicted_sampler_outlasts_a_failed_replacement_but_not_a_cancelled_one(monkeypatch: pytest.MonkeyPatch) -> None:
    supervisor = two_samplers(monkeypatch, {"node-0"})
    states_after_eviction(supervisor)
    supervisor.handle_failure(supervisor.samplers[-1], "it crashed")
    assert states_after_eviction(supervisor) == {0: READY, 1: READY}
    supervisor.remove(1)
    assert states_after_eviction(supervisor) == {1: READY}


exceptions = pytest.importorskip("ray.exceptions")


@pytest.mark.parametrize(
    "error",
    [
        exceptions.ActorDiedError(),
        exceptions.NodeDiedError("the node is gone"),
        exceptions.OutOfMemoryError("Ray's memory monitor killed it"),
        exceptions.LocalRayletDiedError(),
    ],
)
def test_every_kind_of_actor_death_becomes_engine_died(error: Exception) -> None:
    assert type(translate(error, "sampler s0", RolloutError)) is EngineDied


def test_actor_error_is_reported_without_rays_traceback() -> None:
    error = exceptions.RayTaskError("check", "ray::Sampler.check() (pid=7)\nthe traceback", ValueError("it is cold"))
    assert reason(error.as_instanceof_cause()) == reason(error) == "it is cold"
    assert str(translate(error, "sampler s0", RolloutError)) == "sampler s0 failed: it is cold"
