import asyncio
from typing import Any

import pytest

from quorum.errors import RolloutError
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.sync.messages import TensorMeta, TransferInit, WeightManifest, WeightUpdate
from quorum.types import RolloutGroup, VersionSpan
from tests.support import virtual_time
from tests.support.rollouts import fake_sampler, make_request

JOIN = TransferInit(backend="gloo", epoch=1, host="", port=1, world_size=2, rank_offset=1, timeout_seconds=5)


def engine(**options: Any) -> FakeEngine:
    return FakeEngine(fake_sampler(), FakeOptions(**options))


def update(version: int) -> WeightUpdate:
    manifest = WeightManifest(version=version, incarnation=0, buckets=((TensorMeta("w", "float32", (2,)),),))
    return WeightUpdate(manifest=manifest, epoch=1, verify=False, timeout_seconds=5, keeps_requests=True)


def test_generation_pauses_during_updates_and_unused_versions_get_no_span() -> None:
    async def run() -> RolloutGroup:
        one = engine(answers=("nine char",), seconds_per_group=5.0, sync_seconds=8.0)
        await one.join_transfer(JOIN)
        task = asyncio.ensure_future(one.generate(make_request(k=1), 0))
        await asyncio.sleep(2.0)
        assert one.probe().tokens_generated == 4
        for version in (1, 2):
            changing = asyncio.ensure_future(one.update_weights(update(version), "s"))
            await asyncio.sleep(7.9)
            assert one.probe().tokens_generated == 4
            await changing
        await asyncio.sleep(2.9)
        assert one.probe().tokens_generated == 9
        return (await task)[0]

    group, seconds = virtual_time.run(run)
    assert seconds == pytest.approx(2 * 8.0 + 5.0)
    assert group.completions[0].spans == (VersionSpan(0, 0), VersionSpan(2, 4))


def test_a_stopped_completion_frees_its_slot() -> None:
    async def run() -> RolloutGroup:
        one = engine(seconds_per_group=0.2, max_running=4)
        task = asyncio.ensure_future(one.generate(make_request(1, k=8), 0))
        other = asyncio.ensure_future(one.generate(make_request(2, k=8), 0))
        await asyncio.sleep(0.05)
        one.stop_completions(make_request(1).key, range(8))
        group, _ = await task
        await other
        return group

    group, seconds = virtual_time.run(run)
    assert {completion.finish_reason for completion in group.completions} == {"abort"}
    assert seconds == pytest.approx(0.05 + 2 * 0.2), "without the freed slots it would take 4 * 0.2 s"


def test_faulty_attempts_limits_faults_to_the_first_attempts() -> None:
    one = engine(fail_groups=(1,), faulty_attempts=2)
    for attempt in range(2):
        with pytest.raises(RolloutError, match="rejected as set in fail_groups"):
            asyncio.run(one.generate(make_request(attempt=attempt), 0))
    group, _ = asyncio.run(one.generate(make_request(attempt=2), 0))
    assert group.attempts == 3
