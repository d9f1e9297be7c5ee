"""Timing of a run's startup, from process start to the first weight update.

The phases are sequential and sum to the total time. During the `actors` phase, components such as the samplers and the
learner start in parallel. Each component is also timed separately, with a breakdown of its startup stages.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from quorum.utils.storage import write_atomic

_LOG = logging.getLogger(__name__)

FILE = "start.json"
IMPORTS, CHECKS, RAY, NODES, MODELS, ACTORS = "imports", "checks", "ray", "nodes", "models", "actors"
FILES, WEIGHTS, EVALUATION, GROUPS, UPDATE = "run files", "first weights", "evaluation", "first groups", "first update"
MIN_PHASE_SECONDS = 1e-3
"""A startup phase shorter than this is not listed separately. Its time is added to the next phase."""
READY_WITH = WEIGHTS
"""The name of the last startup phase before a run counts as ready. In this phase, the samplers get their weights."""


@dataclass
class StartTimes:
    """A stopwatch for the startup phases. Call `mark` at the end of each phase.

    Example:
        start = StartTimes.of_process()
        start.mark("imports")
    """

    last: float = field(default_factory=time.monotonic)
    """Start time of the current phase, in seconds on the monotonic clock."""
    phases: dict[str, float] = field(default_factory=dict)
    parts: dict[str, float] = field(default_factory=dict)
    """The seconds that each component, such as "samplers" or "learner", took to start. Components start in parallel."""
    steps: dict[str, dict[str, float]] = field(default_factory=dict)
    """A breakdown of each component's startup time in seconds, as in {"samplers": {"process": 5.0, "engine": 30.0}}.

    If a component has several actors, the slowest one is reported.
    """
    is_over: bool = False
    """Whether the first update has finished, after which nothing more is recorded."""

    @classmethod
    def of_process(cls) -> StartTimes:
        """Return a stopwatch that counts from the moment the operating system started this process."""
        return cls(time.monotonic() - _process_age())

    @classmethod
    def over(cls) -> StartTimes:
        """Return a stopped stopwatch that records nothing."""
        return cls(is_over=True)

    @property
    def began(self) -> float:
        """When the first phase began, in seconds on the monotonic clock."""
        return self.last - sum(self.phases.values())

    def mark(self, name: str, at: float | None = None) -> None:
        """Record that the startup phase `name` has ended, either now or at the `time.monotonic` value `at`.

        Phases shorter than a millisecond are not listed.
        """
        ended = time.monotonic() if at is None else at
        if self.is_over or ended - self.last < MIN_PHASE_SECONDS:
            return
        self.phases[name] = self.phases.get(name, 0.0) + ended - self.last
        self.last = ended

    def end(self, directory: Path, at: float | None = None) -> None:
        """Stop timing once the first weight update is done, write `start.json` to `directory`, and log a summary.

        `at` is the `time.monotonic` value at which the update ended, by default now. Raise StorageError if the write
        fails.
        """
        if self.is_over:
            return
        self.mark(UPDATE, at)
        self.is_over = True
        names = list(self.phases)
        ready = names[: names.index(READY_WITH) + 1] if READY_WITH in names else names
        table = {
            "seconds": sum(self.phases.values()),
            "ready_seconds": sum(self.phases[name] for name in ready),
            "phases": self.phases,
            "parts": self.parts,
            "steps": self.steps,
        }
        write_atomic(directory / FILE, json.dumps(table, indent=2) + "\n")
        _LOG.info(
            f"Startup: ready after {table['ready_seconds']:.1f} s, first update after {table['seconds']:.1f} s "
            f"({FILE} times each phase)"
        )


def read_start(directory: Path) -> Mapping[str, Any]:
    """Read a run's startup times from `start.json`. Raises OSError if the run never reached its first update."""
    table: dict[str, Any] = json.loads((directory / FILE).read_text(encoding="utf-8"))
    return table


def _process_age() -> float:
    """Return the seconds since this process started."""
    since_boot = psutil.Process().create_time() - psutil.boot_time()  # Both count from the same, rounded boot time.
    return float(time.clock_gettime(time.CLOCK_BOOTTIME) - since_boot)
