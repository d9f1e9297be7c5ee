"""Tests the engine's host process with the fake engine. The engine contract covers the forwarding of ordinary calls."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from dataclasses import replace
from functools import partial

import numpy as np
import psutil
import pytest

from quorum.errors import EngineDied, EngineTimeout, ResourceError
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines import engine_host
from quorum.rollout.engines.engine_host import HostedEngine
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.rollout.engines.vllm_options import can_fork
from quorum.rollout.watchdog import started_at
from quorum.utils.worker_log import WorkerLog
from tests.support.rollouts import make_request

pytestmark = pytest.mark.timeout(180)
SETTINGS = SamplerSettings(sampler_id="s", model="none", max_model_len=128)


def forking_engine() -> FakeEngine:
    """Create a slow engine that has a forked child, as vLLM has."""
    if os.fork() == 0:
        time.sleep(180)
        os._exit(0)
    logging.getLogger("quorum.rollout.engines").warning(os.environ["GREETING"])
    return FakeEngine(SETTINGS, FakeOptions(seconds_per_token=100))


async def start_host() -> tuple[HostedEngine, psutil.Process, psutil.Process]:
    engine = HostedEngine(forking_engine, lambda environment: environment.update(GREETING="100% hello"))
    await engine.start()
    host = psutil.Process(engine._process.pid)
    return engine, host, host.children()[0]


async def until(is_true) -> None:
    async with asyncio.timeout(30):
        while not is_true():
            await asyncio.sleep(0.01)


def test_host_relays_messages_and_cancellation_and_stops_with_its_child() -> None:
    async def run() -> None:
        log = WorkerLog("quorum.rollout")
        engine, host, child = await start_host()
        try:
            assert log.take() == [(logging.WARNING, "100% hello")]
            task = asyncio.ensure_future(engine.generate(make_request(1, voter=lambda: "cannot be pickled"), 0))
            await until(lambda: engine.probe().num_running)
            task.cancel()
            await until(lambda: not engine.probe().num_running)
        finally:
            log.stop()
            await engine.stop()
        await until(lambda: not started_at(host.pid) and not started_at(child.pid))

    asyncio.run(run())


def test_frozen_or_dead_host_is_noticed_although_its_child_lives(monkeypatch) -> None:
    monkeypatch.setattr(engine_host, "REPLY_SECONDS", 0.0)

    async def run() -> None:
        engine, host, child = await start_host()
        try:
            running = asyncio.ensure_future(engine.generate(make_request(1), 0))
            host.suspend()
            with pytest.raises(EngineTimeout, match="host process did not answer"):
                await engine.check(0.05)
            host.kill()
            for call in (running, engine.check(30)):
                with pytest.raises(EngineDied, match="host process"):
                    await asyncio.wait_for(call, 30)
        finally:
            child.kill()
            await engine.stop()

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "message"), [(partial(int, "x"), "ValueError: invalid literal"), (partial(os._exit, 1), "has exited")]
)
def test_failed_start_names_its_cause(create, message: str) -> None:
    with pytest.raises(ResourceError, match=message):
        asyncio.run(HostedEngine(create, lambda environment: None).start())


def test_only_a_cpu_engine_without_separate_workers_forks(monkeypatch) -> None:
    monkeypatch.delenv("VLLM_WORKER_MULTIPROC_METHOD", raising=False)
    assert can_fork(SETTINGS)
    assert can_fork(replace(SETTINGS, device="cuda"))
    assert not can_fork(replace(SETTINGS, tensor_parallel_size=2))
    assert not can_fork(replace(SETTINGS, engine_options={"distributed_executor_backend": "mp"}))
    monkeypatch.setenv("VLLM_WORKER_MULTIPROC_METHOD", "spawn")
    assert not can_fork(SETTINGS)


def test_a_group_of_reported_completions_keeps_its_prompts_routes() -> None:
    request = make_request(1)

    async def call(method, *arguments, on_completion):
        group, _ = await FakeEngine(SETTINGS, FakeOptions()).generate(*arguments, on_completion)
        return replace(group, prompt_routes=routes), 0

    routes = np.zeros((len(request.prompt.token_ids), 1, 1), np.uint8)
    engine = HostedEngine(forking_engine, lambda environment: None)
    engine._client.call = call
    group, _ = asyncio.run(engine.generate(request, 0, lambda completion: None))
    assert group.prompt_routes is routes
