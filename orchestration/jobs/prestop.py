"""Ask every submitted run whose driver is on this node to save a checkpoint and stop.

    python -m quorum.orchestration.jobs.prestop

Kubernetes runs this script as the `preStop` hook of Ray's head pod. The script uses only the standard library.

It does not wait for the runs to stop, because Ray already does. Ray keeps the node alive until its work ends, for at
most RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S seconds.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

SUPERVISOR = "quorum.orchestration.jobs.supervisor"


def supervisors() -> list[int]:
    """Return the process IDs of the supervisors on this machine. A supervisor runs and restarts one submitted run."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended or belongs to another user.
            words = (entry / "cmdline").read_bytes().split(b"\0")
            if (b"-m", SUPERVISOR.encode()) in pairwise(words):
                found.append(int(entry.name))
    return sorted(found)


def main() -> int:
    """Send SIGTERM to every supervisor, and print how many there were."""
    told = supervisors()
    for pid in told:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    sys.stderr.write(f"quorum: asked {len(told)} runs to save a checkpoint and stop\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
