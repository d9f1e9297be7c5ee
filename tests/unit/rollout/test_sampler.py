import asyncio
import os
import pickle
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from quorum.errors import (
    EngineDied,
    EngineTimeout,
    ResourceError,
    RolloutError,
    StaleSamplerError,
    WeightSyncError,
)
from quorum.rollout.engine import NO_VERSION
from quorum.rollout.sampler import Sampler
from quorum.sync.messages import TensorMeta, TransferInit, WeightManifest, WeightUpdate
from quorum.types import GroupRequest, RolloutMetadata
from tests.support.rollouts import fake_sampler, make_request

JOIN = TransferInit(backend="gloo", epoch=1, host="", port=1, world_size=2, rank_offset=1, timeout_seconds=5)


def update(version: int, epoch: int = 1, *, keeps_requests: bool = False) -> WeightUpdate:
    manifest = WeightManifest(version=version, incarnation=0, buckets=((TensorMeta("w", "float32", (2,)),),))
    return WeightUpdate(manifest=manifest, epoch=epoch, verify=True, timeout_seconds=5, keeps_requests=keeps_requests)


async def receipt_of(sampler: Sampler, asked: GroupRequest) -> RolloutMetadata:
    return pickle.loads((await sampler.generate(asked))[0])


def on_sampler(**settings: Any) -> Callable[[Callable[[Sampler], Coroutine[Any, Any, None]]], Callable[[], None]]:
    """Decorate an async test to run with a started sampler that can receive weights."""

    def made(test: Callable[[Sampler], Coroutine[Any, Any, None]]) -> Callable[[], None]:
        async def whole() -> None:
            sampler = Sampler(fake_sampler(**settings))
            await sampler.start()
            await sampler.join_transfer(JOIN)
            await test(sampler)
            await sampler.stop()

        def run() -> None:
            asyncio.run(whole())

        return run

    return made


@on_sampler()
async def test_a_request_runs_once_whichever_of_its_two_calls_arrives_first(sampler: Sampler) -> None:
    requests = {7: make_request(1), 8: make_request(2)}
    groups = [(await sampler.generate(requests[7], 7))[1]]
    await sampler.start_groups(requests)
    groups.append((await sampler.generate(requests[8], 8))[1])
    assert [group.group_id for group in groups] == [1, 2] and not sampler._started
    tokens = sum(len(one.token_ids) for group in groups for one in group.completions)
    assert (await sampler.probe()).tokens_generated == tokens


def test_metadata_matches_the_group() -> None:
    async def run() -> None:
        sampler = Sampler(fake_sampler())
        info = await sampler.start()
        packed, group = await sampler.generate(make_request(k=8, tokens=9))
        receipt = pickle.loads(packed)
        assert receipt.num_tokens == sum(len(completion.token_ids) for completion in group.completions)
        assert sum(receipt.finish_counts.values()) == 8
        assert receipt.finish_counts["length"] == sum(c.finish_reason == "length" for c in group.completions)
        assert receipt.content_hash == group.content_hash()
        assert (receipt.num_prompt_tokens, receipt.num_prefilled_tokens, receipt.versions) == (3, 3, (0,))
        assert info.pid == os.getpid() and info.started_at
        assert (await sampler.probe()).tokens_generated == receipt.num_tokens
        await sampler.stop()
        await sampler.stop()

    asyncio.run(run())


@on_sampler(version=NO_VERSION)
async def test_a_request_for_another_version_is_refused(sampler: Sampler) -> None:
    with pytest.raises(StaleSamplerError, match="s0"):
        await sampler.generate(make_request())
    receipt = await sampler.update_weights(update(4))
    assert (receipt.version, set(receipt.checksums)) == (4, {"w"})
    assert (await receipt_of(sampler, make_request(version=4))).versions == (4,)
    with pytest.raises(StaleSamplerError):
        await sampler.generate(make_request(version=3))


@on_sampler()
async def test_a_failed_update_leaves_no_version_and_names_the_sampler(sampler: Sampler) -> None:
    with pytest.raises(WeightSyncError, match="phase update"):
        await sampler.update_weights(update(1, epoch=2))
    with pytest.raises(StaleSamplerError, match="holds policy version -1"):
        await sampler.generate(make_request())


@on_sampler(seconds_per_group=0.2)
async def test_an_update_while_groups_run_is_refused_and_the_version_stays(sampler: Sampler) -> None:
    running = asyncio.ensure_future(sampler.generate(make_request()))
    await asyncio.sleep(0.05)
    assert (await sampler.probe()).num_running == 4
    with pytest.raises(WeightSyncError, match="1 groups"):
        await sampler.update_weights(update(1))
    with pytest.raises(WeightSyncError, match="1 groups are running"):
        await sampler.sleep()
    assert pickle.loads((await running)[0]).versions == (0,)


def test_failed_start_and_rejected_group_give_descriptive_errors() -> None:
    async def run() -> None:
        with pytest.raises(ResourceError, match="no memory left") as failure:
            await Sampler(fake_sampler(fail_start="no memory left")).start()
        assert failure.value.kind.name == "ENGINE_START"
        sampler = Sampler(fake_sampler(fail_groups=(7,)))
        with pytest.raises(ResourceError, match="s0 has not been started"):
            await sampler.generate(make_request())
        await sampler.start()
        with pytest.raises(RolloutError, match="group 7"):
            await sampler.generate(make_request(7))
        assert (await sampler.probe()).num_running == 0
        await sampler.stop()

    asyncio.run(run())


@on_sampler(seconds_per_group=0.3, sync_seconds=0.2)
async def test_in_flight_update_keeps_running_requests_and_delays_new_ones(sampler: Sampler) -> None:
    running = asyncio.ensure_future(sampler.generate(make_request()))
    await asyncio.sleep(0.1)
    updating = asyncio.ensure_future(sampler.update_weights(update(1, keeps_requests=True)))
    await asyncio.sleep(0.05)
    with pytest.raises(StaleSamplerError):
        await sampler.generate(make_request(2, version=1))
    with pytest.raises(WeightSyncError, match="1 groups"):
        await sampler.update_weights(update(2, keeps_requests=True))
    later = asyncio.ensure_future(sampler.generate(make_request(3, allows_newer=True)))
    assert (await updating).version == 1
    assert pickle.loads((await running)[0]).versions == (0, 1)
    assert pickle.loads((await later)[0]).versions == (1,)


@on_sampler(version=3)
async def test_newer_version_needs_allows_newer_and_older_version_is_rejected(sampler: Sampler) -> None:
    assert (await receipt_of(sampler, make_request(version=2, allows_newer=True))).versions == (3,)
    with pytest.raises(StaleSamplerError):
        await sampler.generate(make_request(version=2))
    with pytest.raises(StaleSamplerError):
        await sampler.generate(make_request(version=4, allows_newer=True))


@pytest.mark.slow
@on_sampler(seconds_per_group=2.0, fail_updates=(1, 3))
async def test_after_a_failed_update_running_groups_wait_for_the_next_one_or_are_abandoned(sampler: Sampler) -> None:
    running = asyncio.ensure_future(sampler.generate(make_request()))
    await asyncio.sleep(0.6)
    with pytest.raises(WeightSyncError, match="phase update"):
        await sampler.update_weights(update(1, keeps_requests=True))
    with pytest.raises(StaleSamplerError, match="holds policy version -1"):
        await sampler.generate(make_request(2, allows_newer=True))
    before = await sampler.probe()
    await asyncio.sleep(0.2)
    assert await sampler.probe() == before and not running.done()
    await sampler.update_weights(update(2, keeps_requests=True))
    assert pickle.loads((await running)[0]).versions == (0, 2)

    running = asyncio.ensure_future(sampler.generate(make_request(version=2)))
    await asyncio.sleep(0.6)
    with pytest.raises(WeightSyncError):
        await sampler.update_weights(update(3, keeps_requests=True))
    await sampler.abandon()
    with pytest.raises(RolloutError, match="abandoned"):
        await running
    await sampler.update_weights(update(4))
    assert (await receipt_of(sampler, make_request(version=4))).versions == (4,)


@on_sampler()
async def test_sampler_has_no_version_after_sleep_until_a_weight_update(sampler: Sampler) -> None:
    await sampler.sleep()
    with pytest.raises(StaleSamplerError):
        await sampler.generate(make_request())
    await sampler.wake()
    with pytest.raises(StaleSamplerError):
        await sampler.generate(make_request())
    await sampler.update_weights(update(1))
    assert (await receipt_of(sampler, make_request(version=1))).versions == (1,)


@on_sampler(crash_groups=(7,), seconds_per_group=5)
async def test_health_check_detects_a_dead_engine(sampler: Sampler) -> None:
    await sampler.check(1.0)
    running = asyncio.ensure_future(sampler.generate(make_request(1)))
    await asyncio.sleep(0.01)
    for failing in (sampler.generate(make_request(7)), running, sampler.check(1.0)):
        with pytest.raises(EngineDied):
            await failing


@on_sampler(freeze_groups=(8,))
async def test_health_check_detects_a_frozen_engine(sampler: Sampler) -> None:
    running = asyncio.ensure_future(sampler.generate(make_request(8)))
    await asyncio.sleep(0.01)
    with pytest.raises(EngineTimeout, match=r"within 0.1 s"):
        await sampler.check(0.1)
    running.cancel()


@pytest.mark.slow
@on_sampler(seconds_per_group=5, sync_seconds=0.1)
async def test_update_waits_for_abandon_which_also_aborts_waiting_groups(
    sampler: Sampler,
) -> None:
    running = asyncio.ensure_future(sampler.generate(make_request()))
    await asyncio.sleep(0.01)
    first = asyncio.ensure_future(sampler.update_weights(update(1, keeps_requests=True)))
    await asyncio.sleep(0.01)
    waiting = asyncio.ensure_future(sampler.generate(make_request(2, allows_newer=True)))
    await asyncio.sleep(0.01)
    abandoned = asyncio.ensure_future(sampler.abandon())
    await first
    second = asyncio.ensure_future(sampler.update_weights(update(2)))
    await asyncio.gather(abandoned, second)
    for group in (running, waiting):
        with pytest.raises(RolloutError, match="abandoned"):
            await group
    assert (await sampler.probe()).num_running == 0
    assert (await receipt_of(sampler, make_request(version=2))).versions == (2,)
