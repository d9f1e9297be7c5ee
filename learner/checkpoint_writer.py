"""Copies a rank's checkpoint to host memory, so that training can continue while the files are written.

DeepSpeed's decoupled checkpoint engine does not serve here. It needs a compiled extension, and it reads the live
tensors, which a colocated rank may move off the GPU before the write ends.
"""

from __future__ import annotations

import io
import pickle
import socket
import zlib
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from quorum.host.machine import memory_bytes

from .checkpoint import hash_file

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

    def __init__(self, budget_bytes: float) -> None:
        self._budget_bytes = budget_bytes
        self._paths: list[Path] = []
        self._copies: dict[Path, Any] = {}
        self.copied_bytes = 0

    def save(self, state_dict: Any, path: str | Path) -> None:
        """Copy a file's content for `finish` to write. If the copy would exceed the budget, write the file now."""
        self._paths.append(Path(path))
        state = _SplitState(state_dict)
        if self.copied_bytes + state.num_bytes > self._budget_bytes:
            torch.save(state_dict, path)
        else:
            self._copies[Path(path)] = state.copy_to_host()
            self.copied_bytes += state.num_bytes

    def finish(self) -> dict[Path, str]:
        """Write and release the copies, flush all files to disk, and return their hashes."""
        for path in list(self._copies):
            torch.save(self._copies.pop(path), path)
        return {path: hash_file(path) for path in self._paths}


class _SplitState(pickle.Pickler):
    """Separates the tensors of any object from its remaining data. DeepSpeed's state has tensors inside of classes."""

    def __init__(self, state: Any) -> None:
        self._pickled = io.BytesIO()
        self._tensors: list[Tensor] = []
        super().__init__(self._pickled)
        self.dump(state)
        self._storages = {tensor.untyped_storage() for tensor in self._tensors}
        self.num_bytes = sum(storage.nbytes() for storage in self._storages)

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, Tensor):
            return None
        self._tensors.append(value)
        return len(self._tensors) - 1

    def copy_to_host(self) -> Any:
        """Return a deep copy of the state. Tensors that share memory, such as tied weights, share it in the copy."""
        copies = {storage: torch.UntypedStorage(storage.nbytes()).copy_(storage) for storage in self._storages}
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
