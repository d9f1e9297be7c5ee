"""Labels, scaling, draining and late nodes on a real Ray cluster with logical GPUs. The engines are simulated."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig
from quorum.orchestration.cluster.cluster import Cluster, nodes_of_cluster
from quorum.orchestration.cluster.fleet import Fleet, reserve_places, sampler_fleet
from quorum.orchestration.cluster.nodes import NodePreparer, check_cluster
from quorum.orchestration.cluster.resources import make_plan
from quorum.rollout.pool import SamplerPool
from tests.support.integration.cluster import RayNodes, let_in, ray_nodes
from tests.support.integration.run_helpers import ROOT
from tests.support.own_hub import NAME, own_hub
from tests.support.rollouts import make_request

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]

WAIT_SECONDS = 180.0


@pytest.fixture(scope="module")
def nodes() -> Iterator[RayNodes]:
    """A head without resources and a learner node. Each test adds sampler nodes with its own label."""
    with ray_nodes(0) as running, let_in():
        running.add_node(16, 8, {"role": "learner"})
        yield running


@contextmanager
def connected(nodes: RayNodes, role: str, *overrides: str) -> Iterator[tuple[RunConfig, Cluster, Fleet]]:
    """Reserve two ranks on the learner node, and pin samplers to the nodes labelled `role`. Remove those afterwards."""
    settings = [f"cluster.address={nodes.address}", "cluster.device=cuda", "rollout.engine={name: fake}"]
    labels = [f"cluster.sampler_labels.role={role}", "cluster.learner_labels.role=learner"]
    config = load_config("demo", [*settings, *labels, "learner.num_ranks=2", *overrides])
    # The run uses logical GPUs, but the node check must not look for real ones.
    plan = make_plan(config, cluster={"CPU": 99.0, "GPU": 99.0}, with_voters=False)
    cluster = Cluster.start(config, replace(plan, device="cpu"), f"test-{time.time_ns()}")
    try:
        check_cluster(config, cluster)
        yield config, cluster, sampler_fleet(config, plan, cluster, 0, reserve_places(cluster, plan))
    finally:
        cluster.stop()
        for node_id in nodes.node_ids[2:]:
            nodes.remove_node(node_id, graceful=True)


def start_pool(config: RunConfig, fleet: Fleet) -> SamplerPool:
    count = config.rollout.num_started
    return SamplerPool.start(fleet, num_samplers=count, section=config.rollout, deadlines=config.deadlines)


def poll_until(pool: SamplerPool, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_done():
        assert time.monotonic() < deadline, [*pool.describe(), *pool.supervisor.history]
        pool.poll(0.25)


def sampler_nodes(pool: SamplerPool) -> Counter[str]:
    return Counter(sampler.info.node_id for sampler in pool.samplers if sampler.info)


def drain(cluster: Cluster, node_id: str) -> None:
    """Send the preemption notice that Ray sends when a node receives SIGTERM."""
    from ray._raylet import GcsClient
    from ray.core.generated.autoscaler_pb2 import DRAIN_NODE_REASON_PREEMPTION

    deadline_ms = int((time.time() + 3600) * 1000)
    assert GcsClient(cluster.address).drain_node(node_id, DRAIN_NODE_REASON_PREEMPTION, "test", deadline_ms)[0]


def test_scaling_from_16_samplers_to_4_releases_three_of_four_nodes(nodes: RayNodes) -> None:
    added = {nodes.add_node(4, 4, {"role": "many"}) for _ in range(4)}

    def idle() -> set[str]:
        return {node.node_id for node in nodes_of_cluster() if node.free.get("GPU") == 4} & added

    with connected(nodes, "many", "rollout.num_samplers=16") as (config, cluster, fleet):
        pool = start_pool(config, fleet)
        assert sampler_nodes(pool) == dict.fromkeys(added, 4)
        assert cluster.count_groups_by_node("rank") == {nodes.node_ids[1]: 2}, (
            "unpinned ranks would take a smaller node"
        )
        pool.resize(4)
        poll_until(pool, lambda: len(idle()) == 3)
        assert sampler_nodes(pool) == dict.fromkeys(added - idle(), 4) and pool.num_ready == 4
        pool.stop(10)


def test_sampler_on_draining_node_works_until_its_replacement_is_ready(nodes: RayNodes) -> None:
    leaving = nodes.add_node(2, 2, {"role": "drained"})
    with connected(nodes, "drained", "rollout.num_samplers=1") as (config, cluster, fleet):
        pool = start_pool(config, fleet)
        drain(cluster, leaving)
        poll_until(pool, lambda: len(pool.samplers) == 2)
        assert pool.supervisor.num_wanted == 1 and not cluster.is_learner_draining()

        pool.submit(make_request(1))
        assert [group.receipt.sampler_id for group in pool.poll(WAIT_SECONDS)] == ["sampler-0"]

        joined = nodes.add_node(2, 2, {"role": "drained"})
        poll_until(pool, lambda: sampler_nodes(pool) == {joined: 1})
        assert pool.num_ready == 1 and pool.supervisor.num_lost == 0
        assert joined in cluster.checked_nodes
        pool.stop(10)


def test_replacement_in_a_mixed_fleet_has_the_size_of_its_predecessor(nodes: RayNodes) -> None:
    mixed = "rollout.fleet=[{num_samplers: 1}, {num_samplers: 1, tensor_parallel_size: 2}]"
    with connected(nodes, "none", mixed, "cluster.can_grow=true") as (_, _, fleet):
        fleet.inherit(2, predecessor=1)
        assert (fleet.settings(2).tensor_parallel_size, fleet.options(2)["num_gpus"]) == (2, 2)
        assert fleet.settings(3).tensor_parallel_size == 1


def test_late_node_with_another_quorum_version_is_excluded(nodes: RayNodes, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import quorum\nquorum.__version__ = '0.1.0'\n")  # As up to 0.6.
    outdated = {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)])}
    first = nodes.add_node(1, 1, {"role": "late"})
    with connected(nodes, "late", "rollout.num_samplers=1") as (config, cluster, fleet):
        pool = start_pool(config, fleet)
        bad = nodes.add_node(8, 8, {"role": "late"}, outdated)
        pool.resize(2)
        poll_until(pool, lambda: cluster.rejected_nodes)
        assert f"node {bad[:8]}" in pool.supervisor.history[-1] and "it has Quorum 0.1.0" in pool.supervisor.history[-1]

        good = nodes.add_node(1, 1, {"role": "late"})
        poll_until(pool, lambda: pool.num_ready == 2)
        assert sampler_nodes(pool) == {first: 1, good: 1} and len(pool.supervisor.history) == 1
        pool.stop(10)


def test_download_on_a_late_node_may_outlast_the_start_timeout(nodes: RayNodes, tmp_path: Path) -> None:
    start_seconds = 20
    (tmp_path / "model").mkdir()
    (tmp_path / "model/model.safetensors").write_bytes(os.urandom(30 << 20))
    nodes.add_node(1, 1, {"role": "slow"})
    with (
        own_hub(tmp_path / "model", seconds=start_seconds + 5) as hub,
        connected(nodes, "slow", "rollout.num_samplers=1") as (config, cluster, fleet),
    ):
        fleet._preparer = NodePreparer(config, cluster, [(NAME, None)])  # A simulated engine needs no weights.
        pool = start_pool(config, fleet)
        pool.supervisor._deadlines = config.deadlines.model_copy(update={"start_seconds": start_seconds})
        nodes.add_node(2, 2, {"role": "slow"}, hub.environment(tmp_path / "home"))
        pool.resize(3)
        poll_until(pool, lambda: pool.num_ready > 1)
        assert list((tmp_path / "home").glob("hub/*/snapshots/*/model.safetensors")), "a sampler started too early"
        poll_until(pool, lambda: pool.num_ready == 3)
        assert hub.fetched == ["model.safetensors"], "both samplers share one download"
        assert [sampler.sampler_id for sampler in pool.samplers] == ["sampler-0", "sampler-1", "sampler-2"]
        pool.stop(10)
