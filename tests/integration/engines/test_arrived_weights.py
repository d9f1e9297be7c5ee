"""An engine that received weights over Gloo equals one that loaded them from disk, bit for bit."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from quorum.errors import WeightSyncError
from quorum.rollout.engines.vllm import VllmEngine
from quorum.sync.messages import WeightReceipt
from quorum.sync.wire import checksum, raw_bytes
from tests.support.integration.engine_weights import EngineSender
from tests.support.integration.forked_engines import start_engine
from tests.support.integration.tiny_models import load_weights, save_models
from tests.support.integration.warm_engine import PROBE, request

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.xdist_group("engine")]


async def answers(engine: VllmEngine) -> tuple[bytes, list[str]]:
    """Return the engine's log-probabilities for a fixed text, and the hashes of four generated groups."""
    groups = [(await engine.generate(request(i, k=4, tokens=48), 0))[0] for i in range(4)]
    return (await engine.score(PROBE)).tobytes(), [group.content_hash() for group in groups]


@pytest.mark.parametrize("is_tied", [True, False])
def test_transfer_equals_a_load_from_disk_even_after_an_interrupted_transfer(tmp_path: Path, is_tied: bool) -> None:
    models = save_models(tmp_path, is_tied=is_tied)
    weights = load_weights(models[1])

    async def send(engine: VllmEngine, epoch: int, num_buckets: int | None = None) -> WeightReceipt:
        sender = EngineSender(engine, epoch, timeout_seconds=30.0 if num_buckets is None else 3.0)
        await sender.connect()
        return await sender.push(weights, 1, keeps_requests=False, num_buckets=num_buckets, verify=True)

    async def run() -> None:
        engines = [await start_engine(path) for path in models]
        taught, fresh = engines
        before, wanted = await answers(taught), await answers(fresh)
        assert before[0] != wanted[0] and not set(before[1]) & set(wanted[1])
        with pytest.raises(WeightSyncError, match=r"phase update.*bucket 3 of \d+"):
            await send(taught, 1, num_buckets=2)
        receipt = await send(taught, 2)
        assert dict(receipt.checksums) == {name: checksum(raw_bytes(tensor)) for name, tensor in weights}
        assert await answers(taught) == wanted
        for engine in engines:
            await engine.stop()

    asyncio.run(run())
