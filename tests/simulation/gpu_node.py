"""A simulated GPU node on which the real driver trains.

Engines and ranks book the planner's bytes for real model shapes, and a booking that does not fit fails as in CUDA.
The driver, the sampler pool, `Sampler`, the sleep logic of `VllmEngine`, `Rank`, its choice of tensors to offload and
the offload itself are the real code. vLLM's workers, the models and the weight transfer are simulated.
`tests/integration/planning/test_resident_memory.py` compares the simulated models' memory with that of real ranks.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace
from unittest import mock

import ray
import torch

from quorum.configs.sections import changed
from quorum.learner.batching import StepSums
from quorum.learner.models import LearnerModels
from quorum.learner.objective import SUMS
from quorum.learner.rank import Rank
from quorum.learner.spans import SpanRecorder
from quorum.learner.sync.transfer import TransferResult
from quorum.learner.zero import ZeroEngine
from quorum.orchestration.cluster import actors
from quorum.orchestration.cluster.cluster import Cluster
from quorum.orchestration.cluster.fleet import Place, Places
from quorum.orchestration.cluster.gpus import Gpu
from quorum.orchestration.planning import memory as planner
from quorum.orchestration.planning.disk import DiskNeed
from quorum.orchestration.planning.gpu_budget import HEADROOM, RUNTIME_BYTES, sampler_memory
from quorum.registry import Entry, Options
from quorum.rollout import watchdog
from quorum.rollout.engines import ENGINES
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.rollout.engines.vllm import VllmEngine
from quorum.rollout.engines.vllm_options import VllmOptions, engine_arguments
from quorum.rollout.sampler import Sampler
from quorum.sync.messages import ScoredText, TensorMeta, TransferInit, WeightManifest
from quorum.types import GroupScores
from tests.simulation.in_process_ray import in_process_ray

SCALE = 1e6
"""Simulated bytes per real byte. A rank's state consists of real tensors, so that the real offload can move it."""
NO_PROCESS = 2**23
"""A process id above Linux's maximum. The driver signals the processes of ranks that it stops."""
VLLM_DEFAULT_SHARE = 0.92


class SimulatedGpu:
    """The memory of one GPU. The planner's allowance for CUDA contexts and fragmentation is always in use."""

    def __init__(self, node, total_bytes):
        self.total_bytes, self.peak_bytes, self._node = total_bytes, 0.0, node
        self._booked = {("system", "contexts"): (1 - HEADROOM) * total_bytes}
        self._lock = threading.RLock()

    def bookings(self):
        """Return the bytes by (owner, name). A tensor counts with the current size of its storage."""
        with self._lock:
            return {
                key: SCALE * one.untyped_storage().nbytes() if isinstance(one, torch.Tensor) else one
                for key, one in self._booked.items()
            }

    @property
    def free_bytes(self):
        return self.total_bytes - sum(self.bookings().values())

    def book(self, owner, name, size):
        """Allocate a number of bytes or a tensor. Raise torch's out-of-memory error if the GPU is then overfull."""
        with self._lock:
            self._booked[owner, name] = size
            if self.free_bytes < -1:
                held = ", ".join(f"{name} {size / 1e9:.1f} GB" for (_, name), size in self.bookings().items() if size)
                self.free(owner, name)
                self.fail(f"CUDA out of memory for {name} on {self.total_bytes / 1e9:.0f} GB: {held}")
            self.peak_bytes = max(self.peak_bytes, self.total_bytes - self.free_bytes)

    def fail(self, message):
        self._node.failures.append(message)  # The driver recovers from some failures, but none may happen.
        raise torch.OutOfMemoryError(message)

    def free(self, owner, *names):
        """Free the named bookings of an owner, or all of them."""
        with self._lock:
            for key in [key for key in self._booked if key[0] is owner and (not names or key[1] in names)]:
                del self._booked[key]


class SimulatedVllm:
    """Books memory as vLLM's GPU workers do, given the engine arguments. See vllm/v1/worker/gpu_worker.py."""

    errored = False

    def __init__(self, node, settings):
        self.gpus, arguments = node.gpus_of_sampler(settings), engine_arguments(settings)
        total = self.gpus[0].total_bytes
        planned = sampler_memory(node.config, node.shape, device_bytes=total, mean_completion_tokens=1)
        self._requested = arguments.get("gpu_memory_utilization", VLLM_DEFAULT_SHARE) * total
        self._working = planned.memory.bytes_of_part("activations of one pass") + planned.memory.bytes_of_part("logits")
        weights = planned.memory.bytes_of_part("weights")
        cache = arguments.get("kv_cache_memory_bytes") or self._requested - weights - self._working - RUNTIME_BYTES
        self._least_cache = planned.least_cache_bytes
        self.sizes = {"weights": weights, "kv_cache": cache}
        self._may_sleep = arguments.get("enable_sleep_mode", False)
        self.arguments = arguments

    def start(self):
        for gpu in self.gpus:
            if gpu.free_bytes < self._requested - 1:
                gpu.fail(f"Free memory on startup ({gpu.free_bytes:.3g}) is less than {self._requested:.3g} bytes")
            if self.sizes["kv_cache"] < self._least_cache:
                gpu.fail("The KV cache cannot hold one sequence of max_model_len tokens")
        for name, size in {"runtime": RUNTIME_BYTES, **self.sizes, "activations": self._working}.items():
            self.book(name, size)

    def book(self, name, size):
        for gpu in self.gpus:
            gpu.book(self, f"engine {name}", size)

    def free(self, *names):
        for gpu in self.gpus:
            gpu.free(self, *(f"engine {name}" for name in names))

    async def sleep(self, level):
        assert self._may_sleep and level == 2
        self.free("weights", "kv_cache", "activations")

    async def wake_up(self, tags):
        for tag in tags:
            self.book(tag, self.sizes[tag])

    async def generate(self, *_, priority=0):
        assert (self, "engine kv_cache") in self.gpus[0].bookings(), "the engine generates while it sleeps"
        self.book("activations", self._working)
        yield SimpleNamespace(finished=True, prompt_logprobs=[None, {1: SimpleNamespace(logprob=0.0)}])


class SimulatedEngine(FakeEngine):
    """Takes its tokens from the fake engine and its sleep and wake behaviour from the real `VllmEngine`."""

    def __init__(self, node, settings):
        super().__init__(settings, FakeOptions(answers=("\\boxed{1}", "\\boxed{2}"), seconds_per_group=0.05))
        self._node, self._name, self._real = node, settings.sampler_id, VllmEngine(settings, Options())
        self._is_colocated = settings.shares_device
        self.vllm = self._real._llm = node.engines[self._name] = SimulatedVllm(node, settings)

    async def start(self):
        self.vllm.start()
        self._node.record("engine start", sampler=self._name)
        await asyncio.sleep(self._node.engine_start_seconds)

    async def generate(self, request, version, on_completion=None):
        await self._real.score([0, 1])  # Every request takes the same path to the KV cache.
        self._node.record("generate", request=request, sampler=self._name)
        return await super().generate(request, version, on_completion)

    async def score(self, token_ids):
        await self._real.score([0, 1])
        return await super().score(token_ids)

    async def update_weights(self, update, sampler_id):
        assert (self.vllm, "engine weights") in self.vllm.gpus[0].bookings(), "weights arrive while the engine sleeps"
        self.vllm.book("transfer", self._node.receiver_bytes(is_colocated=self._is_colocated))
        self.vllm.free("transfer")
        return await super().update_weights(update, sampler_id)

    async def sleep(self):
        await super().sleep()
        await self._real.sleep()

    async def wake(self):
        await super().wake()
        await self._real.wake()

    async def wake_cache(self):
        await self._real.wake_cache()


class SimulatedSampler(Sampler):
    """The real sampler, whose engine frees its memory when the sampler ends."""

    node = None

    def on_exit(self):
        if (engine := self.node.engines.pop(self._settings.sampler_id, None)) is not None:
            engine.free()
        if self._tools is not None:  # A real sampler's tool processes end with its own process.
            self._tools.stop()

    async def stop(self):
        self.on_exit()
        await super().stop()


def module_of(weights):
    return SimpleNamespace(parameters=lambda: [weights], named_parameters=lambda: [("weights", weights)])


class SimulatedModels:
    """Stands in for a rank's models and its updater."""

    def __init__(self, node, gpu, share):
        self._node, self._gpu, self._tensors = node, gpu, {}
        self._limit_bytes = (share or 1.0) * gpu.total_bytes
        self.memory = planner.learner_memory(node.config, node.shape, on_gpu=True)
        self.policy, self.average = self, None
        self.spans = SpanRecorder(torch.device("cpu"))
        self.num_updates, self.kl_coefficient, self.rate_factor = 0, 0.0, 1.0

    def allocate(self, *, with_moments):
        """Allocate the permanent state. Adam's moments appear with the first update or a checkpoint."""
        for part in self.memory.parts:
            is_due = with_moments or not part.name.endswith("Adam's moments")
            if part.place == "device" and part.phase == "always" and is_due:
                size = math.floor(part.num_bytes / SCALE)
                tensor = self._tensors.setdefault(part.name, torch.empty(size, dtype=torch.uint8))
                assert tensor.untyped_storage().nbytes() == size, f"{part.name} is used while it is offloaded"
                self._gpu.book(self, part.name, tensor)

    def cache(self, name, phases):
        """Allocate temporary memory. torch keeps it in its cache until `empty_cache` is called."""
        parts = [part for part in self.memory.parts if part.place == "device" and part.phase in phases]
        cached = self._gpu.bookings().get((self, "torch's cache"), 0.0)
        self._gpu.book(self, "torch's cache", max(cached, sum(part.num_bytes for part in parts)))
        held = sum(size for (owner, _), size in self._gpu.bookings().items() if owner is self)
        if held > self._limit_bytes:
            self._gpu.fail(f"CUDA out of memory: the rank holds {held:.3g} of {self._limit_bytes:.3g} allowed bytes")
        self._node.record(name)

    def idle(self):
        """Run the real `LearnerModels.idle` on the simulated tensors."""
        reference = self._tensors.get("reference model")
        models = SimpleNamespace(
            engine=self._zero_engine(""),
            critic_engine=self._zero_engine("critic: ") if "critic: weights" in self._tensors else None,
            frozen=None if reference is None else SimpleNamespace(module=module_of(reference)),
        )
        return LearnerModels.idle(models)

    def _zero_engine(self, prefix):
        """Return a real `ZeroEngine` that finds the simulated tensors where DeepSpeed keeps the real ones."""
        weights = self._tensors.get(f"{prefix}weights")
        master = self._tensors.get(f"{prefix}master weights", weights)
        moments = self._tensors.get(f"{prefix}Adam's moments")
        engine = object.__new__(ZeroEngine)
        engine.section = self._node.config.learner
        engine._engine = SimpleNamespace(
            module=module_of(weights),
            basic_optimizer=SimpleNamespace(state={} if moments is None else {master: {"exp_avg": moments}}),
            optimizer=SimpleNamespace(
                single_partition_of_fp32_groups=[master],
                fp32_partitioned_groups_flat=[master],
                grad_partitions_flat_buffer=self._tensors.get(f"{prefix}gradients"),
            ),
        )
        return engine

    def run(self, orders, groups):
        self.allocate(with_moments=True)
        for name in ("forward", "backward", "step"):
            self.cache("update", set(planner.PHASES[name]) - {"always"})
        self.num_updates += 1
        return StepSums(1, 0, 1, 0.0, 1.0, 1e-6, 0.0, dict.fromkeys(SUMS, 0.0))

    def save(self, writer, directory, state):
        self.allocate(with_moments=True)
        directory.mkdir(parents=True, exist_ok=True)
        (directory / f"state-{id(self)}.json").write_text(json.dumps(state))
        self._node.record("save")

    def load(self, directory, manifest):
        self.allocate(with_moments=True)
        self._node.record("load")
        return json.loads(next(directory.glob("state-*.json")).read_text())


class SimulatedConnection:
    """Books a rank's transfer buffers and has the samplers take an update. No bytes move."""

    def __init__(self, rank, *_):
        self._rank = rank

    def send(self, sending, models):
        models.cache("send", ("sync",))
        if self._rank:
            return None
        init = TransferInit(
            backend=sending.backend, epoch=0, host="", port=0, world_size=2, rank_offset=1, timeout_seconds=10
        )
        result = TransferResult({}, {}, {}, {})
        for one in sending.members:
            try:
                ray.get(one.actor.join_transfer.remote(init), timeout=10)
                result.receipts[one.sampler_id] = ray.get(one.actor.update_weights.remote(sending.update), timeout=10)
            except ray.exceptions.ActorDiedError as error:  # A real rank also survives the death of a sampler.
                result.lost[one.sampler_id] = str(error)
        return result


def score_groups(models, groups, *_):
    """Book the memory of a scoring pass, and give each completion its index as its score."""
    models.cache("score", ("score",))
    indices = (tuple(float(one.index) for one in group.completions) for group in groups)
    return [GroupScores(entropies=values, self_certainties=values) for values in indices]


class SimulatedRank(Rank):
    """The real rank without a process group, around simulated models."""

    node = None
    current = threading.local()

    def __init__(self, settings):
        with mock.patch.dict(os.environ):
            super().__init__(settings)
        self.gpu = self.node.gpu_of_rank(settings.rank)
        self._models = SimulatedModels(self.node, self.gpu, settings.gpu_share)

    def pid(self):
        return NO_PROCESS

    def import_libraries(self):
        pass

    def open_rendezvous(self):
        return "127.0.0.1", 0

    def start(self, host, port):
        SimulatedRank.current.rank = self
        self._updater, self._recomputation = self._models, None
        self._engine = SimpleNamespace(device="cuda")
        self._models.allocate(with_moments=False)
        self.node.record("rank start")
        return {}, True

    def describe_version(self, version, incarnation, of="policy"):
        self._published[of], self._weights[of] = version, self._models
        meta = TensorMeta("weight", "bfloat16", (1,))
        return WeightManifest(version=version, incarnation=incarnation, buckets=((meta,),))

    def score_text(self, prompt, context_length):
        self._models.cache("weight check", ("sync",))
        return ScoredText(((1, 1),), 1, (-0.5,))  # The fake engine gives the same score.

    def begin_export(self, path):
        self._models.cache("export", ("sync",))
        if self.settings.rank == 0:
            self.node.copy_model_files(path)
        self._empty_cache_if_colocated()
        return 0

    def finish_export(self, path):
        pass

    def stop(self):
        pass

    def on_exit(self):
        self.gpu.free(self._models)

    @classmethod
    def empty_cache(cls):
        cls.current.rank.gpu.free(cls.current.rank._models, "torch's cache")


class GpuNode:
    """The GPUs and the host memory of one machine, and a record of what ran on them."""

    def __init__(self, name, gpu_bytes, num_gpus, shape, host_bytes=2e12, capability=9.0, gpus_per_host=None):
        """With `gpus_per_host`, the run sees several hosts of that size, which each have `host_bytes` of memory."""
        self.gpus_per_host = gpus_per_host or num_gpus
        self.capability, self.has_nvlink = capability, True
        self.name, self.shape, self.host_bytes = name, shape, host_bytes
        self.gpus = [SimulatedGpu(self, int(gpu_bytes) >> 20 << 20) for _ in range(num_gpus)]
        self.failures, self.events, self.actors = [], [], []
        self.on_event = lambda name, **details: None
        self.config = self.plan = None
        self.engines, self.engine_start_seconds = {}, 0.0

    def record(self, name, **details):
        self.events.append(name)
        self.on_event(name, **details)

    def gpu_of_rank(self, rank):
        return self.gpus[rank]

    def gpus_of_sampler(self, settings):
        """Return the GPUs of a sampler. Colocated samplers start at GPU 0, and dedicated ones follow the ranks."""
        kind, _, slot = settings.sampler_id.partition(".")[0].partition("-")
        width = settings.tensor_parallel_size
        first = 0 if self.plan.colocate else self.plan.num_ranks
        first += width * (int(slot) + (self.plan.num_samplers if kind == "teacher" else 0))
        return self.gpus[first : first + width]

    def receiver_bytes(self, *, is_colocated):
        return planner.transfer_bytes(changed(self.config, {"cluster.colocate": is_colocated}), self.shape).receiver

    def copy_model_files(self, path):
        shutil.copytree(self.config.model.path, path)

    def kill(self, matches):
        """Kill the newest actor for whose instance `matches` is true."""
        next(actor for actor in reversed(self.actors) if matches(actor.instance)).kill()

    def _start_cluster(self, config, plan, namespace):
        self.config, self.plan = config, plan
        return Cluster(plan, namespace, True, config.deadlines.start_seconds)

    @staticmethod
    def _reserve_places(cluster, plan):
        names = [f"sampler-{slot}" for slot in range(plan.num_samplers)]
        names += [f"teacher-{slot}" for slot in range(len(plan.teachers))]
        return Places([{}] * plan.num_ranks, {name: Place(None) for name in names})

    @contextmanager
    def running(self) -> Iterator[None]:
        """Make this node the machine on which `train` runs."""

        async def gpus_of(bundles):
            return [str(bundle) for bundle in bundles]

        memory = f"{int(self.gpus[0].total_bytes) >> 20} MiB"
        gpu = Gpu(self.name, "", memory, self.capability, self.host_bytes, self.gpus_per_host, self.has_nvlink)
        listed = (gpu,) * len(self.gpus)
        scaled_host = self.host_bytes / SCALE
        replaced = {
            "torch.cuda.device_count": lambda: len(self.gpus),
            "torch.cuda.mem_get_info": lambda: (SimulatedRank.current.rank.gpu.free_bytes, self.gpus[0].total_bytes),
            "torch.cuda.empty_cache": SimulatedRank.empty_cache,
            "quorum.orchestration.setup.machine.visible_gpus": lambda: listed,
            "quorum.orchestration.setup.preflight.blocking_problems": lambda *_: [],
            "quorum.orchestration.planning.disk.remaining_need": lambda *_: DiskNeed(0),  # No weights are written.
            "quorum.orchestration.planning.capacity.read_shape": lambda model: self.shape,
            "quorum.learner.memory.memory_bytes": lambda: (scaled_host, scaled_host),
            "quorum.learner.model.policy.score_groups": score_groups,
            "quorum.learner.checkpoint_writer.copy_budget": lambda device: 0,
            "quorum.learner.rank.Connection": SimulatedConnection,
            "quorum.rollout.sampler.WorkerLog": lambda *_: None,  # In one process, it would repeat the driver's log.
            "quorum.rollout.sampler.gpus_of": gpus_of,
            "quorum.rollout.sampler.gc_paused": nullcontext,
            "quorum.rollout.sampler.tempfile": SimpleNamespace(mkdtemp=lambda prefix: ""),
            "quorum.rollout.pool.KILLED_ENGINE_SECONDS": 0.0,
        }
        engine = Entry(lambda settings, options: SimulatedEngine(self, settings), VllmOptions)
        no_processes = dict.fromkeys(("start", "stop", "dismiss", "end_marked"), lambda *_, **__: None)
        no_processes["marking"] = lambda *_: nullcontext()
        with ExitStack() as patches:
            for name, value in replaced.items():
                patches.enter_context(mock.patch(name, value))
            patches.enter_context(mock.patch.dict(os.environ))
            patches.enter_context(mock.patch.dict(ENGINES, vllm=engine))
            patches.enter_context(mock.patch.multiple(watchdog, **no_processes))
            patches.enter_context(mock.patch.object(Cluster, "start", self._start_cluster))
            patches.enter_context(mock.patch.object(Cluster, "release", lambda *_: None))
            patches.enter_context(mock.patch.object(actors, "reserve_places", self._reserve_places))
            for actor_class in (SimulatedRank, SimulatedSampler):
                patches.enter_context(mock.patch.object(actor_class, "node", self))
            self.actors = patches.enter_context(in_process_ray({Rank: SimulatedRank, Sampler: SimulatedSampler}))
            yield
