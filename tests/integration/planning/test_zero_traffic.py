"""Compares the planner's count of ZeRO's traffic with the bytes that two real ranks send over Gloo."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.bench.harness import learner_config
from quorum.bench.models import SyntheticBatch, save_model, small
from quorum.orchestration.planning.operations import micro_batches_per_update
from quorum.orchestration.planning.shape import read_shape
from quorum.orchestration.planning.traffic import step_traffic
from tests.support.integration.learner_probes import SendingRank
from tests.support.integration.learner_processes import Ranks

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]

PROMPTS, K, TOKENS = 2, 4, 40
AS_IF_LARGE = {
    "zero_optimization": {
        "stage3_param_persistence_threshold": 500,
        "stage3_max_reuse_distance": 0,
        "stage3_prefetch_bucket_size": 0,
    }
}
"""By default, ZeRO-3 would keep all parameters of a tiny model gathered."""
CASES = {
    "stage 0": {"zero_stage": 0},
    "stage 1, two updates": {"zero_stage": 1, "updates_per_step": 2},
    "stage 2": {"zero_stage": 2},
    "stage 3, reference": {"zero_stage": 3, "kl": {"coefficient": 0.1}, "gradient_checkpointing": True},
}


@pytest.mark.parametrize("case", CASES)
def test_ranks_send_the_planned_bytes(tmp_path, case):
    config = learner_config(
        save_model(tmp_path / "model", small(128, 3)),
        rollout={"prompts_per_step": PROMPTS, "completions_per_prompt": K, "max_completion_tokens": TOKENS},
        num_ranks=2,
        precision="bfloat16",
        max_tokens_per_micro_batch=60,
        deepspeed=AS_IF_LARGE,
        **CASES[case],
    )
    batch = SyntheticBatch(PROMPTS, K, tokens=TOKENS).batch()
    with Ranks(config, SendingRank) as ranks:
        ranks.step(batch)
        before = sum(ranks.all("written_bytes"))
        ranks.step(batch)
        sent = (sum(ranks.all("written_bytes")) - before) / 2
    planned = step_traffic(config, read_shape(config.model), micro_batches_per_update(config, TOKENS))
    # Gloo, unlike NCCL, runs a reduce-scatter as an all-reduce.
    on_gloo = planned._replace(reduce_scattered=0.0, all_reduced=planned.all_reduced + planned.reduce_scattered)
    assert sent == pytest.approx(on_gloo.sent_bytes(2), rel=0.1)
