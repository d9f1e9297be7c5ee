"""Offload and peak memory under ZeRO, on the real stack."""

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.learner.rank import Rank  # noqa: E402
from tests.support.integration.learner_batches import batches, distance, read_weights  # noqa: E402
from tests.support.integration.learner_probes import ChunkingRank, MeasuringRank  # noqa: E402
from tests.support.integration.learner_processes import Ranks, make_config, make_model  # noqa: E402

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.mark.parametrize(
    ("zero_stage", "offload", "precision"),
    [
        (2, "optimizer", "bfloat16"),
        (3, "all", "bfloat16"),
        (1, "optimizer", "float32"),
        (3, "optimizer", "bfloat16"),
    ],
)
def test_offloading_changes_where_state_lives_not_what_is_learned(model, trained, zero_stage, offload, precision):
    plain, sums = trained(2, zero_stage=zero_stage, precision=precision)
    offloaded, same_sums = trained(2, zero_stage=zero_stage, precision=precision, offload=offload)
    assert [one.grad_norm for one in same_sums] == pytest.approx([one.grad_norm for one in sums], rel=1e-6)
    assert distance(offloaded, plain, read_weights(model)) <= 1e-6


@pytest.mark.parametrize(("zero_stage", "is_tied"), [(2, True), (3, False), (1, True), (3, True)])
def test_chunked_logits_give_the_same_update_as_unchunked_logits(tmp_path, zero_stage, is_tied):
    model = make_model(tmp_path / "model", is_tied=is_tied)
    found = {}
    for name, kind, stage in (("whole", Rank, 0), ("parts", ChunkingRank, zero_stage)):
        with Ranks(make_config(model, zero_stage=stage, gradient_checkpointing=stage == 3), kind) as ranks:
            norms = [ranks.step(batch).grad_norm for batch in batches(2)]
            found[name] = ranks.weights(tmp_path / name), norms
    assert found["parts"][1] == pytest.approx(found["whole"][1], rel=1e-4)
    assert distance(found["parts"][0], found["whole"][0], read_weights(model)) <= 1e-3


@pytest.mark.parametrize("lora", [{}, {"rank": 8}])
def test_weight_sync_needs_at_most_two_buckets_plus_the_largest_weight(tmp_path, lora):
    """This uses ZeRO-3 and 13 MB of float32 weights, the largest 0.8 MB. The buckets have the samplers' dtype."""
    model = make_model(tmp_path / "model", hidden_size=256, num_hidden_layers=4)
    with Ranks(make_config(model, zero_stage=3, lora=lora), MeasuringRank) as ranks:
        for dtype in ("float32", "bfloat16"):
            for bucket in (1 << 20, 1 << 22):
                for held in ranks.all("read_bytes", dtype, bucket):
                    assert held["peak"] <= 2 * bucket + 2 * held["largest"]
