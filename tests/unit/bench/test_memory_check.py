"""Tests how `quorum plan --check` handles releases of memory that torch's profiler misses."""

from __future__ import annotations

import threading

import pytest

from quorum.bench.memory import Measured, largest_valid, measure
from quorum.errors import ResourceError

torch = pytest.importorskip("torch")

INFLATED = Measured(held=100, peak=900, buckets=0, missed=400)


@pytest.mark.slow
@pytest.mark.parametrize(("release", "missed"), [("here", 0), ("in a thread", 4000), ("never", 0)])
def test_only_a_release_in_another_thread_counts_as_missed(release, missed):
    tensors = []

    def work():
        tensors.append(torch.empty(4000, dtype=torch.uint8))
        if release == "here":
            tensors.clear()
        elif release == "in a thread":
            thread = threading.Thread(target=tensors.clear)
            thread.start()
            thread.join()

    measured = measure(work)
    assert (measured.peak - measured.held, measured.missed) == (4000, missed)


def test_steps_are_measured_until_every_rank_has_a_valid_peak():
    small, large = Measured(100, 300, 0), Measured(100, 500, 0)
    steps = iter([[small, INFLATED], [INFLATED, large]])
    assert largest_valid(lambda: next(steps)) == large


def test_the_check_fails_if_no_step_is_valid():
    with pytest.raises(ResourceError, match="on an idle machine"):
        largest_valid(lambda: [INFLATED])
