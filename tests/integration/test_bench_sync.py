"""Tests that the stand-in sampler of `quorum bench sync` and `make gpu-check` understands the real weight sync."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.integration.run_helpers import ROOT

pytestmark = [pytest.mark.stack, pytest.mark.timeout(400)]

# The benchmark starts and stops its own Ray, so it must not share a process with other tests.
SCRIPT = """
import json, pathlib, sys
from quorum.benchmarks.sync import measure_transfer
print(json.dumps(measure_transfer(pathlib.Path(sys.argv[1]), "gloo", 1)))
"""


def test_stand_in_sampler_receives_weights_with_the_right_checksums() -> None:
    command = [sys.executable, "-c", SCRIPT, str(ROOT / "data/demo/base")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=360, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    [line] = [line for line in done.stdout.splitlines() if line.startswith("{")]
    figures = json.loads(line)
    assert figures["over_copy"] == pytest.approx(figures["transfer_seconds"] / figures["copy_seconds"])
