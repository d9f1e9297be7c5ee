"""Tests that a real vLLM engine receives all of its weights from the learner, for each supported model family."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from quorum.learner.sync.export import published_parts
from tests.support.families import FAMILIES, save_family
from tests.support.integration.engine_weights import EngineSender
from tests.support.integration.forked_engines import start_engine
from tests.support.integration.warm_engine import PROBE

pytestmark = [pytest.mark.stack, pytest.mark.all, pytest.mark.timeout(600), pytest.mark.xdist_group("engine")]


def fill_with_nan(worker: Any) -> None:
    """Fill all parameters with NaN. This runs in the engine's worker."""
    for parameter in worker.model_runner.model.parameters():
        parameter.data.fill_(float("nan"))


def find_nan(worker: Any) -> list[str]:
    """Return the names of the parameters that contain NaN. This runs in the engine's worker."""
    return [name for name, one in worker.model_runner.model.named_parameters() if one.isnan().any()]


async def scores_of(model: Any, directory: Path) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return an engine's log-probabilities of a text: initially, with erased weights, and after a weight sync."""
    engine = await start_engine(directory)
    try:
        first = await engine.score(PROBE)
        await engine._llm.collective_rpc(fill_with_nan)
        without = await engine.score(PROBE)
        sender = EngineSender(engine, 1)
        await sender.connect()
        weights = [pair for part in published_parts(model, "bfloat16") for pair in part.read()]
        await sender.push(weights, 1, keeps_requests=False, bucket_bytes=8_000)
        assert await engine._llm.collective_rpc(find_nan) == [[]]
        return first, without, await engine.score(PROBE)
    finally:
        await engine.stop()


@pytest.mark.parametrize("name", FAMILIES)
def test_weight_sync_restores_an_engine_with_erased_weights(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    monkeypatch.setenv("VLLM_ALLOW_INSECURE_SERIALIZATION", "1")  # The test sends functions to the engine.
    model = save_family(name, tmp_path)
    first, without, again = asyncio.run(scores_of(model, tmp_path))
    assert np.isnan(without).all() and np.array_equal(first, again)
    with torch.no_grad():
        logits = model.float()(torch.tensor([PROBE])).logits[0, :-1]
    expected = torch.log_softmax(logits, -1)[range(len(PROBE) - 1), PROBE[1:]]
    assert np.abs(first - expected.numpy()).mean() < 5e-3
