"""Handles to a fork server and its workers, which voting and tool calls use to run code that might hang."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from dataclasses import dataclass
from typing import Any

import psutil

from ..host.machine import copy_environment
from .fork_server import CONTROL, FORK, REAP, REPLY

START_SECONDS = 120.0
"""The timeout for starting the server that forks workers. It allows for slow imports on a busy machine."""
CONTROL_SECONDS = 30.0
"""The timeout for a request to the fork server. Requests normally take milliseconds."""
_BOOT = "import sys, json; sys.path[:] = json.loads(sys.argv[1]); from quorum.utils.fork_server import main; "
_BOOT += "main(int(sys.argv[2]), json.loads(sys.argv[3]))"


class Server:
    """A handle to the fork server process (see `fork_server.py`) and the workers that it has forked."""

    def __init__(self, settings: dict[str, Any], timeout: float) -> None:
        """Start the fork server and wait for it. Raise `OSError` if it is not ready within `timeout` seconds."""
        self.workers: list[Worker] = []
        self.idle: list[Worker] = []
        self._control, remote = socket.socketpair()
        settings = {**settings, "parent": os.getpid()}
        with remote:
            # -P prevents files in the working directory from shadowing standard library modules.
            command = [sys.executable, "-P", "-W", "ignore", "-c", _BOOT]
            arguments = [json.dumps(sys.path, default=str), str(remote.fileno()), json.dumps(settings)]
            self._process = subprocess.Popen(
                command + arguments,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env=copy_environment(),
                pass_fds=[remote.fileno()],
                start_new_session=True,
            )
        self.pid = self._process.pid
        try:
            self._control.settimeout(timeout)
            self._read_reply()
        except OSError as error:
            self.stop(timeout=1.0)
            raise ChildProcessError(
                f"worker server (pid {self.pid}) did not start: {error}. Its exit code is "
                f"{self._process.poll()}, and the startup timeout was {timeout:g} s. See the server's error output "
                "for the cause."
            ) from error
        self._control.settimeout(CONTROL_SECONDS)

    def _read_reply(self) -> int:
        data = self._control.recv(REPLY.size, socket.MSG_WAITALL)
        if len(data) < REPLY.size:
            raise ConnectionResetError("the server process exited without replying")
        return int(REPLY.unpack(data)[0])

    def fork(self, lane: int) -> Worker:
        """Fork a new worker process. Raise `OSError` if the server has died.

        `lane` identifies the set of workers that the new one joins, and is also the niceness of its process.
        """
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self._control, [CONTROL.pack(FORK, lane)], [theirs.fileno()])
        ours.setblocking(False)
        worker = Worker(self._read_reply(), ours, self, lane)
        self.workers.append(worker)
        return worker

    def end(self, worker: Worker) -> int | None:
        """Kill a worker and return its exit code, which is negative if a signal ended it.

        Return None if the worker already exited together with the server. Raise `OSError` if the server has died.
        """
        worker.connection.close()
        if worker not in self.workers:
            return None
        self.workers.remove(worker)
        self._control.sendall(CONTROL.pack(REAP, worker.pid))
        return self._read_reply()

    def stop(self, timeout: float) -> None:
        """Stop the server and all of its workers."""
        for worker in self.idle:  # An event loop may still be reading the sockets of busy workers.
            worker.connection.close()
        self.workers, self.idle = [], []
        self._control.close()
        try:
            self._process.wait(timeout=timeout)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait(timeout=CONTROL_SECONDS)


@dataclass(eq=False, slots=True)
class Worker:
    """A handle to one forked worker process."""

    pid: int
    connection: socket.socket
    server: Server
    lane: int
    wall_deadline: float = 0.0
    """The `time.monotonic` time by which the worker's next result is due."""
    is_asleep: bool = False
    """Whether the worker is considered blocked because its result did not arrive by `wall_deadline`."""
    cpu_seconds_seen: float = 0.0
    next_look: asyncio.TimerHandle | None = None

    def is_dead(self) -> bool:
        """Return whether this idle worker has died."""
        try:
            return not self.connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def used_cpu(self) -> bool:
        """Return whether the worker used CPU time since the last call. This tells a slow job from a blocked one."""
        try:
            times = psutil.Process(self.pid).cpu_times()
        except psutil.Error:
            return False
        before, self.cpu_seconds_seen = self.cpu_seconds_seen, times.user + times.system
        return bool(self.cpu_seconds_seen > before)
