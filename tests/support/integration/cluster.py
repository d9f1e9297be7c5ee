"""A multi-node Ray cluster on this machine, hosted in a separate process. Tests can add and remove nodes.

Ray listens on loopback. Token authentication is on, with the user's token.
"""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

from quorum.bench.gpu.ray_nodes import LOOPBACK_ENV
from quorum.orchestration.cluster.cluster import keeping_loopback
from quorum.rollout import watchdog
from quorum.telemetry import disable_in_ray

START_SECONDS, CHANGE_SECONDS, STOP_SECONDS = 60.0, 30.0, 40.0
OBJECT_STORE_BYTES = 80 << 20
"""Object store size of each node. Ray's minimum is 75 MiB."""
CLIENT_ENV = {"RAY_AUTH_MODE": "token", "RAY_ENABLE_AUTO_CONNECT": "0", **LOOPBACK_ENV}
_hosted: dict[str, Any] = {}
"""The cluster and its nodes by ID. Used only in the hosting process."""


@dataclass
class RayNodes:
    """A running cluster. Every call has a timeout."""

    address: str
    _host: ProcessPoolExecutor
    node_ids: list[str] = field(default_factory=list)
    """IDs of the live nodes, starting with the head."""

    def add_node(
        self, num_cpus: int, num_gpus: int = 0, labels: dict[str, str] | None = None, env: dict[str, str] | None = None
    ) -> str:
        """Start a node with these labels and extra environment variables. Return its ID once it has registered."""
        node_id: str = self._host.submit(_add_node, num_cpus, num_gpus, labels, env or {}).result(
            timeout=CHANGE_SECONDS
        )
        self.node_ids.append(node_id)
        return node_id

    def remove_node(self, node_id: str, *, graceful: bool = False) -> None:
        """End all processes of a node. Unless `graceful`, they are killed as if the machine had failed."""
        self._host.submit(_remove_node, node_id, graceful).result(timeout=CHANGE_SECONDS)
        self.node_ids.remove(node_id)


@contextmanager
def ray_nodes(*cpus: int, gpus: int = 0) -> Iterator[RayNodes]:
    """Yield a cluster, and end all its processes afterwards.

    Args:
        cpus: the logical CPUs of each node, starting with the head.
        gpus: the logical GPUs of each node except the head.
    """
    mark = watchdog.new_mark("nodes")
    host = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), initializer=_prepare)
    sentinel = watchdog.start(mark)
    try:
        with watchdog.marking(mark):
            address, head_id = host.submit(_start_head, cpus[0]).result(timeout=START_SECONDS)
            nodes = RayNodes(address, host, [head_id])
            for count in cpus[1:]:
                nodes.add_node(count, gpus)
            yield nodes
            host.submit(_stop).result(timeout=STOP_SECONDS)
    finally:
        host.shutdown(wait=False, cancel_futures=True)
        watchdog.end_marked(mark, grace_seconds=2.0)
        watchdog.dismiss(sentinel)


@contextmanager
def let_in() -> Iterator[dict[str, str]]:
    """Make this process send Ray's token, and yield the environment that other clients need."""
    before = {name: os.environ.get(name) for name in CLIENT_ENV}
    os.environ.update(CLIENT_ENV)
    from ray._private.authentication_test_utils import reset_auth_token_state

    reset_auth_token_state()  # Ray may have cached these settings in an earlier test.
    try:
        with keeping_loopback():
            yield os.environ | CLIENT_ENV
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def _prepare() -> None:
    """Set the hosting process's environment, and create Ray's token if the user has none."""
    os.environ.update(CLIENT_ENV | {"RAY_health_check_period_ms": "1000"})  # Detect dead nodes sooner.
    from ray._private.authentication.authentication_token_setup import ensure_token_if_auth_enabled

    ensure_token_if_auth_enabled(create_token_if_missing=True)


def _start_head(num_cpus: int) -> tuple[str, str]:
    from ray.cluster_utils import Cluster

    disable_in_ray()
    cluster = Cluster()
    _hosted["cluster"], _hosted["nodes"] = cluster, {}
    node = cluster.add_node(num_cpus=num_cpus, object_store_memory=OBJECT_STORE_BYTES, include_dashboard=False)
    return cluster.address, _known(node)


def _add_node(num_cpus: int, num_gpus: int, labels: dict[str, str] | None, env: dict[str, str]) -> str:
    with mock.patch.dict(os.environ, env):
        node = _hosted["cluster"].add_node(
            num_cpus=num_cpus, num_gpus=num_gpus, labels=labels, object_store_memory=OBJECT_STORE_BYTES
        )
    return _known(node)


def _known(node: Any) -> str:
    _hosted["nodes"][node.node_id] = node
    return str(node.node_id)


def _remove_node(node_id: str, graceful: bool) -> None:
    _hosted["cluster"].remove_node(_hosted["nodes"].pop(node_id), allow_graceful=graceful)


def _stop() -> None:
    _hosted["cluster"].shutdown()
