"""`quorum bench sync`: how long samplers wait for new weights, beside what has to be moved for it.

Two ranks that hold shares of 200 MB publish them to two samplers without an engine; beside it plain torch.distributed
gathers and broadcasts as many bytes over the same connections. Then an engine takes 2 GB from a rank of its machine,
checksums compared, and draws a token; beside it stands a copy of the same bytes into memory that nobody touched before.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from quorum.benchmarks.harness import in_turns, learner_config, local_ray, report_progress
from quorum.benchmarks.models import SHAPES, save_model, small
from quorum.benchmarks.results import Figures, Median
from quorum.configs.schema import RunConfig
from quorum.errors import StageError
from quorum.learner.rank import LANES, Rank, RankSettings
from quorum.learner.ranks import LearnerRanks
from quorum.learner.transfer import Member, Sending
from quorum.machine import trim_heap
from quorum.registry import Options
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm import VllmEngine
from quorum.types import WeightBackend, WeightReceipt, WeightUpdate
from quorum.wire import bucket_bytes

SECONDS = 120.0
START_SECONDS = 400.0
PIECE_BYTES = 1 << 23
"""Gathered at once by the plain side, about a layer's matrix: Gloo is slower with a whole bucket."""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure."""
    report_progress("sending 200 MB from two ranks to two receivers")
    with local_ray() as ray:
        model = save_model(root / "publish", small(1024, 8), seed=seed)  # 100 M parameters: 200 MB in bfloat16
        published = measure_publish(ray, model, repeats)
    report_progress("sending 2 GB from one rank to a vLLM engine")
    with local_ray() as ray:
        model = save_model(root / "half", SHAPES["qwen2.5-0.5b"], seed=seed)
        return {**published, **measure_handover(ray, model, repeats)}


def measure_publish(ray: Any, model: Path, repeats: int) -> Figures:
    """The ranks' weights to two samplers, and plain collectives of as many bytes."""
    config = learner_config(model, rollout={"dtype": "bfloat16"}, precision="bfloat16", zero_stage=3, num_ranks=2)
    learner = Learner(config)
    samplers = [ray.remote(num_cpus=0)(BareSampler).remote(f"s{number}") for number in range(2)]
    for sampler in samplers:
        learner.add(sampler, ray.get(sampler.pid.remote(), timeout=START_SECONDS))
    learner.publish()  # makes the connections
    sizes = [bucket_bytes(bucket) for bucket in learner.group.describe_version(0, 0).buckets]

    def plain() -> float:
        began = time.monotonic()
        received = [sampler.drop.remote(sizes) for sampler in samplers]
        ray.get([rank.plain.remote(sizes) for rank in learner.group.actors] + received, timeout=SECONDS)
        return time.monotonic() - began

    pairs = in_turns(repeats, learner.publish, plain)
    return {
        "publish_over_bare": Median(ours / bare for ours, bare in pairs),
        "wire_share_of_broadcast": Median(bare / ours for ours, bare in pairs),
        "publish_seconds": Median(ours for ours, _ in pairs),
    }


def measure_handover(ray: Any, model: Path, repeats: int) -> Figures:
    """Half a billion parameters in float32 to an engine of this machine, and copies of as many bytes."""
    from quorum.rollout.sampler import Sampler

    learner = Learner(learner_config(model, rollout={"dtype": "float32"}, precision="float32"))
    settings = SamplerSettings(
        sampler_id="s0", model=str(model), max_model_len=512, kv_cache_gib=0.25, dtype="float32", num_threads=2
    )
    sampler = ray.remote(num_cpus=0, max_concurrency=10)(Sampler).remote(settings)
    learner.add(sampler, ray.get(sampler.start.remote(), timeout=START_SECONDS).pid)

    def hand_over() -> float:
        seconds = learner.publish(verify=True)
        began = time.monotonic()
        ray.get(sampler.score.remote([5, 6]), timeout=SECONDS)  # a pass through the whole model
        return seconds + time.monotonic() - began

    pairs = in_turns(repeats, hand_over, learner.copy)
    ray.get(sampler.stop.remote(), timeout=SECONDS)
    return {
        "handover_over_copy": Median(handover / copy for handover, copy in pairs),
        "handover_seconds": Median(handover for handover, _ in pairs),
        "fresh_copy_seconds": Median(copy for _, copy in pairs),
    }


def measure_transfer(model: Path, backend: WeightBackend, repeats: int) -> Figures:
    """A rank's weights to a sampler without an engine, by the engine of vLLM's that a run would take, and copies of as
    many bytes: from pinned memory of the host to the rank's GPU, where it has one."""
    device, share = ("cpu", 0.0) if backend == "gloo" else ("cuda", 0.5 if backend == "ipc" else 1.0)
    with local_ray() as ray:
        config = learner_config(model, rollout={"dtype": "bfloat16"}, precision="bfloat16")
        learner = Learner(config, device, share, backend)
        sampler = ray.remote(num_cpus=0, num_gpus=share)(BareSampler).remote("s0", backend)
        learner.add(sampler, ray.get(sampler.pid.remote(), timeout=START_SECONDS))
        learner.publish(verify=True)
        pairs = in_turns(repeats, learner.publish, learner.copy)
    return {
        "over_copy": Median(ours / copy for ours, copy in pairs),
        "transfer_seconds": Median(ours for ours, _ in pairs),
        "copy_seconds": Median(copy for _, copy in pairs),
    }


class TimedRank(Rank):
    """A rank that can also do without us."""

    def plain(self, sizes: Sequence[int]) -> None:
        """Gather buckets of these sizes from all ranks' shares, and have rank 0 broadcast each. A collective."""
        import torch
        import torch.distributed as dist

        num_ranks = self.settings.world_size
        whole, share = torch.ones(max(sizes), dtype=torch.uint8), torch.ones(PIECE_BYTES, dtype=torch.uint8)
        for size in sizes:
            for start in range(0, size, PIECE_BYTES):
                piece = min(PIECE_BYTES, size - start) // num_ranks * num_ranks
                dist.all_gather_into_tensor(whole[start : start + piece], share[: piece // num_ranks])
            if self.settings.rank == 0:
                groups = self._connections["policy", "gloo"].engine.groups.values()
                for work in [group.broadcast(whole[:size], 0) for group in groups]:
                    work.wait(timedelta(seconds=SECONDS))

    def copy(self) -> float:
        """Seconds for a copy of all weights into fresh memory; on a GPU, from pinned memory of the host to it."""
        import torch

        weights = [parameter.detach() for parameter in self._models.model.parameters()]
        if self.settings.device == "cuda":
            weights = [weight.cpu().pin_memory() for weight in weights]
            torch.cuda.synchronize()
        began = time.monotonic()
        copied = [weight.to(self._engine.device, copy=True) for weight in weights]
        if self.settings.device == "cuda":
            torch.cuda.synchronize()
        seconds = time.monotonic() - began
        del copied
        trim_heap()  # the next copy is into fresh memory too
        return seconds


class Learner:
    """Such ranks, and the samplers that they send to."""

    def __init__(
        self, config: RunConfig, device: str = "cpu", gpu_share: float = 0.0, backend: WeightBackend = "gloo"
    ) -> None:
        import ray

        count = config.learner.num_ranks
        options = {"num_cpus": config.cluster.cpus_per_rank, "num_gpus": gpu_share}
        kind = ray.remote(max_restarts=0, concurrency_groups=LANES)(TimedRank).options(**options)
        actors = [kind.remote(RankSettings(config, rank, device)) for rank in range(count)]
        self.group = LearnerRanks(config, actors, device)
        self.group._bring_up([options] * count)
        self.members: list[Member] = []
        self._backend, self._version = backend, 0

    def add(self, actor: Any, pid: int) -> None:
        """Send to this sampler too."""
        self.members.append(Member(f"s{len(self.members)}", pid, 1, actor))

    def publish(self, *, verify: bool = False) -> float:
        """Seconds from the order to publish until every sampler has the version.

        Raises:
            StageError: one has not, or has other bytes.
        """
        self._version += 1
        began = time.monotonic()
        manifest = self.group.describe_version(self._version, 0)
        update = WeightUpdate(manifest=manifest, epoch=0, verify=verify, timeout_seconds=SECONDS)
        wait = self.group.send(Sending(tuple(self.members), self._backend, update, SECONDS))
        while (delivery := wait(SECONDS)) is None:
            pass
        seconds = time.monotonic() - began
        if len(delivery.receipts) < len(self.members):
            raise StageError(f"the weights did not arrive: {delivery.failed | delivery.lost}")
        if verify and any(dict(one.checksums) != delivery.checksums for one in delivery.receipts.values()):
            raise StageError("other weights arrived than were sent")
        return seconds

    def copy(self) -> float:
        """See `TimedRank.copy`."""
        import ray

        return float(ray.get(self.group.actors[0].copy.remote(), timeout=SECONDS))


class BareSampler(VllmEngine):
    """A sampler without an engine: vLLM's receiving half of a transfer, with a model that drops what it gets. To the
    learner it is a sampler like any other."""

    def __init__(self, name: str, backend: WeightBackend = "gloo") -> None:
        import torch

        torch.set_num_threads(1)
        super().__init__(SamplerSettings(sampler_id=name, model="none", max_model_len=1), Options())
        self._llm = _BareLLM(backend)

    async def pid(self) -> int:
        return os.getpid()

    async def update_weights(self, update: WeightUpdate, sampler_id: str = "") -> WeightReceipt:
        return await super().update_weights(update, self._settings.sampler_id)

    async def drop(self, sizes: Sequence[int]) -> None:
        """Take plain broadcasts of these sizes over the connection that there is."""
        await asyncio.to_thread(self._llm.drop, sizes)


class _BareLLM:
    """As much of vLLM's `AsyncLLM` as an update calls, around one worker's receiver."""

    errored = False

    def __init__(self, backend: WeightBackend) -> None:
        import torch

        from quorum.rollout.transfer import receiver

        # A buffer, so that the model is on a device, and a method that forgets what it gets.
        model = type("Dropping", (torch.nn.Module,), {"load_weights": lambda self, weights: None})()
        model.register_buffer("there", torch.zeros(1))
        config = SimpleNamespace(
            parallel_config=SimpleNamespace(rank=0, world_size=1, data_parallel_index=0),
            model_config=SimpleNamespace(dtype=torch.float32),
        )
        kinds: dict[str, Any] = {"gloo": receiver.GlooReceiver, "nccl": receiver.NcclReceiver}
        device = torch.device("cpu") if backend == "gloo" else torch.device("cuda", 0)
        kind = kinds.get(backend, receiver.IpcReceiver)
        self._engine = kind(SimpleNamespace(backend=backend), config, device, model)

    async def init_weight_transfer_engine(self, request: Any) -> None:
        engine = self._engine
        await asyncio.to_thread(lambda: engine.init_transfer_engine(engine.parse_init_info(request.init_info)))

    def drop(self, sizes: Sequence[int]) -> None:
        import torch

        for size in sizes:
            work = self._engine.model_update_group.broadcast(torch.empty(size, dtype=torch.uint8), 0)
            work.wait(timedelta(seconds=SECONDS))

    async def collective_rpc(self, method: str, kwargs: Any = None) -> list[Any]:
        if method == "quorum_expect":
            return [self._engine.expect(**kwargs)]
        assert method == "quorum_receipt"
        return [{"checksums": self._engine.checksums, "drafts": [0, 0]}]

    async def start_weight_update(self) -> None:
        self._engine.start_weight_update()

    async def update_weights(self, request: Any) -> None:
        await asyncio.to_thread(self._engine.update_weights, request.update_info)

    async def finish_weight_update(self, weight_version: str | None = None) -> None:
        self._engine.finish_weight_update()

    async def pause_generation(self, **_: Any) -> None:
        """Nothing runs."""

    async def resume_generation(self) -> None:
        """Nothing runs."""

    async def reset_prefix_cache(self, **_: Any) -> bool:
        return True
