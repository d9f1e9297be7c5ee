"""Tests that vote-only completions stop early once the voting worker reports that the vote is decided."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from quorum.rollout import sampler as module
from quorum.rollout.sampler import Sampler
from quorum.types import Declarations, RolloutGroup
from tests.support.rollouts import fake_sampler, make_request

NUM_COMPLETIONS = 16
VOTE_ONLY = tuple(range(8, 16))
REQUEST = make_request(k=NUM_COMPLETIONS, tokens=500, seed=1 << 20, vote_only=VOTE_ONLY)


class Voter:
    """A fake voting worker handle whose `decided.remote(...)` returns an awaitable."""

    def __init__(self, answer: Callable[[list[Any]], bool], seconds: float = 0.0) -> None:
        self.calls: list[tuple[list[Any], int, str | None, Declarations]] = []
        self.num_open = self.most_open = 0
        self._answer, self._seconds = answer, seconds
        self.decided = self

    def remote(self, texts: list[Any], count: int, extractor: str | None, declared: Declarations) -> asyncio.Future:
        self.calls.append((texts, count, extractor, declared))
        return asyncio.ensure_future(self._reply(texts))

    async def _reply(self, texts: list[Any]) -> bool:
        self.num_open += 1
        self.most_open = max(self.most_open, self.num_open)
        try:
            await asyncio.sleep(self._seconds)
            return self._answer(texts)
        finally:
            self.num_open -= 1


def draw(*voters: Any) -> list[RolloutGroup]:
    """Generate the same group without a voting worker, and then with each of the given ones."""

    async def run() -> list[RolloutGroup]:
        sampler = Sampler(fake_sampler("s", max_thinking_tokens=400, seconds_per_token=0.001))
        await sampler.start()
        requests = [replace(REQUEST, vote_only=()), *(replace(REQUEST, voter=voter) for voter in voters)]
        groups = [(await sampler.generate(request))[1] for request in requests]
        await sampler.stop()
        return groups

    return asyncio.run(run())


def test_only_vote_only_completions_stop_when_the_vote_is_decided() -> None:
    voter = Voter(lambda texts: len(texts) >= 6)
    calm, group = draw(voter)
    stopped = [one.index for one in group.completions if one.finish_reason == "abort"]
    assert stopped and set(stopped) <= set(VOTE_ONLY)
    for one, whole in zip(group.completions, calm.completions, strict=True):
        if one.index in stopped:
            assert len(one.token_ids) == len(one.rollout_logprobs) < len(whole.token_ids)
            assert np.array_equal(one.token_ids, whole.token_ids[: len(one.token_ids)])
        else:
            assert (one.text, one.finish_reason) == (whole.text, whole.finish_reason)
    texts, num_completions, extractor, declared = voter.calls[-1]
    assert declared is REQUEST.prompt.declared
    assert (num_completions, extractor) == (NUM_COMPLETIONS, None)
    for index, text, finish_reason in texts:
        assert (text, finish_reason) == (calm.completions[index].text, calm.completions[index].finish_reason)


def test_only_one_query_is_in_flight_and_later_completions_are_batched() -> None:
    voter = Voter(lambda texts: False, seconds=0.02)
    calm, group = draw(voter)
    assert group.content_hash() == calm.content_hash()
    assert voter.most_open == 1
    sizes = [len(texts) for texts, *_ in voter.calls]
    assert sizes == sorted(set(sizes)) and 1 < len(sizes) < NUM_COMPLETIONS


@pytest.mark.parametrize(("seconds", "why"), [(0.0, "RuntimeError: no voter"), (60.0, "TimeoutError")])
def test_unresponsive_voting_worker_stops_nothing_and_warns_once(
    seconds: float, why: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(texts: list[Any]) -> bool:
        raise RuntimeError("no voter")

    monkeypatch.setattr(module, "ANSWER_SECONDS", 0.01)
    voters = [Voter(fail, seconds) for _ in range(2)]
    calm, *groups = draw(*voters)
    assert [len(voter.calls) for voter in voters] == [1, 1]
    assert all(group.content_hash() == calm.content_hash() for group in groups)
    [record] = caplog.records
    assert f"Could not ask the voting worker whether the vote is decided ({why}" in record.message
