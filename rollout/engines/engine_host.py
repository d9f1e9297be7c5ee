"""Runs an engine in a host process outside Ray, so that a sampler imports vLLM once instead of twice.

vLLM has a front end and an engine core, which are separate processes. Inside a Ray actor, vLLM must spawn the core, and
the core repeats all imports. The host is an ordinary process, so its front end can fork the core.

The sampler calls a `HostedEngine`, which forwards each call over a private socket pair. Calls start in the order in
which they were made.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import itertools
import logging
import os
import pickle
import socket
import struct
import subprocess
import sys
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

from quorum.errors import (
    EngineDied,
    EngineTimeout,
    FailureKind,
    QuorumError,
    ResourceError,
    first_line,
    kind_of,
)
from quorum.host.machine import copy_environment, gc_paused
from quorum.sync.messages import TransferInit, WeightReceipt, WeightUpdate
from quorum.types import Completion, Float32Array, GroupKey, GroupRequest, RolloutGroup
from quorum.utils.worker_log import WorkerLog

from ..engine import Engine, EngineProbe, group_of

_LOG = logging.getLogger(__name__)
PROBE_SECONDS = 0.1
"""The interval at which the host reports the engine's progress. Each reply to a call also reports it."""
REPLY_SECONDS = 2.0
"""The time that the host gets, beyond a health check's own timeout, to report the check's result."""
_EXIT_SECONDS = 10.0
_LENGTH = struct.Struct("<Q")
_IDLE = EngineProbe(tokens_generated=0, num_running=0)
_PROGRAM = f"import gc; gc.disable(); from {__name__} import serve; serve()"


class _Channel(asyncio.Protocol):
    """One end of the socket pair. `send("name", x)` calls the method `on_name(x)` of the other end."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def send(self, *message: Any) -> None:
        """Send a message without waiting. Drop it if the connection is closed."""
        if self._transport is not None and not self._transport.is_closing():
            data = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
            self._transport.write(_LENGTH.pack(len(data)) + data)

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        while len(received) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(received)[0]
            if len(received) < end:
                return
            name, *arguments = pickle.loads(received[_LENGTH.size : end])
            del received[:end]
            getattr(self, f"on_{name}")(*arguments)


# ---- The sampler's side


class _Client(_Channel):
    """Sends calls to the host and matches the replies to them."""

    def __init__(self) -> None:
        super().__init__()
        self.probe = _IDLE
        self._numbers = itertools.count()
        self._calls: dict[int, tuple[asyncio.Future[Any], Callable[[Completion], None] | None]] = {}

    async def call(self, method: str, *args: Any, on_completion: Callable[[Completion], None] | None = None) -> Any:
        """Call a method of the engine. The engine and the driver enforce the timeouts, as they do without a host."""
        if self._transport is None:
            raise EngineDied("The engine process died: its host process is not running.").of_kind(FailureKind.KILLED)
        number, reply = next(self._numbers), asyncio.get_running_loop().create_future()
        self._calls[number] = reply, on_completion
        try:
            self.send("call", number, method, args, on_completion is not None)
            return await reply
        except asyncio.CancelledError:
            self.send("cancel", number)
            raise
        finally:
            del self._calls[number]

    def notify(self, method: str, *args: Any) -> None:
        """Call a method of the engine without waiting for its result."""
        self.send("call", next(self._numbers), method, args, False)

    def on_reply(self, number: int, result: Any, error: Exception | None) -> None:
        if number in self._calls and not (reply := self._calls[number][0]).done():
            if error is None:
                reply.set_result(result)
            else:
                reply.set_exception(error)

    def on_completion(self, number: int, completion: Completion) -> None:
        if number in self._calls and (callback := self._calls[number][1]) is not None:
            callback(completion)

    def on_probe(self, probe: EngineProbe) -> None:
        self.probe = probe

    def on_log(self, level: int, text: str) -> None:
        _LOG.log(level, "%s", text)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        for number in self._calls:
            error = EngineDied("The engine process died: its host process has exited.")
            self.on_reply(number, None, error.of_kind(FailureKind.KILLED))


class HostedEngine:
    """Forwards the `Engine` protocol to an engine in a host process."""

    def __init__(self, create: Callable[[], Engine], prepare: Callable[[dict[str, str]], None]) -> None:
        """Describe the host without starting it.

        Args:
            create: a picklable function that creates the engine in the host.
            prepare: changes the environment variables with which the host starts.
        """
        self._create, self._prepare = create, prepare
        self._client = _Client()
        self._process: subprocess.Popen[bytes] | None = None

    async def start(self) -> None:
        environment = copy_environment() | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        self._prepare(environment)
        self._process, connection = _start_host(environment)
        await asyncio.get_running_loop().create_connection(lambda: self._client, sock=connection)
        try:
            await self._client.call("start", self._create)
        except Exception as error:
            await self.stop()
            raise ResourceError(first_line(error)).of_kind(kind_of(error)) from error

    async def stop(self) -> None:
        """Kill the host and its children. They hold nothing to save, and vLLM's own shutdown takes seconds."""
        process, self._process = self._process, None
        if process is not None and process.poll() is None:
            _kill_tree(process.pid)
            with suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(process.wait, _EXIT_SECONDS)

    async def generate(
        self, request: GroupRequest, version: int, on_completion: Callable[[Completion], None] | None = None
    ) -> tuple[RolloutGroup, int]:
        request = replace(request, voter=None)  # An actor handle is valid only inside Ray.
        if on_completion is None:
            return cast(tuple[RolloutGroup, int], await self._client.call("generate", request, version))
        reported: list[Completion] = []

        def report(completion: Completion) -> None:
            reported.append(completion)
            on_completion(completion)

        copy, num_prefilled = await self._client.call("generate", request, version, on_completion=report)
        group = group_of(request, reported, [copy.prompt_routes])  # The group must hold the objects that were reported.
        return group, num_prefilled

    async def check(self, seconds: float) -> None:
        try:
            await asyncio.wait_for(self._client.call("check", seconds), seconds + REPLY_SECONDS)
        except TimeoutError as error:
            raise EngineTimeout(f"The engine's host process did not answer within {seconds:g} s.") from error

    def probe(self) -> EngineProbe:
        return self._client.probe

    def stop_completions(self, key: GroupKey, indices: Collection[int]) -> None:
        self._client.notify("stop_completions", key, tuple(indices))

    def cancel_transfer(self, epoch: int) -> None:
        self._client.notify("cancel_transfer", epoch)

    async def abandon(self) -> None:
        await self._client.call("abandon")

    async def score(self, token_ids: Sequence[int]) -> Float32Array:
        return cast(Float32Array, await self._client.call("score", token_ids))

    async def sample_tokens(self, prompt: Sequence[int], count: int) -> tuple[list[int], list[float]]:
        return cast(tuple[list[int], list[float]], await self._client.call("sample_tokens", prompt, count))

    async def join_transfer(self, init: TransferInit) -> None:
        await self._client.call("join_transfer", init)

    async def update_weights(self, update: WeightUpdate, sampler_id: str) -> WeightReceipt:
        return cast(WeightReceipt, await self._client.call("update_weights", update, sampler_id))

    async def take_chunk(self, info: dict[str, Any] | None) -> None:
        await self._client.call("take_chunk", info)

    async def backends(self) -> dict[str, str]:
        return cast(dict[str, str], await self._client.call("backends"))

    async def profile(self, folder: str | None) -> None:
        await self._client.call("profile", folder)

    async def sleep(self) -> None:
        await self._client.call("sleep")

    async def wake(self) -> None:
        await self._client.call("wake")

    async def wake_cache(self) -> None:
        await self._client.call("wake_cache")


def _start_host(environment: Mapping[str, str]) -> tuple[subprocess.Popen[bytes], socket.socket]:
    ours, theirs = socket.socketpair()
    with theirs:
        command = [sys.executable, "-P", "-c", _PROGRAM, str(theirs.fileno())]
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, env=environment, pass_fds=[theirs.fileno()]), ours


def _kill_tree(pid: int) -> None:
    import psutil

    with suppress(psutil.NoSuchProcess):
        root = psutil.Process(pid)
        for process in (*root.children(recursive=True), root):
            with suppress(psutil.NoSuchProcess):
                process.kill()


# ---- The host's side


class _Host(_Channel):
    """Runs the sampler's calls on the engine, and reports the engine's progress and log messages."""

    def __init__(self) -> None:
        super().__init__()
        self.log = WorkerLog("quorum.rollout")
        self._engine: Engine | None = None
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._probe = _IDLE

    def on_call(self, number: int, method: str, args: tuple[Any, ...], reports_completions: bool) -> None:
        if reports_completions:
            args = (*args, partial(self.send, "completion", number))
        self._tasks[number] = task = asyncio.ensure_future(self._run(number, method, args))
        task.add_done_callback(lambda _: self._tasks.pop(number))

    def on_cancel(self, number: int) -> None:
        if number in self._tasks:
            self._tasks[number].cancel()

    def connection_lost(self, exc: Exception | None) -> None:
        _kill_tree(os.getpid())

    async def _run(self, number: int, method: str, args: tuple[Any, ...]) -> None:
        result, error = None, None
        try:
            returned = self._start(*args) if method == "start" else getattr(self._engine, method)(*args)
            result = await returned if inspect.isawaitable(returned) else returned
        except Exception as exc:  # noqa: BLE001 - The sampler raises the error.
            error = _portable(exc)
        self.report()
        self.send("reply", number, result, error)

    async def _start(self, create: Callable[[], Engine]) -> None:
        with gc_paused():
            engine = create()
            await engine.start()
        self._engine = engine

    def report(self) -> None:
        """Send new log messages, and the engine's progress if it has changed."""
        for message in self.log.take():
            self.send("log", *message)
        if self._engine is not None and (probe := self._engine.probe()) != self._probe:
            self._probe = probe
            self.send("probe", probe)


def _portable(error: Exception) -> Exception:
    """Return an error that the sampler can unpickle without importing the engine's libraries."""
    if isinstance(error, QuorumError):
        return error
    traceback.print_exception(error)
    return RuntimeError(f"{type(error).__name__}: {error}")


def serve() -> None:
    """Run the host until the sampler closes its socket, whose descriptor is the first command-line argument."""
    connection, host = socket.socket(fileno=int(sys.argv[1])), _Host()
    connection.set_inheritable(False)

    def detach_child() -> None:
        connection.close()  # A copy in the child would hide the host's death from the sampler.
        host.log.stop()
        gc.freeze()  # Scanning the host's objects would copy the pages that both processes share.
        gc.enable()

    async def run() -> None:
        await asyncio.get_running_loop().create_connection(lambda: host, sock=connection)
        while True:
            await asyncio.sleep(PROBE_SECONDS)
            host.report()

    os.register_at_fork(after_in_child=detach_child)
    asyncio.run(run())
