"""An environment with the newest supported Python and the packages that GPU machines install."""

import os
import subprocess

from quorum.host.platforms import PYTHONS
from tests.support.integration.run_helpers import ROOT


def newest_python():
    """Install the environment if necessary, and return its interpreter. Fail if that Python is missing."""
    found = subprocess.run([ROOT / "scripts/find_python.sh", PYTHONS[-1]], capture_output=True, text=True, timeout=60)
    assert found.returncode == 0, found.stderr
    environment = os.environ | {"PYTHON": found.stdout.strip()}
    setup = ["flock", ROOT / "scripts", ROOT / "scripts/setup.sh", "cuda"]  # Another test may be installing it.
    done = subprocess.run(setup, env=environment, capture_output=True, text=True, timeout=1200)
    assert done.returncode == 0, done.stderr[-3000:]
    return str(ROOT / ".venv-cuda/bin/python")
