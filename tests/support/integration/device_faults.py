"""A plug-in that makes real samplers and ranks fail as they might on a GPU. `DEVICE_FAULTS` holds the faults as JSON.

- "engine": each engine fails to start with this message, unless it runs in eager mode.
- "rank": "raises" or "crashes". The last rank fails in its backward pass unless overlapped communication is off.
- "gradient": "unless safe" or "always". The last rank's gradient counts twice.
- "kernels": the faults of `fast_kernels.py`, by kernel name. Only the last rank has them.
- "warn": each sampler logs this warning for each request. Each rank warns about any transform of the logits.
"""

from __future__ import annotations

import ctypes
import json
import logging
import os

import pytest

from quorum.rollout.engines.vllm import VllmEngine

VARIABLE = "DEVICE_FAULTS"
FAULTS = json.loads(os.environ.get(VARIABLE, "{}"))
IS_RANK = "WORLD_SIZE" in os.environ and "DS_ACCELERATOR" in os.environ
IS_LAST_RANK = IS_RANK and int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1

if "engine" in FAULTS:
    from quorum.rollout.engines import vllm

    def engine_arguments(settings, real=vllm.engine_arguments):
        arguments = real(settings)
        if not arguments["enforce_eager"]:
            raise RuntimeError(FAULTS["engine"])
        return arguments

    vllm.engine_arguments = engine_arguments

if "kernels" in FAULTS and IS_RANK:
    from quorum.learner import models
    from tests.support.learner import fast_kernels

    def select_kernels(*arguments, real=models.select_kernels):
        """Install the stand-ins late, because a GPU rank loads and probes its model on the CPU without them."""
        fast_kernels.install(pytest.MonkeyPatch(), FAULTS["kernels"] if IS_LAST_RANK else {})
        real(*arguments)

    models.select_kernels = select_kernels

if "rank" in FAULTS and IS_LAST_RANK:
    from quorum.learner.zero import ZeroEngine

    def backward(self, loss, *, is_last, real=ZeroEngine.backward):
        if self.section.deepspeed.get("zero_optimization", {}).get("overlap_comm", True):
            if FAULTS["rank"] == "crashes":
                ctypes.string_at(0)
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        real(self, loss, is_last=is_last)

    ZeroEngine.backward = backward

if "gradient" in FAULTS and IS_LAST_RANK:
    from quorum.learner.zero import ZeroEngine

    def initialize(self, *arguments, is_safe, real=ZeroEngine.__init__):
        real(self, *arguments, is_safe=is_safe)
        if FAULTS["gradient"] == "always" or not is_safe:
            self.world_size *= 2

    ZeroEngine.__init__ = initialize

if "warn" in FAULTS and IS_RANK:
    from quorum.learner.model import logit_transform

    logit_transform._candidates = lambda config: [logit_transform.IDENTITY]

if "warn" in FAULTS:

    async def generate(self, *arguments, real=VllmEngine.generate):
        logging.getLogger("quorum.rollout.engines.vllm").warning(FAULTS["warn"])
        return await real(self, *arguments)

    VllmEngine.generate = generate
