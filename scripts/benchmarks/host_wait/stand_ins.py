"""Samplers and ranks without GPU work. A few Ray actors host all of them, and their calls are real Ray calls."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import shutil
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import ray

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.learner.batching import StepSums
from quorum.learner.rank import Rank, RankSettings
from quorum.learner.rank_group import LearnerRanks
from quorum.learner.sync.transfer import SamplerClient, TransferRequest, TransferResult
from quorum.orchestration.cluster.actors import ActorsRequest, RunActors
from quorum.orchestration.records.log_client import GroupWriteQueue
from quorum.rollout.engine import NO_VERSION, EngineProbe, SamplerInfo, SamplerSettings, group_of
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.rollout.handle import SamplerHandle, SamplerState
from quorum.rollout.pool import SamplerPool
from quorum.rollout.sampler import Sampler
from quorum.sync.messages import TensorMeta, WeightManifest, WeightReceipt, WeightUpdate
from quorum.sync.wire import plan_buckets
from quorum.types import GroupRequest, RolloutGroup

from .clock import Clock
from .workload import COMPLETIONS, MEAN_TOKENS, NUM_TENSORS, UPDATES, Job, answers_to, make_completion

START_SECONDS = 600.0
GPUS_PER_NODE = 8

# ---- Samplers


class Pacer:
    """Holds each request until its longest completion would end on a GPU."""

    def __init__(self, job: Job, clock: Clock) -> None:
        self._job, self._clock = job, clock
        self._lengths, self._end_seconds = job.lengths(), job.end_seconds()
        self._step_starts: dict[int, float] = {}
        self._waiting: list[tuple[float, int, asyncio.Event]] = []
        self._numbers = itertools.count()
        self._task = asyncio.ensure_future(self._release_due_requests())

    async def wait_for_lengths(self, request: GroupRequest) -> list[int]:
        step, place = divmod(request.key.group_id, self._job.num_prompts)
        now = self._clock.now()
        lateness = now - self._step_starts.setdefault(step, now)
        # Only half of the lateness counts, because the engine has worked on earlier requests meanwhile.
        due = now - lateness / 2 + self._end_seconds[place, list(request.drawn)].max()
        is_due = asyncio.Event()
        heapq.heappush(self._waiting, (due, next(self._numbers), is_due))
        await is_due.wait()
        return list(self._lengths[place].tolist())

    async def _release_due_requests(self) -> None:
        while True:
            while self._waiting and self._waiting[0][0] <= self._clock.now():
                heapq.heappop(self._waiting)[2].set()
            await asyncio.sleep(0.01)


class PacedEngine(FakeEngine):
    """Returns the workload's completions on time, and takes weights in chunks, as with CUDA IPC."""

    def __init__(self, settings: SamplerSettings, pacer: Pacer) -> None:
        super().__init__(settings, FakeOptions())
        self._pacer = pacer
        self._has_all_chunks = asyncio.Event()

    async def generate(self, request: GroupRequest, version: int, *_: Any) -> tuple[RolloutGroup, int]:
        lengths = await self._pacer.wait_for_lengths(request)
        number = request.prompt.text.partition("Problem ")[2].partition(".")[0]
        answers = answers_to(int(number))
        completions = [make_completion(request.seed, i, answers[i], lengths[i], version) for i in request.drawn]
        return group_of(request, completions), len(request.prompt.token_ids)

    def probe(self) -> EngineProbe:
        return EngineProbe(tokens_generated=int(time.monotonic()), num_running=0)

    async def update_weights(self, update: WeightUpdate, sampler_id: str) -> WeightReceipt:
        await self._has_all_chunks.wait()
        self._has_all_chunks.clear()
        return await super().update_weights(update, sampler_id)

    async def take_chunk(self, info: dict[str, Any] | None) -> None:
        if info is None:
            self._has_all_chunks.set()


class AllSamplers:
    """A Ray actor that hosts every sampler."""

    def __init__(self, job: Job, clock_path: Path, settings: Sequence[SamplerSettings]) -> None:
        self._job, self._clock_path, self._settings = job, clock_path, settings

    @cached_property
    def _samplers(self) -> list[Sampler]:
        pacer = Pacer(self._job, Clock(self._clock_path))  # This needs the actor's running event loop.
        samplers = [Sampler(settings) for settings in self._settings]
        for sampler, settings in zip(samplers, self._settings, strict=True):
            sampler._engine = PacedEngine(settings, pacer)
        return samplers

    async def call(self, number: int, method: str, *arguments: Any) -> Any:
        return await getattr(self._samplers[number], method)(*arguments)


# ---- Ranks


class IdleRank(Rank):
    """A rank without a model. Rank 0 fetches its completions, and makes the Ray calls of a CUDA IPC transfer."""

    def __init__(self, settings: RankSettings, job: Job) -> None:
        super().__init__(settings)
        self._job = job
        self._client: SamplerClient | None = None
        self._bucket_bytes = settings.config.sync.bucket_mib << 20

    def update(self, orders: Any) -> StepSums:
        return self.step(orders, {}) if self.settings.rank else super().update(orders)

    def step(self, orders: Any, groups: Any) -> StepSums:
        num_tokens = self._job.num_prompts * COMPLETIONS * MEAN_TOKENS
        return StepSums(UPDATES, 0, num_tokens, 0.1, 1.0, 1e-6, 0.0, defaultdict(float, entropy=1e5))

    def describe_version(self, version: int, incarnation: int, of: str = "policy") -> WeightManifest:
        shape = (self._job.num_parameters // NUM_TENSORS // 1024, 1024)
        tensors = [TensorMeta(f"model.layers.{i}.mlp.down_proj.weight", "bfloat16", shape) for i in range(NUM_TENSORS)]
        buckets = plan_buckets(tensors, self._bucket_bytes)
        return WeightManifest(version=version, incarnation=incarnation, buckets=buckets)

    def send(self, sending: TransferRequest) -> TransferResult | None:
        if self.settings.rank:
            return None
        if self._client is None:
            self._client = SamplerClient(sending, 1)
            self._client.init_weight_transfer_engine({"packed": True})
        self._client.begin(sending)
        self._client.start_weight_update()
        for _ in range(0, 2 * self._job.num_parameters, self._bucket_bytes):
            self._client.update_weights({"names": [], "ipc_handles": {}})
        self._client.finish_weight_update()
        return self._client.delivery({})

    def release_gpu_memory(self, offload: bool) -> None:
        return None

    def save(self, path: str, client_state: dict[str, Any]) -> tuple[dict[str, Any], int]:
        return {"format": 1}, 0

    def write_saved(self, path: str) -> dict[str, str]:
        return {}

    def begin_export(self, path: str) -> int:
        return 0

    def finish_export(self, path: str) -> None:
        if not self.settings.rank:
            shutil.copytree(self.settings.config.model.path, path)


class FirstRank:
    """A Ray actor that hosts rank 0."""

    def __init__(self, job: Job, config: RunConfig) -> None:
        self._ranks = [IdleRank(RankSettings(config, rank, "cpu"), job) for rank in range(job.num_gpus)]

    def call(self, number: int, method: str, *arguments: Any) -> Any:
        return getattr(self._ranks[number], method)(*arguments)


class OtherRanks(FirstRank):
    """A Ray actor that hosts all other ranks. The clock recognizes it by its name."""


# ---- The driver's side


@dataclass(frozen=True)
class HostedActor:
    """Stands in for the handle of one sampler or rank inside a hosting actor."""

    host: Any
    number: int
    ballast: Any = None
    """A distinct actor handle, which makes this object as costly to serialize as a real handle."""

    def __getattr__(self, method: str) -> HostedMethod:
        if method.startswith("__"):
            raise AttributeError(method)
        return HostedMethod(self.host.call, self.number, method)


@dataclass(frozen=True)
class HostedMethod:
    call: Any
    number: int
    method: str

    def options(self, concurrency_group: str | None = None, **options: Any) -> HostedMethod:
        return replace(self, call=self.call.options(**options))

    def remote(self, *arguments: Any) -> Any:
        return self.call.remote(self.number, self.method, *arguments)


class UnwatchedRanks(LearnerRanks):
    """Ranks that are never asked for their progress, because those calls overlap with GPU work."""

    def progress(self) -> list[Any]:
        return []


def _start_pool(job: Job, clock_path: Path, config: RunConfig) -> SamplerPool:
    usual = SamplerSettings(
        sampler_id="", model="", max_model_len=8192, weight_backend="ipc", initial_version=NO_VERSION
    )
    settings = [replace(usual, sampler_id=f"sampler-{slot}") for slot in range(job.num_samplers)]
    host: Any = ray.remote(num_cpus=0, max_concurrency=10_000)(AllSamplers).remote(job, clock_path, settings)
    ray.get(host.__ray_ready__.remote(), timeout=START_SECONDS)
    placements: Any = SimpleNamespace(draining_nodes=tuple)
    pool = SamplerPool(placements, config.rollout, config.deadlines)
    unschedulable = ray.remote(resources={"absent": 1})(Sampler)
    for slot, own in enumerate(settings):
        actor = HostedActor(host, slot, unschedulable.remote(own))
        info = SamplerInfo(node_id="none", pid=2**30 + slot, started_at=None, start_seconds=0.0)
        pool.samplers.append(SamplerHandle(slot, own, actor, state=SamplerState.STALE, info=info))
    return pool


def _start_ranks(job: Job, config: RunConfig) -> LearnerRanks:
    config = changed(config, {"learner.num_ranks": job.num_gpus, "learner.zero_stage": 2})
    hosts: list[Any] = [ray.remote(num_cpus=0)(kind).remote(job, config) for kind in (FirstRank, OtherRanks)]
    ray.get([host.__ray_ready__.remote() for host in hosts], timeout=START_SECONDS)
    ranks = UnwatchedRanks(config, [HostedActor(hosts[rank > 0], rank) for rank in range(job.num_gpus)], "cuda")
    ranks._may_share = True
    return ranks


@contextmanager
def open_actors(job: Job, clock_path: Path, request: ActorsRequest, _: object) -> Iterator[RunActors]:
    """Start Ray and the real voting workers, and a real sampler pool and rank group around the stand-ins."""

    def write_queue(*arguments: Any, **options: Any) -> GroupWriteQueue:
        options["keeps"] = job.num_gpus > GPUS_PER_NODE  # On several nodes, the log keeps a copy of each group.
        return GroupWriteQueue(*arguments, **options)

    actors = RunActors.start(replace(request, plan=replace(request.plan, samplers=(), num_ranks=0)))
    try:
        actors.plan = replace(request.plan, colocate=True)
        actors.pool = _start_pool(job, clock_path, request.config)
        actors.learner = _start_ranks(job, request.config)
        with mock.patch("quorum.orchestration.driver.groups.rollout_manager.GroupWriteQueue", write_queue):
            yield actors
    finally:
        actors.pool = actors.learner = None
        actors.stop()
