"""Tests of admission control on vLLM's real scheduler, without a model."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from quorum.rollout.engines.vllm import VllmEngine
from quorum.types.cache_use import CacheUse
from tests.support.integration.scheduler_rig import burst, engine_config, make_scheduler, run

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]
MAX_IN_FLIGHT = 32
"""The passes of the last two decisions, which may end with an empty cache and are then not counted."""


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Any:
    with mock.patch.dict(os.environ):  # vLLM sets variables for its workers.
        return engine_config(tmp_path_factory.mktemp("scheduler"))


def test_a_burst_that_overfills_the_cache_repeats_little_work(config: Any) -> None:
    """vLLM alone computes 107,925 tokens in 714 passes. Without any preemption, it computes 88,923."""
    counts = run(make_scheduler(config, 585, admits=True), burst(0))
    assert counts.tokens <= 94_000 and counts.passes <= 880
    assert sum(one.num_preempted_reqs for one in counts.stats) == counts.preemptions
    assert 0.5 < sum(one.num_skipped_waiting_reqs > 0 for one in counts.stats) / counts.passes < 0.9
    assert max(one.kv_cache_usage for one in counts.stats) > 0.9


@pytest.mark.parametrize("kind", [{"is_async": True}, {"window": 64}])
def test_other_kinds_of_engine_repeat_less_work_too(config: Any, kind: dict[str, Any], monkeypatch: Any) -> None:
    # Multi-step decoding makes more passes, but cheaper ones, so their number would not compare.
    monkeypatch.setattr("quorum.rollout.vllm_patches.scheduler.MAX_PASSES", 1)
    plain, ours = (run(make_scheduler(config, 300, admits=on, **kind), burst(1, 24), 3000) for on in (False, True))
    assert ours.tokens < 0.87 * plain.tokens and ours.passes < 1.15 * plain.passes


def test_multi_step_decoding_preempts_nothing_in_a_cache_that_just_fits_single_passes(config: Any) -> None:
    """Without the reserved tokens in the forecast, these bursts take 177 preemptions and 126 decisions."""
    scheduler = make_scheduler(config, 900, admits=True, is_async=True)
    bursts = [run(scheduler, burst(seed, 32)) for seed in range(3)]
    assert sum(one.preemptions for one in bursts) == 0
    assert sum(len(one.stats) for one in bursts) <= 1.25 * 126


def test_the_cache_metrics_count_passes_and_not_decisions(config: Any) -> None:
    counts = run(make_scheduler(config, 300, admits=True, is_async=True), burst(1, 16))
    engine = SimpleNamespace(_cache_use=CacheUse())
    for stats in counts.stats:
        VllmEngine._count_passes(engine, stats)
    use = engine._cache_use
    assert counts.passes - MAX_IN_FLIGHT <= use.num_passes <= counts.passes and use.num_passes > 4 * len(counts.stats)
    assert 0.2 < use.num_limited / use.num_passes < 0.9 and 0.4 < use.used / use.num_passes < 1


def test_a_generous_limit_does_not_delay_work_that_fits(config: Any) -> None:
    plain, ours = (run(make_scheduler(config, 300, admits=on), burst(2, 8), 3000) for on in (False, True))
    assert ours == plain and not plain.preemptions


def test_completions_that_each_need_the_whole_cache_finish(config: Any) -> None:
    counts = run(make_scheduler(config, 21, admits=True), [([token] * 600, 40) for token in range(3)], 3000)
    assert (counts.passes, counts.preemptions) == (120, 0)
