"""Tests the order, the failures and the cleanup of work in forked processes."""

import itertools
import multiprocessing
import os
import signal
import subprocess
import sys
import time

import pytest

from quorum.errors import ResourceError
from quorum.rollout.watchdog import started_at
from quorum.utils import forked_map as module
from quorum.utils.forked_map import forked_map


def test_results_keep_their_order_and_come_from_other_processes():
    def slowly(number):
        time.sleep(0.05 if number % 3 == 0 else 0)
        return number, os.getpid()

    numbers, pids = zip(*forked_map(slowly, range(12), 2), strict=True)
    assert numbers == tuple(range(12))
    assert os.getpid() not in pids


def test_few_items_are_read_ahead_and_closing_ends_the_workers():
    before = multiprocessing.active_children()
    items = itertools.count()
    results = forked_map(abs, items, 2)
    assert next(results) == 0
    results.close()
    assert next(items) == 5
    assert multiprocessing.active_children() == before


@pytest.mark.parametrize("work", [lambda _: os.kill(os.getpid(), signal.SIGKILL), lambda _: time.sleep(60)])
def test_a_killed_or_stuck_worker_gives_an_error(work, monkeypatch):
    monkeypatch.setattr(module, "ITEM_SECONDS", 1)
    with pytest.raises(ResourceError, match="One of 2 worker processes was killed, or needed more than 1 s"):
        list(forked_map(work, range(2), 2))


def test_workers_end_with_a_killed_parent():
    program = """
import os
from quorum.utils.forked_map import forked_map
results = forked_map(lambda _: os.getpid(), range(99), 2)
os.write(1, b"%d" % next(results))
os.kill(os.getpid(), 9)
"""
    done = subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, timeout=60, check=False)
    deadline = time.monotonic() + 10
    while started_at(int(done.stdout)) is not None:
        assert time.monotonic() < deadline
        time.sleep(0.01)
