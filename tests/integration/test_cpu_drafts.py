"""Tests that speculative decoding from earlier answers (`rollout.speculate`) does not change a real engine's output."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from quorum.types import GroupRequest, RolloutGroup
from tests.support.integration.warm_engine import WarmEngine, request

pytestmark = [pytest.mark.stack, pytest.mark.all, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]


@pytest.fixture(scope="module")
def warm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmEngine]:
    engine = WarmEngine.start(Path(tmp_path_factory.mktemp("drafts")), speculates=True)
    yield engine
    engine.stop()


def draw(warm: WarmEngine, one: GroupRequest) -> RolloutGroup:
    group: RolloutGroup = warm.run(warm.engine.generate(one, 0))[0]
    return group


def test_answers_near_the_end_of_the_context_are_drafted_like_others(warm: WarmEngine) -> None:
    """vLLM would propose zeros for every running request once any of them nears the context limit.

    This test runs first, because the rejected proposals of the other tests reduce the number of later ones.
    """
    one = request(70, prompt_tokens=300, k=4, tokens=20)
    answers = [completion.token_ids for completion in draw(warm, one).completions]
    warm.run(warm.drafts())
    drawn = draw(warm, replace(one, past=tuple(answers)))
    drafted, accepted = warm.run(warm.drafts())
    assert [completion.token_ids.tolist() for completion in drawn.completions] == [one.tolist() for one in answers]
    assert 0 < accepted <= drafted < sum(map(len, answers))


def test_earlier_answers_are_used_as_drafts_without_changing_the_output(warm: WarmEngine) -> None:
    """This covers matching answers, wrong answers and answers from another seed, in every sampling mode."""
    modes = ({}, {"top_p": 0.8}, {"temperature": 0.0}, {"temperature": 1.4}, {"top_k": 5})
    for number, changes in enumerate(modes):
        one = request(60 + number, k=8, tokens=40)
        one = replace(one, sampling=replace(one.sampling, **changes))
        plain = draw(warm, one)
        answers = [completion.token_ids for completion in plain.completions]
        others = [completion.token_ids for completion in draw(warm, replace(one, seed=7)).completions]
        for past in (answers, [np.roll(answer, 1) for answer in answers], others):
            warm.run(warm.drafts())
            drawn = draw(warm, replace(one, past=tuple(past)))
            for mine, expected in zip(drawn.completions, plain.completions, strict=True):
                assert mine.token_ids.tobytes() == expected.token_ids.tobytes()
                assert mine.rollout_logprobs.tobytes() == expected.rollout_logprobs.tobytes()
            drafted, accepted = warm.run(warm.drafts())
            assert accepted > 0 if past is answers else accepted <= drafted


@pytest.mark.parametrize("num_tokens", [1, 32, 33])
def test_fully_cached_prompt_continues_with_one_token(warm: WarmEngine, num_tokens: int) -> None:
    one = request(90 + num_tokens, prompt_tokens=num_tokens, k=8, tokens=12)
    first = draw(warm, one)
    again = draw(warm, replace(one, past=tuple(completion.token_ids for completion in first.completions)))
    assert [c.token_ids.tolist() for c in again.completions] == [c.token_ids.tolist() for c in first.completions]


def test_drafts_are_sampled_in_chunks_of_complete_requests() -> None:
    from quorum.rollout.engines.cpu_drafts import _pieces

    assert list(_pieces([3, 0, 2, 9, 1], 5)) == [range(2), range(2, 3), range(3, 4), range(4, 5)]
    assert list(_pieces([3, 0, 2], 100)) == [range(3)]


def test_sampled_tokens_match_the_vllm_sampler() -> None:
    import torch
    from vllm.v1.sample.ops.topk_topp_sampler import TopKTopPSampler

    from quorum.rollout.engines.cpu_drafts import Seeds

    def generators() -> dict[int, torch.Generator]:
        return {row: torch.Generator().manual_seed(100 + row) for row in range(5)}

    torch.manual_seed(0)
    theirs, ours = TopKTopPSampler("processed_logprobs"), Seeds()
    one_by_one, own = generators(), generators()
    k, p = torch.tensor([50, 3, 50, 50, 50], dtype=torch.int32), torch.tensor([1.0, 1.0, 0.6, 1.0, 1.0])
    for step in range(40):
        logits = torch.randn(5, 50)
        wanted = theirs.forward_cpu(logits.clone(), one_by_one, k, p)
        found = ours.forward(logits.clone(), own, k, p)
        assert all(torch.equal(mine, other) for mine, other in zip(found, wanted, strict=True)), step
        if step % 3 == 0:  # Request 1 gets two more rows, and the second is rejected.
            draft = torch.randn(2, 50)
            ours.forward(draft.clone(), {0: own[1], 1: own[1]}, None, None)
            ours.take_back(own[1], [1])
            theirs.forward_cpu(draft[:1].clone(), {0: one_by_one[1]}, None, None)
