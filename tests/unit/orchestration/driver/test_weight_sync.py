"""Tests of weight sync with real sampler actors, the fake engine and a simulated learner."""

from __future__ import annotations

import hashlib
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.bench.simulated import SimulatedLearner
from quorum.configs.rollout_sections import RestartSection, RolloutSection
from quorum.configs.schema import DeadlineSection
from quorum.errors import WeightSyncError
from quorum.learner.sync.transfer import TransferRequest, TransferResult
from quorum.orchestration.driver.weight_sync import WeightSync
from quorum.rollout.engine import NO_VERSION
from quorum.rollout.handle import SamplerState
from quorum.rollout.pool import SamplerPool
from quorum.sync.messages import TensorMeta
from tests.support.captured_log import CapturedLog
from tests.support.integration.local_ray import local_ray
from tests.support.rollouts import ListedPlacements, fake_sampler, make_request

LOG = CapturedLog()


@pytest.fixture(autouse=True)
def clear_captured_log():
    LOG.clear()


pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("ray")]
METAS = (TensorMeta("a", "bfloat16", (2, 3)), TensorMeta("b", "float32", (4,)))


@pytest.fixture(scope="module")
def ray_cluster() -> Any:
    return local_ray()


@pytest.fixture(autouse=True)
def _short_reply_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the reply timeout. These samplers are idle, so a few seconds without a reply mean a failure."""
    monkeypatch.setattr("quorum.orchestration.driver.weight_sync.REPLY_SECONDS", 3.0)
    monkeypatch.setattr("quorum.learner.sync.transfer.REPLY_SECONDS", 3.0)


class Learner(SimulatedLearner):
    """A simulated learner that announces versions to real samplers without sending any weights."""

    def __init__(self) -> None:
        super().__init__(0.0, METAS)
        self.sent: list[tuple[int, list[str]]] = []
        """The version and the sampler IDs of each transfer."""
        self.checksums: dict[str, str] = {}
        self.before_send: Callable[[], None] = lambda: None

    def send(self, sending: TransferRequest) -> Callable[[float], TransferResult | None]:
        self.before_send()
        self.sent.append((sending.update.manifest.version, [member.sampler_id for member in sending.members]))
        wait = super().send(sending)

        def told(seconds: float) -> TransferResult | None:
            delivery = wait(seconds)
            return delivery and delivery._replace(checksums=self.checksums)

        return told


@contextmanager
def started(
    *engine_options: dict[str, Any], max_restarts: int = 9, bound: int = 0, sync_seconds: float = 10
) -> Iterator[tuple[WeightSync, SamplerPool, Learner]]:
    settings = [fake_sampler(f"s{i}", NO_VERSION, **options) for i, options in enumerate(engine_options)]
    deadlines = DeadlineSection(
        start_seconds=60, rollout_seconds=30, probe_seconds=2, sync_seconds=sync_seconds, stop_seconds=5
    )
    rollout = RolloutSection(
        max_off_policy_steps=bound, restart=RestartSection(max_restarts=max_restarts, backoff_seconds=0.1)
    )
    placements = ListedPlacements(settings)
    pool = SamplerPool.start(placements, num_samplers=len(settings), section=rollout, deadlines=deadlines)
    sync_section = SimpleNamespace(port=0, join_seconds=3.0, verify_every=1, kv_cache="recompute")
    config: Any = SimpleNamespace(sync=sync_section, deadlines=deadlines, rollout=rollout)
    learner: Any = Learner()
    try:
        yield WeightSync(config, learner, pool, incarnation=0), pool, learner
    finally:
        pool.stop(5)


def until(condition: Callable[[], bool], sync: WeightSync, pool: SamplerPool, seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, pool.describe()
        pool.poll(0.1)
        sync.catch_up()


def test_a_version_reaches_every_sampler(ray_cluster: Any) -> None:
    with started({}, {}) as (sync, pool, learner):
        assert pool.num_ready == 0, "no sampler works before it has weights"
        learner.checksums = {
            meta.name: hashlib.blake2b(repr(meta).encode(), digest_size=8).hexdigest() for meta in METAS
        }
        assert sync.publish(0)["sync/num_checked_tensors"] == 4
        assert pool.num_ready == 2 and {sampler.version for sampler in pool.samplers} == {0}
        learner.checksums["b"] = "other bytes"
        with pytest.raises(WeightSyncError, match=r"starting with b\. Resume"):
            sync.publish(1)


def test_replacement_sampler_gets_weights_without_pausing_the_others(ray_cluster: Any) -> None:
    with started({"seconds_per_group": 0.2}, {"seconds_per_group": 0.2}) as (sync, pool, learner):
        sync.publish(0)
        survivor = pool.samplers[1]
        os.kill(pool.samplers[0].info.pid, signal.SIGKILL)
        until(lambda: pool.supervisor.num_lost == 1, sync, pool)
        finished = 0
        pool.submit(make_request(0, k=2, version=0))
        deadline = time.monotonic() + 60
        while pool.num_ready < 2 and time.monotonic() < deadline:
            finished += len(pool.poll(0.1))
            if not pool.num_unfinished:
                pool.submit(make_request(finished, k=2, version=0))
            sync.catch_up()
            assert survivor.state is SamplerState.READY and not survivor.is_in_transfer
        assert pool.num_ready == 2 and finished > 0
        assert [samplers for _, samplers in learner.sent] == [["s0", "s1"], ["s0.1"]]
        until(lambda: not pool.num_unfinished, sync, pool)
        sync.publish(1)
        assert {sampler.version for sampler in pool.samplers} == {1}


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_sampler_lost_in_a_transfer_is_replaced_and_the_others_are_updated(ray_cluster: Any, how: int) -> None:
    with started({"sync_seconds": 0.5}, {"sync_seconds": 0.5}, sync_seconds=1) as (sync, pool, learner):
        victim = pool.samplers[0].info.pid
        learner.before_send = lambda: os.kill(victim, how) if os.path.exists(f"/proc/{victim}") else None
        sync.publish(0)
        learner.before_send = lambda: None
        assert [(s.sampler_id, s.version) for s in pool.alive] == [("s1", 0)]
        assert any("s0 is lost: in the transfer of version 0" in event for event in LOG.take())
        until(lambda: pool.num_ready == 2, sync, pool)


def test_sampler_with_repeated_update_failures_is_replaced(ray_cluster: Any) -> None:
    with started({"fail_updates": (0,)}, {}, max_restarts=0) as (sync, pool, _):
        sync.publish(0)
        assert [(s.sampler_id, s.version) for s in pool.alive] == [("s1", 0)]
        assert any("s0 is lost: it failed 3 transfers" in event for event in LOG.take())


def test_transfer_that_fails_on_all_samplers_raises_and_replaces_none(ray_cluster: Any) -> None:
    with started({"fail_updates": (0,)}, {"fail_updates": (0,)}) as (sync, pool, _):
        with pytest.raises(WeightSyncError, match="no sampler could take version 0.*failed as set in fail_updates"):
            sync.publish(0)
        assert pool.supervisor.num_lost == 0


def test_sampler_blocked_on_dead_learner_is_replaced(ray_cluster: Any) -> None:
    with started({"sync_seconds": 60}, {}) as (sync, pool, _):
        sync._learner.describe_version(0, 0)
        sync._manifest = sync._learner.describe_version(0, 0)
        sync.catch_up()
        until(lambda: pool.samplers[1].is_in_transfer, sync, pool)
        time.sleep(1.0)
        sync.replace_blocked_samplers()
        assert [one.sampler_id for one in pool.alive] == ["s1"]
        assert any("s0 is lost: it waits for a learner that ended" in event for event in LOG.take())


def test_leaving_samplers_requeue_their_groups_before_a_weight_sync(ray_cluster: Any) -> None:
    with started({"seconds_per_group": 60}, {"seconds_per_group": 60}, bound=1) as (sync, pool, _):
        sync.publish(0)
        for i in range(2):
            pool.submit(make_request(i, k=2, version=0))
        pool.resize(1)
        assert pool.num_unfinished == 2 and len(pool.samplers) == 2
        sync.publish(1)
        assert len(pool.samplers) == 1 and pool.num_unfinished == 2
