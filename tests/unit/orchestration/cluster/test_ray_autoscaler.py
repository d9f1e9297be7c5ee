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
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve
from tests.support.defaults import DEFAULTS
from tests.support.machines import gpus_of, inputs_for

pytest.importorskip("ray")

FOLDER = Path(__file__).parents[4] / "configs" / "cluster"
JOB = yaml.safe_load((FOLDER / "kuberay-job.yaml").read_text())["spec"]
SPECS = {"job": JOB["rayClusterSpec"], "cluster": yaml.safe_load((FOLDER / "kuberay-cluster.yaml").read_text())["spec"]}


@pytest.fixture
def node_types(request: pytest.FixtureRequest) -> dict[str, Any]:
    """The node types that Ray derives from a manifest, by default the long-lived cluster's."""
    from ray.autoscaler._private.kuberay.autoscaling_config import _generate_available_node_types_from_ray_cr_spec
    from ray.autoscaler.v2.instance_manager.config import NodeTypeConfig

    spec = SPECS[getattr(request, "param", "cluster")]
    assert spec["autoscalerOptions"]["version"] == "v2", "version 1 ignores labels"
    return {
        name: NodeTypeConfig(
            name, one["min_workers"], one["max_workers"], resources=one["resources"], labels=one["labels"]
        )
        for name, one in _generate_available_node_types_from_ray_cr_spec(spec).items()
    }


@pytest.fixture
def plan() -> ResourcePlan:
    """The plan of a run that pins each role to its worker group."""
    overrides = [f"cluster.{role}_labels.quorum-role={role}" for role in ("sampler", "learner", "voter")]
    overrides += ["cluster.address=auto", "cluster.can_grow=true", "cluster.device=cuda"]
    overrides += ["rollout.num_samplers=2", "rollout.tensor_parallel_size=2", "learner.num_ranks=4"]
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


def documented_command() -> str:
    page = (FOLDER.parents[1] / "docs/how-to/use-a-cluster.md").read_text().replace("\\\n", " ")
    return next(
        line for line in page.partition("\n## Kubernetes\n")[2].splitlines() if line.startswith("quorum submit")
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node_types", "command", "pods"),
    [("cluster", documented_command(), {"learners": 2, "voters": 1}), ("job", JOB["entrypoint"], {"gpus": 2})],
    indirect=["node_types"],
    ids=["cluster", "job"],
)
def test_recipe_fills_two_pods_starting_from_the_idle_cluster(node_types, command, pods, tmp_path) -> None:
    overrides = [word for word in shlex.split(command.replace("--gpus ", "cluster.num_gpus=")) if "=" in word]
    idle = [one.resources for one in node_types.values() for _ in range(one.min_worker_nodes)]
    machine = Machine("cuda", 8, gpus_of("NVIDIA H100", 81559, 8), idle)
    run = resolve(
        DEFAULTS, [*overrides, "cluster.address=auto", *inputs_for(tmp_path, "Qwen/Qwen2.5-Math-7B")], machine
    )
    run.require_complete()
    plan = machine.plan(run.config, with_learner=True)
    assert plan.total_gpus == 16
    assert pods_for(plan.demands(plan.num_samplers), node_types) == pods


@pytest.mark.parametrize("num_pods", [1, 2, 4])
def test_more_samplers_add_only_sampler_pods(plan: ResourcePlan, node_types: dict[str, Any], num_pods: int) -> None:
    assert pods_for(plan.demands(4 * num_pods), node_types) == {"learners": 1, "samplers": num_pods, "voters": 1}


@pytest.mark.parametrize(("kind", "group"), [("rank", "learners"), ("sampler", "samplers"), ("voter", "voters")])
def test_each_role_matches_one_worker_group(
    plan: ResourcePlan, node_types: dict[str, Any], kind: str, group: str
) -> None:
    assert [name for name, one in node_types.items() if matches(plan.labels_for(kind), one.labels)] == [group]
