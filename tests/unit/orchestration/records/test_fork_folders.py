"""Tests that a fork's temporary folders vanish, and only when they are unused."""

import subprocess
import sys
import time

from quorum.orchestration.records.fork_folders import folder_on_disk_of
from quorum.orchestration.records.run_dir import is_vacant

KILLED_DURING_COPY = """
import os, pathlib, signal, sys
from quorum.orchestration.records.fork_folders import folder_on_disk_of
with folder_on_disk_of(pathlib.Path(sys.argv[1])) as folder:
    (folder / "weights").touch()
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_killed_fork_leaves_nothing_behind(tmp_path):
    assert subprocess.run([sys.executable, "-c", KILLED_DURING_COPY, tmp_path / "fork"], timeout=60).returncode == -9
    deadline = time.monotonic() + 30
    while any(tmp_path.iterdir()):
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_existing_directory_holds_the_folder_and_stays_vacant(tmp_path):
    with folder_on_disk_of(tmp_path) as first, folder_on_disk_of(tmp_path):
        assert first.is_dir() and first.is_relative_to(tmp_path) and is_vacant(tmp_path)
    assert not any(tmp_path.iterdir())
