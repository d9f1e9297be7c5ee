"""Tests how the pool dispatches, retries, drops and splits groups, using stub samplers."""

from __future__ import annotations

import pickle
import random
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from quorum.configs.rollout_sections import DispatchSection, RolloutSection
from quorum.configs.schema import DeadlineSection
from quorum.errors import RolloutError
from quorum.orchestration.records.group_log import GroupLogWriter
from quorum.rollout import pool as module
from quorum.rollout.engine import EngineProbe
from quorum.rollout.handle import SamplerHandle, SamplerState, Work
from quorum.rollout.pool import MOST_LOSSES_ALONE, Backlog, FinishedGroup, SamplerPool, quarantine_reason
from quorum.rollout.supervisor import SamplerSupervisor, stragglers
from quorum.types import RolloutGroup, RolloutMetadata
from tests.support.builders import make_completion, make_group
from tests.support.captured_log import CapturedLog
from tests.support.rollouts import ListedPlacements, fake_sampler, make_request


def receipt(group_id: int, tokens_per_completion: int, k: int = 4) -> RolloutMetadata:
    return RolloutMetadata(
        group_id=group_id,
        sampler_id="s",
        finish_counts={"stop": k},
        num_tokens=tokens_per_completion * k,
        num_prompt_tokens=2,
        num_prefilled_tokens=2,
        versions=(0,),
        seconds=1.0,
        content_hash="",
    )


class Player:
    """A stub sampler actor whose calls finish only when the test resolves them."""

    def __init__(self) -> None:
        self.generate, self.abandon = self, self
        self.answers: list[Future[Any]] = []
        self.start_groups = Mock()

    def options(self, **_: Any) -> Player:
        return self

    def remote(self, *_: Any) -> tuple[Any, str]:
        self.answers.append(Future())
        return answered(self.answers[-1]), f"group {len(self.answers)}"


def answered(answer: Future[Any]) -> Any:
    return SimpleNamespace(future=lambda: answer)


def make_pool(num_samplers: int, **dispatch: Any) -> SamplerPool:
    """Return a pool of ready stub samplers, in which later samplers have a higher load."""
    section = RolloutSection(dispatch=DispatchSection(**dispatch))
    pool = SamplerPool(ListedPlacements([]), section, DeadlineSection())
    pool.supervisor.check_health = lambda: None  # Disable health checks.
    for slot in range(num_samplers):
        pool.samplers.append(SamplerHandle(slot, fake_sampler(f"s{slot}"), Player(), SamplerState.READY, version=0))
    return pool


def running(pool: SamplerPool) -> list[list[int]]:
    """Return the IDs of the groups that run on each sampler."""
    return [[work.group_id for work in one.calls.values()] for one in pool.samplers]


def finish(sampler: SamplerHandle, pool: SamplerPool, error: Exception | None = None) -> None:
    """Complete the sampler's latest call, optionally with an error."""
    work, answer = list(sampler.calls.values())[-1], sampler.actor.answers[-1]
    if error is None:
        answer.set_result(pickle.dumps(receipt(work.group_id, 3, work.num_completions)))
    else:
        answer.set_exception(error)
    pool._inbox.process_replies(0.0)


def lose(pool: SamplerPool, sampler: SamplerHandle) -> None:
    """Fail a sampler and replace it immediately."""
    pool.supervisor._lost_at.append(module.time.monotonic())
    pool._requeue_all(sampler, True)


def order_of(backlog: Backlog) -> list[int]:
    return [backlog.pop().group_id for _ in range(len(backlog))]


def test_groups_run_in_submission_order_and_retries_keep_their_position() -> None:
    backlog = Backlog("admitted")
    for i in (4, 2, 7):
        backlog.add(make_request(i))
    lost = backlog.pop()
    backlog.add(make_request(9))
    backlog.put(lost)
    assert order_of(backlog) == [4, 2, 7, 9]


def test_longest_first_uses_previous_lengths_within_a_step() -> None:
    backlog = Backlog("longest_first")
    for prompt, length in (("short", 5), ("long", 50)):
        backlog.learn(make_request(0, prompt=prompt), receipt(0, length))
    for group_id, version, prompt in ((1, 3, "short"), (2, 3, "unknown"), (3, 3, "long"), (4, 4, "long")):
        backlog.add(make_request(group_id, version=version, prompt=prompt))
    assert order_of(backlog) == [3, 2, 1, 4]


def test_one_call_starts_all_of_a_sampler_s_groups() -> None:
    pool = make_pool(2)
    pool.submit(*map(make_request, range(6)))
    for sampler in pool.samplers:
        [call] = sampler.actor.start_groups.remote.call_args_list
        assert list(call.args[0]) == list(sampler.calls) and len(sampler.calls) == 3


def test_the_least_loaded_sampler_with_room_gets_the_next_group() -> None:
    pool = make_pool(3, max_completions_per_sampler=8)
    pool.samplers[2].version = 1
    pool.submit(*map(make_request, range(5)))
    assert running(pool) == [[0, 2], [1, 3], []], "the third holds other weights"
    finish(pool.samplers[1], pool)
    assert [done.request.key.group_id for done in pool.poll(0.0)] == [3]
    assert running(pool) == [[0, 2], [1, 4], []] and pool.num_unfinished == 4


def test_rejected_group_moves_to_another_sampler_without_blocking_others() -> None:
    pool, told = make_pool(2), CapturedLog()
    pool.submit(make_request(0))
    pool.samplers[1].enter(SamplerState.STARTING)
    finish(pool.samplers[0], pool, RolloutError("no"))
    pool.submit(make_request(1))
    assert running(pool) == [[1], []], "the group waits for the starting sampler"
    pool.samplers[1].is_unschedulable = True
    pool._dispatch()
    assert running(pool) == [[1, 0], []], "an unschedulable sampler is not awaited"
    finish(pool.samplers[0], pool, RolloutError("no"))
    [given_up] = pool.poll(0.0)
    assert given_up.request.key.group_id == 0 and given_up.receipt is None
    assert "Group 0 is dropped (quarantined)" in told.take()[0]


def test_group_runs_alone_after_two_failures_and_is_dropped_after_two_more() -> None:
    pool = make_pool(1)
    [sampler] = pool.samplers
    pool.submit(make_request(0), make_request(1))
    lose(pool, sampler)
    pool._dispatch()
    assert running(pool) == [[0, 1]], "one loss is no evidence"
    for _ in range(2):
        lose(pool, sampler)
        pool._dispatch()
        assert running(pool) == [[0]]
    lose(pool, sampler)
    [given_up] = pool.poll(0.0)
    assert (given_up.request.key.group_id, given_up.receipt) == (0, None)
    assert running(pool) == [[1]], "the next group in the queue runs"
    finish(sampler, pool)
    pool.submit(make_request(2), make_request(3))
    assert running(pool) == [[2, 3]]


def test_sampler_that_hung_while_idle_is_marked_failed(monkeypatch) -> None:
    """The sampler never answers a health check that was sent while it was idle."""
    clock, told = [0.0], CapturedLog()
    monkeypatch.setattr("time.monotonic", lambda: clock[0])
    monkeypatch.setattr("quorum.rollout.supervisor.end", lambda actor, info: None)
    pool = make_pool(1)
    [sampler] = pool.samplers
    sampler.actor.check = sampler.actor.probe = SimpleNamespace(remote=lambda *_: answered(Future()))
    while sampler in pool.samplers and clock[0] < 1000:
        clock[0] += 1
        SamplerSupervisor.check_health(pool.supervisor)
        if clock[0] == 20:
            assert sampler.is_probed
            pool.submit(make_request(1))
    assert "produced no token for 301 s" in told[0] and "the actor does not respond" in told[0]


def test_busy_sampler_reports_its_tokens_every_few_seconds(monkeypatch) -> None:
    clock, pool = [0], make_pool(1)
    monkeypatch.setattr("time.monotonic", lambda: clock[0])

    def probe() -> Any:
        reply: Future[Any] = Future()
        reply.set_result(EngineProbe(tokens_generated=clock[0], num_running=1))
        return answered(reply)

    [sampler] = pool.samplers
    sampler.actor.probe = SimpleNamespace(remote=probe)
    pool.submit(make_request(1))
    while clock[0] < 20:
        clock[0] += 1
        SamplerSupervisor.check_health(pool.supervisor)
        pool._inbox.process_replies(0.0)
        assert sampler.num_tokens > clock[0] - 3
    assert sampler.num_completed == sampler.num_completions - 1


def test_sampler_is_not_marked_failed_while_it_waits_for_a_tool(monkeypatch) -> None:
    """The call ends after 500 s, and the engine never produces a token."""
    clock, pool = [0.0], make_pool(1)
    monkeypatch.setattr("time.monotonic", lambda: clock[0])
    monkeypatch.setattr("quorum.rollout.supervisor.end", lambda actor, info: None)

    def probe() -> Any:
        reply: Future[Any] = Future()
        reply.set_result(EngineProbe(tokens_generated=0, num_running=0, num_tool_calls=int(clock[0] < 500)))
        return answered(reply)

    [sampler] = pool.samplers
    sampler.actor.probe = SimpleNamespace(remote=probe)
    pool.submit(make_request(1))
    while sampler in pool.samplers and clock[0] < 1000:
        clock[0] += 1
        SamplerSupervisor.check_health(pool.supervisor)
        pool._inbox.process_replies(0.0)
    assert 750 < clock[0] <= 801


def test_unrelated_failures_keep_a_suspect_group_from_being_dropped() -> None:
    work = Work(make_request(1), (0,), losses=2)
    for alone in range(1, MOST_LOSSES_ALONE + 1):
        work.losses, work.losses_alone = 2 + alone, alone
        assert bool(quarantine_reason(work, num_lost=6 + 2 * alone)) is (alone == MOST_LOSSES_ALONE)


def test_large_group_is_split_and_joined_after_its_last_part() -> None:
    pool, joined = make_pool(2, split_groups="tail"), Future()
    pool.join = lambda parts: (answered(joined), "whole")
    pool.submit(make_request(1, k=5, vote_only=(3, 4)))
    parts = [work.request for one in pool.samplers for work in one.calls.values()]
    assert [(part.indices, part.vote_only) for part in parts] == [((0, 1), ()), ((2, 3, 4), (3, 4))]
    for one in pool.samplers:
        assert pool.poll(0.0) == []
        finish(one, pool)
    assert pool.num_unfinished == 1, "it is being joined"
    joined.set_result(receipt(1, 3, k=5))
    [done] = pool.poll(0.0)
    assert done.group_ref == "whole" and done.request.indices is None and pool.num_unfinished == 0


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_failed_join_regenerates_the_group_unsplit(is_abandoned: bool) -> None:
    pool, joined = make_pool(2, split_groups="tail"), Future()
    pool.join = lambda parts: (answered(joined), "whole")
    pool.submit(make_request(1, k=2))
    for one in pool.samplers:
        finish(one, pool)
    if is_abandoned:
        pool.abandon()
    joined.set_exception(RuntimeError("a node went"))
    assert pool.poll(0.0) == []
    assert running(pool) == ([[], []] if is_abandoned else [[1], []])


def test_dropped_part_drops_the_group_after_its_running_parts_end() -> None:
    pool = make_pool(3, split_groups="tail")
    pool.join = lambda parts: pytest.fail("a dropped group must not be merged")
    pool.submit(make_request(1, k=6))
    first, second, third = pool.samplers
    [work] = first.calls.values()
    work.refused_by.append(first)
    finish(first, pool, RolloutError("no"))
    lose(pool, second)
    assert pool.poll(0.0) == [], "the third part still runs, and the second does not start any more"
    finish(third, pool)
    [given_up] = pool.poll(0.0)
    assert given_up.receipt is None and given_up.request.indices is None and pool.num_unfinished == 0


LONG_PROMPT = replace(make_request(0).prompt, token_ids=np.zeros(2000, np.int32))


def spreading_pool(num_samplers: int) -> SamplerPool:
    pool, joined = make_pool(num_samplers, split_groups="spread"), Future()
    joined.set_result(receipt(1, 3))
    pool.join = lambda parts: (answered(joined), "whole")
    return pool


def running_indices(pool: SamplerPool) -> list[tuple[int, ...]]:
    return sorted(tuple(work.request.drawn) for one in pool.samplers for work in one.calls.values())


@pytest.mark.parametrize("num_samplers", [1, 3, 8, 12, 48, 64])
def test_spread_gives_idle_and_busy_samplers_equal_shares(num_samplers: int) -> None:
    pool = spreading_pool(num_samplers)
    for step in range(2):
        pool.submit(*(make_request(16 * step + i, k=32) for i in range(16)))
        counts = [one.num_completions for one in pool.samplers]
        assert max(counts) - min(counts) <= 1 and sum(counts) == 512 * (step + 1)
    works = [work for one in pool.samplers for work in one.calls.values()]
    assert len({(work.group_id, index) for work in works for index in work.request.drawn}) == 1024


@pytest.mark.parametrize(
    ("num_groups", "changes", "num_calls"),
    [
        (4, {}, 16),
        (64, {}, 64),
        (4, {"prompt": LONG_PROMPT}, 4),
        (2, {"prompt": LONG_PROMPT}, 4),
        (2, {"voter": object(), "vote_only": (6, 7)}, 2),
    ],
    ids=["few groups", "many groups", "long prompts", "long prompts and idle samplers", "stop_decided"],
)
def test_spread_splits_only_where_it_helps(num_groups: int, changes: dict[str, Any], num_calls: int) -> None:
    pool = spreading_pool(4)
    pool.submit(*(replace(make_request(i, k=8), **changes) for i in range(num_groups)))
    assert len(running_indices(pool)) == num_calls


def test_spread_retries_one_lost_part_immediately_and_further_ones_together() -> None:
    pool = spreading_pool(4)
    pool.submit(make_request(1, k=4))
    for sampler in pool.samplers[:3]:
        lose(pool, sampler)
    assert pool.poll(0.0) == [] and running_indices(pool) == [(0,), (3,)]
    finish(pool.samplers[0], pool)
    finish(pool.samplers[3], pool)
    assert pool.poll(0.0) == [] and running_indices(pool) == [(1, 2)]
    finish(pool.samplers[0], pool)
    [done] = pool.poll(0.0)
    assert done.group_ref == "whole" and pool.num_unfinished == 0


def losses_from_a_crashing_prompt(num_samplers: int) -> int:
    """Spread a prompt that crashes every engine, and count the lost samplers until the pool drops it."""
    pool = spreading_pool(num_samplers)
    pool.submit(make_request(1, k=num_samplers))
    while not (done := pool.poll(0.0)):
        lose(pool, next(one for one in pool.samplers if one.calls))
    assert done[0].receipt is None and pool.num_unfinished == 0
    return pool.supervisor.num_lost_last_hour


def test_spread_prompt_that_crashes_engines_crashes_all_of_them_only_once() -> None:
    retries = {size: losses_from_a_crashing_prompt(size) - size for size in (16, 32, 64)}
    assert len(set(retries.values())) == 1, "the number of retries must not grow with the fleet"
    assert MOST_LOSSES_ALONE <= retries[32] <= 8


def test_first_waves_precede_the_other_requests_of_their_step() -> None:
    backlog = Backlog("admitted")
    for group_id, version, indices in ((1, 0, None), (2, 0, (2, 3)), (3, 0, (0, 1)), (4, 1, (0, 1)), (5, 0, (0, 1))):
        backlog.add(make_request(group_id, version=version, indices=indices))
    assert order_of(backlog) == [3, 5, 1, 2, 4]


@pytest.mark.parametrize(
    ("num_samplers", "num_running", "sizes"),
    [(3, 0, [4, 4, 4]), (3, 3, [6, 6]), (3, 30, [12]), (8, 0, [4, 4, 4]), (1, 0, [12])],
    ids=["idle", "nearly done", "busy", "parts as large as the first wave", "one sampler"],
)
def test_second_wave_is_split_if_it_would_unbalance_the_samplers(num_samplers, num_running, sizes) -> None:
    pool, joined, merged = make_pool(num_samplers), Future(), []
    pool.submit(*(make_request(10 + i, k=24) for i in range(num_running)))
    first = FinishedGroup(make_request(1, k=16, indices=(0, 1, 2, 3)), receipt(1, 3), "first wave")
    pool.join = lambda parts: (merged.extend(parts), (answered(joined), "whole"))[1]
    pool.submit_rest(first)
    parts = {one: work.request.drawn for one in pool.samplers for work in one.calls.values() if work.group_id == 1}
    assert [len(indices) for indices in parts.values()] == sizes
    assert sorted(index for indices in parts.values() for index in indices) == list(range(4, 16))
    for sampler in parts:
        assert not merged
        finish(sampler, pool)
    joined.set_result(receipt(1, 3, k=16))
    [done] = pool.poll(0.0)
    assert len(merged) == 1 + len(sizes) and done.request.indices is None


def test_straggler_is_reported_once_per_slow_period() -> None:
    samplers = make_pool(3).samplers

    def draw(slot: int, seconds: float, count: int) -> None:
        for _ in range(count):
            samplers[slot].note_finished(replace(receipt(0, 10), seconds=seconds))

    for slot in range(3):
        draw(slot, 10.0 if slot == 1 else 1.0, 2)
    assert stragglers(samplers) == [], "two groups are too few to judge"
    for slot in range(3):
        draw(slot, 10.0 if slot == 1 else 1.0, 1)
    [(slow, ratio)] = stragglers(samplers)
    assert slow is samplers[1] and ratio == pytest.approx(10.0)
    assert stragglers(samplers) == []
    draw(1, 1.0, 60)
    assert stragglers(samplers) == [] and not samplers[1].is_slow
    draw(1, 10.0, 60)
    assert [one for one, _ in stragglers(samplers)] == [samplers[1]]


def part_of(group: RolloutGroup, *indices: int) -> tuple[RolloutMetadata, RolloutGroup]:
    part = replace(group, completions=tuple(group.completions[i] for i in indices))
    return RolloutMetadata.of(
        part, sampler_id=f"s{indices[0]}", num_prefilled_tokens=3, seconds=1.0 + len(indices)
    ), part


def test_joined_group_is_independent_of_part_order(tmp_path) -> None:
    group = make_group([make_completion(i, range(i + 1), logprobs=[-0.1 * i] * (i + 1)) for i in range(6)])
    for seed in range(20):
        shuffled = random.Random(seed).sample(range(6), 6)
        receipts, parts = zip(*(part_of(group, *shuffled[a:b]) for a, b in ((0, 2), (2, 3), (3, 6))), strict=True)
        whole, joined = GroupLogWriter(tmp_path, 0).join(receipts, *parts)
        assert joined.content_hash() == whole.content_hash == group.content_hash()
        assert (whole.num_prefilled_tokens, whole.seconds, whole.sampler_id.count("+")) == (9, 4.0, 2)


@pytest.mark.parametrize(("tokens", "num_parts"), [(400, 1), (1024, 1), (4096, 4), (16_384, 4)])
def test_a_large_batch_splits_only_long_groups_over_all_samplers(tokens: int, num_parts: int) -> None:
    pool = spreading_pool(4)
    requests = [make_request(i, k=16) for i in range(64)]
    pool.submit(*(replace(one, sampling=replace(one.sampling, max_completion_tokens=tokens)) for one in requests))
    groups = [{work.group_id for work in one.calls.values()} for one in pool.samplers]
    assert [sum(i in own for own in groups) for i in range(64)] == [num_parts] * 64
    assert [one.num_completions for one in pool.samplers] == [256] * 4
