"""Entry point of a submitted run: drives it in a child process, and resumes it when the driver dies.

    python -m quorum.orchestration.jobs.supervisor --run DIR --retries K [--resume | --again] -- CONFIG [overrides]

Standard library alone, so that it stays up where the driver runs out of memory. It ends with the driver's exit code,
5 instead of 137 for one that was killed however often it was started: 137 is left to mean that the supervisor was.
The driver never outlives it: the kernel kills it with the supervisor. Ray's `stop` signals every process below its own
at once; the first signal from anybody else is passed on, so that the driver gets exactly one and saves a checkpoint.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from quorum.machine import SUBMITTED_AS
from quorum.terminal import as_word

RETRIED = (1, 5)
"""Exit codes of a driver that a resume may cure: something unforeseen, a stage that failed."""
NO_RESOURCES = 4
"""Cured by waiting only where the resources were there before: after a node was lost."""
KEPT_FAILING = 5
"""Exit code for a driver that was killed each time."""
FIRST_WAIT_SECONDS, LONGEST_WAIT_SECONDS = 2.0, 60.0
"""Between attempts; doubled each time. The longest at once after NO_RESOURCES: a file server keeps the lock of a node
that is gone for some 90 s, and nodes that replace it take minutes."""
PATIENCE_SECONDS = 3600.0
"""For lost resources to come back; attempts that end for the lack of them are not counted meanwhile."""
LOOK_SECONDS = 0.2
_STOPPING = (signal.SIGTERM, signal.SIGINT)
_PR_SET_PDEATHSIG = 1


def should_retry(code: int, had_resources: bool) -> bool:
    """Whether another attempt may get further after an exit code, or minus a signal as of `subprocess`; `had_resources`
    says that an earlier attempt, or an earlier job of the run, was placed."""
    if code < 0:
        return -code not in _STOPPING
    return code in RETRIED or (code == NO_RESOURCES and had_resources)


def exit_code(code: int) -> int:
    """An exit code as a shell has it: 128 + signal where one ended the process."""
    return 128 - code if code < 0 else code


def overrides_of(arguments: Sequence[str]) -> list[str]:
    """Of the words of `train`, what a run that was started before takes over: its directory stays."""
    return [word for word in arguments[1:] if word.partition("=")[0].strip() != "run.dir"]


class Supervisor:
    """Makes attempts at one run until one ends for good."""

    def __init__(
        self,
        run: Path,
        retries: int,
        command: Sequence[str],
        overrides: Sequence[str] = (),
        name: str = "",
        fetch_command: Sequence[str] = (),
    ) -> None:
        """`command` starts a driver, given the words of `train`; `overrides` are for resumed runs.

        `name` is what the run was submitted as; empty where nobody can resume it by a name.
        `fetch_command` restores a missing run directory from its remote copy, given the directory and those words.
        """
        self._run, self._retries, self._command = run, retries, tuple(command)
        self._overrides, self._name = tuple(overrides), name
        self._fetch_command = tuple(fetch_command)
        self._stopped = False
        # Now: the shell between Ray and this process may end by the same signal before it is asked who sent it.
        self._above = frozenset(ancestors(os.getpid()))

    def drive(self, arguments: Sequence[str], *, resume: bool = False, again: bool = False) -> int:
        """Attempts at the run. Returns the exit code of the last.

        Args:
            arguments: CONFIG and overrides of a first attempt.
            resume: go on with the run if it was started before, with the overrides of `arguments`.
            again: likewise, where it was submitted with `arguments` before: they are in the run's own configuration,
                maybe changed since, and count only where the run was never started.
        """
        if (resume or again) and (code := self._fetch_copy(arguments)):
            return code
        was_started = (resume or again) and self._is_started()
        kept = overrides_of(arguments) if resume else []
        if was_started and resume and arguments:
            _say(f"run {self._run} goes on with its configuration and the overrides: {arguments[0]} is not read again")
        attempt, is_first, reached, missing_since = 0, True, self._reached(), None
        while True:
            code = self._run_child([*self._command, *self._words(arguments, kept, resume or again or not is_first)])
            had_resources = was_started or not is_first or self._has_worked()
            if code == 0 or self._stopped or not should_retry(code, had_resources):
                return exit_code(code)
            if (now := self._reached()) != reached:  # attempts that get further are not counted together
                attempt, reached = 0, now
            how = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
            missing_since = (missing_since or time.monotonic()) if code == NO_RESOURCES else None
            is_patient = missing_since is not None and time.monotonic() - missing_since < PATIENCE_SECONDS
            if attempt == self._retries and not (is_patient and self._retries):
                _say(f"the driver {how}; all {self._retries} retries are used up: {self._way_on()} goes on")
                return KEPT_FAILING if code == -signal.SIGKILL else exit_code(code)
            doubled = LONGEST_WAIT_SECONDS if code == NO_RESOURCES else FIRST_WAIT_SECONDS * 2**attempt
            seconds = min(LONGEST_WAIT_SECONDS, doubled)
            which = "again" if is_patient else f"retry {attempt + 1} of {self._retries}"
            _say(f"the driver {how}; {which} in {seconds:g} s, from the last checkpoint of {self._run}")
            if self._wait(seconds):
                return 128 + signal.SIGTERM
            attempt, is_first = attempt + (not is_patient), False

    def _fetch_copy(self, arguments: Sequence[str]) -> int:
        """Restore the run from `run.copy_to` if its directory is missing. Return 0 if the driver may start.

        An unreachable store is retried. Starting a new run instead would discard the progress in the copy.
        """
        if not self._fetch_command or self._is_started():
            return 0
        attempt = 0
        while True:
            code = self._run_child([*self._fetch_command, str(self._run), *arguments, *self._overrides])
            if self._stopped:
                return 128 + signal.SIGTERM
            if not should_retry(code, had_resources=True) or attempt == self._retries:
                return KEPT_FAILING if code == -signal.SIGKILL else exit_code(code)
            attempt += 1
            _say(f"Fetching the run's copy failed; retry {attempt} of {self._retries} in {LONGEST_WAIT_SECONDS:g} s.")
            if self._wait(LONGEST_WAIT_SECONDS):
                return 128 + signal.SIGTERM

    def _way_on(self) -> str:
        return f"`quorum resume {self._name}`" if self._name else f"`quorum train --resume {as_word(self._run)}`"

    def _reached(self) -> str:
        """Name of the newest checkpoint; empty without one."""
        try:
            return (self._run / "checkpoints" / "latest").read_text(encoding="utf-8")
        except OSError:
            return ""

    def _has_worked(self) -> bool:
        """Whether groups were drawn: all actors had found their place then."""
        return next(self._run.glob("groups/*"), None) is not None

    def _is_started(self) -> bool:
        return (self._run / "run.json").is_file()

    def _words(self, arguments: Sequence[str], kept: Sequence[str], resume: bool) -> list[str]:
        if not resume or not self._is_started():
            return [*arguments, *self._overrides]
        # What was overridden at the run's start is in its own configuration.
        return ["--resume", str(self._run), *kept, *self._overrides]

    def _run_child(self, command: Sequence[str]) -> int:
        env = os.environ | ({SUBMITTED_AS: self._name} if self._name else {})
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, env=env, preexec_fn=_fate_shared())
        while child.poll() is None:
            self._wait(LOOK_SECONDS, child)
        return int(child.returncode)

    def _wait(self, seconds: float, child: subprocess.Popen[bytes] | None = None) -> bool:
        """Up to `seconds`. Returns whether a signal to stop came; the child has it too then."""
        came = signal.sigtimedwait(_STOPPING, seconds)
        if came is None:
            return False
        was_told, self._stopped = self._stopped, True
        if child is not None and not was_told and came.si_pid not in self._above:
            child.send_signal(came.si_signo)
        return True


def ancestors(pid: int) -> list[int]:
    """Parent, its parent and so on, of a process of this machine."""
    found: list[int] = []
    while pid > 1:
        try:
            stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
        except OSError:
            break
        pid = int(stat.rpartition(")")[2].split()[1])
        found.append(pid)
    return found


def _fate_shared() -> Callable[[], None]:
    """To be called in the child before it becomes the driver: dies with this process, takes signals again."""
    libc, parent = ctypes.CDLL(None), os.getpid()

    def prepare() -> None:
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # it ended before the kernel was told
            os._exit(1)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOPPING)

    return prepare


def _say(text: str) -> None:
    sys.stderr.write(f"quorum: {text}\n")
    sys.stderr.flush()


def main(arguments: Sequence[str] | None = None, command: Sequence[str] | None = None) -> int:
    """Parse the command line and drive the run. Returns its exit code."""
    parser = argparse.ArgumentParser(prog="python -m quorum.orchestration.jobs.supervisor")
    parser.add_argument("--run", type=Path, required=True, help="run directory, on storage that all nodes share")
    parser.add_argument("--name", default="", help="that `quorum resume` knows the run by")
    parser.add_argument(
        "--retries", type=int, default=0, help="how often a driver that died is started again from one checkpoint"
    )
    known = parser.add_mutually_exclusive_group()
    known.add_argument("--resume", action="store_true", help="go on with the run if it was ever started")
    known.add_argument("--again", action="store_true", help="likewise, without the overrides of these same words")
    parser.add_argument("--set", action="append", default=[], help="override for a resumed run")
    parser.add_argument("words", nargs="*", help="CONFIG and overrides of `quorum train`")
    chosen = parser.parse_args(arguments)
    signal.pthread_sigmask(signal.SIG_BLOCK, _STOPPING)
    driver = command or (sys.executable, "-m", "quorum", "train")
    fetch = (sys.executable, "-m", "quorum.orchestration.jobs.fetch_copy")
    supervisor = Supervisor(chosen.run, chosen.retries, driver, chosen.set, chosen.name, fetch)
    return supervisor.drive(chosen.words, resume=chosen.resume, again=chosen.again)


if __name__ == "__main__":
    sys.exit(main())
