"""Sleep and wake of a vLLM engine that shares its GPU with a learner rank. vLLM is faked."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from quorum.errors import EngineDied
from quorum.registry import Options
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm import VllmEngine

pytestmark = [pytest.mark.stack, pytest.mark.timeout(200), pytest.mark.xdist_group("engine")]


class Played:
    """A fake `AsyncLLM` that records its calls."""

    errored = False

    def __init__(self, fails: bool = False) -> None:
        self.told: list[str] = []
        self.fails = fails

    async def sleep(self, level: int) -> None:
        self.told.append(f"sleep {level}")

    async def wake_up(self, tags: list[str]) -> None:
        await asyncio.sleep(0.01)
        self.told.append(f"wake {' '.join(tags)}")
        if self.fails and "kv_cache" in tags:
            raise RuntimeError("CUDA out of memory")

    async def generate(self, *_: Any, **__: Any) -> Any:
        self.told.append("generate")
        logprobs = [None, {1: SimpleNamespace(logprob=-1.0)}]
        yield SimpleNamespace(finished=True, prompt_logprobs=logprobs)


def engine_of(llm: Played, **settings: Any) -> VllmEngine:
    engine = VllmEngine(
        SamplerSettings(sampler_id="s", model="m", device="cuda", max_model_len=64, **settings), Options()
    )
    engine._llm = llm
    return engine


def test_kv_cache_is_allocated_once_by_the_first_request_after_waking() -> None:
    llm = Played()

    async def turns() -> None:
        engine = engine_of(llm, shares_device=True)
        await engine.score([0, 1])
        await engine.sleep()
        await engine.wake()
        await asyncio.gather(engine.score([0, 1]), engine.score([0, 1]))
        for _ in range(2):
            await engine.sleep()
            await engine.wake()

    asyncio.run(turns())
    one_turn = ["sleep 2", "wake weights", "wake kv_cache"]
    assert llm.told == ["generate", *one_turn, "generate", "generate", *one_turn[:2], *one_turn[:2]]


def test_engine_counts_as_dead_if_its_kv_cache_does_not_fit() -> None:
    async def turns() -> None:
        engine = engine_of(Played(fails=True), shares_device=True)
        await engine.sleep()
        await engine.wake()
        await engine.score([0, 1])

    with pytest.raises(EngineDied, match="KV cache after sleeping: CUDA out of memory"):
        asyncio.run(turns())


def test_engine_on_a_dedicated_gpu_does_not_sleep() -> None:
    llm = Played()

    async def turns() -> None:
        engine = engine_of(llm)
        await engine.sleep()
        await engine.wake()
        await engine.score([0, 1])

    asyncio.run(turns())
    assert llm.told == ["generate"]
