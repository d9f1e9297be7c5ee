"""Memory, threads and addresses of this machine."""

from __future__ import annotations

import mmap
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

from quorum.host import machine
from quorum.host.machine import copy_environment, interface_of, memory_bytes, own_address, release_pages

MIB = 1 << 20


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE


def test_released_pages_are_zeroed_and_freed_and_neighbours_are_kept():
    held = np.ones(64 * MIB, dtype=np.uint8)
    inner = held[100:-100]
    before = resident_bytes()
    release_pages(inner.ctypes.data, len(inner))
    assert resident_bytes() < before - 60 * MIB
    assert held[:100].all() and held[-100:].all()
    assert int(inner.sum(dtype=np.int64)) < 2 * 4096


@pytest.mark.parametrize(
    ("own", "limited", "limit", "used"),
    [
        ("0::/", "", "memory.max", "memory.current"),
        ("0::/slurm/job_7/step_0", "slurm/job_7", "memory.max", "memory.current"),
        ("4:memory:/docker/ab\n0::/", "memory", "memory.limit_in_bytes", "memory.usage_in_bytes"),
        ("4:cpu:/", "", None, None),
    ],
)
def test_memory_respects_cgroup_limits(tmp_path: Path, own, limited, limit, used) -> None:
    group = tmp_path / "sys/fs/cgroup" / limited
    files = {tmp_path / "proc/meminfo": "MemTotal: 64 kB\nMemAvailable: 32 kB", tmp_path / "proc/self/cgroup": own}
    if limit:
        files |= {group / limit: "16384", group / used: "8192", group / "memory.stat": "inactive_file 1024"}
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
    assert memory_bytes(tmp_path) == ((16384, 9216) if limit else (65536, 32768))


@pytest.fixture
def wanted(monkeypatch):
    """Return a function that sets the number of other runnable threads seen in each sample."""
    machine._is_busy.cache_clear()
    monkeypatch.setattr(machine.os, "cpu_count", lambda: 2)
    yield lambda *looks: monkeypatch.setattr(machine, "_count_runnable_threads", iter(looks).__next__)
    machine._is_busy.cache_clear()


def test_threads_sleep_when_all_cpus_are_busy(wanted) -> None:
    wanted(2, 3, 2, 2, 5)
    environ: dict[str, str] = {}
    machine.disable_spinning_if_busy(environ)
    machine.enable_thread_spinning(environ)
    assert environ == {"OMP_WAIT_POLICY": "passive"}


@pytest.mark.parametrize("own", [{"OMP_WAIT_POLICY": "active"}, {"GOMP_SPINCOUNT": "7"}])
def test_explicit_wait_policy_is_respected(wanted, own: dict[str, str]) -> None:
    wanted(9, 9, 9, 9, 9)
    environ = dict(own)
    machine.disable_spinning_if_busy(environ)
    assert environ == own


psutil = pytest.importorskip("psutil")


def test_local_process_is_reached_through_loopback() -> None:
    assert own_address("127.0.0.1") == "127.0.0.1"
    assert own_address("localhost") in ("127.0.0.1", "::1")
    assert interface_of("127.0.0.1") == "lo"
    assert interface_of("203.0.113.7") is None, "an address of the documentation's network is nobody's"


def test_own_address_of_a_local_address_is_that_address() -> None:
    there = [one.address for found in psutil.net_if_addrs().values() for one in found if one.family == socket.AF_INET]
    assert there and [own_address(address) for address in there] == there


def test_a_child_gets_the_environment_while_another_thread_changes_it(monkeypatch):
    monkeypatch.setenv("QUORUM_TEST_KEPT", "yes")
    is_done = threading.Event()

    def change():
        while not is_done.wait(0.0001):
            names = [f"QUORUM_TEST_{index}" for index in range(200)]
            os.environ.update(dict.fromkeys(names, "1"))
            for name in names:
                del os.environ[name]

    thread = threading.Thread(target=change)
    thread.start()
    try:
        command = ["printenv", "QUORUM_TEST_KEPT"]
        printed = {subprocess.check_output(command, env=copy_environment(), timeout=60) for _ in range(100)}
    finally:
        is_done.set()
        thread.join(60)
    assert printed == {b"yes\n"}


@pytest.mark.parametrize("is_on", [True, False])
def test_kept_memory_is_reused_without_new_pages(is_on):
    code = f"""
import resource
from quorum.host.machine import keep_freed_memory
keep_freed_memory(is_on=True)
keep_freed_memory(is_on={is_on})
b"x" * 2**27
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
b"x" * 2**27
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
    num_faults = int(subprocess.check_output([sys.executable, "-c", code], env={}, timeout=60))
    assert (num_faults < 32) == is_on
