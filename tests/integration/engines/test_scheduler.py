"""Tests of admission control on vLLM's real scheduler, without a model."""

from __future__ import annotations

import os
from typing import Any
from unittest import mock

import pytest

from tests.support.integration.scheduler_rig import burst, engine_config, make_scheduler, run

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]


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
    monkeypatch.setattr("quorum.rollout.engines.vllm_scheduler.MAX_PASSES", 1)
    plain, ours = (run(make_scheduler(config, 300, admits=on, **kind), burst(1, 24), 3000) for on in (False, True))
    assert ours.tokens < 0.87 * plain.tokens and ours.passes < 1.15 * plain.passes


def test_a_generous_limit_does_not_delay_work_that_fits(config: Any) -> None:
    plain, ours = (run(make_scheduler(config, 300, admits=on), burst(2, 8), 3000) for on in (False, True))
    assert ours == plain and not plain.preemptions


def test_completions_that_each_need_the_whole_cache_finish(config: Any) -> None:
    counts = run(make_scheduler(config, 21, admits=True), [([token] * 600, 40) for token in range(3)], 3000)
    assert (counts.passes, counts.preemptions) == (120, 0)
