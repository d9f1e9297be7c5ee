"""Copies a rank's checkpoint to host memory, so that training can continue while the files are written.

The copy itself runs beside the next generation. The rank waits for it only before it changes or moves a saved tensor.

DeepSpeed's decoupled checkpoint engine does not serve here. It needs a compiled extension, and it reads the live
tensors, which a colocated rank may move off the GPU before the write ends.
"""

from __future__ import annotations

import io
import os
import pickle
import socket
import threading
import zlib
from pathlib import Path
from typing import Any, BinaryIO

import torch
import torch.distributed as dist
import xxhash
from torch import Tensor
from torch.utils.serialization import config as serialization

from quorum.host.machine import memory_bytes

from .checkpoint import XXH3
from .host_memory import HostMemory

MEMORY_SHARE = 0.5
"""The fraction of a node's available memory that the copies of all its ranks may take."""


def copy_budget(device: str) -> float:
    """Return the bytes of host memory that this rank's copy may take. This is a collective call."""
    _, available = memory_bytes()
    nodes = torch.zeros(dist.get_world_size(), dtype=torch.int64, device=device)
    nodes[dist.get_rank()] = own = zlib.crc32(socket.gethostname().encode())
    dist.all_reduce(nodes)
    return MEMORY_SHARE * available / nodes.tolist().count(own)


class CheckpointWriter:
    """Writes one rank's files of one checkpoint, in the format of `torch.save`."""

    def __init__(self, budget_bytes: float, memory: HostMemory | None = None) -> None:
        """Prepare a checkpoint whose copies take at most `budget_bytes` of `memory`."""
        self._budget_bytes = budget_bytes
        self._memory = memory or HostMemory()
        self._hashes: dict[Path, str] = {}
        self._uncopied: dict[Path, _SplitState] = {}
        self._copies: dict[Path, Any] = {}
        self._copying = threading.Lock()
        self._writing = threading.Lock()
        self.copied_bytes = 0

    def save(self, state_dict: Any, path: str | Path) -> None:
        """Note a file's content for `copy_tensors`. If the copy would exceed the budget, write the file now."""
        state = _SplitState(state_dict)
        if self.copied_bytes + state.num_bytes > self._budget_bytes:
            self._hashes[Path(path)] = _write(state_dict, Path(path))
        else:
            self._uncopied[Path(path)] = state
            self.copied_bytes += state.num_bytes

    def copy_tensors(self) -> None:
        """Copy the saved tensors, or wait for the thread that does. They must not change before this returns."""
        with self._copying:
            for path in list(self._uncopied):
                self._copies[path] = self._uncopied[path].copy_to(self._memory)
                del self._uncopied[path]

    def finish(self) -> dict[Path, str]:
        """Write and release the copies, flush all files to disk, and return their hashes. Any thread may call this."""
        self.copy_tensors()
        with self._writing:
            for path in list(self._copies):
                self._hashes[path] = _write(self._copies[path], path)
                del self._copies[path]
                if not self._copies:
                    self._memory.release()
            for path in self._hashes:
                with path.open("rb") as file:
                    os.fsync(file.fileno())
        return self._hashes


def _write(state: Any, path: Path) -> str:
    """Write `state` as `torch.save` does, and return the file's checksum. That replaces the slower CRCs of the zip."""
    with path.open("wb") as file, serialization.patch("save.compute_crc32", False):
        hashing = _HashingFile(file)
        torch.save(state, hashing)
    return XXH3 + hashing.digest.hexdigest()


class _HashingFile:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.digest = xxhash.xxh3_128()

    def write(self, data: memoryview) -> int:
        self.digest.update(data)
        return self._file.write(data)

    def flush(self) -> None:
        self._file.flush()


class _SplitState(pickle.Pickler):
    """Separates the tensors of any object from its remaining data. DeepSpeed's state has tensors inside of classes."""

    def __init__(self, state: Any) -> None:
        self._pickled = io.BytesIO()
        self._tensors: list[Tensor] = []
        super().__init__(self._pickled)
        self.dump(state)
        self._storages = list(dict.fromkeys(tensor.untyped_storage() for tensor in self._tensors))
        self.num_bytes = sum(storage.nbytes() for storage in self._storages)

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, Tensor):
            return None
        self._tensors.append(value.detach())  # This keeps the storage, even if `value.data` is replaced later.
        return len(self._tensors) - 1

    def copy_to(self, memory: HostMemory) -> Any:
        """Return a deep copy of the state. Tensors that share memory, such as tied weights, share it in the copy."""
        pairs = zip(self._storages, memory.take([storage.nbytes() for storage in self._storages]), strict=True)
        copies = {storage: block.untyped_storage().copy_(storage) for storage, block in pairs}
        tensors = [
            torch.empty(0, dtype=one.dtype).set_(
                copies[one.untyped_storage()], one.storage_offset(), one.shape, one.stride()
            )
            for one in self._tensors
        ]
        return _StateJoiner(self._pickled.getvalue(), tensors).load()


class _StateJoiner(pickle.Unpickler):
    def __init__(self, pickled: bytes, tensors: list[Tensor]) -> None:
        super().__init__(io.BytesIO(pickled))
        self._tensors = tensors

    def persistent_load(self, index: int) -> Tensor:
        return self._tensors[index]
