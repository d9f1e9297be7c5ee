"""Tests of the fused output layer under real ZeRO ranks on CPUs, where the layer runs without compilation."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.bench.gpu.kernels import count_prefetch_resets
from quorum.learner.model.head import FusedHead
from tests.support.integration.learner_batches import batches, distance, read_weights
from tests.support.integration.learner_probes import ChunkingRank
from tests.support.integration.learner_processes import Ranks, make_config, make_model

pytestmark = [pytest.mark.slow, pytest.mark.stack, pytest.mark.timeout(240)]


class CountingRank(ChunkingRank):
    """Computes logits in small chunks, and counts how often ZeRO-3 discards its prefetch order."""

    def watch(self, is_fused: bool) -> None:
        self._patches = ExitStack()
        self._resets: Any = self._patches.enter_context(count_prefetch_resets())
        policy = self._models.policy.policy
        policy.fused_head = FusedHead(policy.temperature, policy.max_chunk) if is_fused else None

    def num_resets(self) -> int:
        return self._resets.call_count


@pytest.mark.parametrize(("zero_stage", "is_tied"), [(3, True), (3, False), (2, True)])
def test_fused_layer_gives_the_same_update_and_keeps_the_prefetch_order(tmp_path, zero_stage, is_tied):
    model = make_model(tmp_path / "model", is_tied=is_tied)
    weights, norms, resets = {}, {}, {}
    for is_fused in (False, True):
        with Ranks(make_config(model, zero_stage=zero_stage), CountingRank) as ranks:
            ranks.all("watch", is_fused)
            # Each token limit gives the micro-batches another number of chunks.
            steps = zip(batches(3), (60, 200, 100), strict=True)
            norms[is_fused] = [ranks.step(batch, max_tokens).grad_norm for batch, max_tokens in steps]
            weights[is_fused], resets[is_fused] = ranks.weights(tmp_path / str(is_fused)), ranks.all("num_resets")
    assert norms[True] == pytest.approx(norms[False], rel=1e-4)
    assert distance(weights[True], weights[False], read_weights(model)) <= 1e-3
    assert resets[True] == [0, 0]
    assert zero_stage < 3 or min(resets[False]) > 0
