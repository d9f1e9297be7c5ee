"""The parts of a weight transfer that learner and samplers share: bucket layout, checksums and connection setup.

A bucket is a batch of tensors that is sent as one message. It consists of the tensors' raw little-endian bytes in C
order, concatenated without padding in the order that the `WeightManifest` lists.
"""

from __future__ import annotations

import functools
import itertools
import socket
from collections.abc import Iterable, Iterator, MutableMapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from ..errors import WeightSyncError
from ..host.machine import interface_of, own_address
from .dither import dithered
from .messages import TensorMeta

if TYPE_CHECKING:
    from torch.distributed import TCPStore

POLL_SECONDS = 0.1
"""The interval at which the learner checks whether a sampler that it waits for has died."""
REPLY_SECONDS = 20.0
"""Extra time that the learner waits beyond a sampler's own timeout, so that the sampler's reply can still arrive."""
# `checksum` views a tensor as rows of `_ROW` 8-byte words, and processes `_PART_ROWS` rows (64 MiB) at a time.
_ROW, _PART_ROWS = 4096, 2048
# The number of leading 32 KiB rows (1 MiB in all) for which `checksum` sums the columns as well as the rows. The column
# sums detect 8-byte words that have swapped places within a row.
_SHUFFLED_ROWS = 32
_STEP = 6364136223846793005


class TransferAborted(WeightSyncError):
    """A weight transfer ended early because another process failed or stalled. This process can join a retry."""


def bucket_bytes(bucket: Sequence[TensorMeta]) -> int:
    """Return the total size in bytes of the tensors in `bucket`."""
    return sum(meta.num_bytes for meta in bucket)


def plan_buckets(tensors: Sequence[TensorMeta], max_bytes: int) -> tuple[tuple[TensorMeta, ...], ...]:
    """Split the tensors, in order, into batches (buckets) of at most `max_bytes`, each to be sent as one message.

    A tensor that is larger than `max_bytes` gets a bucket to itself.
    """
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
    """Yield (tensor, byte range) for each tensor in `bucket`, when the tensors are packed into one flat buffer."""
    start = 0
    for meta in bucket:
        end = start + meta.num_bytes
        yield meta, slice(start, end)
        start = end


def join_gloo(host: str, port: int, epoch: int, rank: int, world_size: int, seconds: float) -> Any:
    """Join a Gloo process group, and return it once all members have joined.

    Args:
        host: address of the learner's rendezvous store.
        port: port of that store.
        epoch: version number of the process group. It keeps successive groups apart, because they share one store.
        rank: this process's rank in the group. The learner is rank 0.
        world_size: number of members.
        seconds: timeout for joining, and the default timeout of the group's operations.

    Raises:
        RuntimeError: the group was not complete in time.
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

    By default, NCCL takes the first interface that it finds, which other nodes may be unable to reach. Both learner
    ranks and samplers call this function, because they exchange weights.

    The function changes nothing if the user has already chosen an interface. It also changes nothing for a loopback
    address, because the cluster then has only one node.
    """
    if (interface := interface_of(address)) not in (None, "lo"):
        environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")


def raw_bytes(tensor: Any) -> Any:
    """Return a tensor's bytes as a flat uint8 tensor. The result is a view unless the tensor is not contiguous."""
    import torch

    return tensor.detach().contiguous().reshape(-1).view(torch.uint8)


def checksum(raw: Any) -> str:
    """Return a hash of a tensor's bytes as 16 hex digits. Hashing is about as fast as reading the bytes.

    The bytes are treated as a table of 8-byte words, with 32 KiB per row. The hash combines the sum of every row with
    the column sums of the first MiB. Only integer arithmetic is used, so GPUs and CPUs give the same result.

    Beyond the first MiB, the hash does not detect words that swap places within one row. Any other error goes
    undetected with a probability of about 2^-60.

    Args:
        raw: [n] uint8 torch tensor on any device.
    """
    return bucket_checksums([("", raw)])[""]


def bucket_checksums(tensors: Iterable[tuple[str, Any]]) -> dict[str, str]:
    """Return the `checksum` of each tensor's bytes, by name.

    All results are read from the device together, because each read waits for the GPU and a mixture has many tensors.
    """
    import torch

    factors: dict[torch.device, torch.Tensor] = {}
    sums: dict[torch.device, list[torch.Tensor]] = {}
    sizes = []
    for name, tensor in tensors:
        raw = raw_bytes(tensor)
        if raw.device not in factors:
            factors[raw.device] = raw.new_tensor(_factors(_ROW + _PART_ROWS), dtype=torch.int64)
        parts = list(_part_sums(raw, factors[raw.device]))
        sums.setdefault(raw.device, []).extend(parts)
        sizes.append((name, raw.device, raw.numel(), len(parts)))
    unread = {device: iter(torch.stack(parts).tolist()) for device, parts in sums.items()}
    found = {}
    for name, device, num_bytes, num_parts in sizes:
        total = num_bytes
        for part_sum in itertools.islice(unread[device], num_parts):
            total = (total * _STEP + part_sum) % 2**64
        found[name] = f"{total:016x}"
    return found


def _part_sums(raw: Any, factors: Any) -> Iterator[Any]:
    """Yield the hash of each 64 MiB of `raw`, as an int64 scalar on its device."""
    of_columns, of_rows = factors[:_ROW], factors[_ROW:]
    for index, part in enumerate(raw.split(_PART_ROWS * 8 * _ROW)):
        if part.numel() % (8 * _ROW) or part.storage_offset() % 8:  # Copy it to pad and align it.
            whole = part.new_zeros(part.numel() + -part.numel() % (8 * _ROW))
            whole[: part.numel()] = part
            part = whole
        words = part.view(factors.dtype).view(-1, _ROW)
        # Sums wrap around. Without mixing, two errors in the highest bit would cancel for any choice of factors.
        sums = (_mixed(words.sum(1)) * of_rows[: len(words)]).sum()
        if index == 0:
            sums = sums + (_mixed(words[:_SHUFFLED_ROWS].sum(0)) * of_columns).sum()
        yield sums


def _mixed(words: Any) -> Any:
    # XOR the high half of each 64-bit word into its low half. This is invertible, so it causes no hash collisions.
    return words ^ ((words >> 32) & 0xFFFFFFFF)


@functools.cache
def _factors(count: int) -> NDArray[np.int64]:
    """Return `count` odd pseudo-random 64-bit integers, generated with splitmix64."""
    values: NDArray[np.uint64] = np.arange(1, count + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        values = (values ^ (values >> np.uint64(shift))) * np.uint64(factor)
    values = (values ^ (values >> np.uint64(31))) | np.uint64(1)
    factors: NDArray[np.int64] = values.view(np.int64)
    return factors


def adapter_names(weight: str) -> tuple[str, str]:
    """Return the names under which the learner sends the LoRA matrices A and B of the weight named `weight`."""
    return f"{weight}.lora_A", f"{weight}.lora_B"


def merge_adapter(
    base: Any, a: Any, b: Any, scale: float, *, is_transposed: bool, dither_key: int | None = None
) -> Any:
    """Return `base + scale * b @ a` in float32. Learner and samplers both use this function, to get identical bits.

    Args:
        base: [outputs, inputs] weight, or [inputs, outputs] if `is_transposed` is set.
        a: [rank, inputs] LoRA matrix A.
        b: [outputs, rank] LoRA matrix B.
        dither_key: the seed with which to dither `base`, so that small changes survive rounding to bfloat16.
    """
    base, a, b = base.float(), a.float(), b.float()
    if dither_key is not None:
        base = dithered(base, dither_key)
    return base.addmm(*((a.T, b.T) if is_transposed else (b, a)), alpha=scale)


def listen(host: str, port: int) -> tuple[socket.socket, int]:
    """Return a socket that listens on `host`, and its port. If `port` is 0, any free port is used.

    Raises:
        WeightSyncError: the port is in use.
    """
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
    except OSError as error:
        listener.close()
        raise WeightSyncError(
            f"The learner cannot listen for samplers on {host}:{port}: {error}. Set sync.port=0 to use any free port."
        ) from error
    listener.listen(128)
    return listener, listener.getsockname()[1]


def serve_store(host: str, port: int, world_size: int | None, seconds: float) -> tuple[TCPStore, int]:
    """Start a rendezvous store that listens only on `host`. Return it and its port without waiting for clients.

    Raises:
        WeightSyncError: the port is in use.
    """
    listener, port = listen(host, port)
    return open_store(listener, host, world_size, seconds, wait=False), port


def open_store(listener: socket.socket, host: str, world_size: int | None, seconds: float, *, wait: bool) -> TCPStore:
    """Start a torch.distributed `TCPStore` server on a socket that is already listening.

    Args:
        listener: the socket, bound to `host`.
        host: the address that clients connect to.
        world_size: number of members including this process, or None if it is not fixed.
        seconds: timeout of the store's operations.
        wait: whether to block until all members have connected.

    Raises:
        RuntimeError: `wait` is set and a member did not connect within `seconds`.
    """
    from torch.distributed import TCPStore

    return TCPStore(
        host,
        listener.getsockname()[1],
        world_size,
        is_master=True,
        timeout=timedelta(seconds=seconds),
        wait_for_workers=wait,
        master_listen_fd=listener.detach(),
        use_libuv=True,
    )
