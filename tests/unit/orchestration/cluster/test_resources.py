"""Resource plans, the choice of nodes, and the errors for clusters that are too small."""

from __future__ import annotations

import re
from itertools import product
from typing import Any

import pytest

from quorum.errors import ResourceError
from quorum.orchestration.cluster.resources import (
    NodeResources,
    assign_best_fit,
    assign_to_fewest_nodes,
    least_used,
    make_plan,
    never_fits,
    shortfall,
)
from tests.support.builders import run_config


def test_cpu_plan_notes_that_actors_outnumber_cores() -> None:
    made = make_plan(run_config(cluster={"device": "cpu", "cpus_per_sampler": 64}))
    assert made.total_gpus == 0
    assert any("slow each other down" in line for line in made.describe())


def test_cuda_without_a_gpu_names_the_fix() -> None:
    torch = pytest.importorskip("torch")
    if torch.cuda.is_available():
        pytest.skip("this machine has a GPU")
    with pytest.raises(ResourceError, match="cluster.device=cpu"):
        make_plan(run_config(cluster={"device": "cuda"}))


@pytest.mark.parametrize(
    ("rollout", "bundles", "line"),
    [
        ({"num_samplers": 8}, [{"CPU": 2, "GPU": 1}] * 8, "8 GPUs, each shared by a rank and a sampler"),
        ({"num_samplers": 2, "tensor_parallel_size": 4}, [{"CPU": 8, "GPU": 4}] * 2, "2 x (4 CPU, 2 GPU, 4 workers)"),
    ],
)
def test_colocated_plan_pairs_each_sampler_worker_with_a_rank(
    rollout: Any, bundles: list[dict[str, int]], line: str
) -> None:
    """All GPUs of a sampler form one bundle, so that they are on one node."""
    shared = run_config(cluster={"address": "h:1", "colocate": True}, rollout=rollout, learner={"num_ranks": 8})
    made = make_plan(shared, cluster={"CPU": 64.0, "GPU": 8.0})
    assert (made.total_gpus, made.total_cpus) == (8, 16 + made.num_replicas)
    assert made.bundles() == bundles + [{"CPU": 1}] * made.num_replicas
    assert any(line in one for one in made.describe())


@pytest.mark.parametrize(
    ("rollout", "words"),
    [
        ({"num_samplers": 2}, "2 workers, but 1 rank. Set learner.num_ranks"),
        ({"tensor_parallel_size": 2}, "1 sampler of 2 GPUs, which makes 2 workers"),
        ({"fleet": [{"num_samplers": 1}]}, "Leave rollout.fleet empty"),
        ({"autoscale": {"max_samplers": 4}}, "rollout.autoscale would change their number"),
    ],
)
def test_invalid_colocated_layout_is_refused_with_the_fix(rollout: dict[str, object], words: str) -> None:
    shared = run_config(cluster={"address": "host:6379", "colocate": True}, rollout=rollout)
    with pytest.raises(ResourceError, match=words):
        make_plan(shared, cluster={"CPU": 8.0, "GPU": 4.0})


FLEET = [
    {"num_samplers": 2, "tensor_parallel_size": 2},
    {"num_samplers": 1},
    {"num_samplers": 3, "tensor_parallel_size": 1, "device": "cpu"},
]


def test_mixed_fleet_is_planned_per_sampler() -> None:
    config = run_config(cluster={"address": "h:1", "cpus_per_sampler": 2}, rollout={"fleet": FLEET})
    made = make_plan(config, cluster={"CPU": 32.0, "GPU": 8.0})
    assert made.num_samplers == 6
    assert [s.tensor_parallel_size for s in made.samplers] == [2, 2, 1, 1, 1, 1]
    assert [s.device for s in made.samplers] == ["cuda"] * 3 + ["cpu"] * 3
    assert [s.gpus for s in made.samplers] == [2, 2, 1, 0, 0, 0]
    assert made.total_gpus == 2 * 2 + 1 + 1
    assert made.total_cpus == 2 * 4 + 2 + 3 * 2 + made.num_ranks + made.num_replicas
    assert made.describe()[1:4] == [
        "samplers         2 x (4 CPU, 2 GPU, 2 workers) on cuda",
        "samplers         1 x (2 CPU, 1 GPU) on cuda",
        "samplers         3 x (2 CPU, 0 GPU) on cpu",
    ]


def test_added_sampler_is_like_the_first_fleet_entry() -> None:
    made = make_plan(run_config(cluster={"address": "h:1"}, rollout={"fleet": FLEET}), cluster={"CPU": 32, "GPU": 8})
    assert made.sampler(6) == made.sampler(0)
    assert made.bundles(7)[:7] == [s.bundle for s in made.samplers] + [made.sampler(0).bundle]
    assert len(made.bundles()) == 6 + made.num_ranks + made.num_replicas


def test_cuda_fleet_entry_in_a_cpu_run_is_refused() -> None:
    mixed = {"fleet": [{"num_samplers": 1}, {"num_samplers": 2, "device": "cuda"}]}
    with pytest.raises(ResourceError, match="rollout.fleet.1"):
        make_plan(run_config(cluster={"address": "h:1"}, rollout=mixed), cluster={"CPU": 8.0})
    off = run_config(cluster={"address": "h:1", "device": "cpu"}, rollout=mixed)
    with pytest.raises(ResourceError, match="cluster.device"):
        make_plan(off, cluster={"CPU": 8.0, "GPU": 4.0})


@pytest.mark.parametrize(
    ("there", "words"),
    [
        (
            (32, 4),
            "2 samplers of 2 GPUs + 1 sampler of 1 GPU + 1 rank of 1 GPU need 6 GPUs, but the cluster has 4. Lower",
        ),
        ((2, 8), "2 samplers of 2 CPUs + 4 samplers of 1 CPU + 1 rank of 1 CPU + "),
    ],
)
def test_small_cluster_is_refused_with_the_required_amounts(there: tuple[int, int], words: str) -> None:
    config = run_config(cluster={"address": "h:1"}, rollout={"fleet": FLEET})
    with pytest.raises(ResourceError, match=re.escape(words)):
        make_plan(config, cluster=dict(zip(("CPU", "GPU"), there, strict=True)))


def node(name: str, free: tuple[float, float], total: tuple[float, float] | None = None) -> NodeResources:
    cpus, gpus = total or free
    return NodeResources(name, "10.0.0.1", {"CPU": cpus, "GPU": gpus}, {"CPU": free[0], "GPU": free[1]})


def test_shortfall_names_the_node_that_comes_closest() -> None:
    nodes = [node("many-cpus", (64, 0)), node("a-gpu", (2, 1)), node("small", (1, 0))]
    assert "node a-gpu" in shortfall({"CPU": 4, "GPU": 2}, nodes), "GPUs are what is missing"
    assert "node many-cpu" in shortfall({"CPU": 4}, nodes)
    assert "no live node" in shortfall({"CPU": 1}, [])


def test_shortfall_distinguishes_busy_nodes_from_small_nodes() -> None:
    busy = [node("a", (2, 0), (8, 0)), node("b", (3, 0), (8, 0))]
    assert shortfall({"CPU": 4}, busy) == (
        "it needs 4 CPU, 0 GPU on one node, but the best of 2 nodes, node b (10.0.0.1), has 3 CPU, 0 GPU free"
    )
    assert shortfall({"CPU": 9}, busy).endswith("Even when empty, the largest node has only 8 CPU, 0 GPU")


def test_resource_missing_from_the_free_list_counts_as_zero() -> None:
    used_up = [NodeResources("a", "10.0.0.1", {"CPU": 2.0, "GPU": 1.0}, {"CPU": 1.0})]
    assert "has 1 CPU, 0 GPU free" in shortfall({"CPU": 1, "GPU": 1}, used_up)


def test_spreading_chooses_the_least_used_node_with_room() -> None:
    nodes = [node("a", (8, 0)), node("b", (2, 0)), node("c", (1, 0))]
    assert least_used({"CPU": 2}, nodes, {}) == nodes[0], "most room"
    assert least_used({"CPU": 2}, nodes, {"a": 1}) == nodes[1], "fewest of its kind"
    assert least_used({"CPU": 2}, nodes, {"a": 2, "b": 2}) == nodes[0], "c has no room"
    assert least_used({"CPU": 9}, nodes, {}) is None


def test_multi_gpu_bundles_are_placed_by_best_fit() -> None:
    nodes = [node("a", (64, 8)), node("b", (64, 4)), node("c", (64, 2))]
    wide = {"two": {"CPU": 2, "GPU": 2}, "four": {"CPU": 4, "GPU": 4}, "eight": {"CPU": 8, "GPU": 8}}
    found, left = assign_best_fit(wide, nodes)
    assert found == {"eight": "a", "four": "b", "two": "c"}
    assert [one.free["GPU"] for one in left] == [0, 0, 0]
    assert assign_best_fit({"nine": {"GPU": 9}}, nodes)[0] == {}


def test_equal_bundles_use_as_few_nodes_as_possible() -> None:
    nodes = [node("a", (64, 4)), node("b", (64, 8)), node("c", (64, 6))]
    one = {"CPU": 1, "GPU": 1}
    assert assign_to_fewest_nodes(one, 6, nodes) == ["c"] * 6, "the smallest that holds all"
    assert assign_to_fewest_nodes(one, 12, nodes) == ["b"] * 8 + ["a"] * 4
    assert assign_to_fewest_nodes({"CPU": 4, "GPU": 4}, 3, nodes) == ["b", "b", "a"]
    assert len(assign_to_fewest_nodes(one, 20, nodes)) == 18, "there is no room for more"
    assert assign_to_fewest_nodes(one, 2, []) == []


def packs(pieces: tuple[int, ...], gaps: tuple[int, ...]) -> bool:
    """Return whether the pieces fit into the gaps, by trying every assignment."""
    ways = product(range(len(gaps)), repeat=len(pieces))
    return any(
        all(sum(piece for piece, at in zip(pieces, way, strict=True) if at == i) <= gap for i, gap in enumerate(gaps))
        for way in ways
    )


@pytest.mark.parametrize("gaps", [(8, 8), (4, 6, 6), (3, 5, 8), (7, 7, 1)])
def test_never_fits_agrees_with_exhaustive_search(gaps: tuple[int, ...]) -> None:
    for pieces in product((1, 2, 4, 8), repeat=4):
        assert never_fits(pieces, gaps) is not packs(pieces, gaps), pieces
    for pieces in product((1, 3, 4, 5), repeat=4):
        assert not (never_fits(pieces, gaps) and packs(pieces, gaps)), pieces
