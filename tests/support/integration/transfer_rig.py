"""Runs GPU weight transfers in one process, with threads in place of learner ranks, sampler actors and vLLM workers.

These parts are real: the driver's `WeightSync`, the ranks' `Connection`, `Sampler`, `VllmEngine`, the receivers, and
vLLM's transfer engines. Ray, the ranks' collectives and vLLM's engine process are replaced here, and CUDA in
`fake_cuda`.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest
import ray
import torch
from vllm.model_executor.model_loader.reload.direct import record_checkpoint_layout, track_loaded_params

from quorum.learner.sync.transfer import Connection, PolicyWeights, TransferRequest, TransferResult
from quorum.orchestration.driver.weight_sync import WeightSync
from quorum.registry import Options
from quorum.rollout.engine import NO_VERSION, SamplerSettings
from quorum.rollout.engines.vllm import VllmEngine
from quorum.rollout.sampler import Sampler
from quorum.rollout.transfer.receiver import IpcReceiver, NcclReceiver, ReceiptExtension
from tests.support.integration import fake_cuda

BUCKET_BYTES = 1024
NUM_RANKS = 2
REPLY_SECONDS = 3.0
"""Replaces the learner's margin for late answers. The sampler's margin is three quarters of it, as in production."""
PATIENCE_SECONDS = 20.0
"""Time after which a test gives up on a transfer."""
SIZES = (BUCKET_BYTES, *[BUCKET_BYTES // 8] * 80)
"""The numbers of float32 values in the model's tensors. The first fills four of the 44 buckets, like an embedding."""
MODEL_CONFIG = SimpleNamespace(word_embeddings_untied_by_checkpoint=False)


def start_thread(gpu: int) -> ThreadPoolExecutor:
    """Return one thread that stands for a process on the given GPU."""
    return ThreadPoolExecutor(1, initializer=setattr, initargs=(fake_cuda.PROCESS, "gpu", gpu))


class ReceivingModel(torch.nn.Module):
    """Keeps a copy of each tensor that it is asked to load. vLLM's direct reload requires all of `names`."""

    def __init__(self, names: list[str]) -> None:
        super().__init__()
        self.loaded: dict[str, torch.Tensor] = {}
        self.chunk_bytes: list[int] = []
        """For each call of `load_weights`, the size of the tensors that a chunk has completed."""
        self.before_load: Callable[[], None] = lambda: None
        track_loaded_params(self)
        self.load_weights([(name, torch.empty(0)) for name in names])
        record_checkpoint_layout(self)
        self.chunk_bytes.clear()

    def load_weights(self, weights: list[tuple[str, torch.Tensor]]) -> set[str]:
        self.before_load()
        self.chunk_bytes.append(sum(tensor.nbytes for _, tensor in weights))
        self.loaded |= {name: tensor.clone() for name, tensor in weights}
        return {name for name, _ in weights}


class Worker(ReceiptExtension):
    """The transfer methods of a vLLM worker, including its refusal to start an update during another."""

    def __init__(self, backend: str, rank: int, num_workers: int, gpu: int, names: list[str]) -> None:
        parallel = SimpleNamespace(data_parallel_index=0, world_size=num_workers, rank=rank)
        config = SimpleNamespace(parallel_config=parallel, model_config=MODEL_CONFIG)
        self.model, self.model_runner, self.thread = ReceivingModel(names), None, start_thread(gpu)
        receiver = NcclReceiver if backend == "nccl" else IpcReceiver
        self.weight_transfer_engine = receiver(None, config, torch.device("cpu"), self.model)
        self._weight_update_active = False

    def init_weight_transfer_engine(self, init_info: dict[str, Any]) -> None:
        self.weight_transfer_engine.init_transfer_engine(self.weight_transfer_engine.parse_init_info(init_info))

    def start_weight_update(self) -> None:
        if self._weight_update_active:
            raise RuntimeError("an update is already active")
        self.weight_transfer_engine.start_weight_update()
        self._weight_update_active = True

    def update_weights(self, update_info: dict[str, Any]) -> None:
        try:
            self.weight_transfer_engine.update_weights(update_info)
        except BaseException:
            self._end_weight_update(refresh=False)
            raise

    def finish_weight_update(self) -> None:
        try:
            self.weight_transfer_engine.finish_weight_update()
        finally:
            self._end_weight_update(refresh=False)

    def _end_weight_update(self, refresh: bool) -> None:
        self._weight_update_active = False


class EngineProcess:
    """Replaces vLLM's `AsyncLLM`. Like vLLM, it reads the workers' answers in order and stops at the first error."""

    def __init__(self, workers: list[Worker]) -> None:
        self.workers, self.errored = workers, False

    async def collective_rpc(self, method: str, kwargs: dict[str, Any] | None = None) -> list[Any]:
        calls = [one.thread.submit(getattr(one, method), **(kwargs or {})) for one in self.workers]
        try:
            return [await asyncio.wrap_future(call) for call in calls]
        except Exception as error:  # noqa: BLE001
            raise Exception(str(error)) from None  # noqa: TRY002 - vLLM passes on only the text

    async def init_weight_transfer_engine(self, request: Any) -> None:
        await self.collective_rpc("init_weight_transfer_engine", {"init_info": request.init_info})

    async def start_weight_update(self) -> None:
        await self.collective_rpc("start_weight_update")

    async def update_weights(self, request: Any) -> None:
        await self.collective_rpc("update_weights", {"update_info": request.update_info})

    async def finish_weight_update(self, _: str) -> None:
        await self.collective_rpc("finish_weight_update")

    async def _succeed(self, **_: Any) -> bool:
        return True

    pause_generation = resume_generation = reset_prefix_cache = _succeed


class RemoteError(ray.exceptions.RayError):
    """Carries an actor's exception, as Ray's `RayTaskError` does."""

    def __init__(self, cause: BaseException) -> None:
        super().__init__(str(cause))
        self.cause = cause


class Actor:
    """Replaces the Ray actor around a `Sampler`. `actor.method.remote(...)` returns a future."""

    def __init__(self, sampler: Sampler, loop: asyncio.AbstractEventLoop) -> None:
        self.sampler, self._loop = sampler, loop
        self.state = "alive"
        """"alive", "frozen" or "dead"."""
        self.delays: dict[str, float] = {}
        """Seconds by which calls to a method arrive late."""
        self.calls: list[tuple[str, Future[Any]]] = []

    def __getattr__(self, method: str) -> Any:
        handle = SimpleNamespace(remote=lambda *arguments: self._submit(method, arguments), options=lambda **_: handle)
        return handle

    def kill(self) -> None:
        self.state = "dead"
        for _, answer in list(self.calls):
            with suppress(futures.InvalidStateError):
                answer.set_exception(ray.exceptions.RayActorError())

    def _submit(self, method: str, arguments: tuple[Any, ...]) -> Future[Any]:
        self.calls.append((method, answer := Future()))
        if self.state == "dead":
            self.kill()
        elif self.state == "alive":
            asyncio.run_coroutine_threadsafe(self._run(method, arguments, answer), self._loop)
        return answer

    async def _run(self, method: str, arguments: tuple[Any, ...], answer: Future[Any]) -> None:
        await asyncio.sleep(self.delays.get(method, 0.0))
        [result] = await asyncio.gather(getattr(self.sampler, method)(*arguments), return_exceptions=True)
        if self.state == "alive" and isinstance(result, BaseException):
            answer.set_exception(RemoteError(result))
        elif self.state == "alive":
            answer.set_result(result)


class Ranks:
    """Replaces `LearnerRanks`, DeepSpeed's ZeRO-3 gathers and `torch.distributed`. Rank r is on GPU r."""

    device = torch.device("cpu")

    def __init__(self, sizes: Sequence[int]) -> None:
        self.model = torch.nn.ParameterList(torch.zeros(size) for size in sizes)
        self.threads = [start_thread(rank) for rank in range(NUM_RANKS)]
        self.weights = [PolicyWeights(self.model, self, "float32", BUCKET_BYTES) for _ in self.threads]  # type: ignore[arg-type]
        self.connections = [Connection(rank, "127.0.0.1") for rank in range(NUM_RANKS)]
        self.num_gathers = [0] * NUM_RANKS
        self.before_gather: Callable[[], None] = lambda: None
        self.transfers: list[tuple[TransferResult, float]] = []
        """The outcome and the duration in seconds of each transfer."""
        self.meeting = threading.Barrier(NUM_RANKS)
        self._offers: list[Any] = [None] * NUM_RANKS

    def describe_version(self, version: int, incarnation: int, _: str) -> Any:
        for number, parameter in enumerate(self.model.parameters()):
            parameter.data.copy_(torch.arange(len(parameter)) + 1000 * number + version / 32)
        return self.weights[0].manifest(version, incarnation)

    def send(self, sending: TransferRequest) -> Callable[[float], TransferResult | None]:
        began = time.monotonic()
        requests = [sending.for_other_ranks() if rank else sending for rank in range(NUM_RANKS)]
        parts = zip(self.threads, self.connections, requests, self.weights, strict=True)
        calls = [thread.submit(connection.send, request, weights) for thread, connection, request, weights in parts]

        def wait(seconds: float) -> TransferResult | None:
            done, pending = futures.wait(calls, seconds, futures.FIRST_EXCEPTION)
            for call in done:
                call.result()  # An error here is a failure of the learner.
            assert time.monotonic() - began < PATIENCE_SECONDS, "the transfer does not end"
            if pending:
                return None
            self.transfers.append((calls[0].result(), time.monotonic() - began))
            return calls[0].result()

        return wait

    @contextmanager
    def gathered(self, parameters: list[torch.Tensor]) -> Iterator[None]:
        self.before_gather()
        self.num_gathers[fake_cuda.PROCESS.gpu] += 1
        self._exchange(("gather", *map(id, parameters)), None)
        fake_cuda.PROCESS.synchronize()  # DeepSpeed synchronizes the device after a gather.
        yield

    def barrier(self) -> None:
        self._exchange("barrier", None)

    def all_gather_object(self, results: list[Any], value: Any) -> None:
        results[:] = self._exchange("all_gather_object", value)

    def broadcast_object_list(self, values: list[Any], src: int) -> None:
        values[:] = self._exchange("broadcast_object_list", list(values))[src]

    def _exchange(self, collective: Any, value: Any) -> list[Any]:
        self._offers[fake_cuda.PROCESS.gpu] = collective, value
        self.meeting.wait(PATIENCE_SECONDS)
        offers = list(self._offers)
        self.meeting.wait(PATIENCE_SECONDS)
        assert all(other == collective for other, _ in offers), "the ranks are in different collectives"
        return [value for _, value in offers]


class Rig:
    """A learner of two ranks and a pool of samplers. It also replaces `SamplerPool` and its roster for `WeightSync`."""

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        backend: str,
        sync_seconds: float = 60,
        join_seconds: float = 10,
        sizes: Sequence[int] = SIZES,
    ) -> None:
        self.nccl, self.ipc = fake_cuda.install(monkeypatch)
        self.ranks, self.supervisor, self._backend = Ranks(sizes), self, backend
        self.alive: list[Any] = []
        self.lost: dict[str, str] = {}
        self.ended = threading.Event()
        self._started: list[Any] = []
        self._pids = itertools.count()
        self._loop = asyncio.new_event_loop()
        self._loop_thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._loop_thread.start()
        monkeypatch.setattr(ray, "wait", _wait_for_one)
        monkeypatch.setattr(ray, "put", lambda value: value)
        monkeypatch.setattr(ray, "get", lambda future, timeout: future.result(timeout))
        for name in ("barrier", "all_gather_object", "broadcast_object_list"):
            monkeypatch.setattr(torch.distributed, name, getattr(self.ranks, name))
        monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
        monkeypatch.setattr(torch.distributed, "get_world_size", lambda: NUM_RANKS)
        monkeypatch.setattr("quorum.learner.sync.transfer.POLL_SECONDS", 0.05)
        monkeypatch.setattr("quorum.sync.wire.REPLY_SECONDS", REPLY_SECONDS)
        monkeypatch.setattr("quorum.learner.sync.transfer.REPLY_SECONDS", REPLY_SECONDS)
        monkeypatch.setattr("quorum.rollout.engines.vllm._REPLY_SECONDS", 0.75 * REPLY_SECONDS)
        config: Any = SimpleNamespace(
            sync=SimpleNamespace(port=0, join_seconds=join_seconds, verify_every=0, kv_cache="recompute"),
            deadlines=SimpleNamespace(sync_seconds=sync_seconds),
            rollout=SimpleNamespace(max_off_policy_steps=0, fleet=()),
        )
        self.sync = WeightSync(config, self.ranks, self, incarnation=0)  # type: ignore[arg-type]

    def add_sampler(self, slot: int, num_workers: int = 1) -> Any:
        """Start a sampler without weights. Return its handle, which also has its `workers` and its `process`."""
        pid = next(self._pids)
        settings = SamplerSettings(
            sampler_id=f"s{pid}",
            model="none",
            max_model_len=8,
            tensor_parallel_size=num_workers,
            weight_backend=self._backend,  # type: ignore[arg-type]
            shares_device=self._backend == "ipc",
            initial_version=NO_VERSION,
        )
        names = [name for name, _ in self.ranks.model.named_parameters()]
        workers = [
            Worker(self._backend, rank, num_workers, slot * num_workers + rank, names) for rank in range(num_workers)
        ]
        sampler, engine = Sampler(settings), VllmEngine(settings, Options())
        sampler._engine, engine._llm = engine, EngineProcess(workers)
        handle = SimpleNamespace(sampler_id=settings.sampler_id, slot=slot, settings=settings, num_workers=num_workers)
        vars(handle).update(info=SimpleNamespace(pid=pid), version=NO_VERSION, failed_transfers=0)
        vars(handle).update(actor=Actor(sampler, self._loop), workers=workers, process=engine._llm)
        self.alive.append(handle)
        self._started.append(handle)
        return handle

    def has_weights(self, handle: Any) -> bool:
        """Return whether the driver, the sampler and each of its workers agree that it has the learner's weights."""
        expected = dict(self.ranks.model.named_parameters())
        return handle.version == handle.actor.sampler._version == self.sync.version and all(
            torch.equal(worker.model.loaded[name], tensor)
            for worker in handle.workers
            for name, tensor in expected.items()
        )

    def hang(self) -> None:
        """Block the calling thread until the test has ended."""
        self.ended.wait(300)
        raise RuntimeError("the test has ended")

    def close(self) -> None:
        """Release and end all threads."""
        self.ended.set()
        self.nccl.close()
        self.ranks.meeting.abort()
        for handle in self._started:
            handle.actor.kill()
            handle.process.errored = True
        asyncio.run_coroutine_threadsafe(_cancel_other_tasks(), self._loop).result(PATIENCE_SECONDS)
        for thread in [*self.ranks.threads, *(worker.thread for one in self._started for worker in one.workers)]:
            thread.shutdown()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._loop_thread.join(PATIENCE_SECONDS)
        self._loop.close()

    def mark_stale(self, handle: Any) -> None:
        handle.version = NO_VERSION

    def mark_ready(self, handle: Any, version: int) -> None:
        handle.version, handle.failed_transfers = version, 0

    def handle_failure(self, handle: Any, why: str, kind: Any = None) -> None:
        self.alive = [one for one in self.alive if one is not handle]
        self.lost[handle.sampler_id] = why

    def retire_leaving(self) -> None:
        """Do nothing, because no sampler is being removed."""

    def reset_health_timers(self) -> None:
        """Do nothing, because no health checks run."""


def _wait_for_one(refs: list[Future[Any]], num_returns: int, timeout: float) -> tuple[list[Any], list[Any]]:
    futures.wait(refs, timeout, futures.FIRST_COMPLETED)
    done = [ref for ref in refs if ref.done()][:num_returns]
    return done, [ref for ref in refs if ref not in done]


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
