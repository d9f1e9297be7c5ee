"""A watchdog process that kills any processes left over when a training run ends or crashes.

The process that starts a watchdog is its owner. The watchdog cleans up when the owner or the driver exits. It kills the
owner's descendants, and removes their shared memory and temporary files.

Ray's own cleanup is not enough, for two reasons:

- It is slow. When a driver is killed, its actors live for about ten more seconds, and Ray's agents for longer.
- It is incomplete. An actor's children end with the actor, but its grandchildren, such as vLLM's workers, keep running.

The watchdog recognizes the processes to kill by a mark, which is an environment variable that they inherit. A process
keeps the mark even if it gets a new parent or starts a new session.

The watchdog is a standalone script that uses only the standard library and about 10 MB of memory. It detaches from its
owner, because Ray kills an actor's direct children before they could clean up.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import MappingProxyType

KEEP_ENVIRONMENT = "SPT_NOENV"
"""An environment variable that stops `setproctitle` from overwriting a process's environment in /proc.

Ray's agents and vLLM's engine core change their process titles. Without this variable, the watchdog could not read
their environment, which is how it recognizes the processes to kill.
"""
SHARED_MEMORY = "/dev/shm"
SHARED_PREFIXES = ("psm_", "sem.mp-")
"""Name prefixes of Python's shared memory blocks and semaphores, which a killed process leaves behind."""
POLL_SECONDS = 0.25
_SWEEPS = 8
_START_SECONDS = 60.0
_DISMISS_SECONDS = 10.0


def new_mark(kind: str) -> str:
    """Return a unique environment entry of the form "QUORUM_<KIND>=<random hex>".

    A watchdog recognizes the processes to kill by this entry in their environment.
    """
    return f"QUORUM_{kind.upper()}={os.urandom(16).hex()}"


@contextmanager
def marking(mark: str, folder: str = "", defaults: Mapping[str, str] = MappingProxyType({})) -> Iterator[None]:
    """Set an environment variable that lets a watchdog find all processes that start inside the `with` block.

    `mark` has the form "NAME=value", and the processes pass it on to their descendants. If `folder` is given, the
    processes use it for temporary files. `defaults` holds further environment variables, each of which is set only if
    it has no value yet.
    """
    name, _, value = mark.partition("=")
    changed = {name: value, KEEP_ENVIRONMENT: "1"} | ({"TMPDIR": folder} if folder else {})
    changed |= {variable: os.environ.get(variable, value) for variable, value in defaults.items()}
    before = {variable: os.environ.get(variable) for variable in changed}
    os.environ.update(changed)
    try:
        yield
    finally:
        for variable, old in before.items():
            if old is None:
                del os.environ[variable]
            else:
                os.environ[variable] = old


def start(mark: str, *watched: int, folder: str = "") -> int:
    """Start a watchdog process that kills the caller's leftover descendants when the caller exits.

    Args:
        mark: an environment entry from `new_mark`. Processes that have it in their environment are killed.
        watched: other local processes, typically the driver, whose exit also triggers the cleanup.
        folder: a directory of temporary files to remove during the cleanup, or "" for none.

    Returns:
        The watchdog's process ID. It is not a child of the caller. End it with `dismiss`.
    """
    pids = [str(pid) for pid in (os.getpid(), *watched)]
    command = [sys.executable, "-I", "-S", os.path.abspath(__file__), mark, folder, *pids]
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env={}, timeout=_START_SECONDS, check=True
    )
    return int(done.stdout)


def dismiss(pid: int) -> None:
    """Tell the watchdog `pid` to clean up and exit, and wait until it has done so.

    The watchdog kills the processes that it tracks, but spares the process that started it. The caller cannot do this
    cleanup itself, because only the watchdog remembers the shared memory of processes that have already exited.

    A watchdog that takes too long is killed. The call does nothing if the watchdog has already exited.
    """
    identity = started_at(pid)
    if identity is None:
        return
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGUSR1)
    deadline = time.monotonic() + _DISMISS_SECONDS
    while started_at(pid) == identity:
        if time.monotonic() > deadline:
            stop(pid)
            return
        time.sleep(0.02)


def stop(pid: int, started: str | None = None) -> None:
    """Send SIGKILL to a process if it exists. If `started` is given, do so only if its start time matches."""
    if started is None or started_at(pid) == started:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def marked(mark: str) -> list[int]:
    """Return the IDs of this user's running processes whose environment contains `mark`, excluding the caller."""
    wanted = mark.encode()
    found = []
    for entry in os.listdir("/proc"):
        if not entry.isdigit() or int(entry) == os.getpid():
            continue
        try:
            with open(f"/proc/{entry}/environ", "rb") as file:
                if wanted in file.read().split(b"\0"):
                    found.append(int(entry))
        except OSError:
            continue  # The process has exited or belongs to another user.
    return found


def end_marked(mark: str, grace_seconds: float = 0.0) -> list[int]:
    """Kill the processes whose environment contains `mark`, and return the IDs of those that were killed.

    The processes first get up to `grace_seconds` to exit by themselves.
    """
    deadline = time.monotonic() + grace_seconds
    while (pids := marked(mark)) and time.monotonic() < deadline:
        time.sleep(0.05)
    for pid in pids:
        stop(pid)
    return pids


def shared_names(pids: Iterable[int]) -> set[str]:
    """Return the names of the Python shared memory blocks and semaphores that the given processes have mapped."""
    inodes = set()
    for pid in pids:
        try:
            with open(f"/proc/{pid}/maps", encoding="utf-8", errors="replace") as file:
                inodes |= {line.split()[4] for line in file if SHARED_MEMORY in line}
        except OSError:
            continue  # The process has exited.
    return {name for name, inode in _listing().items() if inode in inodes}


def _listing() -> dict[str, str]:
    """Return `{name: inode}` for every Python shared memory block and semaphore on this machine.

    The inode is needed because a semaphore has a different name in a process's memory map.
    """
    try:
        with os.scandir(SHARED_MEMORY) as entries:
            return {entry.name: str(entry.inode()) for entry in entries if entry.name.startswith(SHARED_PREFIXES)}
    except OSError:
        return {}


def started_at(pid: int) -> str | None:
    """Return a process's start time in kernel ticks, or None if the process has exited.

    Comparing start times shows whether a process ID has been reused by another process.
    """
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return None
    return None if fields[0] == "Z" else fields[19]


# A flag that says whether this watchdog has been told to exit. The SIGUSR1 handler sets it by appending an item.
_DISMISSED: list[bool] = []


def watch(mark: str, folder: str, watched: Sequence[int]) -> None:
    """Wait until one of the `watched` processes exits, then kill every process whose environment contains `mark`.

    The killed processes' shared memory and the temporary directory `folder` are removed. `watched[0]` is the process
    that started this watchdog, and it is killed too.

    A call to `dismiss` also ends the wait and starts the cleanup. In that case, `watched[0]` and its shared memory are
    spared.
    """
    owner, identities = watched[0], {pid: started_at(pid) for pid in watched}
    names: set[str] = set()
    listed: dict[str, str] = {}
    while not _DISMISSED and all(seen is not None and started_at(pid) == seen for pid, seen in identities.items()):
        if (now := _listing()) != listed:
            listed = now
            names |= shared_names([owner, *marked(mark)])
        time.sleep(POLL_SECONDS)
    names |= shared_names([owner, *marked(mark)])
    if not _DISMISSED and identities[owner] is not None:
        stop(owner, identities[owner])
    for _ in range(_SWEEPS):
        if not end_marked(mark) and _DISMISSED:
            break
        time.sleep(POLL_SECONDS)
    for name in names - shared_names([owner]):
        with suppress(OSError):
            os.unlink(os.path.join(SHARED_MEMORY, name))
    if folder:
        shutil.rmtree(folder, ignore_errors=True)


def detach(mark: str, folder: str, watched: Sequence[int]) -> None:
    """Fork a background watchdog process, print its process ID and return. See `watch` for the arguments."""
    signal.signal(signal.SIGUSR1, lambda *_: _DISMISSED.append(True))
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):  # These may be sent to all of a run's processes.
        signal.signal(signum, signal.SIG_IGN)
    child = os.fork()
    if child:
        os.write(1, str(child).encode())
        return
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(null, descriptor)
    watch(mark, folder, watched)


if __name__ == "__main__":
    detach(sys.argv[1], sys.argv[2], [int(pid) for pid in sys.argv[3:]])
