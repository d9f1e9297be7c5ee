"""Tests of the memory checks before a run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.model_files import ModelFacts
from quorum.errors import ResourceError
from quorum.orchestration.cluster.gpus import Gpu, cluster_gpus, cuda_devices
from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.planning.capacity import (
    check_gpu_dtypes,
    check_memory,
    estimate_process_memory,
    total_bytes,
)
from quorum.orchestration.planning.shape import PUBLISHED, make_shape
from tests.support.builders import run_config
from tests.support.own_gpu import own_gpu

SEVEN = 7_600_000_000


def config_of(path: Path, **sections: Any) -> RunConfig:
    given = {
        "learner": {"zero_stage": 2, "num_ranks": 8, "precision": "bfloat16"},
        "checkpoint": {"keep": 2, "keep_best": 2},
        "evaluation": {"data": [{"path": "e"}], "every_steps": 10},
    }
    return run_config(path / "runs" / "new", **given | sections)


def model(num_parameters: int | None) -> ModelFacts:
    return ModelFacts(
        path="m", max_positions=None, vocab_size=1000, num_attention_heads=None, num_parameters=num_parameters
    )


def test_more_samplers_than_the_memory_can_hold_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorum.orchestration.planning.capacity.memory_bytes", lambda: (24_000_000_000, 20_000_000_000))
    sections = {"cluster": {"device": "cpu", "kv_cache_gib": 0.5}, "learner": {"num_ranks": 2}}
    few = config_of(tmp_path, rollout={"num_samplers": 4}, **sections)
    assert "total" in check_memory(few, make_plan(few), model(1_000_000), 100)[0][-1]
    many = config_of(tmp_path, rollout={"num_samplers": 40}, **sections)
    with pytest.raises(ResourceError, match="rollout.num_samplers"):
        check_memory(many, make_plan(many), model(1_000_000), 100)


def test_estimate_for_half_a_billion_parameters_matches_a_measurement(tmp_path: Path) -> None:
    pytest.importorskip("transformers")
    rollout = {"dtype": "float32", "prompts_per_step": 2, "completions_per_prompt": 4, "max_completion_tokens": 48}
    config = config_of(tmp_path, rollout=rollout, learner={"precision": "float32"}, cluster={"device": "cpu"})
    found = estimate_process_memory(
        config, make_plan(config), make_shape("half", PUBLISHED["qwen2.5-0.5b"]), longest_prompt=12
    )
    assert total_bytes(found) == pytest.approx(16.1 * 2**30, rel=0.15)


def test_bfloat16_is_refused_on_turing_and_float32_is_accepted(tmp_path: Path, monkeypatch) -> None:
    own_gpu(tmp_path / "bin", monkeypatch, capability="7.5", count=2)
    sections = {"cluster": {"address": "head:6379"}, "learner": {"precision": "bfloat16"}}
    config = config_of(tmp_path, rollout={"dtype": "bfloat16"}, **sections)
    plan = make_plan(config, cluster={"CPU": 64, "GPU": 2})
    with pytest.raises(ResourceError, match=r"7\.5.* Set rollout\.dtype=float16 learner\.precision=float32$"):
        check_gpu_dtypes(config, plan, cuda_devices())
    check_gpu_dtypes(config, plan, [Gpu(capability=8.0)])
    check_gpu_dtypes(
        changed(config, {"rollout.dtype": "float32", "learner.precision": "float32"}), plan, cuda_devices()
    )


def test_cluster_gpus_are_sized_by_their_ray_type_if_the_nodes_do_not_answer(tmp_path: Path, monkeypatch) -> None:
    def no_answer(*_: object) -> None:
        raise ResourceError("no answer")

    def gpus_of(nodes):
        return cluster_gpus("head:6379", nodes)

    monkeypatch.setattr("quorum.orchestration.cluster.gpus.ask_cluster", no_answer)
    pytest.importorskip("transformers")
    (tmp_path / "config.json").write_text(json.dumps(PUBLISHED["qwen2.5-7b"]))
    sections = {"model": {"path": str(tmp_path)}, "cluster": {"address": "head:6379", "colocate": True}}
    config = config_of(tmp_path, learner={"gradient_checkpointing": True, "zero_stage": 3}, **sections)
    plan, node = make_plan(config, cluster={"CPU": 64, "GPU": 2}), {"CPU": 32.0, "GPU": 1.0}
    kinds = [{f"accelerator_type:{kind}": 1.0} for kind in ("A100", "H200")]
    with pytest.raises(ResourceError, match="learner.offload"):
        check_memory(config, plan, model(SEVEN), 100, list(gpus_of([node | kind for kind in kinds])))
    assert check_memory(config, plan, model(SEVEN), 100, list(gpus_of([node, node | kinds[0]]))) == ([], [])
