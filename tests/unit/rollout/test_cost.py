"""The cost model, and its agreement with the fake engine, the virtual run and the samplers' measurements."""

from __future__ import annotations

import asyncio
import pickle
from dataclasses import replace

import numpy as np
import pytest

from quorum.bench.components.rollout_calibrate import Rollout, calibrate, time_rollout
from quorum.bench.models import make_request
from quorum.bench.virtual_run import Scenario
from quorum.configs.schema import RolloutSection
from quorum.orchestration.driver.reporting.utilization import batch_metrics
from quorum.rollout.cost import DecodeCost, RolloutModel, sample_lengths
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.rollout.handle import SamplerHandle
from quorum.rollout.sampler import Sampler
from tests.support import virtual_time
from tests.support.builders import run_config

COST = DecodeCost(1e-2, 2e-4)
SETTINGS = SamplerSettings(sampler_id="s", model="none", max_model_len=2048, engine="fake")
OPTIONS = {"seconds_per_token": 1e-2, "seconds_per_running": 2e-4, "median_thinking_tokens": 50}
REQUESTS = [make_request(number, 8, 0) for number in range(4)]


@pytest.mark.parametrize(
    ("split", "samplers", "seconds"),
    [("never", 1, 118), ("never", 2, 116), ("never", 64, 116), ("tail", 2, 116), ("tail", 4, 110), ("spread", 2, 111)],
)
def test_rollout_takes_the_passes_and_tokens_of_the_slowest_sampler(split: str, samplers: int, seconds: float) -> None:
    model = RolloutModel(DecodeCost(1.0, 0.1), np.array([[[100.0, 60.0], [10.0, 10.0]]]), split)
    assert model.rollout_seconds(samplers) == pytest.approx([seconds])
    assert model.tail_seconds == pytest.approx(110)


@pytest.mark.parametrize("mean", [1, 900, 3000, 3072])
def test_sampled_lengths_keep_their_mean_despite_the_limit(mean: int) -> None:
    lengths = sample_lengths((4, 8, 8), mean, 3072)
    assert lengths.mean() == pytest.approx(mean) and lengths.max() <= 3072


@pytest.mark.parametrize("staleness", [0, 1, 3])
@pytest.mark.parametrize(("split", "samplers"), [("never", 2), ("never", 12), ("tail", 16), ("spread", 5)])
def test_predicted_step_matches_the_simulated_one(split: str, samplers: int, staleness: int) -> None:
    section = RolloutSection.model_validate({"max_off_policy_steps": staleness, "dispatch": {"split_groups": split}})
    lengths = sample_lengths((24, 8, 8), 900, 3072)
    predicted = RolloutModel(COST, lengths, split, staleness).step_seconds(samplers, 4.0)
    assert predicted == pytest.approx(Scenario(section, COST, lengths, 4.0).step_seconds(samplers), rel=0.07)


@pytest.mark.parametrize("max_running", [5, 32])
def test_fake_engine_takes_as_long_as_the_virtual_run(max_running: int) -> None:
    engine = FakeEngine(SETTINGS, FakeOptions(**OPTIONS, max_running=max_running))

    async def generate() -> list[list[int]]:
        groups = await asyncio.gather(*(engine.generate(request, 0) for request in REQUESTS))
        return [[len(one.token_ids) for one in group.completions] for group, _ in groups]

    lengths, seconds = virtual_time.run(generate)
    run = Scenario(RolloutSection(), replace(COST, max_running=max_running), np.array([lengths]), 0.0)
    assert seconds == pytest.approx(run.step_seconds(1), rel=1e-4)
    assert np.max(lengths) > 2 * np.median(lengths)


def test_batch_cost_needs_a_cost_per_pass() -> None:
    with pytest.raises(ValueError, match="set seconds_per_token above 0"):
        FakeOptions(seconds_per_running=0.1)


def test_calibration_recovers_the_cost_from_one_rollout() -> None:
    rollout, _ = virtual_time.run(lambda: time_rollout(FakeEngine(SETTINGS, FakeOptions(**OPTIONS)), REQUESTS))
    cost = calibrate(replace(rollout, end_seconds=[2 + end for end in rollout.end_seconds]), 4)
    assert (cost.pass_seconds, cost.token_seconds, cost.prefill_seconds) == pytest.approx((1e-2, 2e-4, 0.5), rel=1e-3)
    assert calibrate(Rollout([1, 2, 3, 4], [1.0, 4.0, 9.0, 16.0], 0), 1).token_seconds == 0


def test_batch_fill_counts_running_completions_and_samplers_without_work() -> None:
    sampler = Sampler(SETTINGS)
    sampler._engine = FakeEngine(SETTINGS, FakeOptions(**OPTIONS))
    busy, idle = SamplerHandle(0, SETTINGS, None), SamplerHandle(1, SETTINGS, None)

    async def generate() -> list[int]:
        replies = await asyncio.gather(*map(sampler.generate, REQUESTS))
        for receipt, _ in replies:
            busy.note_finished(pickle.loads(receipt))
        return [len(one.token_ids) for _, group in replies for one in group.completions]

    lengths, _ = virtual_time.run(generate)
    config = run_config(rollout={"dispatch": {"max_completions_per_sampler": 64}})
    size = sum(lengths) / max(lengths) / 2
    found = batch_metrics(config, {one: one.take_timings(0.0) for one in (busy, idle)})
    assert found == pytest.approx({"rollout/batch_size_mean": size, "rollout/batch_fill_share": size / 64})
    assert busy.take_timings(0.0) == []
