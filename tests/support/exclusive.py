"""A pytest plug-in that pauses the other workers while a test with the mark `exclusive` runs."""

import fcntl
from pathlib import Path

import pytest


@pytest.hookimpl(wrapper=True, tryfirst=True)  # The wait must not count toward the test's timeout.
def pytest_runtest_protocol(item):
    if not hasattr(item.config, "workerinput"):
        return (yield)
    shared = Path(item.config.option.basetemp).parent
    # Forked children do not inherit these locks, so the timeout of the running test also limits the wait.
    with (shared / "running.lock").open("a+") as running:
        # A waiting test holds the queue, so that later tests cannot overtake it.
        with (shared / "queue.lock").open("a") as queue:
            fcntl.lockf(queue, fcntl.LOCK_EX)
            fcntl.lockf(running, fcntl.LOCK_EX if item.get_closest_marker("exclusive") else fcntl.LOCK_SH)
        return (yield)
