"""The bytes of a weight transfer, as learner and samplers both see them: sizes, layout of a bucket, checksums; and the
Gloo group that carries them between CPUs.

A bucket is its tensors' raw little-endian bytes in C order, concatenated in manifest order, without padding.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, MutableMapping, Sequence
from datetime import timedelta
from typing import Any

import numpy as np
from numpy.typing import NDArray

from quorum.errors import WeightSyncError
from quorum.machine import interface_of, own_address
from quorum.types import TensorMeta

_ROW, _PART_ROWS = 4096, 2048
"""Words of 8 bytes in a row, and rows that a checksum takes at once: 64 MiB."""
_SHUFFLED_ROWS = 32
"""First rows of a tensor, 1 MiB, of which the order of words within a row counts too."""
_STEP = 6364136223846793005


class TransferAborted(WeightSyncError):
    """A weight transfer ended early because another member failed or stalled. This member can take part in a retry."""


def bucket_bytes(bucket: Sequence[TensorMeta]) -> int:
    """Size of a bucket on the wire."""
    return sum(meta.num_bytes for meta in bucket)


def plan_buckets(tensors: Sequence[TensorMeta], max_bytes: int) -> tuple[tuple[TensorMeta, ...], ...]:
    """Consecutive tensors in buckets of at most `max_bytes`; a larger tensor has a bucket of its own."""
    buckets: list[list[TensorMeta]] = []
    used = 0
    for meta in tensors:
        if not buckets or used + meta.num_bytes > max_bytes:
            buckets.append([])
            used = 0
        buckets[-1].append(meta)
        used += meta.num_bytes
    return tuple(tuple(bucket) for bucket in buckets)


def layout(bucket: Sequence[TensorMeta]) -> Iterator[tuple[TensorMeta, slice]]:
    """Where each tensor's bytes stand in its bucket."""
    start = 0
    for meta in bucket:
        end = start + meta.num_bytes
        yield meta, slice(start, end)
        start = end


def join_gloo(host: str, port: int, epoch: int, rank: int, world_size: int, seconds: float) -> Any:
    """torch's process group of an epoch, once all its members have joined at the learner's store.

    Raises:
        RuntimeError: they have not within `seconds`, which every later wait in the group keeps too.
    """
    from torch.distributed import PrefixStore, ProcessGroupGloo, TCPStore

    timeout = timedelta(seconds=seconds)
    store = TCPStore(host, port, is_master=False, timeout=timeout, wait_for_workers=False)
    options = ProcessGroupGloo._Options()
    options._timeout = timeout
    options._devices = [ProcessGroupGloo.create_device(hostname=own_address(host))]
    return ProcessGroupGloo(PrefixStore(f"quorum-{epoch}", store), rank, world_size, options)


def select_nccl_interface(address: str, environ: MutableMapping[str, str]) -> None:
    """Make NCCL use the network interface that has `address`, the node's address in the Ray cluster.

    Learner ranks and samplers both call this, because they share a communicator. By default NCCL takes the first
    interface that it finds, which other nodes may not reach. A value that the user has set is kept. A loopback address
    means that the cluster has one node, where every interface works.
    """
    if (interface := interface_of(address)) not in (None, "lo"):
        environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")


def raw_bytes(tensor: Any) -> Any:
    """[num_bytes] uint8 view of a tensor; of a copy where it is not contiguous."""
    import torch

    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)


def checksum(raw: Any) -> str:
    """Hash of a tensor's bytes, as 16 hex digits, at the speed of reading them.

    The bytes are a table of words. Its rows are added up, of the first mebibyte the columns too; the sums are mixed,
    and added with a factor each. So words may change places unseen only within 32 KiB, and behind that mebibyte; any
    other error is missed with odds of about 2^-60. Integers alone: a device hashes its own memory and agrees with the
    host.

    Args:
        raw: [n] uint8 torch tensor, on any device.
    """
    int64, total = raw[:0].long().dtype, raw.numel()
    factors = raw.new_tensor(_factors(_ROW + _PART_ROWS), dtype=int64)
    of_columns, of_rows = factors[:_ROW], factors[_ROW:]
    for index, part in enumerate(raw.split(_PART_ROWS * 8 * _ROW)):
        if part.numel() % (8 * _ROW) or part.storage_offset() % 8:  # a copy: whole rows, aligned
            whole = part.new_zeros(part.numel() + -part.numel() % (8 * _ROW))
            whole[: part.numel()] = part
            part = whole
        words = part.view(int64).view(-1, _ROW)
        # Sums wrap around. Unmixed, two errors in the highest bits would cancel out whatever their factors.
        sums = (_mixed(words.sum(1)) * of_rows[: len(words)]).sum()
        if index == 0:
            sums = sums + (_mixed(words[:_SHUFFLED_ROWS].sum(0)) * of_columns).sum()
        total = (total * _STEP + int(sums)) % 2**64
    return f"{total:016x}"


def _mixed(words: Any) -> Any:
    """Their high halves in the low ones too; no two words become one."""
    return words ^ ((words >> 32) & 0xFFFFFFFF)


@functools.cache
def _factors(count: int) -> NDArray[np.int64]:
    """[count] odd and without a pattern (splitmix64)."""
    values = np.arange(1, count + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        values = (values ^ (values >> np.uint64(shift))) * np.uint64(factor)
    values = (values ^ (values >> np.uint64(31))) | np.uint64(1)
    return values.view(np.int64)


def adapter_names(weight: str) -> tuple[str, str]:
    """Names under which the A and B matrices of a weight's adapter travel alone."""
    return f"{weight}.lora_A", f"{weight}.lora_B"


def merge_adapter(base: Any, a: Any, b: Any, scale: float, *, is_transposed: bool) -> Any:
    """W + scale * B A in float32, the only way in which learner and receivers form it: their bits are the same.

    Args:
        base: [outputs, inputs] tensor; [inputs, outputs] if transposed.
        a: [rank, inputs]
        b: [outputs, rank]
    """
    base, a, b = base.float(), a.float(), b.float()
    return base.addmm(*((a.T, b.T) if is_transposed else (b, a)), alpha=scale)
