"""A Ray cluster that several test files share, because starting one is slow."""

from __future__ import annotations

from typing import Any

from quorum.orchestration.cluster.cluster import start_ray
from quorum.rollout import watchdog

NUM_CPUS = 4
_kept: list[Any] = []


def local_ray() -> Any:
    """Return the `ray` module, connected to a local cluster.

    The cluster runs until a test starts whose file does not import this function.
    """
    if not _kept:
        import ray
        from ray._private.authentication_test_utils import reset_auth_token_state

        reset_auth_token_state()  # Ray may have cached the token of an earlier test.
        start_ray(watchdog.new_mark("ray"), num_cpus=NUM_CPUS, log_to_driver=False)
        _kept.append(ray)
    return _kept[0]


def end() -> None:
    """Disconnect from the shared cluster and stop it, if it is running."""
    while _kept:
        _kept.pop().shutdown()
