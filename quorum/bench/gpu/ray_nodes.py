"""Starts a Ray cluster with a job server on this machine's loopback interface, with token authentication.

Each node has a separate folder, as it would on a separate machine.
"""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from quorum.rollout import watchdog

from ...errors import ResourceError
from ...telemetry import RAY_START_ENVIRONMENT

START_SECONDS = 180.0
OBJECT_STORE_BYTES = 80 << 20
LOOPBACK_ENV = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
"""Keeps Ray from replacing 127.0.0.1 with the machine's network address, also on Linux."""
LOOPBACK_RAY = """
from ray._private import ray_constants, services
from ray.scripts import scripts
ray_constants.ENABLE_RAY_CLUSTER = True
services.get_node_ip_address = lambda *_, **__: "127.0.0.1"
scripts.main()
"""
"""Ray's command line for nodes on loopback. With `LOOPBACK_ENV` alone, it refuses to start a second node."""


def free_port() -> int:
    """Return a loopback port that is currently unused."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@dataclass
class RayNodes:
    """The nodes of one cluster. The first node is the head."""

    port: int
    dashboard_port: int
    folder: Path
    env: dict[str, str]
    """The environment in which a command reaches the cluster's job server."""
    num_nodes: int = 0
    marks: dict[int, str] = field(default_factory=dict)
    """The watchdog mark that identifies all processes of a node, by node index."""

    @classmethod
    @contextmanager
    def open(cls, variables: Mapping[str, str]) -> Iterator[Self]:
        """Provide a cluster without nodes, whose nodes will get `variables`. Kill all its processes on exit."""
        folder = Path(tempfile.mkdtemp(prefix="qj-", dir="/tmp"))  # Ray's socket paths must be short.
        token = folder / "token"
        token.touch(0o600)
        token.write_text(secrets.token_hex(20))
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        own = {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": str(token),
            "RAY_ENABLE_AUTO_CONNECT": "0",
        }
        environment = inherited | own | RAY_START_ENVIRONMENT | LOOPBACK_ENV | dict(variables)
        cluster = cls(free_port(), free_port(), folder, environment)
        cluster.env["RAY_ADDRESS"] = cluster.url
        try:
            yield cluster
        finally:
            for mark in cluster.marks.values():
                watchdog.end_marked(mark)
            shutil.rmtree(folder, ignore_errors=True)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.dashboard_port}"

    def add_node(
        self,
        num_cpus: int,
        num_gpus: int = 0,
        variables: Mapping[str, str] | None = None,
        *,
        shares_folder: bool = False,
    ) -> int:
        """Start a node with further environment `variables`, and return its index. It may share the head's folder.

        Raises:
            ResourceError: the node did not start.
        """
        index = self.num_nodes
        self.num_nodes += 1
        mark = self.marks[index] = watchdog.new_mark(f"node{index}")
        folder = self.folder / f"n{0 if shares_folder else index}"
        as_head = [
            *("--head", f"--port={self.port}", f"--ray-client-server-port={free_port()}"),
            *("--dashboard-host=127.0.0.1", f"--dashboard-port={self.dashboard_port}"),
        ]
        options = [
            *([f"--address=127.0.0.1:{self.port}"] if index else as_head),
            *("--node-ip-address=127.0.0.1", f"--num-cpus={num_cpus}", f"--num-gpus={num_gpus}"),
            *(f"--object-store-memory={OBJECT_STORE_BYTES}", "--disable-usage-stats", f"--temp-dir={folder}"),
            f"--dashboard-agent-listen-port={free_port()}",
        ]
        with watchdog.marking(mark):
            marks = {name: os.environ[name] for name in (mark.partition("=")[0], watchdog.KEEP_ENVIRONMENT)}
        env = self.env | marks | dict(variables or {})
        env.pop("RAY_ADDRESS")
        command = [sys.executable, "-c", LOOPBACK_RAY, "start", *options]
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=START_SECONDS, cwd="/")
        if done.returncode:
            raise ResourceError(f"The Ray node {index} did not start: {done.stdout[-2000:]}{done.stderr[-2000:]}")
        return index
