"""Tests of what happens to the samplers before the learner uses the GPUs."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from quorum.orchestration.cluster.resources import ResourcePlan, SamplerPlan
from quorum.orchestration.driver.handover import Handover


@pytest.mark.parametrize(
    ("colocate", "sleeps", "calls"), [(True, True, ["sleep"]), (True, False, ["finish_starting"]), (False, True, [])]
)
def test_no_engine_starts_on_a_gpu_while_its_rank_trains(colocate, sleeps, calls):
    sampler = SamplerPlan("cuda", 1, 1, 0.5, sleeps=sleeps)
    plan = ResourcePlan("cuda", (sampler,), (), 1, 1, 0.5, 1, colocate=colocate, local_gpus=1)
    actors = SimpleNamespace(plan=plan, pool=mock.Mock())
    Handover(actors, lambda error: False, mock.MagicMock()).to_learner(None)
    assert [call[0] for call in actors.pool.method_calls] == calls
