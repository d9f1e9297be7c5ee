"""Tests that sequence parallelism (Ulysses) gives the same training results as a single rank."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from tests.support.families import SPECIAL_FAMILIES, save_family  # noqa: E402
from tests.support.integration.learner_batches import batches, distance, read_weights  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_config  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(240)]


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


@pytest.mark.parametrize("family", ["gpt_oss", "gemma4_text"])
def test_sinks_and_unequal_heads_are_divided_among_the_ranks(tmp_path, family):
    base = tmp_path / "base"
    save_family(family, base, **SPECIAL_FAMILIES[family], vocab_size=96)
    weights, norms = [], []
    for size in (2, 1):
        with Ranks(make_config(base, num_ranks=size, zero_stage=2, sequence_parallel_size=size)) as ranks:
            norms.append([ranks.step(batch).grad_norm for batch in batches(2)])
            weights.append(ranks.weights(tmp_path / f"size-{size}"))
    assert norms[0] == pytest.approx(norms[1], rel=1e-4)
    assert distance(*weights, read_weights(base)) <= 1e-3
