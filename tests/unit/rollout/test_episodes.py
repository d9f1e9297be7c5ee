"""Tests of the sampler's loop over turns. The fake engine writes a call or an answer, and the test holds the calls."""

import asyncio
import inspect
import pickle
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from quorum.errors import EngineDied, RolloutError, WeightSyncError
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.rollout.episodes import Episodes
from quorum.rollout.sampler import Sampler
from quorum.rollout.tools.formats import make_format
from quorum.rollout.tools.interface import ToolSettings
from quorum.sync.messages import TransferInit, WeightManifest, WeightUpdate
from quorum.types import CallStatus, ToolResult, VersionSpan
from quorum.voting.rewards.transcripts import transcript_ids
from tests.support import virtual_time
from tests.support.episodes import ANSWER, CALL, RESULT, byte_ids, byte_tokenizer
from tests.support.rollouts import fake_sampler, make_request
from tests.support.routes import routes_by_token, with_routes

PARAMETERS = {"type": "object", "properties": {"expression": {"type": "string"}}, "required": ["expression"]}
SCHEMA = {"type": "function", "function": {"name": "calc", "parameters": PARAMETERS}}
REQUEST = make_request(k=32, tokens=500, allows_newer=True)
MAX_TURNS = 2


class Rig:
    """A sampler whose turns take 1 s. Its first `num_blocked` calls wait until `release` is set."""

    def __init__(self, num_blocked=0, **options):
        options = {"answers": (CALL, ANSWER), "seconds_per_group": 1, "sync_seconds": 10} | options
        self.engine = FakeEngine(fake_sampler(), FakeOptions(**options))
        self.engine.generate = self.turns = mock.AsyncMock(wraps=self.engine.generate)
        self.num_blocked, self.num_calls, self.release = num_blocked, 0, asyncio.Event()
        form = make_format(ToolSettings(functions=("tools:calc",), schemas=(SCHEMA,)), byte_tokenizer())
        self.episodes = Episodes(self.engine, form, self.call, MAX_TURNS)
        self.episodes.set_version(0)
        self.sampler = Sampler(fake_sampler())
        self.sampler._engine, self.sampler._episodes = self.engine, self.episodes

    async def call(self, call):
        self.num_calls += 1
        if self.num_calls <= self.num_blocked:
            await self.release.wait()
        return ToolResult(name=call.name, arguments=call.arguments, output="6", status=CallStatus.OK)

    async def group(self, request=REQUEST):
        return (await self.sampler.generate(request))[1]

    async def begin(self, seconds=5):
        task = asyncio.ensure_future(self.group())
        await asyncio.sleep(seconds)
        return task

    async def update(self, version):
        join = TransferInit(backend="gloo", epoch=1, host="", port=1, world_size=2, rank_offset=1, timeout_seconds=5)
        await self.sampler.join_transfer(join)
        manifest = WeightManifest(version=version, incarnation=0, buckets=())
        await self.sampler.update_weights(
            WeightUpdate(manifest=manifest, epoch=1, verify=False, timeout_seconds=5, keeps_requests=True)
        )


def in_virtual_time(test):
    def run(**arguments):
        virtual_time.run(lambda: asyncio.wait_for(test(**arguments), 1000))

    run.__signature__ = inspect.signature(test)
    return run


@in_virtual_time
async def test_each_turn_continues_the_exact_tokens_with_its_own_seed():
    rig = Rig()
    packed, group = await rig.sampler.generate(REQUEST)
    turns = [call.args[0] for call in rig.turns.call_args_list]
    assert len({turn.seed + turn.indices[0] for turn in turns}) == len(turns)
    ends = {(len(one.observations), one.finish_reason) for one in group.completions}
    assert ends == {(0, "stop"), (1, "stop"), (MAX_TURNS, "stop"), (MAX_TURNS, "length")}
    for one in group.completions:
        own, count = [turn for turn in turns if turn.indices == (one.index,)], len(one.observations)
        assert own[0].seed == REQUEST.seed
        contexts = [[3, 4, 5, *byte_ids((CALL + RESULT) * turn)] for turn in range(count + 1)]
        assert [turn.prompt.token_ids.tolist() for turn in own] == contexts
        text, last = (ANSWER, [*byte_ids(ANSWER), 1]) if one.finish_reason == "stop" else (CALL, byte_ids(CALL))
        assert one.token_ids.tolist() == byte_ids(CALL * count) + last
        assert transcript_ids(one) == contexts[-1][3:] + last
        assert (one.text, one.transcript) == (text, (CALL + RESULT) * count + text)
        assert len(one.rollout_logprobs) == len(one.token_ids) and one.spans == (VersionSpan(0, 0),)
    assert pickle.loads(packed).tool_use.status_counts == {CallStatus.OK: rig.num_calls}


@in_virtual_time
async def test_completions_without_a_call_equal_those_of_the_plain_engine():
    rig = Rig(answers=("1", "22", "333"))
    assert (await rig.group()).content_hash() == (await rig.engine.generate(REQUEST, 0))[0].content_hash()


@in_virtual_time
async def test_parts_and_waves_equal_the_whole_group():
    whole = await Rig().group()
    parts = [await Rig().group(replace(REQUEST, indices=tuple(part))) for part in (range(5), range(5, 32))]
    assert (
        replace(whole, completions=parts[0].completions + parts[1].completions).content_hash() == whole.content_hash()
    )


@in_virtual_time
async def test_tool_output_counts_against_every_length_limit():
    rig = Rig(answers=(CALL,))
    for limit in range(1, 2 * len(CALL + RESULT) + 3):
        rig.num_calls = 0
        [one] = (await rig.group(make_request(k=1, tokens=limit))).completions
        expected = ((CALL + RESULT) * 3)[:limit]
        if (limit - 1) % len(CALL + RESULT) >= len(CALL):  # No sampled token fits after the output.
            expected = expected[: expected.rfind(CALL) + len(CALL)]
        assert (one.finish_reason, one.transcript, transcript_ids(one)) == ("length", expected, byte_ids(expected))
        assert len(one.observations) == rig.num_calls


@in_virtual_time
async def test_a_blocked_call_delays_only_its_own_episode():
    rig, finished = Rig(num_blocked=1), []
    blocked = asyncio.ensure_future(rig.episodes.generate(REQUEST, finished.append))
    await asyncio.sleep(5)
    other = await rig.group(make_request(2, k=8, tokens=500))
    assert any(one.observations for one in other.completions)
    assert len(finished) == 31 and (await rig.sampler.probe()).num_tool_calls == 1
    rig.release.set()
    assert (await blocked)[0].content_hash() == (await Rig().group()).content_hash()
    assert (await rig.sampler.probe()).num_tool_calls == 0


@pytest.mark.parametrize("returns_after", [2, 7, 12, 30], ids=["in-failing-update", "between", "in-update", "after"])
@in_virtual_time
async def test_weight_updates_during_calls_lose_no_episode(returns_after):
    rig = Rig(num_blocked=32, fail_updates=(1,))
    task = await rig.begin()
    asyncio.get_running_loop().call_later(returns_after, rig.release.set)
    with pytest.raises(WeightSyncError):
        await rig.update(1)
    await asyncio.sleep(5)
    await rig.update(2)
    group = await task
    assert group.content_hash() == (await Rig().group()).content_hash()
    assert {call.args[1] for call in rig.turns.call_args_list[32:]} == {2}
    assert {one.spans for one in group.completions if one.observations} == {((0, 0), (2, len(CALL)))}


@pytest.mark.parametrize("waits_for", ["tools", "engine", "weights"])
@in_virtual_time
async def test_abandoning_ends_episodes_so_that_the_sampler_can_sleep(waits_for):
    rig = Rig(num_blocked=2, fail_updates=(1,))
    task = await rig.begin(1.5 if waits_for == "engine" else 5)
    if waits_for == "weights":
        with pytest.raises(WeightSyncError):
            await rig.update(1)
        rig.release.set()
        await asyncio.sleep(1)
    with pytest.raises(WeightSyncError, match="must be idle"):
        await rig.sampler.sleep()
    await rig.sampler.abandon()
    with pytest.raises(RolloutError, match="abandoned"):
        await task
    probe = await rig.sampler.probe()
    assert (probe.num_running, probe.num_tool_calls) == (0, 0)
    await rig.sampler.sleep()
    await rig.sampler.wake()
    await rig.update(2)
    assert {one.spans for one in (await rig.group()).completions} == {((2, 0),)}


@in_virtual_time
async def test_a_decided_vote_cancels_a_blocked_call():
    async def decided(texts, *_):
        return len(texts) == 31

    rig, voter = Rig(num_blocked=1), SimpleNamespace(decided=SimpleNamespace(remote=decided))
    group = await rig.group(replace(REQUEST, voter=voter, vote_only=tuple(range(32))))
    assert [one.transcript for one in group.completions if one.finish_reason == "abort"] == [CALL]
    assert rig.episodes.num_calls == 0


@pytest.mark.parametrize(("seconds", "text"), [(0.001, ""), (1.001, CALL), (1.1, f"{CALL}{RESULT}<")])
@in_virtual_time
async def test_a_stopped_episode_never_ends_with_tool_output(seconds, text):
    rig = Rig(answers=(CALL,))
    task = await rig.begin(seconds)
    rig.episodes.stop_completions(REQUEST.key, [0])
    stopped, *others = (await task).completions
    assert (stopped.finish_reason, transcript_ids(stopped), stopped.spans) == ("abort", byte_ids(text), ((0, 0),))
    assert {one.finish_reason for one in others} == {"length"}


@in_virtual_time
async def test_a_dead_engine_fails_the_group_and_cancels_its_calls():
    rig = Rig(num_blocked=1, crash_groups=(2,))
    task = await rig.begin(1.5)
    for failing in (rig.group(make_request(2)), task):
        with pytest.raises(EngineDied):
            await failing
    assert rig.episodes.num_calls == 0


@in_virtual_time
async def test_an_episode_has_the_routes_of_every_token_that_the_model_read():
    rig = Rig()
    plain = rig.engine.generate

    async def generate_with_routes(request, version):
        group, num_prefilled = await plain(request, version)
        return with_routes(group, routes_by_token), num_prefilled

    rig.engine.generate = generate_with_routes
    group = await rig.group()
    assert group.prompt_routes.tolist() == routes_by_token(group.prompt_token_ids).tolist()
    assert any(len(one.observations) == MAX_TURNS for one in group.completions)
    for one in group.completions:
        assert one.routes.tolist() == routes_by_token(np.array(transcript_ids(one)[:-1])).tolist()
