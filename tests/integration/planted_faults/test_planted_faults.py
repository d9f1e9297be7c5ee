"""Tests that each planted fault makes its designated tests in `make test` fail."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.planted_faults import FAULTS, Fault
from tests.support.integration.run_helpers import ROOT

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]

_LEFT_OUT = shutil.ignore_patterns(".*", "runs", "results", "__pycache__", "*.egg-info")


@pytest.fixture(scope="module")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    project = tmp_path_factory.mktemp("faulty") / "project"
    return Path(shutil.copytree(ROOT, project, symlinks=True, ignore=_LEFT_OUT))


@pytest.mark.parametrize("fault", FAULTS, ids=[fault.kind for fault in FAULTS])
def test_planted_fault_is_detected(copy: Path, fault: Fault) -> None:
    source = copy / fault.path
    text = source.read_text(encoding="utf-8")
    source.write_text(text.replace(fault.right, fault.wrong), encoding="utf-8")
    command = [sys.executable, "-m", "pytest", fault.noticed_by, "-x", "-q", "-p", "no:cacheprovider"]
    command += ["-m", "not slow"]
    try:
        done = subprocess.run(
            command,
            cwd=copy,
            env=os.environ | {"PYTHONPATH": str(copy)},
            capture_output=True,
            text=True,
            timeout=500,
            check=False,
        )
    finally:
        source.write_text(text, encoding="utf-8")
    assert done.returncode == 1 and " failed" in done.stdout, done.stdout[-3000:] + done.stderr[-1000:]
