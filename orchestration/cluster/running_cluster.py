"""Queries a running Ray cluster from a subprocess, because connecting to Ray can hang."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from quorum.errors import ResourceError
from quorum.host.machine import copy_environment


def ask_cluster(address: str, expression: str, seconds: float = 60) -> Any:
    """Evaluate a Python expression in a subprocess that is connected to the cluster, and return its JSON value.

    Raises:
        ResourceError: the cluster is unreachable or did not answer within `seconds`.
    """
    if "://" in (named := os.environ.get("RAY_ADDRESS", "") if address == "auto" else address):
        where = "RAY_ADDRESS" if address == "auto" else "cluster.address"
        if not named.startswith("ray://"):
            raise ResourceError(
                f"{where} is {named}, which is the address of Ray's job server. Only job commands such as "
                "`quorum submit` use that address. This command needs the cluster's own HOST:PORT (port 6379 by "
                'default). Set cluster.address to that HOST:PORT, or to "local" to run on this machine. If the address '
                "came from RAY_ADDRESS, you can also unset that variable."
            )
    code = (
        "import sys, json, ray, ray.util.scheduling_strategies;"
        "ray.init(address=sys.argv[1], log_to_driver=False, logging_level='ERROR');"
        f"print(json.dumps({expression}))"
    )
    fix = "Check the address and that the head node is running. To run on this machine, set cluster.address=local."
    try:
        command = [sys.executable, "-P", "-c", code, address]
        done = subprocess.run(command, capture_output=True, text=True, env=copy_environment(), timeout=seconds)
    except subprocess.TimeoutExpired as error:
        raise ResourceError(f"The Ray cluster at {address} did not answer in {seconds:g} s. {fix}") from error
    if done.returncode:
        raise ResourceError(f"Could not reach the Ray cluster at {address} ({_error_line(done.stderr)[:200]}). {fix}")
    return json.loads(done.stdout.strip().splitlines()[-1])


def nodes_at(address: str) -> list[dict[str, float]] | None:
    """Return the total resources of each live node of the Ray cluster at `address`.

    Return None if `address` is "local". No cluster exists yet in that case, because the run starts its own.
    """
    if address == "local":
        return None
    found: list[dict[str, float]] = ask_cluster(address, "[one['Resources'] for one in ray.nodes() if one['Alive']]")
    return found


def total_resources(nodes: Sequence[Mapping[str, float]] | None) -> dict[str, float] | None:
    """Return the total "CPU" and "GPU" of the given nodes, or None if `nodes` is None."""
    return None if nodes is None else {kind: sum(node.get(kind, 0) for node in nodes) for kind in ("CPU", "GPU")}


def processors_of(address: str) -> list[str]:
    """Return the text of /proc/cpuinfo from every node that offers CPUs to Ray."""
    read = "ray.remote(num_cpus=0)(lambda: open('/proc/cpuinfo').read())"
    place = "ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node['NodeID'], soft=False)"
    nodes = "[node for node in ray.nodes() if node['Alive'] and node['Resources'].get('CPU')]"
    texts = f"ray.get([{read}.options(scheduling_strategy={place}).remote() for node in {nodes}], timeout=30)"
    found: list[str] = ask_cluster(address, texts)
    return found


def _error_line(stderr: str) -> str:
    """Return the line of a traceback that names the exception, such as "ConnectionError: ...".

    That line need not be the final one, because an exception's message can span several lines. If no line names an
    exception, the final line is returned.
    """
    lines = stderr.strip().splitlines() or ["no message"]
    return next((line for line in reversed(lines) if re.match(r"[A-Za-z_][\w.]*(Error|Exception)\b", line)), lines[-1])
