"""A test cluster started with `ray start`: a head node with a job server, and worker nodes, all on loopback.

Token authentication is on. The token is generated unless the test provides one.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from quorum.bench.gpu.ray_nodes import RayNodes
from quorum.rollout import watchdog
from tests.support.integration.run_helpers import ROOT, Finished, finish, quorum, start

RAY = str(Path(sys.executable).with_name("ray"))


class JobCluster(RayNodes):
    """A running cluster, with methods that run `quorum` with the cluster's address and token in the environment."""

    def kill_node(self, index: int) -> None:
        """Kill all processes of a node with SIGKILL, to simulate the loss of its machine."""
        watchdog.end_marked(self.marks.pop(index))

    def quorum(self, *arguments: str, timeout: float = 240.0) -> Finished:
        """Run `quorum ARGUMENTS` against the cluster and wait for it to exit."""
        return quorum(*arguments, env=self.env, timeout=timeout)

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start `quorum ARGUMENTS` against the cluster in the background. Use `end` to wait for it."""
        return start(*arguments, env=self.env)

    def end(self, process: subprocess.Popen[str], timeout: float = 240.0) -> Finished:
        """Wait for a process that `start` returned, and return its result."""
        return finish(process, time.monotonic(), timeout)


@contextmanager
def job_cluster(*cpus: int, env: Mapping[str, str] | None = None) -> Iterator[JobCluster]:
    """Start a cluster with one node per CPU count in `cpus`, head node first. Kill all its processes on exit."""
    with JobCluster.open({"RAY_health_check_period_ms": "1000", "PYTHONPATH": "", **(env or {})}) as cluster:
        for count in cpus:
            cluster.add_node(count)
        yield cluster


def repository() -> str:
    """Return the directory that tests upload as a job's working directory."""
    return str(ROOT)
