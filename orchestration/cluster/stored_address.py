"""Replaces the cluster address of a stored run when that cluster has ended.

A resume does not use this module. A brief outage would otherwise move the rest of a run to another machine.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from quorum.configs.load import given_value
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.configs.trust import run_of_config
from quorum.utils.ray_job import is_ray_job

from .cluster import set_environment

_LOG = logging.getLogger(__name__)

CONNECT_SECONDS = 5.0
"""Timeout for opening a connection to a cluster's head. Ray itself would keep retrying for over a minute."""


def with_reachable_cluster(
    config: RunConfig, overrides: Sequence[str], source: str | Path | RunConfig | None = None
) -> RunConfig:
    """Return a stored run's configuration, changed to use this machine if the run's cluster cannot be reached.

    Inside a Ray job, the job's cluster is used instead. An address that the current command gives, in `overrides` or
    in the user's own configuration `source`, is always kept.
    """
    address, fallback = config.cluster.address, "auto" if is_ray_job() else "local"
    if address in ("local", fallback):
        return config
    if given_value(None if run_of_config(source) else source, overrides, "cluster.address") or _is_listening(address):
        return config
    where = "this job's cluster" if is_ray_job() else "this machine"
    _LOG.warning(
        f"The run's Ray cluster (cluster.address={address}) cannot be reached, so this command uses {where}. To use "
        "another cluster, add cluster.address=HOST:PORT."
    )
    return changed(config, {"cluster.address": fallback})


def _is_listening(address: str) -> bool:
    """Return whether the address that Ray would connect to accepts connections."""
    try:
        if address == "auto":
            address = os.environ.get("RAY_ADDRESS") or address
        if address == "auto":
            set_environment()  # Ray reads these variables when it is imported.
            from ray._private.services import get_ray_address_from_environment  # Ray has no public API for this.

            address = get_ray_address_from_environment(address, None)
        url = urlsplit(address if "://" in address else f"//{address}")
        if url.scheme in ("http", "https"):  # RAY_ADDRESS names the job server, as it does for `quorum stop`.
            return False
        if url.port is not None:
            socket.create_connection((url.hostname, url.port), timeout=CONNECT_SECONDS).close()
    except (OSError, ImportError, ValueError):
        return False
    return True
