"""The server process that forks workers for votes and tools. It imports slow modules once, so workers start quickly.

This module uses only the standard library. The server runs in a fresh interpreter, so it never re-executes the user's
main script. The server and its workers exit when the pool that owns them closes the control socket or dies.

The kernel kills a worker with SIGPROF when a job exceeds its CPU time limit. The limit counts CPU time and not
wall-clock time, so machine load cannot change a result.

The pool communicates over two kinds of socket:

- The control socket connects the pool to the server. Each request is packed as the struct `CONTROL` and answered with
  one `REPLY` struct. A FORK request passes the niceness and the socket of a new worker. A REAP request passes the
  process ID of a worker to kill.
- Each worker has its own socket, which carries JSON lines. A request is
  `[CPU seconds per job, function, argument lists]`. The worker replies with one `[status, value, is_spent]` per job, in
  order. `is_spent` means that the worker is out of memory or nearly so, and must be replaced.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import logging
import os
import resource
import selectors
import signal
import socket
import struct
import sys
import time
import traceback
from contextlib import suppress
from typing import Any

CONTROL = struct.Struct("!cq")
REPLY = struct.Struct("!q")
FORK, REAP = b"F", b"R"
DONE, ERROR, MEMORY = "done", "error", "memory"
REAP_SECONDS = 10.0
PARENT_POLL_SECONDS = 1.0
_PR_SET_PDEATHSIG = 1


def main(control_fd: int, settings: dict[str, Any]) -> None:
    """Run the fork server until its pool exits or closes the control socket.

    Args:
        control_fd: The file descriptor of the control socket.
        settings: `preload` lists modules or files to import ("module", "/path/file.py") and functions to call
            ("module:function"). `memory_bytes` is the memory limit per worker. `parent` is the pool's process ID.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    logging.disable(logging.CRITICAL)
    control = socket.socket(fileno=control_fd)
    for spec in settings["preload"]:
        if os.path.isabs(spec):
            _function("quorum.configs.functions:load_source")(spec)
        elif ":" in spec:
            _function(spec)()
        else:
            importlib.import_module(spec)
    gc.collect()
    gc.freeze()
    children: set[int] = set()
    try:
        control.sendall(REPLY.pack(os.getpid()))
        _serve(control, children, settings)
    except ConnectionError:
        pass  # The pool has closed the socket, so shut down.
    except Exception:  # noqa: BLE001  (`os._exit` would hide the cause)
        traceback.print_exc()
    finally:
        for pid in children:
            _kill(pid)
        for pid in children:
            _reap(pid)
        os._exit(0)


def _kill(pid: int) -> None:
    """Kill a worker and the processes that its jobs started. The worker may already have exited."""
    os.kill(pid, signal.SIGKILL)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def _reap(pid: int) -> int:
    """Wait for a dead or killed child process and return its wait status.

    If the child has not exited within `REAP_SECONDS`, report it as killed by SIGKILL.
    """
    deadline = time.monotonic() + REAP_SECONDS
    while time.monotonic() < deadline:
        reaped, status = os.waitpid(pid, os.WNOHANG)
        if reaped:
            return status
        time.sleep(0.001)
    return signal.SIGKILL


def _serve(control: socket.socket, children: set[int], settings: dict[str, Any]) -> None:
    requests = selectors.PollSelector()  # select() rejects descriptors above 1023.
    requests.register(control, selectors.EVENT_READ)
    while True:
        if not requests.select(timeout=PARENT_POLL_SECONDS):
            if os.getppid() != settings["parent"]:
                return
            continue
        message, fds, _, _ = socket.recv_fds(control, CONTROL.size, 1)
        if len(message) != CONTROL.size:
            return
        order, number = CONTROL.unpack(message)
        if order == FORK:
            pid = _fork(control, socket.socket(fileno=fds[0]), settings, niceness=number)
            children.add(pid)
            control.sendall(REPLY.pack(pid))
        else:
            _kill(number)
            status = _reap(number)
            children.discard(number)
            control.sendall(REPLY.pack(os.waitstatus_to_exitcode(status)))


def _fork(control: socket.socket, connection: socket.socket, settings: dict[str, Any], niceness: int) -> int:
    server = os.getpid()
    pid = os.fork()
    if pid:
        connection.close()
        return pid
    try:
        control.close()
        os.setpgid(0, 0)  # `_kill` ends this process group.
        if sys.platform == "linux":
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() == server:  # The server may have died before the prctl call.
            os.nice(niceness)
            _work(connection, settings["memory_bytes"])
    finally:
        os._exit(1)


def _work(connection: socket.socket, memory_bytes: int) -> None:
    """Run jobs in a worker until its socket closes. Jobs may use `memory_bytes` beyond the inherited memory."""
    inherited_peak = _peak_bytes()
    null = os.open(os.devnull, os.O_RDWR)
    for fd in (0, 1, 2):
        os.dup2(null, fd)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if sys.platform == "linux":
        _, most = resource.getrlimit(resource.RLIMIT_AS)
        with open("/proc/self/statm", encoding="ascii") as file:
            wanted = int(file.read().split()[0]) * resource.getpagesize() + memory_bytes
        limit = wanted if most == resource.RLIM_INFINITY else min(wanted, most)
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
    for order in connection.makefile("rb"):
        cpu_seconds, function, jobs = json.loads(order)
        for arguments in jobs:
            status, value = _run(function, arguments, cpu_seconds)
            is_spent = status == MEMORY or _peak_bytes() - inherited_peak > memory_bytes // 2
            connection.sendall(encode_line([status, value, is_spent]))
    os._exit(0)


def _run(function: str, arguments: list[Any], cpu_seconds: float) -> tuple[str, Any]:
    signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
    try:
        value = _function(function)(*arguments)
        encode_line(value)
        return DONE, value
    except MemoryError:
        return MEMORY, None
    except Exception as error:  # noqa: BLE001  (any exception becomes the job's result)
        return ERROR, type(error).__name__  # Formatting the message could hang on a hostile expression.
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def _peak_bytes() -> int:
    unit = 1024 if sys.platform == "linux" else 1
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


def _function(spec: str) -> Any:
    module, _, name = spec.partition(":")
    return getattr(importlib.import_module(module), name)


def encode_line(message: Any) -> bytes:
    """Encode a message as a single newline-terminated line of JSON."""
    return json.dumps(message).encode() + b"\n"
