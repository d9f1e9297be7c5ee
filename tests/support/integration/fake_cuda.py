"""Fakes of the NCCL library, CUDA streams and CUDA IPC, so that vLLM's real transfer engines can run on a CPU.

Each thread stands for one process with one GPU. vLLM's `PyNcclCommunicator` and its rendezvous store are the real ones.
"""

from __future__ import annotations

import ctypes
import inspect
import itertools
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.multiprocessing.reductions import rebuild_cuda_tensor

ABORT_SECONDS = 0.2
"""Time between the release of an aborted communicator's kernels and the end of the abort."""
_HANDLE_FIELDS = tuple(inspect.signature(rebuild_cuda_tensor).parameters)


@dataclass(eq=False)
class Communicator:
    """One member's end of an NCCL group."""

    group: list[Communicator]
    rank: int
    world_size: int
    state: str = "open"
    """"open", "aborting" or "destroyed"."""
    buffers: list[tuple[int, int]] = field(default_factory=list)
    """Address and size in bytes of each broadcast that this member has enqueued."""
    num_completed: int = 0


class FakeNccl:
    """Replaces vLLM's `NCCLLibrary`.

    As in NCCL, a broadcast is only enqueued. Synchronizing its stream blocks until all members have enqueued theirs, or
    until this member aborts its own communicator. An abort releases the stream first and frees the communicator later.
    """

    def __init__(self) -> None:
        self.communicators: list[Communicator] = []
        self.misuses: list[str] = []
        """Calls on a communicator that was being aborted or was destroyed. With real NCCL these can crash."""
        self.before_broadcast: Callable[[Communicator], None] = lambda _: None
        self._groups: dict[int, list[Communicator]] = defaultdict(list)
        self._ids = itertools.count()
        self._changed = threading.Condition()
        self._is_closed = False

    @property
    def num_destroyed(self) -> int:
        return sum(one.state == "destroyed" for one in self.communicators)

    def close(self) -> None:
        """Make every blocked call raise, so that no thread outlives the test."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def ncclGetRawVersion(self) -> int:
        return 22907

    def ncclGetVersion(self) -> str:
        return "2.29.7"

    def ncclGetUniqueId(self) -> int:
        return next(self._ids)

    def ncclCommInitRank(self, world_size: int, unique_id: int, rank: int) -> Communicator:
        with self._changed:
            group = self._groups[unique_id]
            group.append(communicator := Communicator(group, rank, world_size))
            self._changed.notify_all()
        self._wait(lambda: len(group) == world_size)
        self.communicators.append(communicator)
        return communicator

    def ncclAllReduce(self, *_: Any) -> None:
        """Do nothing. vLLM calls this only to warm a new communicator up."""

    def ncclBroadcast(self, _: Any, buffer: Any, size: int, dtype: Any, root: int, one: Communicator, __: Any) -> None:
        self.before_broadcast(one)
        with self._changed:
            self._require_open(one, "broadcast")
            number = len(one.buffers)
            one.buffers.append((buffer.value, size))
            if all(len(member.buffers) > number and member.state == "open" for member in one.group):
                [(source, num_bytes)] = [member.buffers[number] for member in one.group if member.rank == root]
                for member in one.group:
                    assert member.buffers[number][1] == num_bytes, "the members cut their chunks differently"
                    ctypes.memmove(member.buffers[number][0], source, num_bytes)
                    member.num_completed += 1
                self._changed.notify_all()
        PROCESS.stream.pending.append(lambda: self._wait(lambda: one.num_completed > number or one.state != "open"))

    def ncclCommAbort(self, one: Communicator) -> None:
        with self._changed:
            self._require_open(one, "abort")
            one.state = "aborting"
            self._changed.notify_all()
        if len(one.buffers) > one.num_completed:
            time.sleep(ABORT_SECONDS)
        one.state = "destroyed"

    def _require_open(self, one: Communicator, call: str) -> None:
        if one.state != "open":
            self.misuses.append(f"{call} on rank {one.rank} while {one.state}")
            raise RuntimeError("NCCL error: invalid usage")

    def _wait(self, is_done: Callable[[], bool]) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: is_done() or self._is_closed, 300) or self._is_closed:
                raise RuntimeError("the test has ended")


class Stream:
    """A CUDA stream. Only broadcasts are deferred, so waiting for an event blocks the thread at once."""

    def __init__(self) -> None:
        self.pending: list[Callable[[], None]] = []
        """One blocking call for each enqueued broadcast."""
        self._outer: list[Stream] = []

    def __enter__(self) -> None:
        self._outer.append(PROCESS.stream)
        PROCESS.stream = self

    def __exit__(self, *_: object) -> None:
        PROCESS.stream = self._outer.pop()

    def synchronize(self) -> None:
        while self.pending:
            self.pending.pop(0)()

    def wait_stream(self, other: Stream) -> None:
        other.synchronize()

    def wait_event(self, event: Event) -> None:
        event.synchronize()


class Event:
    """A CUDA event, which stands for the broadcasts that a stream held when the event was recorded."""

    def record(self, stream: Stream | None = None) -> None:
        self._pending = list((stream or PROCESS.stream).pending)

    def synchronize(self) -> None:
        for wait in self._pending:
            wait()


class _Process(threading.local):
    """The CUDA state of the process that the current thread stands for."""

    def __init__(self) -> None:
        self.gpu = 0
        self.stream = self.default_stream = Stream()
        self.side_streams = (Stream(), Stream(), Stream())

    def synchronize(self) -> None:
        for stream in (self.default_stream, *self.side_streams):
            stream.synchronize()


PROCESS = _Process()


class FakeIpc:
    """Replaces torch's sharing of CUDA tensors. As in torch, an export is freed when its counter is exactly zero."""

    def __init__(self) -> None:
        self.opened: list[int] = []
        """The GPU of each export that a receiver has opened."""
        self.held: dict[int, torch.Tensor] = {}
        """The exported buffers that have not been freed, by export number."""
        self._counters: dict[int, int] = {}
        self._numbers = itertools.count()
        self._gpus: dict[int, int] = {}

    def export(self, tensor: torch.Tensor) -> tuple[None, tuple[Any, ...]]:
        number = next(self._numbers)
        self._counters[number], self._gpus[number], self.held[number] = 1, PROCESS.gpu, tensor
        values = {"ref_counter_handle": b"counters", "ref_counter_offset": number}
        return None, tuple(values.get(name) for name in _HANDLE_FIELDS)

    def open(self, *handle: Any) -> torch.Tensor:
        number = handle[_HANDLE_FIELDS.index("ref_counter_offset")]
        self.opened.append(self._gpus[number])
        mapping = self.held[number].detach()
        weakref.finalize(mapping, self.release, b"counters", number)
        return mapping

    def release(self, counter_file: bytes, number: int) -> None:
        assert counter_file == b"counters"
        self._counters[number] -= 1

    def collect(self) -> None:
        for number in list(self.held):
            if self._gpus[number] == PROCESS.gpu and self._counters[number] == 0:
                del self.held[number]


def install(monkeypatch: pytest.MonkeyPatch, device: str = "cpu") -> tuple[FakeNccl, FakeIpc]:
    """Replace NCCL and CUDA for the rest of the test. Return the fakes, which record how they were used.

    Tensors that vLLM allocates on a GPU are placed on `device`.
    """
    from vllm.distributed.device_communicators import pynccl
    from vllm.distributed.weight_transfer import packed_tensor

    nccl, ipc, empty, connect = FakeNccl(), FakeIpc(), torch.empty, pynccl.PyNcclCommunicator.__init__

    def empty_without_gpu(*size: Any, **options: Any) -> torch.Tensor:
        is_on_gpu = str(options.get("device")).startswith("cuda")
        return empty(*size, **(options | {"device": device} if is_on_gpu else options))

    for owner, name, fake in [
        (pynccl, "NCCLLibrary", lambda _: nccl),
        (pynccl, "current_stream", lambda: PROCESS.stream),
        (pynccl.PyNcclCommunicator, "__init__", lambda self, group, **_: connect(self, group, device)),
        (pynccl.PyNcclCommunicator, "_stream_handle", lambda *_: 0),
        (packed_tensor, "_get_streams", lambda _, count: PROCESS.side_streams[:count]),
        (packed_tensor, "reduce_tensor", ipc.export),
        (packed_tensor, "rebuild_cuda_tensor", ipc.open),
        (torch.UntypedStorage, "_release_ipc_counter_cuda", ipc.release),
        (torch.Tensor, "record_stream", lambda *_: None),
        (torch, "empty", empty_without_gpu),
        (torch, "Event", Event),
        (torch.accelerator, "current_device_index", lambda: 0),
        (torch.accelerator, "current_stream", lambda *_: PROCESS.stream),
        (torch.accelerator, "device_index", nullcontext),
        (torch.accelerator, "empty_cache", lambda: None),
        (torch.accelerator, "synchronize", PROCESS.synchronize),
        (torch.cuda, "synchronize", PROCESS.synchronize),
        (torch.cuda, "stream", lambda stream: stream),
        (torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid=f"GPU-{PROCESS.gpu}")),
        (torch.cuda, "ipc_collect", ipc.collect),
    ]:
        monkeypatch.setattr(owner, name, fake)
    return nccl, ipc
