"""Host memory that successive saves reuse, because touching new pages takes longer than copying into them."""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate

import torch
from torch import Tensor

ALIGNMENT = 64


class HostMemory:
    """Blocks of memory for the copies of one save. Between saves, the kernel may take them back for other uses."""

    def __init__(self) -> None:
        self._free: list[mmap.mmap] = []
        self._taken: list[mmap.mmap] = []

    def take(self, sizes: Sequence[int]) -> list[Tensor]:
        """Return an uninitialized tensor of bytes for each size. Each has a separate storage until `release`."""
        padded = (size + -size % ALIGNMENT for size in sizes)
        *offsets, total = accumulate(padded, initial=0)
        block = self._free.pop(0) if self._free else None
        if block is None or len(block) < total:
            block = _new_block(total)
        self._taken.append(block)
        return [_bytes_in(block, offset, size) for offset, size in zip(offsets, sizes, strict=True)]

    def release(self) -> None:
        """Keep the taken blocks for the next save. They count as available memory, and their content is undefined."""
        taken, self._taken, self._free = self._taken, [], []
        for block in taken:
            with suppress(OSError):  # Where the kernel cannot reclaim a block, it is not kept.
                block.madvise(mmap.MADV_FREE)
                self._free.append(block)


def _new_block(size: int) -> mmap.mmap:
    block = mmap.mmap(-1, max(1, size), flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with suppress(OSError):  # Huge pages only make the first copy faster.
        block.madvise(mmap.MADV_HUGEPAGE)
    return block


def _bytes_in(block: mmap.mmap, offset: int, size: int) -> Tensor:
    if not size:
        return torch.empty(0, dtype=torch.uint8)
    return torch.frombuffer(block, dtype=torch.uint8, count=size, offset=offset)
