"""Tests that multi-step decoding in a real vLLM engine changes neither tokens nor log-probabilities.

The engine runs on the CPU with asynchronous scheduling, which is the default on GPUs.
"""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from quorum.bench.gpu.workloads import TINY, save_random_model
from quorum.bench.models import make_request
from quorum.configs.load import load_config
from quorum.orchestration.driver.weight_check import GROSS_NATS
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.sampler import Sampler
from quorum.sync.messages import ScoredText

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]
CONTEXT = 160
WORKERS = "tests.support.integration.faulty_workers"
TEXT = ScoredText((tuple(range(3, 15)) * 4,), 8, ())


def workloads():
    """Return rollouts that reach the context's end, have unequal limits, use stop strings and overflow the cache."""
    to_the_end = [make_request(number, 8, 0, CONTEXT - 16, 16 - number) for number in range(4)]
    unequal = [make_request(10 + limit, 4, 0, limit, 12) for limit in (1, 2, 17, 18, 50)]
    stopped = make_request(100, 8, 0, 100, 12)
    stopped = replace(stopped, sampling=replace(stopped.sampling, stop=tuple("0123456789")))
    many = [make_request(200 + number, 16, 0, 100, 40) for number in range(4)]
    return [to_the_end, unequal, [stopped], many]


async def generate(model, *, worker="DecisionCountingWorker", is_safe=False, **options):
    """Return the completions of all workloads, and the weight check's result for decoding."""
    options |= {"async_scheduling": True, "num_gpu_blocks_override": 48}
    options["worker_cls"] = f"{WORKERS}.{worker}"
    fixed = {"sampler_id": "s", "model": str(model), "dtype": "float32", "max_model_len": CONTEXT}
    sampler = Sampler(SamplerSettings(**fixed, engine_options=options, is_safe=is_safe))
    await sampler.start()
    completions = []
    try:
        for requests in workloads():
            results = await asyncio.gather(*map(sampler.generate, requests))
            completions += [one for _, group in results for one in group.completions]
        decode_difference = await sampler.measure_decoding(TEXT, 60)
    finally:
        await sampler.stop()
    return completions, decode_difference


def run(model, log, monkeypatch, **options):
    """Return `generate`'s results, and the number of passes of each decision."""
    monkeypatch.setenv("DECISIONS_FILE", str(log))
    return *asyncio.run(generate(model, **options)), list(map(int, log.read_text().split()))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    save_random_model(folder, replace(TINY, mean_tokens=60), "cpu")
    return folder


@pytest.fixture(scope="module")
def in_safe_mode(model):
    with pytest.MonkeyPatch.context() as patch:
        return run(model, model / "decisions", patch, is_safe=True)


def test_safe_mode_runs_single_passes(in_safe_mode):
    completions, decode_difference, passes = in_safe_mode
    assert {one.finish_reason for one in completions} == {"stop", "length"}
    assert set(passes) == {1} and decode_difference < 1e-4


@pytest.mark.parametrize("takes_embeddings", [False, True])
def test_multi_step_decoding_gives_the_same_completions_with_fewer_decisions(
    model, in_safe_mode, tmp_path, monkeypatch, takes_embeddings
):
    """A model with a vision tower takes embeddings, as any model does with `enable_prompt_embeds`."""
    single, _, single_passes = in_safe_mode
    multi, decode_difference, passes = run(model, tmp_path / "log", monkeypatch, enable_prompt_embeds=takes_embeddings)
    for ours, expected in zip(multi, single, strict=True):
        assert ours.token_ids.tolist() == expected.token_ids.tolist()
        assert (ours.text, ours.finish_reason) == (expected.text, expected.finish_reason)
        np.testing.assert_allclose(ours.rollout_logprobs, expected.rollout_logprobs, atol=1e-4)
    assert len(passes) < len(single_passes) / 2 and decode_difference < 1e-4


def test_the_weight_check_notices_extra_passes_that_ignore_their_new_token(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{__name__}.workloads", list)
    _, decode_difference, _ = run(
        load_config("guessing").model.path, tmp_path / "log", monkeypatch, worker="StuckWorker"
    )
    assert decode_difference > GROSS_NATS
