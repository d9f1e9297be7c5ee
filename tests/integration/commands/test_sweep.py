"""Runs a sweep's script on a cluster node: in a thread, with a long TMPDIR, without a home, and then once more."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.support.integration.run_helpers import SIMULATED

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(900)]

SCRIPT = """
import json, sys
from concurrent.futures import ThreadPoolExecutor
import quorum

result = ThreadPoolExecutor().submit(quorum.train, "demo", sys.argv[1:], resume=True).result()
print(json.dumps([result.num_steps, result.report.is_file()]))
"""


def test_sweep_runs_in_a_thread_on_a_node_and_can_be_restarted(tmp_path):
    run, scratch = tmp_path / "run", tmp_path / ("slurm-job-5678901" * 4)
    run.mkdir()
    scratch.mkdir()
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_AUTH", "XDG_"))}
    environment |= {"HOME": "/dev/null/home", "TMPDIR": str(scratch)}

    def train():
        command = [sys.executable, "-c", SCRIPT, f"run.dir={run}", "run.num_steps=1", *SIMULATED]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=420, check=False)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1])

    assert train() == [1, True]
    assert list(scratch.glob("ray/session_2*")), "Ray's files stay in the scheduler's folder."
    info = (run / "run.json").read_text()
    shutil.rmtree(run / "checkpoints")
    assert train() == [1, True]
    assert (run / "run.json").read_text() == info
