"""Helpers for checking that tests leave no worker processes running."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path


def is_running(pid: int) -> bool:
    """Return whether a process is alive. A zombie counts as dead."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def left_after(pids: Iterable[int], seconds: float = 5.0) -> list[int]:
    """Wait up to `seconds` for the processes to exit, and return the IDs of those still running."""
    watched, deadline = list(pids), time.monotonic() + seconds
    while (left := [pid for pid in watched if is_running(pid)]) and time.monotonic() < deadline:
        time.sleep(0.02)
    return left


def servers() -> set[int]:
    """Return the IDs of the worker fork servers that are children of this process."""
    found = set()
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            parent = int(path.read_text().rpartition(")")[2].split()[1])
            command = path.with_name("cmdline").read_bytes()
        except (OSError, IndexError):
            continue
        if parent == os.getpid() and b"utils.fork_server" in command and is_running(int(path.parent.name)):
            found.add(int(path.parent.name))
    return found
