"""Placement on a real multi-node Ray cluster while nodes leave and join. The actors only report their node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

from quorum.configs.schema import RunConfig
from quorum.errors import EngineDied, RolloutError, translate
from quorum.orchestration.cluster.cluster import Cluster
from quorum.orchestration.cluster.resources import make_plan
from tests.support.integration.cluster import RayNodes, let_in, ray_nodes

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300)]

CALL_SECONDS = 60.0


class Here:
    """An actor that reports its node."""

    def node_id(self) -> str:
        import ray

        return str(ray.get_runtime_context().get_node_id())


@pytest.fixture(scope="module")
def nodes() -> Iterator[RayNodes]:
    with ray_nodes(2, 2, 2) as running, let_in():
        yield running


@pytest.fixture
def cluster(nodes: RayNodes) -> Iterator[Cluster]:
    sections = {
        "run": {"dir": "x"},
        "model": {"path": "m"},
        "data": {"train": [{"path": "p"}]},
        "rollout": {"num_samplers": 3},
        "cluster": {"address": nodes.address, "device": "cpu"},
        "deadlines": {"start_seconds": 20},
    }
    config = RunConfig.model_validate(sections)
    started = Cluster.start(config, make_plan(config, cluster={"CPU": 6.0}), f"test-{time.time_ns()}")
    try:
        yield started
    finally:
        started.stop()


def is_placed(group: Any) -> bool:
    """Return whether a placement group is placed, without waiting."""
    import ray

    return bool(ray.util.placement_group_table(group)["state"] == "CREATED")


def actor_in(options: dict[str, Any]) -> tuple[Any, str]:
    """Start an actor with these options, and return it with the ID of its node."""
    import ray

    actor = ray.remote(Here).options(**options).remote()
    return actor, ray.get(actor.node_id.remote(), timeout=CALL_SECONDS)


def error_of(actor: Any, name: str, limit: float) -> Exception:
    """Call the actor until a call fails, and return the translated error. An actor briefly outlives its raylet."""
    import ray

    began = time.monotonic()
    while time.monotonic() - began < limit:
        try:
            ray.get(actor.node_id.remote(), timeout=CALL_SECONDS)
        except ray.exceptions.RayError as exc:
            return translate(exc, name, RolloutError)
        time.sleep(0.1)
    raise AssertionError(f"{name} still answers {limit:g} s after its node left")


def replaced_in(cluster: Cluster, group: Any, limit: float) -> str:
    """Start a new actor in a group whose node was lost, and return its node. Retry until Ray notices the loss."""
    import ray

    began = time.monotonic()
    while time.monotonic() - began < limit:
        try:
            return actor_in(cluster.options(group, 1, 0))[1]
        except ray.exceptions.RayError:
            time.sleep(0.5)
    raise AssertionError(f"no replacement within {limit:g} s")


def test_autoscaler_request_is_stored_and_withdrawn(cluster: Cluster) -> None:
    from ray.autoscaler._private.constants import AUTOSCALER_RESOURCE_REQUEST_CHANNEL
    from ray.experimental.internal_kv import _internal_kv_get

    assert cluster.request_nodes(cluster.plan.demands(5)) == ""
    assert _internal_kv_get(AUTOSCALER_RESOURCE_REQUEST_CHANNEL).count(b"CPU") == 5 + 1 + 1
    cluster.request_nodes([])
    assert _internal_kv_get(AUTOSCALER_RESOURCE_REQUEST_CHANNEL) == b"[]"


def test_samplers_of_a_lost_node_are_reported_and_placed_again(cluster: Cluster, nodes: RayNodes) -> None:
    import ray

    groups = [cluster.reserve(f"sampler-{index}", {"CPU": 1}) for index in range(3)]
    actors = [actor_in(cluster.options(group, 1, 0)) for group in groups]
    leaving = nodes.node_ids[-1]
    lost = [index for index, (_, node_id) in enumerate(actors) if node_id == leaving]
    assert len(lost) == 1
    nodes.remove_node(leaving)
    error = error_of(actors[lost[0]][0], f"sampler-{lost[0]}", limit=20)
    assert type(error) is EngineDied and f"sampler-{lost[0]} is gone" in str(error)
    for index, (actor, node_id) in enumerate(actors):
        assert index in lost or ray.get(actor.node_id.remote(), timeout=CALL_SECONDS) == node_id
    assert replaced_in(cluster, groups[lost[0]], limit=45) in nodes.node_ids, "its place moves to another node"


def test_new_node_receives_a_pending_placement_group(cluster: Cluster, nodes: RayNodes) -> None:
    waiting = cluster.reserve("sampler-9", {"CPU": 4})
    assert not is_placed(waiting), "no node is that large"
    joined = nodes.add_node(4)
    cluster.await_placed([waiting])
    assert actor_in(cluster.options(waiting, 4, 0))[1] == joined
