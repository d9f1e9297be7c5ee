"""Injects faults into a live run: kills its processes at random and changes its number of samplers.

Targets are found by title among the driver's descendants, and killed by process ID.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from quorum.orchestration.records.jsonl import read_rows
from quorum.rollout.watchdog import shared_names
from tests.support.integration.run_helpers import quorum

TITLES = {"sampler": "ray::Sampler", "engine": "VLLM::EngineCore", "voter": "ray::Voter", "rank": "ray::Rank"}
"""The process title of each kind of target."""


def processes(driver: int, kind: str) -> list[psutil.Process]:
    """Return the driver's live descendants of one kind."""
    found = []
    try:
        below = psutil.Process(driver).children(recursive=True)
    except psutil.Error:
        return []
    for process in below:
        try:
            title = " ".join(process.cmdline())
            if title.startswith(TITLES[kind]) and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
        except psutil.Error:
            continue
    return found


def kill_while_starting(driver: subprocess.Popen[str], kinds: Sequence[str]) -> None:
    """Kill the first process of each kind as soon as it appears, which is before it has finished starting."""
    left, deadline = list(kinds), time.monotonic() + 400
    while left:
        assert driver.poll() is None, driver.communicate(timeout=30)[0][-3000:]
        assert time.monotonic() < deadline, f"These processes never appeared: {left}"
        for kind in list(left):
            if found := processes(driver.pid, kind):
                found[0].kill()
                left.remove(kind)
        time.sleep(0.1)


@dataclass
class Chaos:
    """Injects faults into a run until it is stopped.

    Args:
        driver: the process ID of the run's `quorum train`.
        run: the run directory.
        kinds: the faults to choose from with equal probability. "sampler", "engine", "voter" and "rank" send SIGKILL,
            "hang" suspends an engine, and "scale" sets between 1 and 3 samplers.
        seed: the random seed.
        pause: the shortest and longest time between two faults, in seconds.
        most: the total number of faults.
        apart: the number of ledger rows to wait for before each pause, so that fast and slow runs get equally many
            faults.
        in_turn: whether to take `kinds` in order instead of at random.
    """

    driver: int
    run: Path
    kinds: Sequence[str]
    seed: int
    pause: tuple[float, float]
    most: int
    apart: int = 0
    in_turn: bool = False
    done: list[str] = field(default_factory=list)
    """The injected faults, in order."""

    def __post_init__(self) -> None:
        self._rng = random.Random(self.seed)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._work, daemon=True)

    def start(self) -> Chaos:
        self._thread.start()
        return self

    def stop(self) -> None:
        self._ended.set()
        if self._thread.is_alive():  # A run may fail before the faults start.
            self._thread.join(timeout=60)

    @property
    def counts(self) -> Counter[str]:
        """Count the injected faults by kind."""
        return Counter(blow.split()[0] for blow in self.done)

    def _work(self) -> None:
        while len(self.done) < self.most and not self._ended.wait(self._rng.uniform(*self.pause)):
            kind = self.kinds[len(self.done)] if self.in_turn else self._rng.choice(list(self.kinds))
            blow = self._scale() if kind == "scale" else self._hit(kind)
            if blow:
                self.done.append(blow)
                self._let_grow()

    def _let_grow(self) -> None:
        """Wait until the ledger has grown or the run has ended."""
        ledger = self.run / "ledger.jsonl"
        wanted = len(read_rows(ledger)) + self.apart
        while len(read_rows(ledger)) < wanted and not self._ended.wait(0.05):
            pass

    def _hit(self, kind: str) -> str:
        victims = processes(self.driver, "engine" if kind == "hang" else kind)
        if not victims:
            return ""
        victim = self._rng.choice(sorted(victims, key=lambda process: process.pid))
        try:
            victim.send_signal(signal.SIGSTOP if kind == "hang" else signal.SIGKILL)
        except psutil.Error:
            return ""
        return f"{kind} {victim.pid} at {time.strftime('%H:%M:%S')}"

    def _scale(self) -> str:
        wanted = self._rng.choice([1, 2, 3])
        done = quorum("scale", str(self.run), "--samplers", str(wanted), "--no-wait", timeout=90)
        return f"scale {wanted} at {time.strftime('%H:%M:%S')}" if done.code == 0 else ""


def ownerless_memory() -> set[str]:
    """Return this machine's Python shared memory segments and semaphores that no live process has mapped."""
    names = {name for name in os.listdir("/dev/shm") if name.startswith(("psm_", "sem.mp"))}
    return names - shared_names(psutil.pids())
