"""`quorum bench sync`: the duration of a weight sync, compared with the cost of only moving the bytes.

The benchmark has two parts:

- Two ZeRO-3 ranks send 200 MB to two samplers that have no vLLM engine. The baseline gathers and broadcasts the same
  number of bytes with torch.distributed, over the same connections.
- One rank sends 2 GB to a vLLM engine on the same machine. The engine verifies the checksums and runs one forward pass.
  The baseline copies the same bytes into newly allocated memory.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.learner.rank import CONCURRENCY_GROUPS, Rank, RankSettings
from quorum.learner.rank_group import LearnerRanks
from quorum.learner.sync.transfer import Member, TransferRequest
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm import VllmEngine

from ...errors import StageError
from ...host.machine import trim_heap
from ...registry import Options
from ...sync.messages import WeightReceipt, WeightUpdate
from ...sync.wire import bucket_bytes
from ...types import WeightBackend
from ..harness import learner_config, local_ray, report_progress, run_alternating
from ..models import SHAPES, save_model, small
from ..results import Figures, Median

SECONDS = 120.0
START_SECONDS = 400.0
PIECE_BYTES = 1 << 23
"""The number of bytes that the torch.distributed baseline gathers in one call, about one weight matrix.

Gloo would be slower if the baseline gathered many matrices in one call.
"""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Time weight syncs of 200 MB and 2 GB against plain transfers of the same size, and return the measurements."""
    report_progress("sending 200 MB from two ranks to two receivers")
    with local_ray() as ray:
        model = save_model(root / "publish", small(1024, 8), seed=seed)  # 100M parameters, or 200 MB in bfloat16.
        published = measure_publish(ray, model, repeats)
    report_progress("sending 2 GB from one rank to a vLLM engine")
    with local_ray() as ray:
        model = save_model(root / "half", SHAPES["qwen2.5-0.5b"], seed=seed)
        return {**published, **measure_handover(ray, model, repeats)}


def measure_publish(ray: Any, model: Path, repeats: int) -> Figures:
    """Time a weight sync from two learner ranks to two samplers, and compare it with a baseline.

    The baseline gathers and broadcasts the same number of bytes with plain torch.distributed calls.
    """
    config = learner_config(model, rollout={"dtype": "bfloat16"}, precision="bfloat16", zero_stage=3, num_ranks=2)
    learner = Learner(config)
    samplers = [ray.remote(num_cpus=0)(BareSampler).remote(f"s{number}") for number in range(2)]
    for sampler in samplers:
        learner.add(sampler, ray.get(sampler.pid.remote(), timeout=START_SECONDS))
    learner.publish()  # The first sync opens the connections.
    sizes = [bucket_bytes(bucket) for bucket in learner.group.describe_version(0, 0).buckets]

    def plain() -> float:
        began = time.monotonic()
        received = [sampler.drop.remote(sizes) for sampler in samplers]
        ray.get([rank.plain.remote(sizes) for rank in learner.group.actors] + received, timeout=SECONDS)
        return time.monotonic() - began

    pairs = run_alternating(repeats, learner.publish, plain)
    return {
        "publish_over_bare": Median(ours / bare for ours, bare in pairs),
        "wire_share_of_broadcast": Median(bare / ours for ours, bare in pairs),
        "publish_seconds": Median(ours for ours, _ in pairs),
    }


def measure_handover(ray: Any, model: Path, repeats: int) -> Figures:
    """Compare a weight sync to a vLLM engine on this machine with a memory copy of the same size."""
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
        ray.get(sampler.score.remote([5, 6]), timeout=SECONDS)  # A forward pass touches every weight.
        return seconds + time.monotonic() - began

    pairs = run_alternating(repeats, hand_over, learner.copy)
    ray.get(sampler.stop.remote(), timeout=SECONDS)
    return {
        "handover_over_copy": Median(handover / copy for handover, copy in pairs),
        "handover_seconds": Median(handover for handover, _ in pairs),
        "fresh_copy_seconds": Median(copy for _, copy in pairs),
    }


def measure_transfer(model: Path, backend: WeightBackend, repeats: int) -> Figures:
    """Compare the time of a weight sync over `backend` with that of a plain copy of the same weights.

    One learner rank sends the weights to a sampler that has no vLLM engine. On a GPU, the plain copy goes from pinned
    host memory to the device.
    """
    device, share = ("cpu", 0.0) if backend == "gloo" else ("cuda", 0.5 if backend == "ipc" else 1.0)
    with local_ray() as ray:
        config = learner_config(model, rollout={"dtype": "bfloat16"}, precision="bfloat16")
        learner = Learner(config, device, share, backend)
        sampler = ray.remote(num_cpus=0, num_gpus=share)(BareSampler).remote("s0", backend)
        learner.add(sampler, ray.get(sampler.pid.remote(), timeout=START_SECONDS))
        learner.publish(verify=True)
        pairs = run_alternating(repeats, learner.publish, learner.copy)
    return {
        "over_copy": Median(ours / copy for ours, copy in pairs),
        "transfer_seconds": Median(ours for ours, _ in pairs),
        "copy_seconds": Median(copy for _, copy in pairs),
    }


class TimedRank(Rank):
    """A learner rank with extra methods that move its weights without Quorum's weight sync, for comparison."""

    def plain(self, sizes: Sequence[int]) -> None:
        """Run the baseline of a weight sync, using only torch.distributed. All ranks must call this method together.

        For each size in `sizes`, the ranks gather a buffer of that size, and rank 0 broadcasts it to the samplers.
        """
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
        """Time a copy of all weights into new memory. On a GPU, the copy is from pinned host memory to the device."""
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
        trim_heap()  # Release the memory, so that the next copy also allocates new pages.
        return seconds


class Learner:
    """The sending side of the weight sync benchmark: learner ranks, and the list of samplers that they send to."""

    def __init__(
        self, config: RunConfig, device: str = "cpu", gpu_share: float = 0.0, backend: WeightBackend = "gloo"
    ) -> None:
        import ray

        count = config.learner.num_ranks
        options = {"num_cpus": config.cluster.cpus_per_rank, "num_gpus": gpu_share}
        kind = ray.remote(max_restarts=0, concurrency_groups=CONCURRENCY_GROUPS)(TimedRank).options(**options)
        actors = [kind.remote(RankSettings(config, rank, device)) for rank in range(count)]
        self.group = LearnerRanks(config, actors, device)
        self.group._bring_up([options] * count)
        self.members: list[Member] = []
        self._backend, self._version = backend, 0

    def add(self, actor: Any, pid: int) -> None:
        """Add a sampler to the receivers of later weight syncs."""
        self.members.append(Member(f"s{len(self.members)}", pid, 1, actor))

    def publish(self, *, verify: bool = False) -> float:
        """Send the weights to all samplers, and return the seconds until every sampler has them.

        With `verify`, the checksums of the received tensors are compared with those of the sent ones.

        Raises:
            StageError: A sampler did not receive the weights, or its checksums differ.
        """
        self._version += 1
        began = time.monotonic()
        manifest = self.group.describe_version(self._version, 0)
        update = WeightUpdate(manifest=manifest, epoch=0, verify=verify, timeout_seconds=SECONDS)
        wait = self.group.send(TransferRequest(tuple(self.members), self._backend, update, SECONDS))
        while (delivery := wait(SECONDS)) is None:
            pass
        seconds = time.monotonic() - began
        if len(delivery.receipts) < len(self.members):
            raise StageError(
                f"The weight sync failed for these samplers: {delivery.failed | delivery.lost}. "
                "Run `quorum doctor` to check the installation, and retry on an idle machine."
            )
        if verify and any(dict(one.checksums) != delivery.checksums for one in delivery.receipts.values()):
            raise StageError("The checksums of the received weights differ from those that the learner sent.")
        return seconds

    def copy(self) -> float:
        """Return the seconds that rank 0 takes for a plain copy of its weights."""
        import ray

        return float(ray.get(self.group.actors[0].copy.remote(), timeout=SECONDS))


class BareSampler(VllmEngine):
    """A stand-in sampler for timing transfers. It receives weights with vLLM's code and discards them."""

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
        """Receive and discard the baseline's torch.distributed broadcasts, one for each size in `sizes`.

        The broadcasts arrive over the connection that weight syncs use.
        """
        await asyncio.to_thread(self._llm.drop, sizes)


class _BareLLM:
    """A stand-in for vLLM's `AsyncLLM` that can only receive weights."""

    errored = False

    def __init__(self, backend: WeightBackend) -> None:
        import torch

        from quorum.rollout.transfer import receiver

        # The model discards the weights that it receives. Its one buffer gives it a device.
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

    def drop(self, sizes: Sequence[int]) -> None:
        import torch

        for size in sizes:
            work = self._engine.model_update_group.broadcast(torch.empty(size, dtype=torch.uint8), 0)
            work.wait(timedelta(seconds=SECONDS))

    async def collective_rpc(self, method: str, kwargs: Any = None) -> list[Any]:
        """Run one of the calls that a sampler makes to vLLM's workers during a weight sync."""
        engine = self._engine
        calls: dict[str, Callable[[], Any]] = {
            "quorum_expect": lambda: engine.expect(**kwargs),
            "init_weight_transfer_engine": lambda: engine.init_transfer_engine(engine.parse_init_info(kwargs["info"])),
            "update_weights": lambda: engine.update_weights(kwargs["info"]),
            "quorum_leave_transfer": engine.shutdown,
        }
        if method == "quorum_receipt":
            return [{"checksums": engine.checksums}]
        await asyncio.to_thread(calls[kwargs["method"] if method == "quorum_try" else method])
        return [None]

    async def start_weight_update(self) -> None:
        self._engine.start_weight_update()

    async def finish_weight_update(self, weight_version: str | None = None) -> None:
        self._engine.finish_weight_update()

    async def pause_generation(self, **_: Any) -> None:
        """Do nothing, because there is no generation to pause."""

    async def resume_generation(self) -> None:
        """Do nothing, because there is no generation to resume."""

    async def reset_prefix_cache(self, **_: Any) -> bool:
        return True
