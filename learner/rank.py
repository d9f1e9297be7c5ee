"""One learner rank: a Ray actor that holds a ZeRO shard of the policy.

The actor has four Ray concurrency groups, so that some calls can run while it trains:

- The default group trains, sends weights, and saves and loads checkpoints.
- The "storage" group copies, writes and hashes the files of the last checkpoint.
- The "export" group writes the last exported model.
- The "probe" group answers the driver's requests for progress.
"""

from __future__ import annotations

import itertools
import os
import resource
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from quorum.configs.schema import RunConfig
from quorum.errors import LearnerOutOfMemory, WeightSyncError
from quorum.host.gpu_environment import use_assigned_gpus
from quorum.host.machine import (
    FRESH_MEMORY,
    count_reads,
    enable_thread_spinning,
    gc_paused,
    interface_of,
    memory_bytes,
    trim_heap,
)
from quorum.sync.messages import ScoredText, WeightManifest
from quorum.sync.wire import select_nccl_interface, serve_store
from quorum.text.tokenizer import open_tokenizer
from quorum.types import GroupScores, RankSpan, RolloutGroup
from quorum.utils.hub import reading_cache
from quorum.utils.profiling import PeakMemory, Profile, peak_gpu_memory, profile_folder
from quorum.utils.worker_log import Message, WorkerLog

from .batching import RankBatchPlan, StepSums
from .checkpoint import (
    BASE_HASH,
    DIRECTORY,
    read_manifest,
    staging_directory,
    verify_share,
    weight_write_errors,
)
from .devices import DEVICES, configure_allocator, free_bytes, make_deterministic, trim_heap_if_short
from .handoff import CommonPlan, OwnPlan, fetch_groups
from .micro_batches import micro_batch_tokens
from .sync.transfer import Connection, PolicyWeights, TransferRequest, TransferResult

if TYPE_CHECKING:
    from .checkpoint_writer import CheckpointWriter
    from .host_memory import HostMemory
    from .memory import CpuOffloader, Recomputation
    from .model_writer import ModelWriter
    from .models import LearnerModels

WeightsOf = Literal["policy", "average"]
"""Selects which weights the learner sends to samplers: the policy's, or an exponential moving average of them."""

CONCURRENCY_GROUPS = {"probe": 1, "storage": 1, "export": 1}
"""The actor's additional Ray concurrency groups, with their thread counts."""
PROFILED_MICRO_BATCHES = 4
"""A profile covers this many of a step's last micro-batches, and the optimizer step after them."""


@dataclass(frozen=True, slots=True)
class RankSettings:
    """The arguments with which a rank is created."""

    config: RunConfig
    rank: int
    device: str
    keeps_average: bool = False
    """Whether to keep a moving average of the policy even if the KL penalty does not need it."""
    gpu_share: float | None = None
    """The fraction of the GPU that the rank may allocate beside an engine that stays awake. None sets no limit.

    Without the limit, torch's cache of freed memory could grow into the memory that the engine needs later.
    """
    checks_gradient: bool = True
    """Whether the rank checks its gradient at its start. A rank that will never train need not."""

    @property
    def world_size(self) -> int:
        return self.config.learner.num_ranks

    @property
    def on_loopback(self) -> bool:
        """Whether all ranks are on this machine, in which case every socket binds to 127.0.0.1."""
        return self.config.cluster.address == "local"


class Progress(NamedTuple):
    """A learner rank's current phase and a counter of its finished work. The driver polls this to detect a hang."""

    num_done: int
    phase: str
    num_micro_batches: int = 0
    """The number of micro-batches that the rank has processed since it fetched the latest step's groups."""
    num_reads: int = 0
    """Grows while a starting rank reads files, such as a model's weights. It is 0 after the start."""


class UpdateReply(NamedTuple):
    """Everything that the driver needs from a rank after a training step."""

    sums: StepSums | None
    """The step's statistics, which only rank 0 returns."""
    messages: list[Message]
    peak: PeakMemory
    """The peak GPU memory of the rank's tensors so far."""
    seconds: float
    spans: tuple[RankSpan, ...] = ()


class Rank:
    """One process of the learner, which holds a ZeRO shard of the policy.

    A method that is described as a collective call must run on all ranks at once. `LearnerRanks` makes those calls.
    """

    _models: LearnerModels
    _profile: Profile | None = None
    _writer: CheckpointWriter | None = None
    _checkpoint_memory: HostMemory | None = None
    _model_writer: ModelWriter | None = None

    def __init__(self, settings: RankSettings) -> None:
        self.settings = settings
        self._progress = Progress(0, "created")
        self._is_starting = True
        self._weights: dict[WeightsOf, PolicyWeights] = {}
        # The version numbers that `describe_version` gave to the current weights. Every optimizer step clears them,
        # because it changes the weights.
        self._published: dict[WeightsOf, int] = {}
        # Open connections to the samplers, keyed by ("policy" or "average", name of the transfer backend).
        self._connections: dict[tuple[WeightsOf, str], Connection] = {}
        self._offloader: CpuOffloader | None = None
        self._recomputation: Recomputation | None = None
        self._log: WorkerLog | None = None
        self._peak = PeakMemory()
        self._text_tokens: list[int] = []
        self._prepare_environment()

    def _prepare_environment(self) -> None:
        """Set environment variables for threads, ranks, memory and networking. This must precede importing torch."""
        settings = self.settings
        os.environ.update(
            OMP_NUM_THREADS=str(settings.config.cluster.cpus_per_rank),
            RANK=str(settings.rank),
            WORLD_SIZE=str(settings.world_size),
            LOCAL_RANK="0",
            DS_ACCELERATOR=settings.device,
            TOKENIZERS_PARALLELISM="false",
            TORCHDYNAMO_DISABLE="1",  # Importing the compiler would take seconds.
            **FRESH_MEMORY,
        )
        enable_thread_spinning(os.environ)
        use_assigned_gpus(os.environ)
        configure_allocator(settings.device, os.environ, is_shared=settings.config.cluster.colocate)
        if settings.on_loopback:
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        elif interface := interface_of(self.host()):  # By default, Gloo would resolve the host name instead.
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
            select_nccl_interface(self.host(), os.environ)

    def host(self) -> str:
        """Return the address that this rank binds to: loopback in a local run, otherwise the node's IP address."""
        if self.settings.on_loopback:
            return "127.0.0.1"
        import ray

        return str(ray.util.get_node_ip_address())

    def output_file(self) -> tuple[str, str]:
        """Return the ID of this rank's node, and the file in which Ray stores this process's standard error."""
        import ray

        return ray.get_runtime_context().get_node_id(), os.path.realpath("/proc/self/fd/2")

    def take_messages(self) -> list[Message]:
        """Return the messages that this rank has logged since the last call."""
        return [] if self._log is None else self._log.take()

    def pid(self) -> int:
        """Return the process ID. A reply also tells the driver that Ray has placed this actor on a node."""
        return os.getpid()

    def peak_host_bytes(self) -> int:
        """Return the most host memory that this process has held."""
        return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss

    def progress(self) -> Progress:
        """Return this rank's current phase and progress counter.

        Ray runs this call in a separate thread, so the rank can answer while it trains.
        """
        if not self._is_starting:
            return self._progress
        return self._progress._replace(num_reads=count_reads([os.getpid()]))

    def _report(self, phase: str) -> None:
        before = 0 if phase == "fetching" else self._progress.num_micro_batches
        is_micro_batch = phase in ("pass before the update", "update")
        self._progress = Progress(self._progress.num_done + 1, phase, before + is_micro_batch)
        if self._profile is not None and phase == "update":
            self._profile.advance()

    @gc_paused()
    def import_libraries(self) -> None:
        """Import the libraries that use no GPU memory, so that this can overlap with the start of a colocated engine.

        DeepSpeed and the model's code are imported later, because their imports may create a CUDA context.
        """
        self._report("importing")
        import torch._dynamo  # noqa: F401
        import transformers.configuration_utils  # noqa: F401

    def open_rendezvous(self) -> tuple[str, int]:
        """Start the rendezvous store on rank 0 and return its host and port."""
        seconds = self.settings.config.deadlines.start_seconds
        self._store, port = serve_store(self.host(), 0, self.settings.world_size, seconds)
        return self.host(), port

    @gc_paused()
    def start(self, host: str, port: int) -> tuple[dict[str, float], bool]:
        """Join the process group, load the model, wrap it in ZeRO and check its gradient. This is a collective call.

        Returns:
            A pair. The first item maps each startup phase, in order, to its duration in seconds. The second item says
                whether the policy can compute a prompt once for all its completions, and is the same on all ranks.

        Raises:
            DataError: the model cannot be loaded.
        """
        began: list[tuple[str, float]] = []

        def report(phase: str) -> None:
            began.append((phase, time.monotonic()))
            self._report(phase)

        self._log = WorkerLog("quorum.learner")
        report("importing")
        import torch
        import torch.distributed as dist

        from .model.attention import set_up
        from .zero import start_process_group

        settings, config = self.settings, self.settings.config
        torch.set_num_threads(config.cluster.cpus_per_rank)
        torch.manual_seed(config.run.seed)
        make_deterministic(settings.device)
        if settings.gpu_share is not None:
            torch.cuda.set_per_process_memory_fraction(settings.gpu_share)
        report("rendezvous")
        patience = timedelta(seconds=config.deadlines.start_seconds)
        if settings.rank > 0:
            self._store = dist.TCPStore(host, port, settings.world_size, is_master=False, timeout=patience)
        # During training, a collective may have to wait for another rank's whole micro-batch.
        timeout = max(patience, timedelta(seconds=config.deadlines.learn_seconds))
        start_process_group(self._store, settings.rank, settings.world_size, settings.device, timeout)
        set_up(config.learner.sequence_parallel_size, timeout)
        report("loading")
        self._build(report)
        if config.run.mode == "train" and settings.device == "cuda":
            import vllm.distributed.weight_transfer.factory  # noqa: F401 - preloaded to speed up the first sync
        report("ready")
        self._is_starting = False
        took = {phase: end - start for (phase, start), (_, end) in itertools.pairwise(began)}
        return took, self._models.policy.may_share()

    def _build(self, report: Callable[[str], None]) -> None:
        from quorum.configs.load import import_plugins

        from .gradient_check import check_gradient
        from .memory import Recomputation, translate_out_of_memory
        from .models import build_models
        from .update import Updater

        config, device = self.settings.config, self.settings.device
        import_plugins(config.run.plugins)
        self._models = build_models(
            config, device, keeps_average=self.settings.keeps_average, report=report, on_progress=self._report
        )
        self._model, self._engine = self._models.model, self._models.engine
        if self.settings.checks_gradient:
            report("checking the gradient")
            with translate_out_of_memory(self.settings.rank, "the gradient check"):
                check_gradient(self._models)
        if config.learner.gradient_checkpointing is True:
            longest = config.data.max_prompt_tokens + config.rollout.max_completion_tokens
            most_tokens = max(longest, micro_batch_tokens(config.learner, device))
            self._recomputation = Recomputation(self._model, most_tokens, device, self._models.extra_layer_bytes)
        self._updater = Updater(self._models, config, self._report)
        trim_heap()  # Otherwise glibc would keep the loading buffers, which are as large as the model.

    def train(self, own: OwnPlan, common: CommonPlan) -> UpdateReply:
        """Run this rank's part of a training step. All ranks must call this together."""
        began = time.monotonic()
        self._updater.spans.begin()
        sums = self.update(own.joined_with(common))
        spans = self._updater.spans.take()
        seconds = time.monotonic() - began
        return UpdateReply(None if self.settings.rank else sums, self.take_messages(), self._peak, seconds, spans)

    def update(self, orders: RankBatchPlan) -> StepSums:
        """Fetch the completions that the plan `orders` refers to, train on them, and return the step's statistics."""
        self._report("fetching")
        return self.step(orders, fetch_groups(orders, self.settings.config.deadlines.learn_seconds))

    def step(self, orders: RankBatchPlan, groups: Mapping[int, RolloutGroup]) -> StepSums:
        """Run the optimizer updates of one training step, and return statistics that cover all ranks.

        `orders` lists this rank's micro-batches. `groups` holds their prompts and completions, keyed by the prompt's
        index in the batch. All ranks must call this together.

        Raises:
            NonFiniteLoss: the optimizer step was skipped. All ranks raise this together.
            LearnerOutOfMemory: this rank ran out of memory.
        """
        from .memory import translate_out_of_memory

        try:
            with translate_out_of_memory(self.settings.rank, f"the update of step {orders.step + 1}"):
                sums = self._step(orders, groups)
        except LearnerOutOfMemory as error:
            error.has_kept_layers = self._recomputation is not None and self._recomputation.num_kept > 1
            raise
        trim_heap_if_short(self.settings.device)
        return sums

    def _await_checkpoint_copy(self) -> None:
        """Wait until the last checkpoint no longer reads this rank's tensors, so that they may change or move."""
        if self._writer is not None:
            self._writer.copy_tensors()

    def _step(self, orders: RankBatchPlan, groups: Mapping[int, RolloutGroup]) -> StepSums:
        self._await_checkpoint_copy()
        if self._offloader is not None:
            with self._updater.spans.span("restore"):
                self._restore_offloaded()
        with self._profiling(orders):
            sums = self._updater.run(orders, groups)
        self._peak = max(self._peak, peak_gpu_memory())  # Tuning the recomputation resets PyTorch's statistics.
        if self._recomputation is not None:
            largest = (max(share.row_tokens[share.num_without_gradient :]) for share in orders.updates)
            self._recomputation.tune_kept_layers(max(largest))
        if sums.num_updates:
            self._published.clear()  # The weights have changed.
            if self._models.average is not None:
                self._models.average.follow()
        return sums

    @contextmanager
    def _profiling(self, orders: RankBatchPlan) -> Iterator[None]:
        """Profile the update inside the `with` block, if `report.profile_steps` lists its step."""
        config = self.settings.config
        if orders.step in config.report.profile_steps:
            count = orders.num_epochs * sum(len(share.micro_batches) for share in orders.updates)
            folder, skip = profile_folder(config.run.dir, orders.step), max(0, count - PROFILED_MICRO_BATCHES)
            self._profile = Profile(folder, f"learner-rank-{self.settings.rank}", skip=skip)
        try:
            yield
        finally:
            profile, self._profile = self._profile, None
            if profile is not None:
                profile.finish()

    def release_gpu_memory(self, offload: bool) -> int | None:
        """Free GPU memory for a sampler that shares this rank's GPU, and return the GPU's free bytes (None on a CPU).

        Torch's cache of unused memory is always released. With `offload`, the optimizer state also moves to the CPU.

        Raises:
            LearnerError: the host has no room for the offloaded state.
        """
        import torch

        from .memory import CpuOffloader

        if offload:
            self._await_checkpoint_copy()
            self._offloader = self._offloader or CpuOffloader()
            self._offloader.offload(self._models.idle())
        torch.cuda.empty_cache()
        return free_bytes(self.settings.device)

    def _restore_offloaded(self) -> None:
        if self._offloader is not None:
            self._offloader.restore()

    def score(self, groups: Sequence[Any]) -> list[GroupScores]:
        """Measure the policy's confidence in each completion, as mean entropy and mean KL(uniform || policy).

        Each item of `groups` is a Ray reference to one prompt's completions. All ranks must call this together.
        """
        import ray

        from .memory import translate_out_of_memory
        from .model.policy import score_groups

        self._await_checkpoint_copy()  # A forward pass may change a model's buffers.
        config = self.settings.config
        fetched = ray.get(list(groups), timeout=config.deadlines.learn_seconds)
        limit = micro_batch_tokens(config.learner, self.settings.device, config.data.max_prompt_tokens)
        with translate_out_of_memory(self.settings.rank, "the scoring pass"):
            scores = score_groups(self._models.policy, fetched, limit, self._engine.device, self._report)
        self._empty_cache_if_colocated()
        return scores

    def score_text(self, prompt: Sequence[int], context_length: int) -> ScoredText:
        """Score a fixed text after the tokens `prompt`, as a sampler should. This is a collective call."""
        from .fixed_text import score_text, text_tokens
        from .memory import translate_out_of_memory

        self._await_checkpoint_copy()
        config = self.settings.config
        if not self._text_tokens:
            model = config.model
            with reading_cache(model.path, model.revision):
                tokenizer = open_tokenizer(model.path, model.revision, model.trust_remote_code)
            self._text_tokens = text_tokens(tokenizer)
        with translate_out_of_memory(self.settings.rank, "the weight check"):
            return score_text(self._models, prompt, self._text_tokens, context_length, config.rollout.dtype)

    def _empty_cache_if_colocated(self) -> None:
        """Release torch's cached GPU memory if a sampler on this rank's GPU needs it."""
        settings = self.settings
        if settings.device == "cuda" and settings.config.cluster.colocate and settings.gpu_share is None:
            self.release_gpu_memory(offload=False)

    def describe_version(self, version: int, incarnation: int, of: WeightsOf = "policy") -> WeightManifest:
        """Label the current weights with the number `version`, and return the list of tensors that samplers will get.

        `send` can then transfer the weights until the next optimizer update changes them. `incarnation` is the run's
        attempt number, which is copied into the result. `of` selects the policy or its moving average. With
        `sync.lora=adapters`, only the LoRA matrices are listed.
        """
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

    def label_version(self, version: int, incarnation: int, of: WeightsOf) -> WeightManifest | None:
        """Call `describe_version`. Only rank 0 returns the result, which is the same on all ranks."""
        manifest = self.describe_version(version, incarnation, of)
        return None if self.settings.rank else manifest

    def checksums(self, version: int) -> dict[str, str]:
        """Return the checksum of each policy tensor, by name. `version` must be the current weight version."""
        return self._held(version, "policy").read_checksums()

    def send(self, sending: TransferRequest) -> TransferResult | None:
        """Send the current weights to the samplers. Call `describe_version` first. Only rank 0 returns the result.

        Raises:
            WeightSyncError: the weights have changed since `describe_version`, or the transfer's port is in use.
        """
        of: WeightsOf = "average" if sending.is_average else "policy"
        weights = self._held(sending.update.manifest.version, of)
        new = Connection(self.settings.rank, self.host(), lambda: self._report("sending weights"))
        connection = self._connections.setdefault((of, sending.backend), new)
        delivery = connection.send(sending, weights)
        self._empty_cache_if_colocated()
        return delivery

    def _held(self, version: int, of: WeightsOf) -> PolicyWeights:
        if (held := self._published.get(of)) != version:
            raise WeightSyncError(
                f"Version {version} of the {of} weights was requested, but the learner's current weights have version "
                f"{held}. The learner keeps no older versions. After each training update, call describe_version to "
                "give the new weights a version before requesting them."
            )
        return self._weights[of]

    def save(self, path: str, client_state: dict[str, Any]) -> tuple[dict[str, Any], int]:
        """Begin this rank's shard of a checkpoint, which `write_saved` completes. This is a collective call.

        `client_state` is extra data from the driver. It is stored in the checkpoint, and `load` returns it.

        Returns:
            The metadata for the checkpoint's manifest without the file hashes, and the bytes that remain to be written.

        Raises:
            StorageError: writing failed.
        """
        from .checkpoint_writer import CheckpointWriter, copy_budget
        from .host_memory import HostMemory

        staged, updater = staging_directory(Path(path)), self._updater
        counted = {
            "num_updates": updater.num_updates,
            "kl_coefficient": updater.kl_coefficient,
            "rate_factor": updater.rate_factor,
        }
        self._restore_offloaded()
        self._checkpoint_memory = self._checkpoint_memory or HostMemory()
        self._writer = CheckpointWriter(copy_budget(self.settings.device), self._checkpoint_memory)
        with weight_write_errors(staged):
            base_hash = self._models.save(self._writer, staged, {"client_state": client_state, **counted})
        trim_heap_if_short(self.settings.device)
        self._report("saved")
        section = self.settings.config.learner
        description = {
            "format": 1,
            "num_ranks": self.settings.world_size,
            "zero_stage": section.stage,
            "precision": section.precision,
            "num_updates": updater.num_updates,
            **({BASE_HASH: base_hash} if base_hash else {}),
        }
        return description, self._writer.copied_bytes

    def write_saved(self, path: str) -> dict[str, str]:
        """Copy and write the files that `save` began, and return their hashes. Training may run meanwhile."""
        staged = staging_directory(Path(path))
        assert self._writer is not None, "`save` comes first."
        with weight_write_errors(staged):
            hashes = self._writer.finish()
        return {str(file.relative_to(staged)): value for file, value in hashes.items()}

    def load(self, path: str) -> dict[str, Any]:
        """Verify a checkpoint's hashes and load the checkpoint. All ranks must call this together, right after `start`.

        The checkpoint may have been saved with a different number of ranks or a different ZeRO stage. Training then
        continues correctly, but is not bitwise identical to an uninterrupted run.

        Returns:
            The saved `client_state`.

        Raises:
            LearnerError: the checkpoint is missing, damaged or unconvertible, or contains executable objects.
            DataError: the checkpoint's LoRA adapters were trained on another base model.
        """
        from .zero import check_safe_to_load

        settings, directory, updater = self.settings, Path(path) / DIRECTORY, self._updater
        manifest = read_manifest(Path(path))
        verify_share(Path(path), manifest, settings.rank, settings.world_size)
        for file in sorted(directory.rglob("*.pt")):  # Every rank checks all files, so none has to wait for another.
            check_safe_to_load(file)
        state = self._models.load(directory, manifest)
        updater.num_updates = state["num_updates"]
        section = settings.config.learner
        if section.kl.target is not None:  # Otherwise the setting applies, which a resume may have changed.
            updater.kl_coefficient = state.get("kl_coefficient") or updater.kl_coefficient
        if section.max_update_kl is not None:
            updater.rate_factor = state.get("rate_factor", updater.rate_factor)
        self._report("loaded")
        return dict(state["client_state"])

    def begin_export(self, path: str) -> int:
        """Capture the policy for `finish_export`, and return its size in bytes. This is a collective call."""
        from .checkpoint_writer import MEMORY_SHARE
        from .model_writer import ModelWriter

        config, writes = self.settings.config, self.settings.rank == 0
        self._model_writer = self._model_writer or ModelWriter(self._model, self._engine, config, writes=writes)
        _, available = memory_bytes()
        if self._writer is not None and self._model_writer.num_bytes > MEMORY_SHARE * available:
            with weight_write_errors(Path(path)):
                self._writer.finish()  # The host has no room for the copies of a checkpoint and a model together.
        self._model_writer.capture()
        self._empty_cache_if_colocated()
        self._report("exported")
        return self._model_writer.num_bytes

    def finish_export(self, path: str) -> None:
        """Write the captured policy as a Hugging Face directory, if this is rank 0. Training may run meanwhile."""
        assert self._model_writer is not None, "`begin_export` comes first."
        self._model_writer.write(Path(path))

    def export(self, path: str) -> None:
        """Write the policy as a Hugging Face directory, and wait for the files. This is a collective call."""
        self.begin_export(path)
        self.finish_export(path)

    def stop(self) -> None:
        """Leave all process groups, so that the other ranks' collectives fail instead of hanging."""
        import torch.distributed as dist

        for connection in self._connections.values():
            connection.close()
        if dist.is_initialized():
            dist.destroy_process_group()
