"""Tests that sequence parallelism (Ulysses) gives the same training results as a single rank."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from tests.support.integration.learner_batches import distance, read_weights  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.all, pytest.mark.timeout(240)]


SEQUENCE_LEVEL = {"loss": {"name": "gspo"}, "updates_per_step": 2, "old_logprobs": "recompute"}
WITH_KL = {"kl": {"coefficient": 0.1}}
WITH_CRITIC = {"algorithm": {"name": "ppo"}, "kl": {"coefficient": 0.1}}


@pytest.mark.parametrize(
    ("num_ranks", "size", "zero_stage", "section"),
    [
        (2, 2, 2, SEQUENCE_LEVEL),
        (4, 2, 2, WITH_CRITIC),
        (2, 2, 0, WITH_KL),
        (2, 2, 3, WITH_CRITIC),
        (4, 4, 1, WITH_KL),
    ],
)
def test_sequence_parallel_ranks_match_a_single_rank(model, trained, num_ranks, size, zero_stage, section):
    """Four ranks form two groups of two, or one group of four in which each of the two KV heads serves two ranks."""
    layout = {"num_ranks": num_ranks, "zero_stage": zero_stage, "sequence_parallel_size": size}
    weights, sums = trained(3, **layout, **section, gradient_checkpointing=zero_stage > 1)
    expected, expected_sums = trained(3, num_ranks=1, zero_stage=0, **section)
    assert distance(weights, expected, read_weights(model)) <= 1e-4
    for found, wanted in zip(sums, expected_sums, strict=True):
        assert (found.num_tokens, found.num_updates) == (wanted.num_tokens, wanted.num_updates)
        assert found.loss == pytest.approx(wanted.loss, abs=1e-5)
        assert found.grad_norm == pytest.approx(wanted.grad_norm, rel=1e-4)
        assert dict(found.sums) == pytest.approx(dict(wanted.sums), rel=1e-3, abs=1e-3)
