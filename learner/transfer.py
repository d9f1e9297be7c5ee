"""The learner's end of a weight transfer: vLLM's own trainer engines for GPUs, and one of the same kind for CPUs.

`Connection.send` has an engine read a version (`PolicyWeights`) and bring it to the samplers (`SamplerClient`). torch
is imported where weights are read: the driver knows `Sending` and `Delivery` alone. Ranks on CPUs do without vLLM,
which takes them ten seconds to import.
"""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from quorum.errors import EngineDied, EngineTimeout, WeightSyncError, is_death, reason
from quorum.machine import one_thread
from quorum.types import TransferInit, WeightBackend, WeightManifest, WeightReceipt, WeightUpdate
from quorum.wire import TransferAborted, bucket_bytes, checksum, join_gloo, layout, plan_buckets, raw_bytes

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.distributed import TCPStore

    from quorum.learner.zero import ZeroEngine

REPLY_SECONDS = 20.0
"""For an answer to come back after the deadline that its call keeps itself."""
POLL_SECONDS = 0.5
LAST_STEPS = 3
"""Deadlines of a bucket for what an update does besides."""


class Member(NamedTuple):
    """A sampler that is to get weights."""

    sampler_id: str
    pid: int
    """Of its actor: a replacement has the same id."""
    num_workers: int
    actor: Any
    shared_ranks: tuple[int, ...] = ()
    """Learner ranks whose GPUs the sampler's workers share. Empty if it is not colocated or the ranks are unknown."""


@dataclass(frozen=True, slots=True)
class Sending:
    """A version for some samplers, all with the same transport."""

    members: tuple[Member, ...]
    backend: WeightBackend
    update: WeightUpdate
    join_seconds: float
    port: int = 0
    """On which the learner is joined; 0: any free one."""
    is_average: bool = False
    """Whether the weights are those of the policy's moving average."""

    @property
    def seconds(self) -> float:
        """After which all patience ends: each bucket has its own deadline."""
        num_buckets = len(self.update.manifest.buckets) + LAST_STEPS
        return self.join_seconds + self.update.timeout_seconds * num_buckets + 2 * REPLY_SECONDS


class Delivery(NamedTuple):
    """What became of it, by sampler id."""

    receipts: dict[str, WeightReceipt]
    failed: dict[str, str]
    """Who answered that it could not take it, and why."""
    lost: dict[str, str]
    """Who is gone, or did not answer."""
    checksums: dict[str, str]
    """Of what was sent, by tensor; empty unless asked for."""


class SamplerClient:
    """The samplers as trainer engines see them: vLLM's `VLLMWeightSyncClient` over the actors of one group.

    No call here raises for a sampler that fails: the learner's ranks go on through their collectives, the other
    samplers take the weights, and the driver hears afterwards who did not. The methods without a docstring are those of
    vLLM's protocol; `Connection.send` says when an engine calls them.
    """

    def __init__(self, sending: Sending, first_epoch: int) -> None:
        """Place the members in their groups, numbered from `first_epoch` on: with gloo each sampler has one of its own
        with the learner, so that it alone fails if it dies; with nccl all are in one."""
        self._abort_reason: str | None = None
        self.places: dict[str, dict[str, int]] = {}
        """By sampler: epoch, world size and first rank in its group."""
        is_alone, rank = sending.backend == "gloo", 1
        everybody = 1 + sum(member.num_workers for member in sending.members)
        for number, member in enumerate(sending.members):
            self.places[member.sampler_id] = {
                "epoch": first_epoch + (number if is_alone else 0),
                "world_size": 1 + member.num_workers if is_alone else everybody,
                "rank_offset": 1 if is_alone else rank,
            }
            rank += member.num_workers
        self.begin(sending)

    def begin(self, sending: Sending) -> None:
        """Another version for the same samplers."""
        self.sending = sending
        self._updates: dict[str, Any] = {}
        self.receipts: dict[str, WeightReceipt] = {}
        self.failed: dict[str, str] = {}
        self.lost: dict[str, str] = {}
        self._interrupted: dict[str, str] = {}
        """Reason by sampler ID, for samplers whose transfer ended through another member's failure."""
        self._hurried: dict[str, float] = {}
        """Time by which a sampler whose group is broken must answer, by sampler ID."""
        self._last_progress = time.monotonic()

    @property
    def members(self) -> Sequence[Member]:
        """The samplers that still take part in the transfer."""
        out = self.failed | self.lost | self._interrupted
        return [] if self.is_aborted else [one for one in self.sending.members if one.sampler_id not in out]

    @property
    def is_aborted(self) -> bool:
        """Whether the transfer was given up for all samplers. This happens only with NCCL."""
        return self._abort_reason is not None

    def init_weight_transfer_engine(self, init_info: dict[str, Any]) -> None:
        calls = {}
        for member in self.members:
            init = TransferInit(
                backend=self.sending.backend,
                host=init_info.get("master_address", ""),
                port=init_info.get("master_port", 0),
                timeout_seconds=self.sending.join_seconds,
                options=init_info,
                **self.places[member.sampler_id],
            )
            calls[member.sampler_id] = member.actor.join_transfer.remote(init)
        self._wait_for_answers(calls.items(), self.sending.join_seconds + REPLY_SECONDS)

    def start_weight_update(self) -> None:
        for one in self.members:
            update = replace(self.sending.update, epoch=self.places[one.sampler_id]["epoch"])
            self._updates[one.sampler_id] = one.actor.update_weights.remote(update)

    def update_weights(self, update_info: Any) -> None:
        """With IPC, have the samplers load one chunk. Otherwise wait for their receipts while the rank broadcasts."""
        if self.sending.backend != "ipc":
            self._wait_for_receipts()
            return
        calls = [(one.sampler_id, one.actor.take_chunk.remote(update_info)) for one in self.members]
        # An update call that ends before the last chunk has failed, and its sampler will not take this chunk.
        calls += [(name, self._updates[name]) for name, _ in calls]
        # No margin is added, so that a frozen sampler is dropped before the others stop waiting for the next chunk.
        self._wait_for_answers(calls, self.sending.update.timeout_seconds)

    def finish_weight_update(self, weight_version: str | None = None) -> None:
        if self.sending.backend == "ipc":
            for member in self.members:
                member.actor.take_chunk.remote(None)
            self._wait_for_receipts()

    def report_progress(self) -> None:
        """Restart the timeout for the samplers' answers, because the transfer has advanced."""
        self._last_progress = time.monotonic()

    def hurry(self, name: str) -> None:
        """Give a sampler whose group is broken only `REPLY_SECONDS` more to answer."""
        self._hurried.setdefault(name, time.monotonic() + REPLY_SECONDS)

    def abort(self, why: str) -> None:
        """Give up an NCCL transfer, and tell the samplers to stop waiting for it. Any thread may call this."""
        if self.is_aborted:
            return
        self._abort_reason = why
        for member in self.sending.members:
            if member.sampler_id in self._updates:
                member.actor.cancel_transfer.remote(self.places[member.sampler_id]["epoch"])
                self.hurry(member.sampler_id)

    def delivery(self, checksums: dict[str, str]) -> Delivery:
        """Return the outcome of the finished transfer, with the `checksums` of the tensors that were sent.

        If the transfer broke although no sampler failed, it counts as a failure of every sampler without a receipt.
        This limits the number of retries.
        """
        failed = self.failed
        if not failed and not self.lost:
            missing = [one.sampler_id for one in self.sending.members if one.sampler_id not in self.receipts]
            failed = {name: self._abort_reason or self._interrupted[name] for name in missing}
        return Delivery(self.receipts, failed, self.lost, checksums)

    def _wait_for_receipts(self) -> None:
        calls = [(name, ref) for name, ref in self._updates.items() if name not in self.lost]
        self.receipts = self._wait_for_answers(calls, self.sending.update.timeout_seconds + REPLY_SECONDS)

    def _wait_for_answers(self, calls: Iterable[tuple[str, Any]], seconds: float) -> dict[str, Any]:
        """Wait for each sampler's first answer. Return the successful ones by sampler ID, and record the failures.

        Args:
            calls: pairs of a sampler ID and the Ray reference of a call to that sampler.
            seconds: time without progress after which samplers that have not answered count as lost.
        """
        import ray

        pending, answers = {ref: name for name, ref in calls}, {}
        self.report_progress()
        while pending:
            done, _ = ray.wait(list(pending), num_returns=1, timeout=POLL_SECONDS)
            if done:
                ended = {name := pending[done[0]]}
                try:
                    answer = ray.get(done[0], timeout=REPLY_SECONDS)
                    if not self.is_aborted:  # A member that aborts may forward undefined bytes to the next one.
                        answers[name] = answer
                except ray.exceptions.RayError as error:
                    self._record_error(name, error)
            else:
                now, deadline = time.monotonic(), self._last_progress + seconds
                ended = {name for name in pending.values() if now > min(deadline, self._hurried.get(name, math.inf))}
                self.lost |= dict.fromkeys(ended, "It did not answer in time.")
            pending = {ref: name for ref, name in pending.items() if name not in ended}
            if self.sending.backend == "nccl" and (problems := self._interrupted | self.failed | self.lost):
                self.abort(next(iter(problems.values())))  # A broadcast cannot complete without every member.
        return answers

    def _record_error(self, name: str, error: Exception) -> None:
        cause = getattr(error, "cause", None)
        if is_death(error) or isinstance(error, TimeoutError) or isinstance(cause, EngineDied | EngineTimeout):
            self.lost[name] = reason(error)
        elif isinstance(cause, TransferAborted):
            self._interrupted[name] = reason(error)
        else:
            self.failed[name] = reason(error)


class PolicyWeights:
    """A version where training keeps it: it is that version until the optimizer writes. A `WeightSource` of vLLM's.

    To iterate is a collective of all ranks under ZeRO-3, to be gone through to the end.
    """

    def __init__(
        self, model: nn.Module, engine: ZeroEngine, dtype: str, max_bytes: int, *, only_adapters: bool = False
    ) -> None:
        """Describe a model's weights; nothing is read yet.

        Args:
            model: the Hugging Face model inside the engine, or one partitioned alike.
            engine: gathers them.
            dtype: the samplers' type.
            max_bytes: gathered at once, and the size of a bucket.
            only_adapters: leave the base weights out, which receivers read themselves.
        """
        from quorum.learner.export import adapters_alone, plan_merges, published_parts

        published = published_parts(model, dtype)
        self._parts = adapters_alone(published) if only_adapters else published
        self._merges = plan_merges(published) if only_adapters else ()
        self._engine, self.max_bytes = engine, max_bytes
        self.checksums: dict[str, str] | None = None
        """Of what is read, by name, where a dictionary was put here."""
        self.on_read: Callable[[], None] = lambda: None
        """Called after each tensor is read, to report progress."""

    def manifest(self, version: int, incarnation: int) -> WeightManifest:
        """What is read, as samplers are told."""
        metas = [meta for part in self._parts for meta in part.tensors]
        buckets = plan_buckets(metas, self.max_bytes)
        return WeightManifest(version=version, incarnation=incarnation, buckets=buckets, merges=self._merges)

    def metadata(self) -> list[Any]:
        """See vLLM's."""
        import torch
        from vllm.distributed.weight_transfer.base import ParamMeta

        return [ParamMeta(m.name, getattr(torch, m.dtype), m.shape) for part in self._parts for m in part.tensors]

    def __iter__(self) -> Iterator[tuple[str, Tensor]]:
        from quorum.learner.export import read_parts

        for name, tensor in read_parts(self._parts, self._engine, self.max_bytes):
            if self.checksums is not None:
                self.checksums[name] = checksum(raw_bytes(tensor))
            self.on_read()
            yield name, tensor

    def read_checksums(self) -> dict[str, str]:
        """Of every tensor, by name. A collective under ZeRO-3."""
        return {name: checksum(raw_bytes(tensor)) for name, tensor in self}


class GlooTrainer:
    """Like vLLM's trainer engines, with a Gloo group for each sampler: one that dies fails alone."""

    def __init__(self, client: SamplerClient, source: PolicyWeights, *, is_sender: bool) -> None:
        self.client, self.source, self._is_sender = client, source, is_sender
        self._store: TCPStore | None = None
        self.groups: dict[str, Any] = {}
        """By sampler."""

    def connect(self, host: str, port: int, seconds: float) -> None:
        """Serve the store where members meet at this rank, have them join, and keep the groups that came about."""
        self._store, port = serve_store(host, port, None, seconds)
        names = [member.sampler_id for member in self.client.members]
        threads = ThreadPoolExecutor(len(names) + 1)  # all join at once
        told = threads.submit(self.client.init_weight_transfer_engine, {"master_address": host, "master_port": port})
        joins = {}
        for name in names:
            place = self.client.places[name]
            joins[name] = threads.submit(join_gloo, host, port, place["epoch"], 0, place["world_size"], seconds)
        futures.wait([told, *joins.values()], timeout=seconds + REPLY_SECONDS)
        threads.shutdown(wait=False)
        self.groups = {
            name: joining.result(timeout=0)
            for name, joining in joins.items()
            if joining.done() and joining.exception(timeout=0) is None
        }
        for name in joins.keys() - self.groups.keys():
            self.client.failed.setdefault(name, f"it did not join within {seconds:g} s")

    def send_weights(self) -> None:
        """Bring a version to all members. A collective; the other ranks only gather."""
        if not self._is_sender:
            for _ in self.source:
                pass
            return
        self.client.start_weight_update()
        thread = ThreadPoolExecutor(1)
        try:
            answers = thread.submit(self.client.update_weights, None)
            with one_thread():  # samplers load meanwhile
                self._send()
            answers.result(timeout=self.client.sending.seconds)
        finally:
            thread.shutdown(wait=False)
        self.client.finish_weight_update()

    def _send(self) -> None:
        """Bucket by bucket; one is under way while the next is put together."""
        import torch

        update = self.client.sending.update
        sizes = [bucket_bytes(bucket) for bucket in update.manifest.buckets]
        staging = torch.empty((min(2, len(sizes)), max(sizes, default=0)), dtype=torch.uint8)
        pairs = iter(self.source)
        under_way: dict[str, Any] = {}
        for number, bucket in enumerate(update.manifest.buckets):
            flat = staging[number % 2][: sizes[number]]
            for _, place in layout(bucket):
                flat[place].copy_(raw_bytes(next(pairs)[1]))
            self._finish(under_way, update.timeout_seconds)
            deadline = timedelta(seconds=update.timeout_seconds)
            under_way = {name: group.broadcast(flat, 0, timeout=deadline) for name, group in self.groups.items()}
        self._finish(under_way, update.timeout_seconds)
        next(pairs, None)  # to the end, as the other ranks

    def _finish(self, under_way: dict[str, Any], seconds: float) -> None:
        """Wait for a bucket; who does not take it has left."""
        for name, work in under_way.items():
            try:
                work.wait(timedelta(seconds=seconds))
            except RuntimeError:  # its own answer says why, if it comes
                del self.groups[name]
                self.client.hurry(name)
        self.client.report_progress()

    def shutdown(self) -> None:
        """Leave all groups; who waits in one gets an error."""
        self.groups, self._store = {}, None


class Connection:
    """One rank's part of a group of samplers, for as many versions as its members stay the same."""

    def __init__(self, rank: int, host: str) -> None:
        self._rank, self._host = rank, host
        self.engine: Any = None
        """vLLM's or ours, while there is a group."""
        self._members: Sequence[tuple[str, int]] = ()
        self._num_epochs = self._num_groups = 0

    def send(self, sending: Sending, source: PolicyWeights) -> Delivery | None:
        """Bring a version to samplers. A collective of all ranks; rank 0 says what became of it.

        The engine calls the client back: `init_weight_transfer_engine` when it is made; at each version
        `start_weight_update`, `update_weights` (with ipc for each chunk) and `finish_weight_update`.

        Raises:
            WeightSyncError: the port is taken.
        """
        update, members = sending.update, [(member.sampler_id, member.pid) for member in sending.members]
        if self.engine is None or self._members != members:
            self.close()
            client = SamplerClient(sending, self._num_epochs + 1)
            self._num_epochs += len(sending.members)
        else:
            client = self.engine.client
            client.begin(sending)
        sent: dict[str, str] = {}
        source.on_read = client.report_progress
        source.checksums = sent if update.verify and self._rank == 0 else None
        try:
            if self.engine is None:
                self.engine, self._members = self._connect(sending, client, source), members
            self.engine.source = source
            self.engine.send_weights()
        finally:
            source.checksums = None
        if self._rank:
            return None
        if client.is_aborted or len(client.receipts) < len(members):
            self.close()
        return client.delivery(sent)

    def close(self) -> None:
        """Leave the group, if there is one; members that wait in it get an error."""
        engine, self.engine = self.engine, None
        if engine is not None:
            engine.shutdown()

    def _connect(self, sending: Sending, client: SamplerClient, source: PolicyWeights) -> Any:
        port = sending.port + self._num_groups % 2 if sending.port else 0  # that of the group before may be busy
        self._num_groups += 1
        if sending.backend == "gloo":
            trainer = GlooTrainer(client, source, is_sender=not self._rank)
            if not self._rank:
                trainer.connect(self._host, port, sending.join_seconds)
            return trainer
        from quorum.learner.gpu_transfer import IpcTrainer, NcclTrainer

        shared = {"client": client, "source": source, "is_sender": not self._rank, "packed": True}
        if sending.backend == "nccl":
            nccl = NcclTrainer(**shared, packed_buffer_size_bytes=source.max_bytes)
            if not self._rank:
                world_size = client.places[sending.members[0].sampler_id]["world_size"]
                nccl.connect(self._host, port, world_size, sending.join_seconds)
            return nccl
        # Unlike NCCL's buffer, the shared buffer must hold the largest tensor.
        size = max(map(bucket_bytes, sending.update.manifest.buckets), default=0)
        ipc = IpcTrainer(**shared, packed_buffer_size_bytes=size)
        ipc.has_receiver = any(self._rank in one.shared_ranks or not one.shared_ranks for one in sending.members)
        if not self._rank:
            client.init_weight_transfer_engine({"packed": True})
        return ipc


def listen(host: str, port: int) -> tuple[socket.socket, int]:
    """Bind a listening socket to `host`, on a free port for 0.

    Raises:
        WeightSyncError: the port is taken.
    """
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
    except OSError as error:
        listener.close()
        raise WeightSyncError(
            f"the learner cannot listen for samplers on {host}:{port}: {error}; set sync.port to 0 for any free one"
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
    """Start a rendezvous store that takes over a listening socket.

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
