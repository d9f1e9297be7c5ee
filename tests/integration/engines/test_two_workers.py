"""An engine of two tensor-parallel workers, without Ray."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from quorum.errors import WeightSyncError
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines import ENGINES
from quorum.sync.messages import TensorMeta, WeightManifest, WeightUpdate
from tests.support.integration.tiny_models import save_models

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.xdist_group("engine")]


def test_engine_with_two_workers_stays_usable_after_a_refused_update(tmp_path: Path) -> None:
    model = save_models(tmp_path, is_tied=True)[0]
    settings = SamplerSettings(
        sampler_id="s", model=str(model), max_model_len=128, tensor_parallel_size=2, kv_cache_gib=0.25
    )
    buckets = ((TensorMeta("w", "float32", (2,)),),)
    nobody_sends = WeightUpdate(
        manifest=WeightManifest(version=1, incarnation=0, buckets=buckets), epoch=1, verify=False, timeout_seconds=20
    )

    async def live() -> None:
        engine = ENGINES["vllm"].target(settings, ENGINES["vllm"].options())
        await engine.start()
        try:
            for _ in range(2):
                with pytest.raises(WeightSyncError, match="phase update: .*epoch"):
                    await engine.update_weights(nobody_sends, "s")
                await engine.check(20)
        finally:
            await engine.stop()

    asyncio.run(live())
