"""Runs tool calls in forked worker processes, without blocking the sampler's event loop.

Each running call has a process to itself, so killing it affects no other call. Processes are forked on demand from a
server that has already imported the tools, and are reused. A waiting call costs no thread and no polling.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from quorum.configs import trust
from quorum.configs.reward_sections import absolute_address, source_of
from quorum.configs.tool_sections import tool_name
from quorum.errors import ResourceError, RolloutError
from quorum.types import CallStatus, ToolResult
from quorum.utils.fork_server import DONE, encode_line
from quorum.utils.forked_workers import START_SECONDS, Server, Worker
from quorum.utils.worker_log import EXAMPLE

from .execution import Execution, execute, limited
from .interface import ToolCall, ToolSettings

# A tool may run a model, so only its wall-clock time is limited.
_NO_CPU_LIMIT, _NO_MEMORY_LIMIT = 0, 1 << 46
_FORK_SECONDS = 2 * START_SECONDS
_STOP_SECONDS = 5.0
_LOG = logging.getLogger(__name__)


class ToolRunner:
    """Runs the tool calls of one sampler. Use it from one event loop."""

    def __init__(self, settings: ToolSettings) -> None:
        self._limits = settings.calls
        self._addresses = {tool_name(one): absolute_address(one) for one in settings.functions}
        self._slots = asyncio.Semaphore(self._limits.max_concurrent)
        # Requests to the fork server block, so one thread makes all of them in order.
        self._control = ThreadPoolExecutor(1, thread_name_prefix="tool-server")
        self._server: Server | None = None
        self._idle: list[Worker] = []
        self._is_stopped = False
        self._logged: set[str] = set()
        self._num_running = 0
        """The number of calls that are running or waiting for a process."""

    async def start(self) -> None:
        """Start the fork server, which imports the tools. Raise `ResourceError` if it does not start."""
        sys.path[:] = trust.with_working_directory(sys.path)
        for address in self._addresses.values():
            trust.check_module(source_of(address))
        try:
            self._idle.append(await self._take_worker())
        except RolloutError as error:
            raise ResourceError(str(error)) from error

    def stop(self) -> None:
        """Kill all processes, including those that the tools started. It is safe to call this repeatedly."""
        if not self._is_stopped:
            self._is_stopped = True
            stopped = self._control.submit(self._stop_server)
            self._control.shutdown(wait=False)
            with suppress(TimeoutError):  # A server that is still starting is stopped afterwards.
                stopped.result(timeout=2 * _STOP_SECONDS)
            while self._idle:
                self._idle.pop().connection.close()

    async def run(self, call: ToolCall) -> ToolResult:
        """Run a call once. A failure of the call becomes its result, and cancellation kills its process.

        Raises:
            RolloutError: No process can be started.
        """
        if call.problem or call.name not in self._addresses:
            problem = call.problem or f"there is no tool {call.name!r}. The tools are: {', '.join(self._addresses)}."
            done = Execution(CallStatus.MALFORMED, f"Error: {problem}")
        else:
            self._num_running += 1
            try:
                # This timeout allows for the worst case, in which all earlier calls run one after another.
                async with asyncio.timeout(self._num_running * (self._limits.timeout_seconds + _FORK_SECONDS)):
                    async with self._slots:
                        done = await self._run_in_worker(call)
            finally:
                self._num_running -= 1
            if done.status in (CallStatus.ERROR, CallStatus.TIMED_OUT):
                self._log_first_failure(call, done)
        texts = (call.name, call.arguments, limited(done.output, self._limits.max_output_characters))
        name, arguments, output = (text.encode(errors="replace").decode() for text in texts)  # Replaces surrogates.
        return ToolResult(name=name, arguments=arguments, output=output, status=done.status, value=done.value)

    def _log_first_failure(self, call: ToolCall, done: Execution) -> None:
        """Log a tool's first failure of each kind, so that a harmless exception cannot hide a later, serious one."""
        kind = "timed out" if done.status is CallStatus.TIMED_OUT else "crashed"
        kind = f"raised {done.exception}" if done.exception else kind
        headline = f"The tool {call.name} {kind}. The model gets an error message. Repeats are only counted."
        if headline not in self._logged:
            self._logged.add(headline)
            details = f"{call.name}({limited(call.arguments, 200)})\n{done.traceback or done.output}"
            _LOG.warning("%s%s%s", headline, EXAMPLE, details.encode(errors="replace").decode())

    async def _run_in_worker(self, call: ToolCall) -> Execution:
        limits, loop = self._limits, asyncio.get_running_loop()
        job = (self._addresses[call.name], call.arguments, limits.max_output_characters)
        request = encode_line([_NO_CPU_LIMIT, f"{execute.__module__}:execute", [job]])
        worker, is_reusable = await self._take_worker(), False
        try:
            async with asyncio.timeout(limits.timeout_seconds):
                await loop.sock_sendall(worker.connection, request)
                reply = bytearray()
                while not reply.endswith(b"\n") and (data := await loop.sock_recv(worker.connection, 1 << 16)):
                    reply += data
            outcome, value, _ = json.loads(reply)
            if is_reusable := outcome == DONE:
                return Execution(CallStatus(value[0]), *value[1:])
            return Execution(CallStatus.ERROR, f"Error: {value or 'MemoryError'}")
        except TimeoutError:
            return Execution(
                CallStatus.TIMED_OUT, f"Error: the call took longer than {limits.timeout_seconds:g} seconds."
            )
        except (OSError, ValueError):
            return Execution(CallStatus.ERROR, "Error: the tool's process ended without a result.")
        finally:
            if is_reusable:
                self._idle.append(worker)
            else:
                self._discard(worker)

    async def _take_worker(self) -> Worker:
        """Return an idle worker, and fork one if there is none."""
        try:
            async with asyncio.timeout(_FORK_SECONDS):
                while not self._is_stopped:
                    if not self._idle:
                        await asyncio.wrap_future(self._control.submit(self._add_worker))
                    elif (worker := self._idle.pop()).is_dead():
                        self._discard(worker)
                    else:
                        return worker
        except OSError as error:
            raise RolloutError(
                f"Cannot start a process for rollout.tools ({str(error) or 'timed out'}). Check that this node can "
                f"import {', '.join(self._addresses.values())}, or lower rollout.tool_calls.max_concurrent."
            ) from error
        raise RolloutError("Cannot call a tool, because the sampler has stopped.")

    def _discard(self, worker: Worker) -> None:
        # Unregister the socket before it closes, because the next worker's socket may get the same number.
        loop = asyncio.get_running_loop()
        loop.remove_reader(worker.connection)
        loop.remove_writer(worker.connection)
        worker.connection.close()
        if not self._is_stopped:
            self._control.submit(self._end_worker, worker)

    # ---- The following methods run in the control thread.

    def _add_worker(self) -> None:
        """Fork an idle worker unless there are enough. If the server has died, start a new one."""
        if self._server is not None:
            with suppress(ConnectionError, TimeoutError):
                if len(self._server.workers) < self._limits.max_concurrent:
                    self._idle.append(self._server.fork(0))
                return
            self._stop_server()
        preload = [execute.__module__, *map(source_of, self._addresses.values())]
        self._server = Server({"memory_bytes": _NO_MEMORY_LIMIT, "preload": preload}, START_SECONDS)
        self._idle.append(self._server.fork(0))

    def _end_worker(self, worker: Worker) -> None:
        try:
            worker.server.end(worker)
        except OSError:
            self._stop_server()

    def _stop_server(self) -> None:
        server, self._server = self._server, None
        if server is not None:
            server.stop(_STOP_SECONDS)
