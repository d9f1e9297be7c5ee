"""Tests that a real vLLM engine gives the same results for LoRA adapters sent separately and sent merged."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

import pytest

from quorum.learner.rank import Rank
from quorum.sync.messages import WeightManifest
from tests.support.integration.learner_batches import batches
from tests.support.integration.learner_processes import Ranks, make_config
from tests.support.integration.warm_engine import PROBE, WarmEngine

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]


class BothWaysRank(Rank):
    """A rank that can send its adapters either merged or separately."""

    def publish_as(self, version: int, lora: str) -> tuple[WeightManifest, list[tuple[str, Any]]]:
        """Return the manifest and the tensors for one `sync.lora` mode."""
        config = self.settings.config
        sync = config.sync.model_copy(update={"lora": lora})
        self.settings = dataclasses.replace(self.settings, config=config.model_copy(update={"sync": sync}))
        self._weights.clear()  # The cached weights belong to the previous mode.
        manifest = self.describe_version(version, 0)
        return manifest, [(name, tensor.clone()) for name, tensor in self._held(version, "policy")]


@pytest.fixture
def warm(warm_engine: WarmEngine) -> Iterator[WarmEngine]:
    warm_engine.renew()
    yield warm_engine


def take(warm: WarmEngine, ranks: Ranks, version: int, lora: str) -> tuple[Any, list[float]]:
    """Send the weights to the engine, and return its acknowledgement and its log-probabilities."""
    manifest, weights = ranks.all("publish_as", version, lora)[0]
    pushing = warm.sender().push(weights, version, keeps_requests=False, merges=manifest.merges)
    return warm.run(pushing), warm.run(warm.engine.score(PROBE)).tolist()


def test_merged_and_separate_adapters_give_the_same_logprobs(warm: WarmEngine) -> None:
    config = make_config(warm.model, lora={"rank": 4, "alpha": 8}, learning_rate=1e-2, dither=True)
    config = config.model_copy(update={"rollout": config.rollout.model_copy(update={"dtype": "bfloat16"})})
    with Ranks(config, BothWaysRank) as ranks:
        _, before = take(warm, ranks, 1, "merged")
        for batch in batches(2):
            ranks.step(batch)
        receipt, alone = take(warm, ranks, 2, "adapters")
        sent = ranks.all("checksums", 2)[0]
        _, merged = take(warm, ranks, 3, "merged")
    assert alone == merged != before
    assert dict(receipt.checksums) == sent and all("lora_" in name for name in sent)
