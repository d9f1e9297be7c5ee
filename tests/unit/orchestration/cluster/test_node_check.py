"""The node check: what each node must have, and how failures are reported."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import ResourceError
from quorum.orchestration.cluster import nodes as node_check
from quorum.orchestration.cluster.nodes import find_node_problems
from quorum.orchestration.cluster.resources import NodeResources, ResourcePlan, make_plan
from tests.support.builders import run_config
from tests.support.own_gpu import own_gpu


@pytest.fixture
def config(tmp_path: Path) -> RunConfig:
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text("{}")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "run.json").write_text(json.dumps({"run_id": "abc"}))
    sections = {"rollout": {"num_samplers": 2}, "cluster": {"device": "cpu", "cpus_per_rank": 4}}
    return run_config(tmp_path / "run", model={"path": str(tmp_path / "model")}, **sections)


@pytest.fixture
def plan(config: RunConfig) -> ResourcePlan:
    return make_plan(config)


def node(name: str, cpus: float) -> NodeResources:
    return NodeResources(name, "10.0.0.1", {"CPU": cpus}, {"CPU": 0.0})


def test_missing_model_and_missing_or_different_run_are_reported(
    config: RunConfig, plan: ResourcePlan, tmp_path: Path
) -> None:
    [needs] = node_check.needs_by_node(config, plan, [node("any", 8)]).values()
    assert find_node_problems(replace(needs, model=str(tmp_path / "none"))) == [
        f"model.path {tmp_path / 'none'} is missing"
    ]
    assert find_node_problems(replace(needs, run=str(tmp_path / "gone"))) == [f"run.dir {tmp_path / 'gone'} is missing"]
    assert "a different run (abc)" in find_node_problems(replace(needs, run_id="def"))[0]


def test_gpu_node_with_an_old_driver_is_reported(
    config: RunConfig, plan: ResourcePlan, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own_gpu(tmp_path / "bin", monkeypatch, driver="550.54.15")
    on_gpus = replace(plan, device="cuda", gpus_per_rank=1, samplers=(), num_replicas=0)
    with_gpu = NodeResources("large", "10.0.0.1", {"CPU": 8, "GPU": 1}, {})
    needs = node_check.needs_by_node(config, on_gpus, [with_gpu, node("small", 8)])
    assert list(needs) == ["large"]
    assert (
        "CUDA 13 needs 580" in find_node_problems(needs["large"])[0]
    )  # Other problems, such as no compiler, come later.


def test_silent_node_is_awaited_for_the_start_deadline(
    config: RunConfig, plan: ResourcePlan, monkeypatch: pytest.MonkeyPatch
) -> None:
    ray = pytest.importorskip("ray")
    waits = []
    monkeypatch.setattr(node_check, "_start_check", lambda node_id, needs: node_id)
    monkeypatch.setattr(ray, "wait", lambda checks, num_returns, timeout: (waits.append(timeout), checks))
    monkeypatch.setattr(ray, "cancel", lambda check, force: None)
    patient = changed(config, {"deadlines.start_seconds": 1234})
    with pytest.raises(ResourceError, match=r"within 1234 s \(raise deadlines.start_seconds\)"):
        node_check.check_nodes(patient, plan, [node("large", 8)])
    assert waits == [1234]


def test_error_names_the_nodes_that_failed_the_check(
    config: RunConfig, plan: ResourcePlan, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_check, "_ask", lambda wanted, seconds: {"large": ["run.dir /x is missing"], "other": []})
    with pytest.raises(ResourceError, match="1 of 2 nodes do not have") as caught:
        node_check.check_nodes(config, plan, [node("large", 8), node("other", 8)])
    assert "node large (10.0.0.1): run.dir /x is missing" in str(caught.value)
    assert "mounted at the same path on all nodes" in str(caught.value)


def test_node_for_voting_workers_needs_only_the_quorum_version(
    config: RunConfig, plan: ResourcePlan, monkeypatch: pytest.MonkeyPatch
) -> None:
    pinned = {f"cluster.{role}_labels": {"role": role} for role in ("sampler", "learner", "voter")}
    plan = replace(plan, selectors=pinned, num_replicas=1)
    nodes = [
        replace(node(name, cpus), labels={"role": role})
        for name, cpus, role in [("usable", 1, "voter"), ("no-cpus", 0, "voter"), ("unrelated", 8, "other")]
    ]
    needs = node_check.needs_by_node(config, plan, nodes)
    assert list(needs) == ["usable"]
    monkeypatch.setattr(node_check, "blocking_problems", lambda device, without: ["torch is not installed"])
    assert find_node_problems(needs["usable"]) == []
    assert not node_check.needs_by_node(config, replace(plan, num_replicas=0), nodes)
