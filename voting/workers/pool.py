"""A pool of worker processes that run functions on untrusted model output, and are killed if a job takes too long.

A job's timeout is measured in CPU time and enforced by the kernel, so machine load does not change results.

The workers form two sets, called lanes. A job starts in the fast lane, which allows `QUICK_SECONDS` of CPU time. A job
that needs more is rerun in the slow lane, whose workers have a low priority. A hanging job therefore does not hold up
the quick jobs of other callers. Concurrent callers share the workers of a lane by sending small batches of jobs.

A server process with all modules already imported forks a replacement for each killed worker. No process outlives the
owner of the pool, even if the owner is killed.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from typing import Any

from quorum.errors import VotingError
from quorum.utils.fork_server import DONE, encode_line
from quorum.utils.forked_workers import START_SECONDS as START_SECONDS
from quorum.utils.forked_workers import Server, Worker

from .job_runner import Budget, JobResult, JobStatus, Lane

GIB = 1 << 30
QUICK_SECONDS = 0.04
"""The CPU time limit of a job's first attempt, in the fast lane. A slower job is rerun with the full limit.

The value is twice the time that a new worker needs to parse the slowest ordinary answer.
"""
QUICK_WALL_SECONDS = 2.0
"""The wall-clock limit of a job's first attempt, in the fast lane.

It catches jobs that are blocked or get no CPU, and so never reach the CPU limit. They are rerun in the slow lane.
"""
WALL_FACTOR = 10
"""Sets how long a worker may go without using any CPU before it is considered blocked and is killed.

That time is this factor times the CPU limit of one job. It applies only to jobs that run with the full CPU limit.
"""
SEND_SECONDS = 10.0
"""The timeout for sending jobs to an idle worker, which reads them immediately unless it is suspended."""
IDLE_SECONDS = 600.0
"""How long processes left running by `WorkerPool.keep` wait to be reused before they stop."""
_POLL_SECONDS = 0.1
_MAX_CHARGED_SECONDS = 0.2
_MAX_RESTARTS_IN_A_ROW = 2
_MAX_SENT_TOGETHER = 16
_MAX_SENT_CHARACTERS = 1 << 17


class Call:
    """The state of one `WorkerPool.run` call: its queued jobs, its results and its time budget."""

    def __init__(self, function: str, arguments: Iterable[Sequence[Any]], budget: Budget | None = None) -> None:
        self.function, self.arguments = function, list(arguments)
        self.budget = budget or Budget(math.inf)
        self.results = [JobResult(JobStatus.EXPIRED)] * len(self.arguments)
        """The result of each job. A job keeps the status EXPIRED if the budget runs out before it finishes."""
        self.queue = deque(range(len(self.arguments)))
        self.tried: set[int] = set()
        """The indices of jobs on which a worker has crashed once. A second crash makes the job fail."""
        self.is_suspect = False
        """Whether a worker has died on one of this call's jobs. If so, the call is limited to one worker at a time."""
        self.tasks: list[asyncio.Task[None]] = []
        """The asyncio tasks that send this call's jobs to workers."""
        self._num_workers, self._charged_at = 0, 0.0

    def take(self, num_workers: int) -> list[int]:
        """Remove and return the next batch of queued jobs. Batches are small, so that a slow job delays few others."""
        size = max(1, min(_MAX_SENT_TOGETHER, -(-len(self.queue) // num_workers)))
        taken: list[int] = []
        characters = 0
        while self.queue and len(taken) < size:
            characters += sum(len(part) for part in self.arguments[self.queue[0]] if isinstance(part, str))
            if taken and characters > _MAX_SENT_CHARACTERS:
                break
            taken.append(self.queue.popleft())
        return taken

    def charge(self, more_workers: int = 0) -> None:
        """Subtract the time since the last update from the time budget, if a job was running during that time.

        `more_workers` is the change in the number of busy workers: 1 when a worker starts a batch of jobs, and -1 when
        it finishes one.

        The subtracted time is capped. Updates happen several times per second during a job, so a longer gap means that
        the whole process was suspended.
        """
        now = time.monotonic()
        if self._num_workers:
            self.budget.seconds -= min(now - self._charged_at, _MAX_CHARGED_SECONDS)
        self._charged_at = now
        self._num_workers += more_workers


class WorkerPool:
    """A pool of killable worker processes. Use it from one event loop at a time.

    Example:
        >>> pool = WorkerPool(num_workers=1, cpu_seconds=1.0)
        >>> [result.value for result in asyncio.run(pool.run("operator:add", [(1, 2), (3, 4)]))]
        [3, 7]
        >>> pool.stop()
    """

    def __init__(
        self, *, num_workers: int, cpu_seconds: float, memory_bytes: int = GIB, preload: Sequence[str] = ()
    ) -> None:
        """Store the limits. No process is started yet.

        Args:
            num_workers: The number of processes for quick jobs, at least 1. Up to as many more start on demand for slow
                jobs.
            cpu_seconds: The CPU time limit of one job.
            memory_bytes: The address space that jobs may add to a worker. It is enforced only on Linux.
            preload: Modules to import ("module") or functions to call ("module:function") before workers are forked.
        """
        if num_workers < 1 or cpu_seconds <= 0:
            raise ValueError(
                f"num_workers must be >= 1 and cpu_seconds > 0, got num_workers={num_workers} and "
                f"cpu_seconds={cpu_seconds}."
            )
        self._num_workers, self._cpu_seconds = num_workers, cpu_seconds
        self._memory_bytes, self._preload = memory_bytes, tuple(preload)
        self._server: Server | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        # Each semaphore admits one batch of jobs per worker of its lane.
        self._turns: dict[Lane, asyncio.Semaphore] = {}
        # Calls whose jobs have crashed a worker run one at a time, so that they cannot crash all workers together.
        self._suspects: dict[Lane, asyncio.Semaphore] = {}
        self._num_restarts = self._num_stops = 0
        self.num_settled = 0
        """The number of finished jobs, including failed ones. Callers use it to detect progress."""

    @property
    def pids(self) -> list[int]:
        """The process IDs of the fork server and its workers. The list is empty if the pool is not running."""
        return [self._server.pid, *(worker.pid for worker in self._server.workers)] if self._server else []

    def start(self, timeout: float = START_SECONDS) -> Server:
        """Start the pool if it is not running, and return the server process that forks its workers.

        The workers for quick jobs start immediately. The workers for slow jobs start on demand.

        Raises:
            VotingError: The server did not start within `timeout` seconds.
        """
        if self._server is not None:
            return self._server
        try:
            server = Server({"memory_bytes": self._memory_bytes, "preload": self._preload}, timeout)
        except ChildProcessError as error:
            raise VotingError(f"The voting {error}") from error
        try:
            server.idle = [server.fork(Lane.FAST) for _ in range(self._num_workers)]
        except OSError as error:
            server.stop(timeout=1.0)
            raise VotingError(
                f"The voting worker server (pid {server.pid}) died while starting workers: {error}. Check the free "
                "memory and the process limit (ulimit -u)."
            ) from error
        self._server = server
        return server

    def stop(self, timeout: float = 5.0) -> None:
        """Stop all processes within `timeout` seconds. Pending calls fail. The pool can be started again."""
        self._num_stops += 1
        server, self._server = self._server, None
        if server is not None:
            server.stop(timeout)

    def need(self, preload: Iterable[str]) -> None:
        """Add modules ("module") or setup functions ("module:function") to load before workers are forked.

        If any entry is new, the running processes are stopped. They restart with the new entries when next needed.
        """
        missing = tuple(spec for spec in preload if spec not in self._preload)
        if missing:
            self.stop()
            self._preload += missing

    def keep(self) -> None:
        """Stop the pool, but leave its processes running for a later pool if they were slow to start.

        A later pool adopts them with `take_kept`. Otherwise they stop after `IDLE_SECONDS` or when this process exits.
        Processes that loaded plug-in code are always stopped, because that code may change.
        """
        is_ours = all(spec.startswith("quorum.") for spec in self._preload)
        is_warm = any(":" in spec for spec in self._preload)
        if self._server is not None and is_ours and is_warm:
            kind = self._reuse_key()
            timer = threading.Timer(IDLE_SECONDS, _stop_kept_server, (kind,))
            timer.daemon = True
            mine = (self._server, timer)
            if _kept.setdefault(kind, mine) is mine:  # Keep at most one server per configuration.
                timer.start()
                self._server = None
        self.stop()

    def take_kept(self) -> None:
        """Adopt the processes that an earlier pool with the same configuration left running, if there are any."""
        if self._server is None and (found := _kept.pop(self._reuse_key(), None)) is not None:
            self._server, timer = found
            timer.cancel()

    def _reuse_key(self) -> tuple[Any, ...]:
        """Return the key under which this pool's processes are stored for reuse by a pool with the same settings.

        The key includes the current process ID, so that a forked child never adopts the workers of its parent.
        """
        return os.getpid(), self._num_workers, self._memory_bytes, self._preload

    async def run(
        self,
        function: str,
        arguments: Iterable[Sequence[Any]],
        *,
        lane: Lane = Lane.SLOW,
        budget: Budget | None = None,
    ) -> list[JobResult]:
        """Run `function` on each tuple of arguments, with a separate CPU time limit for each job.

        Args:
            function: The function as "module:function". Workers must be able to import it.
            arguments: One sequence of JSON-serializable values per job.
            lane: The set of workers to use. `Lane.SLOW` allows each job the full CPU limit. `Lane.FAST` stops a job
                after `QUICK_SECONDS` and gives it the status `JobStatus.SLOW`.
            budget: The caller's remaining wall-clock time, or None for no limit. Time spent queued is not counted. Jobs
                that are unfinished when it runs out get the status EXPIRED.

        Returns:
            One result per job, in order.

        Raises:
            VotingError: Workers can no longer be started.
        """
        call = Call(function, arguments, budget)
        if self._loop is not asyncio.get_running_loop():
            self._loop = asyncio.get_running_loop()
            self._turns = {each: asyncio.Semaphore(self._num_workers) for each in Lane}
            self._suspects = {each: asyncio.Semaphore(1) for each in Lane}
        num_turns = min(self._num_workers, len(call.arguments)) if call.budget.seconds > 0 else 0
        try:
            async with asyncio.TaskGroup() as group:  # `_check_timeouts` cancels these tasks when the budget runs out.
                call.tasks = [group.create_task(self._serve(call, lane, self._num_stops)) for _ in range(num_turns)]
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return call.results

    def _check_timeouts(self, worker: Worker, call: Call) -> None:
        """Enforce the wall-clock limits of a `run` call while a worker runs its jobs.

        If the call's time budget has run out, the call is cancelled. If the worker is blocked, it is disconnected. No
        event signals either condition, so this method schedules itself again for as long as the worker is busy.
        """
        call.charge()
        if call.budget.seconds <= 0:
            for task in call.tasks:
                task.cancel()
            return
        if time.monotonic() > worker.wall_deadline:
            if worker.lane is Lane.FAST or not worker.used_cpu():
                worker.is_asleep = True
                worker.connection.shutdown(socket.SHUT_RDWR)  # This ends the wait for the worker's next result.
                return
            self._reset_wall_deadline(worker)
        worker.next_look = asyncio.get_running_loop().call_later(_POLL_SECONDS, self._check_timeouts, worker, call)

    async def _serve(self, call: Call, lane: Lane, num_stops: int) -> None:
        """Send the queued jobs of one `run` call to workers until none are left.

        `lane` selects the workers: those with the short time limit, or those that rerun slow jobs.

        `num_stops` is how often the pool had been stopped when the call began. If it is stopped again, `VotingError` is
        raised.
        """
        while call.queue:
            async with self._suspects[lane] if call.is_suspect else nullcontext(), self._turns[lane]:
                if self._num_stops != num_stops:
                    raise VotingError("Cannot finish voting because the worker pool was stopped with jobs pending.")
                if not call.queue:
                    return
                worker = self._worker(lane)
                jobs = deque([call.queue.popleft()] if lane is Lane.SLOW else call.take(self._num_workers))
                is_fit = False
                call.charge(more_workers=1)
                worker.next_look = asyncio.get_running_loop().call_later(
                    _POLL_SECONDS, self._check_timeouts, worker, call
                )
                try:
                    is_fit = await self._work(worker, call, jobs)
                finally:
                    worker.next_look.cancel()
                    call.charge(more_workers=-1)
                    call.queue.extendleft(reversed(jobs))  # Requeue unfinished jobs in their original order.
                    if is_fit and worker in worker.server.workers:
                        worker.server.idle.append(worker)
                    else:
                        self._end(worker)

    async def _work(self, worker: Worker, call: Call, jobs: deque[int]) -> bool:
        """Run jobs on a worker, removing each from `jobs` as it finishes. Return whether the worker can be reused."""
        loop = asyncio.get_running_loop()
        is_slow = worker.lane is Lane.SLOW
        cpu_seconds = self._cpu_seconds if is_slow else min(QUICK_SECONDS, self._cpu_seconds)
        worker.used_cpu()
        self._reset_wall_deadline(worker)
        order = encode_line([cpu_seconds, call.function, [call.arguments[job] for job in jobs]])
        try:
            async with asyncio.timeout(SEND_SECONDS):
                await loop.sock_sendall(worker.connection, order)
        except OSError:  # The worker was killed or suspended while idle, so no job is at fault.
            return False
        received = bytearray()
        while jobs:
            try:
                data = await loop.sock_recv(worker.connection, 1 << 16)
            except OSError:
                data = b""
            if not data:
                self._handle_worker_death(worker, call, jobs)
                return False
            self._reset_wall_deadline(worker)
            received += data
            if b"\n" not in data:
                continue
            *lines, received = received.split(b"\n")
            for line in lines:
                status, value, is_spent = json.loads(line)
                is_done = status == DONE
                result = JobResult(JobStatus.DONE, value) if is_done else JobResult(JobStatus.ERROR, value or status)
                self._record_result(call, jobs.popleft(), result)
                self._num_restarts = 0
                if is_spent:
                    return False
        return True

    def _handle_worker_death(self, worker: Worker, call: Call, jobs: deque[int]) -> None:
        """Handle a worker that died while running `jobs[0]`.

        If the job exceeded its time limit, record that result. If the worker died for another reason, retry the job
        once, and record an error the second time.
        """
        exit_code = self._end(worker)
        if exit_code is None:  # The worker exited together with its server.
            return
        call.is_suspect = True
        if worker.is_asleep or exit_code == -signal.SIGPROF:
            is_slow = worker.lane is Lane.SLOW
            self._record_result(call, jobs.popleft(), JobResult(JobStatus.TIMED_OUT if is_slow else JobStatus.SLOW))
        elif jobs[0] in call.tried:
            reason = f"the worker exited with code {exit_code}"
            self._record_result(call, jobs.popleft(), JobResult(JobStatus.ERROR, reason, may_differ=True))
        else:
            call.tried.add(jobs[0])

    def _reset_wall_deadline(self, worker: Worker) -> None:
        seconds = WALL_FACTOR * self._cpu_seconds if worker.lane is Lane.SLOW else QUICK_WALL_SECONDS
        worker.wall_deadline = time.monotonic() + seconds

    def _record_result(self, call: Call, job: int, result: JobResult) -> None:
        self.num_settled += 1
        call.results[job] = result

    # ---- Process management

    def _worker(self, lane: Lane) -> Worker:
        """Return an idle worker for quick jobs or for slow jobs, as `lane` specifies, or fork a new one.

        Raise `VotingError` if the server process that forks workers cannot be started.
        """
        while True:
            server = self.start()
            try:
                while worker := next((one for one in server.idle if one.lane is lane), None):
                    server.idle.remove(worker)
                    if not worker.is_dead():
                        return worker
                    server.end(worker)
                return server.fork(lane)
            except OSError as error:
                self._restart(server, error)

    def _end(self, worker: Worker) -> int | None:
        """Kill a worker and return its exit code.

        Only the server process that forked the worker can read that code. Return None if that process has died too.
        """
        try:
            return worker.server.end(worker)
        except OSError as error:
            self._restart(worker.server, error)
            return None

    def _restart(self, server: Server, error: OSError) -> None:
        """Discard the dead server process that forked the workers. A new one starts when a worker is next needed.

        Raises:
            VotingError: Several servers in a row have died without finishing a job.
        """
        if server is not self._server:
            return
        self._server = None
        server.stop(timeout=1.0)
        self._num_restarts += 1
        if self._num_restarts > _MAX_RESTARTS_IN_A_ROW:
            self._num_restarts = 0
            raise VotingError(
                f"The voting worker server (pid {server.pid}) died: {error}. The previous {_MAX_RESTARTS_IN_A_ROW} "
                "servers also died. Check the free memory and the process limit (ulimit -u, or the container's "
                "limit)."
            )


_kept: dict[tuple[Any, ...], tuple[Server, threading.Timer]] = {}
"""Idle worker servers that a later pool can reuse, each with the timer that stops it if none does.

Reuse saves the seconds of CPU time that loading math-verify takes. Every update of this dictionary is a single atomic
operation, so no lock is needed.
"""


def _stop_kept_server(kind: tuple[Any, ...]) -> None:
    if (found := _kept.pop(kind, None)) is not None:
        found[0].stop(timeout=5.0)


def end_all() -> None:
    """Stop all processes that `WorkerPool.keep` left running."""
    for kind in list(_kept):
        _stop_kept_server(kind)
