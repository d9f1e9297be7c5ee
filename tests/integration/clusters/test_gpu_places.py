"""Placement of ranks and samplers on a real Ray cluster whose nodes have eight logical GPUs each."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import pytest

from quorum.configs.schema import RunConfig
from quorum.orchestration.cluster.cluster import Cluster, nodes_of_cluster
from quorum.orchestration.cluster.fleet import Places, reserve_places, sampler_fleet
from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.setup.machine import detect_machine
from quorum.orchestration.setup.resolve import resolve
from quorum.rollout.sampler import gpus_of
from tests.support.builders import run_config
from tests.support.integration.cluster import RayNodes, let_in, ray_nodes
from tests.support.own_gpu import own_gpu

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory) -> Iterator[RayNodes]:
    with pytest.MonkeyPatch.context() as patch:
        own_gpu(tmp_path_factory.mktemp("bin"), patch, count=8)
        with ray_nodes(2, 32, 32, gpus=8) as running, let_in():
            yield running


@cache
def detected(address):
    return detect_machine(run_config(cluster={"address": address, "device": "cuda"}))


def test_the_nodes_report_their_gpus(nodes):
    gpus = detected(nodes.address).gpus
    assert [(gpu.memory, gpu.gpus_on_host, gpu.has_nvlink) for gpu in gpus] == [("143771 MiB", 8, True)] * 16
    assert {gpu.labels["ray.io/node-id"] for gpu in gpus} == set(nodes.node_ids[1:])


@contextmanager
def placed(nodes: RayNodes, **sections: dict[str, Any]) -> Iterator[tuple[Cluster, Places, RunConfig]]:
    """Reserve a run's resources. Voters are left out, because they need no GPU."""
    sections["cluster"] = {"address": nodes.address, "device": "cuda", **sections.get("cluster", {})}
    given = {
        "run": {"dir": "x"},
        "model": {"path": "m"},
        "data": {"train": [{"path": "p"}]},
        "deadlines": {"start_seconds": 20},
        **sections,
    }
    config = resolve(RunConfig.model_validate(given), machine=detected(nodes.address)).config
    plan = make_plan(config, cluster={"CPU": 66.0, "GPU": 16.0}, with_voters=False)
    cluster = Cluster.start(config, plan, f"test-{time.time_ns()}")
    try:
        plan.check_nodes([node.total for node in nodes_of_cluster()])
        yield cluster, reserve_places(cluster, plan), config
    finally:
        cluster.stop()


def nodes_of(options: list[dict[str, Any]]) -> list[str]:
    """Return the node that each set of actor options points to."""
    import ray

    table = ray.util.placement_group_table()
    strategies = [one["scheduling_strategy"] for one in options]
    return [
        table[one.placement_group.id.hex()]["bundles_to_node_id"][one.placement_group_bundle_index]
        for one in strategies
    ]


def sampler_nodes(cluster: Cluster, places: Places, config: RunConfig) -> list[str]:
    """Wait until all samplers are placed, and return the node of each."""
    fleet = sampler_fleet(config, cluster.plan, cluster, 0, places)
    options = [dict(fleet.options(slot)) for slot in range(cluster.plan.num_samplers)]
    cluster.await_placed([one["scheduling_strategy"].placement_group for one in options])
    return nodes_of(options)


@pytest.mark.parametrize(("num_samplers", "width"), [(1, 8), (2, 4), (8, 1)])
def test_ranks_share_one_node_and_samplers_use_the_other(nodes: RayNodes, num_samplers: int, width: int) -> None:
    rollout = {"num_samplers": num_samplers, "tensor_parallel_size": width}
    with placed(nodes, rollout=rollout, learner={"num_ranks": 8}) as (cluster, places, config):
        of_ranks = set(nodes_of(places.ranks))
        assert len(of_ranks) == 1
        assert set(sampler_nodes(cluster, places, config)) == set(nodes.node_ids[1:]) - of_ranks


def test_sequence_parallel_groups_stay_on_one_node_and_ranks_are_numbered_by_node(nodes: RayNodes) -> None:
    sections = {
        "rollout": {"num_samplers": 1, "tensor_parallel_size": 4},
        "learner": {"num_ranks": 12, "sequence_parallel_size": 4},
    }
    with placed(nodes, **sections) as (cluster, places, config):
        where = nodes_of(places.ranks)
        assert sorted(Counter(where).values()) == [4, 8]
        assert sum(a != b for a, b in zip(where, where[1:], strict=False)) == 1, "numbered by node"
        assert all(len(set(where[i : i + 4])) == 1 for i in (0, 4, 8))
        assert Counter(where)[sampler_nodes(cluster, places, config)[0]] == 4


def test_sixteen_colocated_pairs_are_numbered_by_node(nodes: RayNodes) -> None:
    with placed(nodes, cluster={"num_gpus": 16}) as (cluster, places, config):
        where = nodes_of(places.ranks)
        assert where == [where[0]] * 8 + [where[8]] * 8 and where[0] != where[8]
        assert sampler_nodes(cluster, places, config) == where


class GpuReporter:
    """An actor that looks up its GPUs as a sampler does."""

    async def see(self, bundles: tuple[int, ...]) -> list[str]:
        return await gpus_of(bundles)


def test_colocated_tensor_parallel_sampler_sees_the_gpus_of_its_ranks(nodes: RayNodes) -> None:
    import ray

    sections = {
        "rollout": {"num_samplers": 4, "tensor_parallel_size": 4},
        "learner": {"num_ranks": 16},
        "cluster": {"colocate": True},
    }
    with placed(nodes, **sections) as (cluster, places, config):
        where = nodes_of(places.ranks)
        assert sampler_nodes(cluster, places, config) == where[::4] and len(set(where[:4])) == 1
        sampler = 1
        seen = ray.remote(lambda: ray.get_gpu_ids())
        ranks = [seen.options(**one).remote() for one in places.ranks[4 * sampler : 4 * sampler + 4]]
        fleet = sampler_fleet(config, cluster.plan, cluster, 0, places)
        actor = ray.remote(GpuReporter).options(**fleet.options(sampler)).remote()
        gpus = ray.get(actor.see.remote(fleet.settings(sampler).gpu_bundles), timeout=100)
        assert gpus == [str(gpu) for [gpu] in ray.get(ranks, timeout=100)] and len(set(gpus)) == 4


def test_samplers_inherit_the_drivers_batch_invariant_mode(nodes: RayNodes, monkeypatch: Any) -> None:
    monkeypatch.setenv("VLLM_BATCH_INVARIANT", "1")
    with placed(nodes, learner={"num_ranks": 1}) as (cluster, places, config):
        assert sampler_fleet(config, cluster.plan, cluster, 0, places).settings(0).is_batch_invariant


def test_tensor_parallel_sampler_moves_when_its_node_is_lost(nodes: RayNodes) -> None:
    sections = {"rollout": {"num_samplers": 1, "tensor_parallel_size": 8}, "learner": {"num_ranks": 8}}
    with placed(nodes, **sections) as (cluster, places, config):
        leaving = sampler_nodes(cluster, places, config)[0]
        nodes.remove_node(leaving)
        joined = nodes.add_node(32, 8)
        began = time.monotonic()
        while (where := sampler_nodes(cluster, places, config)) != [joined]:
            assert time.monotonic() - began < 60, f"the sampler is on {where}, its node {leaving} left"
            time.sleep(0.5)
