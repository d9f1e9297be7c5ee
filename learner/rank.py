"""One learner rank: a Ray actor that holds a share of the policy under ZeRO.

Three lanes of calls run side by side: the training lane (start, update, send, save, load, export and others), the
storage lane (hash a checkpoint) and the probe lane (progress), so that a probe answers during an update, and a written
checkpoint is hashed while the next update computes.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from quorum.configs.schema import RunConfig
from quorum.errors import WeightSyncError
from quorum.learner.checkpoint import DIRECTORY, hash_share, read_manifest, staging_directory, verify_share, writing
from quorum.learner.devices import DEVICES, allocator, trim_heap_if_short
from quorum.learner.plan import StepOrders, StepSums, micro_batch_tokens
from quorum.learner.transfer import Connection, Delivery, PolicyWeights, Sending, serve_store
from quorum.machine import FRESH_MEMORY, interface_of, stay_awake, trim_heap, without_collecting
from quorum.types import GroupScores, RolloutGroup, WeightManifest
from quorum.wire import select_nccl_interface

if TYPE_CHECKING:
    from quorum.learner.memory import CpuOffloader, Recomputation
    from quorum.learner.models import LearnerModels

WeightsOf = Literal["policy", "average"]
"""Whose weights are published: the policy's, or its moving average's."""

LANES = {"probe": 1, "storage": 1}
"""Concurrency groups of the actor beside the training lane, and their threads."""


@dataclass(frozen=True, slots=True)
class RankSettings:
    """What a rank is told at birth."""

    config: RunConfig
    rank: int
    device: str
    """"cpu" or "cuda"."""
    keeps_average: bool = False
    """Whether a moving average of the policy is kept although the KL does not need it."""

    @property
    def world_size(self) -> int:
        return self.config.learner.num_ranks

    @property
    def on_loopback(self) -> bool:
        """Whether all ranks are on this machine: then every socket is bound to 127.0.0.1."""
        return self.config.cluster.address == "local"


class Progress(NamedTuple):
    """What a rank is doing. `num_done` grows with every finished micro-batch."""

    num_done: int
    phase: str


class Rank:
    """The actor. Collective methods are called on all ranks at once by `learner.ranks`."""

    _models: LearnerModels

    def __init__(self, settings: RankSettings) -> None:
        self.settings = settings
        self._progress = Progress(0, "created")
        self._weights: dict[WeightsOf, PolicyWeights] = {}
        self._published: dict[WeightsOf, int] = {}
        """Versions that these are, until the optimizer writes."""
        self._connections: dict[tuple[WeightsOf, str], Connection] = {}
        """By transport."""
        self._offloader: CpuOffloader | None = None
        self._prepare_environment()

    def _prepare_environment(self) -> None:
        """Before torch is imported: threads, ranks and the interface that Gloo uses. torch.compile is turned off."""
        settings = self.settings
        os.environ.update(
            OMP_NUM_THREADS=str(settings.config.cluster.cpus_per_rank),
            RANK=str(settings.rank),
            WORLD_SIZE=str(settings.world_size),
            LOCAL_RANK="0",
            DS_ACCELERATOR=settings.device,
            TOKENIZERS_PARALLELISM="false",
            TORCHDYNAMO_DISABLE="1",  # nothing is compiled; importing the compiler alone takes seconds
            **FRESH_MEMORY,
        )
        stay_awake(os.environ)
        os.environ.update(allocator(settings.device, os.environ, is_shared=settings.config.cluster.colocate))
        if settings.on_loopback:
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        elif interface := interface_of(self.host()):  # Gloo itself would look the machine's name up
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
            select_nccl_interface(self.host(), os.environ)

    def host(self) -> str:
        """Address that this rank binds to: loopback on the local machine, else the node's."""
        if self.settings.on_loopback:
            return "127.0.0.1"
        import ray

        return str(ray.util.get_node_ip_address())

    def pid(self) -> int:
        """Answers as soon as the actor is placed."""
        return os.getpid()

    def progress(self) -> Progress:
        """Probe lane: what this rank is doing."""
        return self._progress

    def _report(self, phase: str) -> None:
        self._progress = Progress(self._progress.num_done + 1, phase)

    def open_rendezvous(self) -> tuple[str, int]:
        """Rank 0: serve the store at which all ranks meet."""
        seconds = self.settings.config.deadlines.start_seconds
        self._store, port = serve_store(self.host(), 0, self.settings.world_size, seconds)
        return self.host(), port

    @without_collecting()
    def start(self, host: str, port: int) -> tuple[dict[str, float], bool]:
        """Meet the other ranks, load the model and put it under ZeRO. A collective.

        Returns:
            Seconds by what was done, in order; and whether the policy can compute a prompt once for several
            completions, the same on all ranks.

        Raises:
            DataError: the model cannot be loaded.
        """
        began: list[tuple[str, float]] = []

        def report(phase: str) -> None:
            began.append((phase, time.monotonic()))
            self._report(phase)

        report("importing")
        import torch
        import torch.distributed as dist

        from quorum.learner.attention import set_up
        from quorum.learner.zero import start_process_group

        settings, config = self.settings, self.settings.config
        torch.set_num_threads(config.cluster.cpus_per_rank)
        torch.manual_seed(config.run.seed)
        report("rendezvous")
        patience = timedelta(seconds=config.deadlines.start_seconds)
        if settings.rank > 0:
            self._store = dist.TCPStore(host, port, settings.world_size, is_master=False, timeout=patience)
        # In training's collectives a rank may wait for another's micro-batch.
        timeout = max(patience, timedelta(seconds=config.deadlines.learn_seconds))
        start_process_group(self._store, settings.rank, settings.world_size, settings.device, timeout)
        set_up(config.learner.sequence_parallel_size, timeout)
        report("loading")
        self._build(report)
        if config.run.mode == "train" and settings.device == "cuda":
            import vllm.distributed.weight_transfer.factory  # noqa: F401 - seconds that the first weights would wait
        report("ready")
        took = {phase: end - start for (phase, start), (_, end) in itertools.pairwise(began)}
        return took, self._models.policy.may_share()

    def _build(self, report: Callable[[str], None]) -> None:
        from quorum.configs.load import import_plugins
        from quorum.learner.memory import Recomputation
        from quorum.learner.models import build_models
        from quorum.learner.update import Updater

        config, device = self.settings.config, self.settings.device
        import_plugins(config.run.plugins)
        self._models = build_models(config, device, keeps_average=self.settings.keeps_average, report=report)
        self._model, self._engine = self._models.model, self._models.engine
        self._recomputation: Recomputation | None = None
        if config.learner.gradient_checkpointing:
            longest = config.data.max_prompt_tokens + config.rollout.max_completion_tokens
            most_tokens = max(longest, micro_batch_tokens(config.learner, device))
            self._recomputation = Recomputation(self._model, most_tokens, device)
        self._updater = Updater(self._models, config, self._report)
        trim_heap()  # a model is loaded in parts, which glibc would keep: as much as the model, for the run's life

    def update(self, orders: StepOrders) -> StepSums:
        """Fetch this rank's groups and take the step's updates on them. A collective; see `step`."""
        import ray

        self._report("fetching")
        positions, refs = list(orders.groups), list(orders.groups.values())
        groups = ray.get(refs, timeout=self.settings.config.deadlines.learn_seconds)
        return self.step(orders, dict(zip(positions, groups, strict=True)))

    def step(self, orders: StepOrders, groups: Mapping[int, RolloutGroup]) -> StepSums:
        """Take the step's updates on groups by their position in the batch; global sums. A collective.

        Raises:
            NonFiniteLoss: on every rank; the optimizer was not stepped.
            LearnerOutOfMemory: on a rank where it did not fit.
        """
        from quorum.learner.memory import out_of_memory_named

        with out_of_memory_named(self.settings.rank, f"the update of step {orders.step}"):
            self._restore_offloaded()
            sums = self._updater.run(orders, groups)
            if self._recomputation is not None:
                largest = (max(share.row_tokens[share.num_still :]) for share in orders.updates)
                self._recomputation.settle(max(largest))
            if sums.num_updates:
                self._published.clear()  # the optimizer has written
                if self._models.average is not None:
                    self._models.average.follow()
        trim_heap_if_short(self.settings.device)
        return sums

    def release_gpu_memory(self, offload: bool) -> None:
        """Free GPU memory for a colocated engine: torch's cache and, with `offload`, all that only an update needs.

        Raises:
            LearnerError: the host has no room for the offloaded state.
        """
        import torch

        from quorum.learner.memory import CpuOffloader

        if offload:
            self._offloader = self._offloader or CpuOffloader()
            self._offloader.offload(self._models.idle())
        torch.cuda.empty_cache()

    def _restore_offloaded(self) -> None:
        if self._offloader is not None:
            self._offloader.restore()

    def score(self, groups: Sequence[Any]) -> list[GroupScores]:
        """Score this rank's part of finished groups, given as references. A collective; see `score_groups`."""
        import ray

        from quorum.learner.memory import out_of_memory_named
        from quorum.learner.policy import score_groups

        config = self.settings.config
        fetched = ray.get(list(groups), timeout=config.deadlines.learn_seconds)
        limit = micro_batch_tokens(config.learner, self.settings.device)
        with out_of_memory_named(self.settings.rank, "the scores of the groups"):
            return score_groups(self._models.policy, fetched, limit, self._engine.device, self._report)

    def describe_version(self, version: int, incarnation: int, of: WeightsOf = "policy") -> WeightManifest:
        """What a version consists of: the current weights of the policy, or of its average, which `send` brings to
        samplers until the next update. With `sync.lora: adapters` it holds the adapters alone."""
        config = self.settings.config
        if of not in self._weights:
            model = self._model
            if of == "average":
                assert self._models.average is not None, "no moving average is kept"
                model = self._models.average.module.model
            self._weights[of] = PolicyWeights(
                model,
                self._engine,
                config.rollout.dtype,
                min(config.sync.bucket_mib, DEVICES[self.settings.device].bucket_mib) << 20,
                only_adapters=config.sync.lora == "adapters",
            )
        self._published[of] = version
        return self._weights[of].manifest(version, incarnation)

    def checksums(self, version: int) -> dict[str, str]:
        """Checksum of every tensor of `version`, by name."""
        return self._held(version, "policy").read_checksums()

    def send(self, sending: Sending) -> Delivery | None:
        """Bring what was published last to samplers; rank 0 says what became of it.

        Raises:
            WeightSyncError: it is not held any more, or the port is taken.
        """
        of: WeightsOf = "average" if sending.is_average else "policy"
        weights = self._held(sending.update.manifest.version, of)
        connection = self._connections.setdefault((of, sending.backend), Connection(self.settings.rank, self.host()))
        delivery = connection.send(sending, weights)
        if sending.backend == "ipc":
            import torch

            torch.cuda.empty_cache()  # the sampler's KV cache comes next
        return delivery

    def _held(self, version: int, of: WeightsOf) -> PolicyWeights:
        if (held := self._published.get(of)) != version:
            raise WeightSyncError(f"{of} version {version} is not held: it is {held}, and none after an update")
        return self._weights[of]

    def save(self, path: str, client_state: dict[str, Any]) -> dict[str, Any]:
        """Write this rank's part of a checkpoint into the staging directory. A collective.

        Returns:
            What the checkpoint's manifest says of it, besides the files.

        Raises:
            StorageError: the disk refused.
        """
        staged, updater = staging_directory(Path(path)), self._updater
        counted = {"num_updates": updater.num_updates, "kl_coefficient": updater.kl_coefficient}
        self._restore_offloaded()
        with writing(staged):
            self._models.save(staged, {"client_state": client_state, **counted})
        trim_heap_if_short(self.settings.device)
        self._report("saved")
        section = self.settings.config.learner
        return {
            "format": 1,
            "num_ranks": self.settings.world_size,
            "zero_stage": section.stage,
            "precision": section.precision,
            "num_updates": updater.num_updates,
        }

    def hash_saved(self, path: str) -> dict[str, str]:
        """Storage lane, after every rank's `save`: hash and fsync this rank's share of the files."""
        staged = staging_directory(Path(path))
        with writing(staged):
            return hash_share(staged, self.settings.rank, self.settings.world_size)

    def load(self, path: str) -> dict[str, Any]:
        """Continue from a checkpoint, verified against its hashes, also of other ranks or another ZeRO stage.

        A collective, in a fresh rank. Bits are those of the unbroken run only if ranks and stage are.

        Returns:
            The `client_state` that was saved.

        Raises:
            LearnerError: missing, damaged, more than data, or not to be converted to these ranks and this stage.
        """
        from quorum.learner.zero import require_data

        settings, directory, updater = self.settings, Path(path) / DIRECTORY, self._updater
        manifest = read_manifest(Path(path))
        verify_share(Path(path), manifest, settings.rank, settings.world_size)
        for file in sorted(directory.rglob("*.pt")):  # every rank all: none waits for the others
            require_data(file)
        state = self._models.load(directory, manifest)
        updater.num_updates = state["num_updates"]
        updater.kl_coefficient = state.get("kl_coefficient", updater.kl_coefficient)
        self._report("loaded")
        return dict(state["client_state"])

    def export(self, path: str) -> None:
        """Write the policy as a Hugging Face directory, adapters merged and once more alone. A collective; rank 0
        writes."""
        from quorum.learner.export import collect_state, write_model
        from quorum.learner.lora import collect_adapter

        config, keep = self.settings.config, self.settings.rank == 0
        state = collect_state(self._model, self._engine, config.rollout.dtype, keep=keep)
        adapter = collect_adapter(self._model, self._engine, config.rollout.dtype, keep=keep)
        if keep:
            write_model(self._model, state, config.model, config.rollout.dtype, Path(path), adapter)
        self._report("exported")

    def stop(self) -> None:
        """Leave all groups; collectives of other ranks then fail instead of waiting."""
        import torch.distributed as dist

        for connection in self._connections.values():
            connection.close()
        if dist.is_initialized():
            dist.destroy_process_group()
