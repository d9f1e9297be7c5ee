"""A clock that estimates the time on a machine with one core per process, although all processes share one core.

In each interval, the clock advances by the CPU time of the busiest process, plus the time for which the core was idle.
The kernel counts the idle time, so other programs cannot add to it. They hide idle time instead, and are counted apart.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil

INTERVAL_SECONDS = 0.03
ACTORS = ("Voter", "GroupLogWriter", "FirstRank", "OtherRanks", "AllSamplers", "gcs_server", "raylet")
KINDS = ("driver", "driver's threads", "comparisons", *ACTORS, "other")


class Clock:
    """The current time and the CPU time of each kind of process, in a file that all processes map."""

    def __init__(self, path: Path) -> None:
        self._values = np.memmap(path, np.float64, "r+" if path.exists() else "w+", shape=2 + len(KINDS))

    def now(self) -> float:
        return float(self._values[0])

    def cpu_seconds(self) -> dict[str, float]:
        return dict(zip(KINDS, self._values[1:-1].tolist(), strict=True))

    def foreign_seconds(self) -> float:
        """Return the time for which the core has run other programs."""
        return float(self._values[-1])

    def run(self, driver: int, shares: Mapping[str, float]) -> None:
        """Advance the clock until the process `driver` ends.

        `shares` gives the fraction of its CPU time that counts, for each kind of process that stands for many.
        """
        totals: dict[object, float] = {}
        kinds: dict[int, str] = {}
        listed_at = 0.0
        [core] = os.sched_getaffinity(0)

        def increase(key: object, total: float) -> float:
            before = totals.get(key, total)
            totals[key] = total
            return total - before

        while os.getppid() == driver:
            time.sleep(INTERVAL_SECONDS)
            if time.monotonic() - listed_at > 1:
                listed_at, kinds = time.monotonic(), _children_by_kind(driver)
            main_thread = increase("main thread", _main_thread_seconds(driver))
            all_threads = increase(driver, _process_seconds(driver))
            spent = [("driver", main_thread), ("driver's threads", all_threads - main_thread)]
            for pid, kind in kinds.items():
                with suppress(OSError):
                    spent.append((kind, increase(pid, _process_seconds(pid))))
            for kind, seconds in spent:
                self._values[1 + KINDS.index(kind)] += seconds
            busy = sum(seconds for _, seconds in spent) + increase("this process", time.process_time())
            idle = increase("idle", _idle_seconds(core))
            self._values[-1] += increase("wall clock", time.monotonic()) - busy - idle
            self._values[0] += idle + max(shares.get(kind, 1.0) * seconds for kind, seconds in spent)


def _children_by_kind(driver: int) -> dict[int, str]:
    kinds = {}
    for child in psutil.Process(driver).children(recursive=True):
        with suppress(psutil.Error):
            title = " ".join(child.cmdline()[:3])
            serves_voter = any("ray::Voter" in " ".join(parent.cmdline()[:1]) for parent in child.parents())
            kinds[child.pid] = "comparisons" if serves_voter else next((one for one in ACTORS if one in title), "other")
    kinds.pop(os.getpid(), None)
    return kinds


def _idle_seconds(core: int) -> float:
    """Return the time for which a core has had nothing to run, including waits for the disk."""
    rows = map(str.split, Path("/proc/stat").read_text().splitlines())
    idle, waiting = next(row[4:6] for row in rows if row[0] == f"cpu{core}")
    return (int(idle) + int(waiting)) / os.sysconf("SC_CLK_TCK")


def _main_thread_seconds(pid: int) -> float:
    nanoseconds = Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]
    return int(nanoseconds) / 1e9


def _process_seconds(pid: int) -> float:
    clock_id = ~pid << 3 | 2  # This is what clock_getcpuclockid returns on Linux. Python does not offer that function.
    return time.clock_gettime(clock_id)
