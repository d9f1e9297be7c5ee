"""Ray's own autoscaler logic, given the shipped KubeRay manifests and the resources that a run requests."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from quorum.configs.load import load_config
from quorum.configs.node_labels import matches
from quorum.orchestration.cluster.resources import Demand, ResourcePlan, make_plan

pytest.importorskip("ray")

FOLDER = Path(__file__).parents[4] / "configs" / "cluster"
JOB = yaml.safe_load((FOLDER / "kuberay-job.yaml").read_text())["spec"]
SPECS = {"job": JOB["rayClusterSpec"], "cluster": yaml.safe_load((FOLDER / "kuberay-cluster.yaml").read_text())["spec"]}


@pytest.fixture(params=SPECS)
def node_types(request: pytest.FixtureRequest) -> dict[str, Any]:
    """The node types that Ray derives from a manifest."""
    from ray.autoscaler._private.kuberay.autoscaling_config import _generate_available_node_types_from_ray_cr_spec
    from ray.autoscaler.v2.instance_manager.config import NodeTypeConfig

    spec = SPECS[request.param]
    assert spec["autoscalerOptions"]["version"] == "v2", "version 1 ignores labels"
    return {
        name: NodeTypeConfig(
            name, one["min_workers"], one["max_workers"], resources=one["resources"], labels=one["labels"]
        )
        for name, one in _generate_available_node_types_from_ray_cr_spec(spec).items()
    }


@pytest.fixture
def plan() -> ResourcePlan:
    """The plan for the overrides in the RayJob's entry point."""
    overrides = [word for word in shlex.split(JOB["entrypoint"]) if "=" in word]
    return make_plan(load_config("srt", overrides), cluster={})


def pods_for(demands: Sequence[Demand], node_types: dict[str, Any]) -> Counter[str]:
    """Return the pods that Ray's scheduler starts in an empty cluster for `demands`, by worker group."""
    from ray.autoscaler.v2.scheduler import ResourceDemandScheduler, SchedulingRequest
    from ray.autoscaler.v2.utils import ResourceRequestUtil
    from ray.core.generated.autoscaler_pb2 import ClusterResourceConstraint
    from ray.core.generated.common_pb2 import LABEL_OPERATOR_IN

    requests = []
    for bundle, labels in demands:
        conditions = [(key, LABEL_OPERATOR_IN, [value]) for key, value in labels.items()]
        requests.append(ResourceRequestUtil.make(bundle, label_selectors=[conditions] if conditions else None))
    constraint = ClusterResourceConstraint(resource_requests=ResourceRequestUtil.group_by_count(requests))
    request = SchedulingRequest(True, node_types, cluster_resource_constraints=[constraint])
    reply = ResourceDemandScheduler().schedule(request)
    assert not reply.infeasible_cluster_resource_constraints
    return Counter({launch.instance_type: launch.count for launch in reply.to_launch})


@pytest.mark.parametrize("num_samplers", [2, 4, 8])
def test_more_samplers_add_only_sampler_pods(plan: ResourcePlan, node_types: dict[str, Any], num_samplers: int) -> None:
    assert pods_for(plan.demands(num_samplers), node_types) == {"learners": 1, "samplers": num_samplers, "voters": 1}


@pytest.mark.parametrize("node_types", ["cluster"], indirect=True)
def test_without_labels_ray_would_add_a_learner_pod(plan: ResourcePlan, node_types: dict[str, Any]) -> None:
    assert pods_for([Demand(bundle, {}) for bundle in plan.bundles(4)], node_types)["learners"] == 2


@pytest.mark.parametrize(("kind", "group"), [("rank", "learners"), ("sampler", "samplers"), ("voter", "voters")])
def test_each_role_matches_one_worker_group(
    plan: ResourcePlan, node_types: dict[str, Any], kind: str, group: str
) -> None:
    assert [name for name, one in node_types.items() if matches(plan.labels_for(kind), one.labels)] == [group]
