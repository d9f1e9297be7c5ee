"""Tests that multi-step decoding in a real vLLM engine changes neither tokens nor log-probabilities.

The engine runs on the CPU with asynchronous scheduling, which is the default on GPUs.
"""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from quorum.bench.gpu.workloads import TINY, save_random_model
from quorum.bench.models import make_request
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.sampler import Sampler

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]
CONTEXT = 160


def workloads():
    """Return rollouts that reach the context's end, have unequal limits, use stop strings and overflow the cache."""
    to_the_end = [make_request(number, 8, 0, CONTEXT - 16, 16 - number) for number in range(4)]
    unequal = [make_request(10 + limit, 4, 0, limit, 12) for limit in (1, 2, 17, 18, 50)]
    stopped = make_request(100, 8, 0, 100, 12)
    stopped = replace(stopped, sampling=replace(stopped.sampling, stop=tuple("0123456789")))
    many = [make_request(200 + number, 16, 0, 100, 40) for number in range(4)]
    return [to_the_end, unequal, [stopped], many]


async def generate(model, is_async):
    """Return the completions of all workloads, and the number of scheduling decisions for the first one."""
    options = {"async_scheduling": is_async, "num_gpu_blocks_override": 48}
    sampler = Sampler(
        SamplerSettings(
            sampler_id="s", model=str(model), dtype="float32", max_model_len=CONTEXT, engine_options=options
        )
    )
    await sampler.start()
    completions, decisions = [], []
    try:
        for requests in workloads():
            results = await asyncio.gather(*map(sampler.generate, requests))
            completions += [one for _, group in results for one in group.completions]
            await asyncio.sleep(1)  # The engine's host reports its counters at intervals.
            decisions.append(sampler._running_engine().probe().cache_use[0])
    finally:
        await sampler.stop()
    return completions, decisions[0]


def test_multi_step_decoding_gives_the_same_completions_with_fewer_decisions(tmp_path):
    save_random_model(tmp_path, replace(TINY, mean_tokens=60), "cpu")
    single, single_decisions = asyncio.run(generate(tmp_path, is_async=False))
    multi, multi_decisions = asyncio.run(generate(tmp_path, is_async=True))
    assert {one.finish_reason for one in single} == {"stop", "length"}
    for ours, expected in zip(multi, single, strict=True):
        assert ours.token_ids.tolist() == expected.token_ids.tolist()
        assert (ours.text, ours.finish_reason) == (expected.text, expected.finish_reason)
        np.testing.assert_allclose(ours.rollout_logprobs, expected.rollout_logprobs, atol=1e-4)
    assert 0 < multi_decisions < single_decisions / 2
