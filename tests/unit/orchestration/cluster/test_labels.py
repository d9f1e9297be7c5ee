"""Pinning samplers, learner ranks and voters to node labels, and the plan's advice about cluster size."""

from __future__ import annotations

from collections import Counter

import pytest

from quorum.configs.identity import config_identity_hash, result_hash
from quorum.configs.load import load_config
from quorum.configs.node_labels import matches
from quorum.errors import ConfigError, ResourceError
from quorum.orchestration.cluster.resources import NodeResources, ResourcePlan, make_plan, most_used, shortfall

PINNED = [f"cluster.{role}_labels.quorum-role={role}" for role in ("sampler", "learner", "voter")]
LAYOUT = ["rollout.num_samplers=2", "rollout.tensor_parallel_size=2", "learner.num_ranks=4"]


def plan_for(*overrides: str, gpus: int = 8) -> ResourcePlan:
    config = load_config("srt", ["cluster.address=head:6379", *LAYOUT, *overrides])
    return make_plan(config, cluster={"CPU": 200.0, "GPU": gpus})


def node(name: str, role: str, gpus: int) -> NodeResources:
    resources = {"CPU": 32.0, "GPU": float(gpus)}
    return NodeResources(name, "10.0.0.1", resources, resources, {"quorum-role": role})


@pytest.mark.parametrize(
    ("condition", "matching"),
    [("a", ["a"]), ("!a", ["b", "c", None]), ("in(a, b)", ["a", "b"]), ("!in(a,b)", ["c", None])],
)
def test_conditions_match_as_in_ray(condition: str, matching: list[str | None]) -> None:
    assert load_config("srt", [f"cluster.voter_labels={{ray.io/zone: '{condition}'}}"]).cluster.voter_labels
    values = ["a", "b", "c", None]
    assert [value for value in values if matches({"zone": condition}, {"zone": value} if value else {})] == matching


@pytest.mark.parametrize("selector", ["{role: 'in(a'}", "{role: ''}", "{role: 'a b'}", "{'my role': a}"])
def test_invalid_selector_is_refused_with_its_setting(selector: str) -> None:
    with pytest.raises(ConfigError, match=r"cluster\.sampler_labels.*not a valid"):
        load_config("srt", [f"cluster.sampler_labels={selector}"])


def test_labels_do_not_change_the_identity_of_a_run() -> None:
    plain, pinned = load_config("srt"), load_config("srt", PINNED)
    assert (config_identity_hash(plain), result_hash(plain)) == (config_identity_hash(pinned), result_hash(pinned))


def test_each_demand_carries_the_labels_of_its_role() -> None:
    plan = plan_for(*PINNED)
    roles = Counter((demand.labels["quorum-role"], demand.bundle.get("GPU", 0)) for demand in plan.demands(5))
    assert roles == {("sampler", 2): 5, ("learner", 1): 4, ("voter", 0): plan.num_replicas}


def test_colocated_samplers_follow_the_learner_labels() -> None:
    demands = plan_for(*PINNED, "cluster.colocate=true").demands()
    assert {demand.labels["quorum-role"] for demand in demands if "GPU" in demand.bundle} == {"learner"}


def test_local_run_ignores_labels() -> None:
    plan = make_plan(load_config("demo", [*PINNED, "cluster.device=cpu"]))
    assert not any(demand.labels for demand in plan.demands())


def test_too_few_matching_nodes_are_refused_with_the_setting() -> None:
    plan, others = plan_for(*PINNED), [node("l", "learner", 8), node("v", "voter", 0), node("s", "sampler", 2)]
    plan.check_labels([*others, node("t", "sampler", 2)])
    with pytest.raises(ResourceError, match=r"cluster\.sampler_labels .* need 4 GPUs.* 1 of 3 nodes.*can_grow=true"):
        plan.check_labels(others)


def test_shortfall_considers_only_matching_nodes() -> None:
    nodes = [node("large", "learner", 8), node("small", "sampler", 1)]
    assert "node small" in shortfall({"GPU": 2}, nodes, {"quorum-role": "sampler"})
    assert "no live node has these labels" in shortfall({"GPU": 2}, nodes, {"quorum-role": "other"})


def test_small_cluster_error_names_can_grow() -> None:
    with pytest.raises(ResourceError, match=r"cluster has 6.*cluster\.can_grow=true"):
        plan_for(gpus=6)
    with pytest.raises(ResourceError, match=r"cluster\.can_grow=true"):
        plan_for().check_nodes([{"GPU": 1}] * 8)
    assert plan_for("cluster.can_grow=true", gpus=6).total_gpus == 8


def test_plan_reports_unused_gpus() -> None:
    assert any("uses 8 of the 16 available GPUs" in line for line in plan_for(gpus=16).describe())
    assert plan_for(gpus=8).unused_gpus_note() == ""


def test_packing_fills_a_used_node_before_it_takes_an_empty_one() -> None:
    nodes, bundle = [node("a", "sampler", 4), node("b", "sampler", 4)], {"GPU": 1}
    assert most_used(bundle, nodes, {"b": 3}) == nodes[1]
    assert most_used(bundle, nodes, {"b": 4}) == nodes[0], "b is full, although Ray still reports free GPUs"
    assert most_used(bundle, nodes, {"a": 4, "b": 4}) is None
