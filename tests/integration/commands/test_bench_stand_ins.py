"""Tests that the stand-in samplers of the benchmarks work with the real weight sync and the real sampler pool."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

from tests.support.integration.run_helpers import ROOT

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(400)]

SYNC = """
from quorum.bench.components.sync import measure_transfer
figures = measure_transfer(Path("data/demo/base").absolute(), "gloo", 1)
"""
SCALE = """
from quorum.bench.components import scale
scale.SIZES, scale.WARM_UP_SECONDS, scale.WINDOW_SECONDS = (16,), 2.0, 5.0
figures = scale.run(Path(), 1, 0)
"""


def figures_of(script: str) -> dict[str, Any]:
    """Run a benchmark in a new process, because it starts and stops its own Ray."""
    code = f"import json\nfrom pathlib import Path\n{script}\nprint(json.dumps(figures))"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=360)
    assert done.returncode == 0, done.stderr[-2000:]
    [line] = [line for line in done.stdout.splitlines() if line.startswith("{")]
    return json.loads(line)


def test_sync_benchmark_delivers_weights_with_the_right_checksums() -> None:
    figures = figures_of(SYNC)
    assert figures["over_copy"] == pytest.approx(figures["transfer_seconds"] / figures["copy_seconds"])


def test_scale_benchmark_receives_groups_from_its_simulated_samplers() -> None:
    assert figures_of(SCALE)["groups_per_second_16"] > 0
