"""Tests of the GPUs and the allocator options with which samplers and ranks start."""

from __future__ import annotations

import asyncio
import os
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from quorum.configs.load import load_config
from quorum.learner.rank import Rank, RankSettings
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.sampler import Sampler

INHERITED = {
    "CUDA_VISIBLE_DEVICES": "4,5,6,7",
    "PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True",
    "PYTORCH_ALLOC_CONF": "max_split_size_mb:64,expandable_segments:True",
}


def start_rank():
    Rank(RankSettings(load_config("srt", ["cluster.colocate=true"]), 0, "cuda"))


def start_sampler():
    async def start_and_stop():
        sampler = Sampler(SamplerSettings(sampler_id="s", model="m", max_model_len=8, engine="fake"))
        await sampler.start()
        await sampler.stop()

    asyncio.run(start_and_stop())


@pytest.mark.parametrize("start", [start_rank, start_sampler])
def test_an_actor_takes_its_gpu_from_ray_and_inherits_no_expandable_segments(monkeypatch, start):
    context = SimpleNamespace(get_node_id=lambda: "node")
    ray = SimpleNamespace(is_initialized=lambda: True, get_gpu_ids=lambda: ["6"], get_runtime_context=lambda: context)
    monkeypatch.setitem(sys.modules, "ray", ray)
    with mock.patch.dict(os.environ, INHERITED):
        start()
        found = {name: os.environ.get(name) for name in INHERITED}
    assert list(found.values()) == ["6", None, "max_split_size_mb:64"]
