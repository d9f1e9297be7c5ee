"""Weight updates during generation on a real vLLM engine, and an engine process that freezes or dies.

Each test leaves the engine with the base weights. The last test kills the engine.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import signal
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import pytest

from quorum.errors import EngineDied, EngineTimeout, WeightSyncError
from quorum.rollout.engines.vllm import VllmEngine
from quorum.types import GroupRequest, RolloutGroup
from tests.integration.engine_weights import EngineSender
from tests.integration.warm_engine import PROBE, WarmEngine, request, transformers_scores

pytestmark = [pytest.mark.stack, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]

KvCache = Literal["recompute", "keep"]
KV_CACHE = ("recompute", "keep")


@dataclass
class Stage:
    """The engine, two sets of weights, and the groups that the base weights generate without an update (`calm`)."""

    engine: VllmEngine
    run: Callable[[Coroutine[Any, Any, Any]], Any]
    base: list[tuple[str, Any]]
    perturbed: list[tuple[str, Any]]
    sender: EngineSender
    warm: WarmEngine
    calm: list[RolloutGroup]

    async def groups(self, requests: list[GroupRequest], version: int = 0) -> list[RolloutGroup]:
        drawn = await asyncio.wait_for(asyncio.gather(*[self.engine.generate(r, version) for r in requests]), 120)
        return [group for group, _ in drawn]

    async def under_way(self, requests: list[GroupRequest]) -> asyncio.Task[list[RolloutGroup]]:
        """Start generating groups, and return their task once the completions have about 10 tokens each."""
        num_completions = sum(len(request.drawn) for request in requests)
        before = self.engine.probe().tokens_generated
        task = asyncio.ensure_future(self.groups(requests))
        async with asyncio.timeout(60):
            while self.engine.probe().tokens_generated < before + 10 * num_completions:
                assert not task.done()
                await asyncio.sleep(0.002)
        return task

    async def through_update(
        self, weights: list[tuple[str, Any]], version: int, kv_cache: KvCache
    ) -> list[RolloutGroup]:
        task = await self.under_way(REQUESTS)
        await self.sender.push(weights, version, kv_cache=kv_cache)
        return await task


REQUESTS = [request(i, allows_newer=True) for i in range(4)]


@pytest.fixture(scope="module")
def stage(warm_engine: WarmEngine) -> Stage:
    warm = warm_engine
    stage = Stage(warm.engine, warm.run, warm.base, warm.perturbed, warm.renew(), warm, [])
    stage.calm = stage.run(stage.groups(REQUESTS))
    return stage


@pytest.fixture
def back_to_base(stage: Stage) -> Iterator[None]:
    yield
    stage.run(stage.sender.push(stage.base, 0, keeps_requests=False))


def pairs(calm: list[RolloutGroup], disturbed: list[RolloutGroup]) -> list[tuple[Any, Any]]:
    return [
        pair
        for one, other in zip(calm, disturbed, strict=True)
        for pair in zip(one.completions, other.completions, strict=True)
    ]


@pytest.mark.parametrize("kv_cache", KV_CACHE)
def test_update_with_identical_weights_changes_no_bit(stage: Stage, kv_cache: KvCache) -> None:
    disturbed = stage.run(stage.through_update(stage.base, 1, kv_cache))
    assert [group.content_hash() for group in disturbed] == [group.content_hash() for group in stage.calm]
    changed = [c for group in disturbed for c in group.completions if len(c.spans) > 1]
    assert len(changed) >= 3
    assert all([span.version for span in completion.spans] == [0, 1] for completion in changed)


@pytest.mark.parametrize("kv_cache", KV_CACHE)
def test_update_keeps_earlier_tokens_and_changes_later_ones(
    stage: Stage, kv_cache: KvCache, back_to_base: None, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "rollout"):
        disturbed = stage.run(stage.through_update(stage.perturbed, 1, kv_cache))
    assert [record.message for record in caplog.records] == []
    num_changed = num_other = 0
    for calm, completion in pairs(stage.calm, disturbed):
        ours = completion.spans[-1]
        num_kept = ours.start if ours.version == 1 else len(completion.token_ids)
        assert num_kept > 0
        assert np.array_equal(completion.token_ids[:num_kept], calm.token_ids[:num_kept])
        assert np.array_equal(completion.rollout_logprobs[:num_kept], calm.rollout_logprobs[:num_kept])
        num_changed += ours.version == 1
        num_other += ours.version == 1 and not np.array_equal(completion.token_ids, calm.token_ids)
    assert num_changed >= 3 and num_other >= 0.8 * num_changed


def test_engine_computes_with_the_new_weights(stage: Stage, back_to_base: None) -> None:
    """This includes the output layer, which is tied to the embedding here and which vLLM repacks on a CPU."""
    stage.run(stage.sender.push(stage.perturbed, 1, keeps_requests=False))
    ours = stage.run(stage.engine.score(PROBE))
    old, new = (transformers_scores(weights, stage.warm.model) for weights in (stage.base, stage.perturbed))
    assert np.abs(ours - new).mean() < 0.2 * np.abs(old - new).mean()


def test_vllm_labels_tokens_with_the_engines_weight_stamp(stage: Stage) -> None:
    from vllm import SamplingParams

    async def label() -> Any:
        params = SamplingParams(max_tokens=3, ignore_eos=True)
        async for output in stage.engine._llm.generate({"prompt_token_ids": [3, 4]}, params, "labels"):
            last = output.outputs[0]
        return last

    spans = stage.run(label()).weight_versions
    assert [(span.version, span.start) for span in spans] == [(stage.engine.stamp, 0)]


def test_recomputed_cache_matches_the_new_policy_and_kept_cache_does_not(stage: Stage, back_to_base: None) -> None:
    gaps = {}
    for kv_cache in KV_CACHE:
        disturbed = stage.run(stage.through_update(stage.perturbed, 1, kv_cache))
        tails = [(g, c) for g in disturbed for c in g.completions if len(c.spans) > 1 and len(c.token_ids) > 60]
        gaps[kv_cache] = np.concatenate([tail_gap(stage, group, completion) for group, completion in tails[:8]])
        stage.run(stage.sender.push(stage.base, 0, keeps_requests=False))
    assert gaps["recompute"].mean() < 0.01
    assert gaps["keep"].mean() > 5 * gaps["recompute"].mean()


def tail_gap(stage: Stage, group: RolloutGroup, completion: Any) -> np.ndarray:
    """Return the absolute gap between sampled and new-policy log-probabilities, for each token after the update."""
    scores = stage.run(stage.engine.score([*group.prompt_token_ids.tolist(), *completion.token_ids.tolist()]))
    start = completion.spans[1].start
    own = scores[len(group.prompt_token_ids) - 1 :]
    return np.abs(own[start:] - completion.rollout_logprobs[start:])


def test_requests_after_an_update_that_kept_the_cache_never_hit_blocks_of_the_old_weights(
    stage: Stage, back_to_base: None
) -> None:
    stage.run(stage.sender.push(stage.perturbed, 1, keeps_requests=False))
    expected = [group.content_hash() for group in stage.run(stage.groups(REQUESTS, 1))]
    stage.run(stage.sender.push(stage.base, 0, keeps_requests=False))

    async def later() -> tuple[list[RolloutGroup], bool]:
        task = await stage.under_way(REQUESTS)
        await stage.sender.push(stage.perturbed, 1, kv_cache="keep")
        was_running = not task.done()
        groups, _ = await asyncio.gather(stage.groups(REQUESTS, 1), task)
        return groups, was_running

    groups, was_running = stage.run(later())
    assert was_running
    assert [group.content_hash() for group in groups] == expected


def test_queued_requests_do_not_leak_old_cache_blocks_to_newer_requests(stage: Stage, back_to_base: None) -> None:
    """A request that was queued before the update starts from cached prompt blocks of the old weights."""
    newer = request(9, prompt_tokens=260, k=32, tokens=20)
    waiting = dataclasses.replace(newer, allows_newer=True)
    stage.run(stage.sender.push(stage.perturbed, 1, keeps_requests=False))
    [expected] = stage.run(stage.groups([newer], 1))
    stage.run(stage.sender.push(stage.base, 0, keeps_requests=False))
    [old] = stage.run(stage.groups([waiting]))

    async def later() -> tuple[RolloutGroup, RolloutGroup]:
        # Overfill the engine. When many completions end together, queued and newer requests start together.
        others = await stage.under_way([request(8, k=440, tokens=40, allows_newer=True)])
        waits = asyncio.ensure_future(stage.groups([waiting]))
        await asyncio.sleep(0)
        await stage.sender.push(stage.perturbed, 1, kv_cache="keep")
        [[found], [waited], _] = await asyncio.gather(stage.groups([newer], 1), waits, others)
        return found, waited

    found, waited = stage.run(later())
    assert waited.content_hash() not in (old.content_hash(), expected.content_hash()), (
        "it did not begin with old blocks"
    )
    assert found.content_hash() == expected.content_hash()


def test_health_check_detects_a_frozen_engine_which_later_recovers(stage: Stage) -> None:
    stage.run(stage.engine.check(10))
    os.kill(stage.warm.pid, signal.SIGSTOP)
    began = time.monotonic()
    with pytest.raises(EngineTimeout, match=r"within 0.5 s"):
        stage.run(stage.engine.check(0.5))
    assert time.monotonic() - began < 20, "the check must not wait for the frozen process"
    os.kill(stage.warm.pid, signal.SIGCONT)
    stage.run(stage.engine.check(10))
    assert stage.run(stage.groups(REQUESTS[:1]))[0].content_hash() == stage.calm[0].content_hash()


def test_a_killed_engine_process_ends_every_wait_within_seconds(stage: Stage) -> None:
    async def kill() -> dict[str, tuple[BaseException, float]]:
        task = await stage.under_way(REQUESTS)
        # This update gets no buckets, so the worker is still waiting for one when the process dies.
        update = asyncio.ensure_future(stage.sender.push(stage.base, 1, num_buckets=0))
        await asyncio.sleep(0.3)
        assert not update.done() and not task.done()
        began = time.monotonic()
        os.kill(stage.warm.pid, signal.SIGKILL)
        ends = {}
        for name, waiting in (
            ("generate", task),
            ("update", update),
            ("check", stage.engine.check(10)),
            ("abandon", stage.engine.abandon()),
            ("later", stage.groups(REQUESTS[:1])),
        ):
            try:
                await asyncio.wait_for(waiting, 20)
            except (EngineDied, WeightSyncError) as exc:
                ends[name] = (exc, time.monotonic() - began)
        return ends

    ends = stage.run(kill())
    assert {name: type(exc) for name, (exc, _) in ends.items()} == {
        "generate": EngineDied,
        "update": EngineDied,
        "check": EngineDied,
        "abandon": EngineDied,
        "later": EngineDied,
    }
    assert max(seconds for _, seconds in ends.values()) < 12, "no call may wait for its timeout of 15 s or more"
