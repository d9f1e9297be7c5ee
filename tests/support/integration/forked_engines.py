"""Starts vLLM engines from a fork server that has already imported vLLM, which is most of the startup time.

The output of these processes is not captured.
"""

from __future__ import annotations

import os
from multiprocessing import context, forkserver, popen_forkserver
from typing import Any
from unittest import mock

from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm import VllmEngine
from quorum.rollout.engines.vllm_options import VllmOptions

_SERVER = forkserver.ForkServer()
"""A second fork server, because the one for learner ranks has another environment."""
_SERVER.set_forkserver_preload(["vllm.v1.engine.core", "vllm.v1.worker.cpu_worker", "quorum.rollout.transfer.receiver"])


class _Process(context.ForkServerProcess):
    """A process that inherits the environment of its creator instead of the fork server's."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._environment = dict(os.environ)

    def run(self) -> None:
        os.environ.clear()
        os.environ.update(self._environment)
        super().run()

    @staticmethod
    def _Popen(process: Any) -> Any:
        with mock.patch.object(forkserver, "connect_to_new_process", _SERVER.connect_to_new_process):
            return popen_forkserver.Popen(process)


class _Context(context.ForkServerContext):
    Process = _Process


async def start_engine(model: object, **settings: Any) -> VllmEngine:
    """Start an engine for a small model."""
    made = SamplerSettings(sampler_id="s", model=str(model), max_model_len=320, kv_cache_gib=0.25, **settings)
    engine = VllmEngine(made, VllmOptions())
    with mock.patch("vllm.v1.engine.utils.get_mp_context", _Context):
        await engine.start()
    return engine
