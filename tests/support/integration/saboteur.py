"""A plug-in for tests of failing learner ranks: RLOO that fails when a trigger file exists.

The environment variable `SABOTAGE` names a directory. The first rank that finds a file `die` there is killed with
SIGKILL during its update, after the number of seconds in the file. Each file `oom*` makes one update run out of memory.
"""

from __future__ import annotations

import os
import signal
import threading
from pathlib import Path
from typing import Any

from quorum.learner.algorithms import ALGORITHMS, Algorithm
from quorum.learner.algorithms.advantages import rloo_advantages
from quorum.registry import Entry

VARIABLE = "SABOTAGE"


def sabotaged(*arguments: Any) -> Any:
    """Return RLOO's advantages, or fail if this rank has been triggered. The driver also calls this function."""
    if "RANK" not in os.environ:
        return rloo_advantages(*arguments)
    folder = Path(os.environ[VARIABLE])
    if _take(folder, "die") is not None:
        threading.Timer(float((folder / "taken-die").read_text()), os.kill, (os.getpid(), signal.SIGKILL)).start()
    for order in sorted(folder.glob("oom*")):
        if _take(folder, order.name) is not None:
            raise MemoryError(f"as {order.name} wants it")
    return rloo_advantages(*arguments)


def _take(folder: Path, name: str) -> Path | None:
    """Claim a trigger file and return its path. Only one rank succeeds, and the others get None."""
    try:
        return (folder / name).rename(folder / f"taken-{name}")
    except FileNotFoundError:
        return None


sabotaged.__module__ = rloo_advantages.__module__
"""This makes the planner treat the plug-in as RLOO itself, so that runs are bitwise identical."""
ALGORITHMS["sabotaged"] = Entry(Algorithm(sabotaged))
