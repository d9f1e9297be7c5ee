"""A test cluster started with `ray start`: a head node with a job server, and worker nodes, all on loopback.

Each node has a separate folder, as it would on a separate machine. Token authentication is on. The token is generated
unless the test provides one.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from quorum.rollout import watchdog
from quorum.telemetry import RAY_START_ENVIRONMENT
from tests.support.integration.cluster import LOOPBACK_ENV
from tests.support.integration.run_helpers import ROOT, Finished, finish, quorum, start

START_SECONDS = 90.0
OBJECT_STORE_BYTES = 80 << 20
RAY = str(Path(sys.executable).with_name("ray"))
LOOPBACK_RAY = """
from ray._private import ray_constants, services
from ray.scripts import scripts
ray_constants.ENABLE_RAY_CLUSTER = True
services.get_node_ip_address = lambda *_, **__: "127.0.0.1"
scripts.main()
"""
"""Ray's command line for nodes on loopback. With `LOOPBACK_ENV` alone, it refuses to start a second node."""


@dataclass
class JobCluster:
    """A running cluster, with methods that run `quorum` with the cluster's address and token in the environment."""

    port: int
    dashboard_port: int
    folder: Path
    env: dict[str, str]
    num_nodes: int = 0
    marks: dict[int, str] = field(default_factory=dict)
    """The watchdog mark that identifies all processes of a node, by node index."""

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.dashboard_port}"

    def add_node(self, num_cpus: int, *, shares_folder: bool = False) -> int:
        """Start another node and return its index. The head node has index 0, and the node may share its folder."""
        index = self.num_nodes
        self.num_nodes += 1
        mark = self.marks[index] = watchdog.new_mark(f"node{index}")
        folder = self.folder / ("n0" if shares_folder else f"n{index}")
        where = (
            ["--head", f"--port={self.port}", "--dashboard-host=127.0.0.1", f"--dashboard-port={self.dashboard_port}"]
            + [f"--ray-client-server-port={free_port()}"]
            if index == 0
            else [f"--address=127.0.0.1:{self.port}"]
        )
        command = [
            sys.executable,
            "-c",
            LOOPBACK_RAY,
            "start",
            *where,
            "--node-ip-address=127.0.0.1",
            f"--num-cpus={num_cpus}",
        ]
        command += [f"--object-store-memory={OBJECT_STORE_BYTES}", "--disable-usage-stats", f"--temp-dir={folder}"]
        command += [f"--dashboard-agent-listen-port={free_port()}"]
        with watchdog.marking(mark):
            env = self.env | {name: os.environ[name] for name in (mark.partition("=")[0], watchdog.KEEP_ENVIRONMENT)}
            done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=START_SECONDS, cwd="/")
        assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
        return index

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


def free_port() -> int:
    """Return a loopback port that is currently unused."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@contextmanager
def job_cluster(*cpus: int, env: Mapping[str, str] | None = None) -> Iterator[JobCluster]:
    """Start a cluster with one node per CPU count in `cpus`, head node first. Kill all its processes on exit."""
    folder = Path(tempfile.mkdtemp(prefix="qj-"))  # Ray's socket paths must be short.
    token = folder / "token"
    token.write_text("t" * 8 + os.urandom(16).hex())
    token.chmod(0o600)
    settings = {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": str(token),
        "RAY_ENABLE_AUTO_CONNECT": "0",
        "RAY_health_check_period_ms": "1000",
        "PYTHONPATH": "",
        **RAY_START_ENVIRONMENT,
        **LOOPBACK_ENV,
    }
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    cluster = JobCluster(free_port(), free_port(), folder, inherited | settings | dict(env or {}))
    cluster.env["RAY_ADDRESS"] = cluster.url
    nodes = dict(cluster.env)
    try:
        cluster.env.pop("RAY_ADDRESS")
        for count in cpus:
            cluster.add_node(count)
        cluster.env = nodes
        yield cluster
    finally:
        for mark in cluster.marks.values():
            watchdog.end_marked(mark)
        shutil.rmtree(folder, ignore_errors=True)


def repository() -> str:
    """Return the directory that tests upload as a job's working directory."""
    return str(ROOT)
