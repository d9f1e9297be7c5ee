"""Tests of generation in a real engine beyond the engine contract: shared prefill, greedy decoding and stop strings."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from quorum.errors import RolloutError
from quorum.rollout.engines.vllm_completions import sampling_params
from quorum.types import GroupRequest, RolloutGroup
from tests.support.integration.warm_engine import WarmEngine, request

pytestmark = [pytest.mark.stack, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]

BLOCK = 32
BFLOAT16_STEP = 2.0**-7
"""Distance between neighboring bfloat16 values from 1 to 2. That is the size of the tiny model's largest logits."""


def has_separate_kernel_for_one_row() -> bool:
    """Return whether this processor has AVX-512 without bfloat16 instructions.

    There, oneDNN multiplies a single bfloat16 row with a matrix-vector kernel, which sums in another order than the
    kernel for batches. See docs/explanation/reproducibility.md.
    """
    import torch

    return torch.cpu._is_avx512_supported() and not torch.cpu._is_avx512_bf16_supported()


@pytest.fixture(scope="module")
def warm(warm_engine: WarmEngine) -> WarmEngine:
    warm_engine.renew()
    return warm_engine


def draw(warm: WarmEngine, one: GroupRequest) -> RolloutGroup:
    group: RolloutGroup = warm.run(warm.engine.generate(one, 0))[0]
    return group


def test_a_groups_prompt_is_prefilled_once(warm: WarmEngine) -> None:
    one = request(40, prompt_tokens=6 * BLOCK + 1, tokens=4)
    _, num_prefilled = warm.run(warm.engine.generate(one, 0))
    assert 6 * BLOCK + 1 <= num_prefilled <= 1.1 * (6 * BLOCK + 1)


@pytest.mark.parametrize("num_tokens", [1, 2, BLOCK - 1, BLOCK, BLOCK + 1, BLOCK + 2, 3 * BLOCK + 7])
def test_completions_with_a_shared_prompt_equal_those_generated_alone(warm: WarmEngine, num_tokens: int) -> None:
    one = request(100 + num_tokens, prompt_tokens=num_tokens, k=8, tokens=12)
    together, num_prefilled = warm.run(warm.engine.generate(one, 0))
    assert num_tokens <= num_prefilled <= num_tokens + 7 * BLOCK
    for mine in together.completions:
        [alone] = draw(warm, replace(one, indices=(mine.index,))).completions
        assert mine.token_ids.tobytes() == alone.token_ids.tobytes()
        if has_separate_kernel_for_one_row():
            np.testing.assert_allclose(mine.rollout_logprobs, alone.rollout_logprobs, rtol=0, atol=2 * BFLOAT16_STEP)
        else:
            assert mine.rollout_logprobs.tobytes() == alone.rollout_logprobs.tobytes()


def test_running_group_reports_its_tokens_and_an_aborted_one_is_cleaned_up(warm: WarmEngine) -> None:
    one = request(43, k=64, tokens=279)

    async def abandoned() -> None:
        before = warm.engine.probe().tokens_generated
        task = asyncio.ensure_future(warm.engine.generate(one, 0))
        async with asyncio.timeout(60):
            while warm.engine.probe().tokens_generated < before + 64:
                assert not task.done()
                await asyncio.sleep(0.002)
        await warm.engine.abandon()
        with pytest.raises(RolloutError, match="abandoned"):
            await task

    warm.run(abandoned())
    assert warm.engine.probe().num_running == 0
    assert len(draw(warm, replace(one, indices=(0, 1))).completions) == 2


def test_the_end_of_text_token_is_kept_and_a_stop_string_is_not(warm: WarmEngine) -> None:
    one = request(50, k=64, tokens=200)
    group = draw(warm, one)
    stopped = [c for c in group.completions if c.finish_reason == "stop"]
    assert stopped and all(c.token_ids[-1] == 1 and "<eos>" not in c.text for c in stopped)
    assert all(1 not in c.token_ids[:-1] for c in group.completions)
    whole = max(group.completions, key=lambda completion: len(completion.text))
    mark = whole.text[len(whole.text) // 2 :][:4]
    [cut] = draw(warm, replace(one, indices=(whole.index,), sampling=replace(one.sampling, stop=(mark,)))).completions
    assert cut.finish_reason == "stop" and mark not in cut.text and len(cut.token_ids) < len(whole.token_ids)


def test_stop_strings_do_not_decode_tokens_a_second_time(warm: WarmEngine) -> None:
    one = request(51, tokens=5)
    params = sampling_params(replace(one, sampling=replace(one.sampling, stop=("never",))))
    [output] = warm.run(warm.engine._run(one.prompt.token_ids.tolist(), params, "stop")).outputs
    assert output.text and set(output.logprobs.decoded_tokens) == {None}


def test_stop_token_of_the_prompt_ends_a_completion_and_is_trained_on(warm: WarmEngine) -> None:
    """This is how an end-of-turn token works if the model's files do not list it."""
    one = request(52, k=8, tokens=20)
    whole = next(completion for completion in draw(warm, one).completions if len(completion.token_ids) > 3)
    end = int(whole.token_ids[2])
    length = whole.token_ids.tolist().index(end) + 1
    asked = replace(one, indices=(whole.index,), prompt=replace(one.prompt, end_token_ids=(end,)))
    [cut] = draw(warm, asked).completions
    assert cut.token_ids.tolist() == whole.token_ids.tolist()[:length] and cut.finish_reason == "stop"
    assert len(cut.text.split()) < length
