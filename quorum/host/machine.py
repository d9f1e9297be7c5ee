"""Utilities for the local process and machine: memory limits, allocator and thread tuning, and network addresses."""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import re
import socket
import time
from collections.abc import Iterable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from functools import cache
from itertools import product
from pathlib import Path

FRESH_MEMORY = {"THP_MEM_ALLOC_ENABLE": "1"}
"""Environment variables that make torch use huge pages for large CPU tensors. Set them before importing torch.

Huge pages make the first access to new memory several times faster.
"""

KEPT_MEMORY = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 32),
    "MALLOC_TRIM_THRESHOLD_": str(1 << 40),
}
"""Environment variables that make glibc keep freed memory for reuse. Set them before a learner process starts.

By default, glibc returns every large tensor to the kernel, which must then zero new pages. On a CPU, that takes a
quarter of an update's time.
"""
_M_TRIM_THRESHOLD = -1
_M_MMAP_MAX = -4
_DEFAULT_MMAP_MAX = 65536


@contextmanager
def gc_paused() -> Iterator[None]:
    """Disable garbage collection within the context, then exclude all existing objects from later collections.

    This speeds up process startup. Without it, the collector takes a fifth of vLLM's import time without finding any
    garbage.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def gc_reduced(num_objects: int = 500_000) -> Iterator[None]:
    """Collect garbage only after every `num_objects` new objects within the context, which speeds up large imports.

    Unlike `gc_paused`, this has no lasting effect, so it suits the user's own process.
    """
    usual = gc.get_threshold()
    gc.set_threshold(num_objects)
    try:
        yield
    finally:
        gc.set_threshold(*usual)


# Names of the (limit, usage) memory files in cgroup v2 and cgroup v1.
_LIMITS = (("memory.max", "memory.current"), ("memory.limit_in_bytes", "memory.usage_in_bytes"))


def memory_bytes(root: Path = Path("/")) -> tuple[int, int]:
    """Return (total, available) memory in bytes, respecting the limits of every cgroup that this process is in.

    This covers containers, Slurm jobs and systemd services. `root` is the root of the file system to read.
    """
    lines = dict(line.split(":", 1) for line in (root / "proc/meminfo").read_text().splitlines())
    total, available = (int(lines[key].split()[0]) * 1024 for key in ("MemTotal", "MemAvailable"))
    groups = [line.split(":", 2)[1:] for line in (root / "proc/self/cgroup").read_text().splitlines()]
    own = [root / "sys/fs/cgroup" / controller / name.lstrip("/") for controller, name in groups]
    for folder, names in product({parent for group in own for parent in (group, *group.parents)}, _LIMITS):
        try:
            limit, used = (int((folder / name).read_text()) for name in names)
            held = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
        except (OSError, ValueError):
            continue
        used -= int(held.get("total_inactive_file", held.get("inactive_file", 0)))  # reclaimable page cache
        total, available = min(total, limit), min(available, limit - used)
    return total, available


READ_UNIT_BYTES = 32 << 20
"""While a worker starts, reading this much counts as progress. Even a hung process reads a few pages."""


def count_reads(pids: Iterable[int]) -> int:
    """Return a number that grows while these processes read files, such as a model's weights."""
    return sum(map(_bytes_read, pids)) // READ_UNIT_BYTES


def _bytes_read(pid: int) -> int:
    """Add a process's reads from disk to its peak memory, because some network file systems count no reads."""
    num_bytes = 0
    for file, field, unit in (("io", "read_bytes", 1), ("status", "VmHWM", 1024)):
        with suppress(OSError):  # The process has ended, or the kernel does not count reads.
            found = re.search(rf"^{field}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)
            num_bytes += unit * int(found[1]) if found else 0
    return num_bytes


def keep_freed_memory(*, is_on: bool) -> None:
    """Make glibc keep large freed blocks for reuse from now on, as `KEPT_MEMORY` does, or stop that."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_TRIM_THRESHOLD, 2**31 - 1)
        libc.mallopt(_M_MMAP_MAX, 0 if is_on else _DEFAULT_MMAP_MAX)


def trim_heap() -> None:
    """Return freed heap memory to the operating system. Does nothing unless the allocator is glibc's."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "malloc_trim"):
        libc.malloc_trim(0)


def release_pages(address: int, num_bytes: int) -> None:
    """Release the whole pages in a range of private memory to the kernel. Later reads of those pages return zeros.

    The kernel may refuse, for example for locked memory. The pages are then unchanged.
    """
    first = -(-address // mmap.PAGESIZE) * mmap.PAGESIZE
    size = (address + num_bytes) // mmap.PAGESIZE * mmap.PAGESIZE - first
    if size > 0:
        ctypes.CDLL(None).madvise(ctypes.c_void_p(first), ctypes.c_size_t(size), mmap.MADV_DONTNEED)


SPINS = "3000000"
"""The value for GOMP_SPINCOUNT that makes idle OpenMP threads busy-wait for 0.05 to 0.2 s before they sleep.

With the default, which is one tenth of this value, threads fall asleep between the layers of a forward pass. On a
virtual machine with a busy host, waking them is so slow that generation takes twice as long.
"""
_NUM_SAMPLES, _PAUSE_SECONDS = 5, 0.01


def copy_environment() -> dict[str, str]:
    """Return a copy of the environment variables for a child process, even while another thread changes them.

    Pass the copy as `env`. Otherwise `subprocess` lets the child read this process's live environment, and a change by
    another thread can make the start fail with "Bad address".
    """
    return {name: value for name in list(os.environ) if (value := os.environ.get(name)) is not None}


def enable_thread_spinning(environ: MutableMapping[str, str]) -> None:
    """Make OpenMP threads spin while waiting, unless a wait policy is already set. Call this before importing torch."""
    if "OMP_WAIT_POLICY" not in environ:
        environ.setdefault("GOMP_SPINCOUNT", SPINS)


def end_openmp_threads() -> None:
    """End OpenMP's idle threads before a fork. GNU OpenMP would wait forever for them in the child."""
    libraries, soft_pause = ctypes.CDLL(None), 1
    if hasattr(libraries, "omp_pause_resource_all"):
        libraries.omp_pause_resource_all(soft_pause)


def disable_spinning_if_busy(environ: MutableMapping[str, str]) -> None:
    """Make waiting OpenMP threads sleep if other programs occupy all CPUs and no wait policy is set.

    On a busy machine, spinning threads take CPU time from the threads that they wait for. The driver calls this before
    starting other processes, so that they inherit the setting.
    """
    if not {"OMP_WAIT_POLICY", "GOMP_SPINCOUNT"} & environ.keys() and _is_busy():
        environ["OMP_WAIT_POLICY"] = "passive"


@cache
def _is_busy() -> bool:
    """Return whether other programs kept all CPUs busy at each of several checks in a row."""
    return min(_count_runnable_threads() for _ in range(_NUM_SAMPLES)) >= (os.cpu_count() or 1)


def _count_runnable_threads() -> int:
    time.sleep(_PAUSE_SECONDS)
    try:
        with open("/proc/loadavg", encoding="ascii") as file:
            return int(file.read().split()[3].partition("/")[0]) - 1  # exclude this thread
    except (OSError, ValueError, IndexError):
        return 0


@contextmanager
def one_thread() -> Iterator[None]:
    """Limit torch to one thread within the context.

    Idle torch threads wait in a busy loop, which would take CPU time from other processes.
    """
    import torch

    usual = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(usual)


def own_address(host: str) -> str:
    """Return the local IP address that this machine uses to reach `host`, which is a host name or an address.

    If `host` is a loopback address, the result is a loopback address too.

    The function does not resolve this machine's own host name. Debian maps that name to 127.0.1.1, which other machines
    cannot reach.

    Example:
        >>> own_address("127.0.0.1")
        '127.0.0.1'
    """
    family, kind, protocol, _, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.connect(address)  # Connecting a UDP socket sends no packet.
        return str(probe.getsockname()[0])


def interface_of(address: str) -> str | None:
    """Return the name of the network interface that has `address`, or None if there is none (as behind NAT)."""
    import psutil

    there = psutil.net_if_addrs().items()
    return next((name for name, found in there if any(one.address == address for one in found)), None)


SUBMITTED_AS = "QUORUM_SUBMITTED_AS"
"""The environment variable that holds the name under which a run was submitted to a cluster.

This is the name that `quorum resume NAME` takes.
"""
