"""The driver's side of the learner: starts the ranks, calls them collectively and reports which rank failed.

Every call has a timeout. When one rank fails, all ranks are killed, because the others may be stuck in a collective.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from quorum.configs.schema import RunConfig
from quorum.errors import FailureKind, QuorumError, RankFailure, ResourceError, StorageError
from quorum.sync.messages import ScoredText, WeightManifest
from quorum.types import GroupScores, TrainingBatch, UpdateStats
from quorum.utils.progress import Task
from quorum.utils.worker_log import Message, relay

from .algorithms import ALGORITHMS
from .batching import RankBatchPlan, StepFactors, StepSums, plan_step
from .checkpoint import clear_staging, publish_checkpoint, temporary_path
from .computed_work import computed_work
from .handoff import SelectTokens, split_plans
from .rank import CONCURRENCY_GROUPS, Progress, Rank, RankSettings, UpdateReply, WeightsOf
from .rank_failures import explain_failure
from .sync.transfer import TransferRequest, TransferResult

PAUSE_SECONDS = 10.0
"""If a short wait returns more than this many seconds late, the driver assumes that the machine was suspended.

The driver then extends the learner's timeout by the delay, because the ranks could not work during that time.
"""
POLL_SECONDS = 2.0
"""Interval at which the driver asks busy learner ranks for their progress."""
CALLBACK_SECONDS = 0.02
"""While waiting for the learner, the driver does other work in slices of this many seconds."""
GRACE_SECONDS = 5.0
"""After one rank fails, the driver waits this long for the other ranks' errors.

When a rank dies, the other ranks fail too, and their errors may arrive first. Waiting lets the driver report the death,
which is the real cause.
"""
PROBE_SECONDS = 10.0
KILL_GRACE_SECONDS = 2.0
"""The time that a rank on this machine has to exit after `ray.kill`, before it is sent SIGKILL.

SIGKILL is needed because a suspended process does not react to `ray.kill`.
"""
GRADIENT_COST = 3
"""The duration of a forward and a backward pass, as a multiple of a forward pass alone."""
MIN_DISK_BYTES_PER_SECOND = 50e6
"""The slowest disk throughput, in bytes per second, that the checkpoint timeouts allow for."""


class RankTimeout(NamedTuple):
    """A timeout for a call to the ranks, the setting that controls it, and the error to raise when it expires."""

    seconds: float
    setting: str
    error: type[QuorumError] = RankFailure
    progress: Callable[[], object] | None = None
    """An optional function that reports progress, such as bytes written. The timeout restarts when it changes."""
    is_start: bool = False


class PendingSave(NamedTuple):
    """A checkpoint that the ranks have captured, and are writing in the background."""

    path: str
    description: dict[str, Any]
    """Metadata for the checkpoint's manifest."""
    num_bytes: int
    """The size that the checkpoint will have."""
    hashes: list[Any]
    """One Ray future per rank, which resolves to the hashes of that rank's share of the checkpoint files.

    Do not pass these futures as arguments to an actor method. Ray would delay that call, and all later calls to the
    actor, until writing has finished.
    """


class PendingExport(NamedTuple):
    """A model that the ranks have captured, and that rank 0 is writing in the background."""

    path: str
    num_bytes: int
    written: list[Any]
    """One Ray future per rank."""


class LearnerRanks:
    """The driver's handle to all learner ranks. Create it with `start`."""

    def __init__(self, config: RunConfig, actors: Sequence[Any], device: str) -> None:
        self.actors = list(actors)
        """The Ray actors, in rank order."""
        self.pids: list[int] = []
        self._output_files: list[tuple[str, str]] = []
        self.config = config
        self.device = device
        self._version = 0
        self._may_share = False
        self.factors = StepFactors()
        """Multipliers for the learning rate and KL coefficient of future steps. The collapse guard changes them."""
        self.start_seconds: dict[str, float] = {}
        """The duration of each startup phase on the slowest rank."""

    @classmethod
    def start(
        cls,
        config: RunConfig,
        *,
        device: str = "cpu",
        gpu_share: float | None = None,
        actor_options: Sequence[Mapping[str, Any]] | None = None,
        namespace: str | None = None,
        keeps_average: bool = False,
        checks_gradient: bool = True,
        wait_for_devices: Callable[[], None] = lambda: None,
    ) -> LearnerRanks:
        """Schedule all ranks and start them in parallel. `deadlines.start_seconds` counts from their last progress.

        Args:
            config: the run's effective configuration.
            device: "cpu" or "cuda".
            gpu_share: see `RankSettings.gpu_share`.
            actor_options: Ray resources and placement for each rank. None requests `cpus_per_rank` CPUs for each.
            namespace: the Ray namespace in which ranks are named "learner-rank-N". None leaves them unnamed.
            keeps_average: whether to keep a moving average of the policy that can be sent to samplers.
            checks_gradient: see `RankSettings.checks_gradient`.
            wait_for_devices: returns once the ranks may use their devices. Until then, they only import libraries.
                The wait does not count towards the timeout.

        Raises:
            ResourceError: a rank could not be scheduled.
            DataError: the model cannot be loaded.
            LearnerError: a rank failed or timed out during startup.
        """
        import ray

        options = actor_options or [{"num_cpus": config.cluster.cpus_per_rank}] * config.learner.num_ranks
        actor_class = ray.remote(max_restarts=0, max_task_retries=0, concurrency_groups=CONCURRENCY_GROUPS)(Rank)
        actors = []
        for rank, given in enumerate(options):
            names = {"name": f"learner-rank-{rank}", "namespace": namespace} if namespace else {}
            settings = RankSettings(config, rank, device, keeps_average, gpu_share, checks_gradient)
            actors.append(actor_class.options(**names, **given).remote(settings))
        group = cls(config, actors, device)
        try:
            group._bring_up(options, wait_for_devices)
        except RankFailure:
            group.stop()  # New ranks may follow, and they need the memory of these.
            raise
        except BaseException:
            group.kill()
            raise
        return group

    def _bring_up(
        self, options: Sequence[Mapping[str, Any]], wait_for_devices: Callable[[], None] = lambda: None
    ) -> None:
        import ray

        seconds, began = self.config.deadlines.start_seconds, time.monotonic()
        limit = RankTimeout(seconds, "deadlines.start_seconds", progress=self.progress, is_start=True)
        refs = [actor.pid.remote() for actor in self.actors]
        _, pending = ray.wait(refs, num_returns=len(refs), timeout=seconds)
        if pending:
            named = [f"rank {i} (needs {_needs(options[i])})" for i, ref in enumerate(refs) if ref in pending]
            held = {k: v for k, v in ray.cluster_resources().items() if k in ("CPU", "GPU")}
            raise ResourceError(
                f"The learner's {', '.join(named)} could not be placed on a Ray node within {seconds:.0f} s. "
                f"The cluster's total resources are {held}. Free some resources, or lower learner.num_ranks."
            )
        self.pids = self._collect(refs, "placement", limit)
        placed = time.monotonic() - began
        self._output_files = self._call_all("output_file", limit=limit)
        self._call_all("import_libraries", limit=limit)
        imported = time.monotonic() - began
        wait_for_devices()
        [address] = self._collect([self.actors[0].open_rendezvous.remote()], "the rendezvous", limit)
        started: list[tuple[dict[str, float], bool]] = self._call_all("start", *address, limit=limit)
        _relay_messages(self._call_all("take_messages", limit=self._sync_timeout()))
        self._may_share = started[0][1]
        slowest = max((took for took, _ in started), key=lambda took: sum(took.values()))
        self.start_seconds = {"process": placed, **slowest}
        self.start_seconds["importing"] = slowest.get("importing", 0.0) + imported - placed

    def describe(self) -> list[tuple[str, int]]:
        """Return the name and process ID of every rank."""
        return [(f"rank {i}", pid) for i, pid in enumerate(self.pids)]

    def update(
        self,
        batch: TrainingBatch,
        while_waiting: Callable[[float], None] | None = None,
        select_tokens: SelectTokens | None = None,
    ) -> UpdateStats:
        """Train on one step's batch and block until the ranks finish.

        A batch without any trainable tokens causes no update, and the result's `num_updates` is 0.

        Args:
            batch: the step's groups, as RolloutGroups or Ray references. Only the ranks fetch the references.
            while_waiting: a callback that is called repeatedly during the update, with its time budget in seconds.
            select_tokens: cuts each rank's tokens out of the groups. Without it, the ranks fetch whole groups.

        Raises:
            NonFiniteLoss: the optimizer step was skipped. Restart the learner from a checkpoint to continue.
            LearnerError: a rank died or failed, or made no progress for `deadlines.learn_seconds`.
        """
        import ray

        start = time.monotonic()
        planned = plan_step(batch, self.config, self.device, may_share=self._may_share)
        if not planned:
            return UpdateStats(step=batch.step, version=self._version)
        common, own_plans = split_plans(planned, batch, self.factors, select_tokens)
        common_ref = ray.put(common)
        dispatched_at = time.monotonic()
        refs = [actor.train.remote(own, common_ref) for actor, own in zip(self.actors, own_plans, strict=True)]
        phase = f"the update of step {batch.step + 1}"
        costs = _micro_batch_costs(planned[0], self.config)
        trained, measured = computed_work(planned[:: self.config.learner.sequence_parallel_size])
        with Task(len(costs), "micro-batches") as task:
            limit = self._update_timeout()._replace(progress=partial(self._count_micro_batches, task, costs))
            replies: list[UpdateReply] = self._collect(refs, phase, limit, while_waiting)
        sums = replies[0].sums
        assert sums is not None
        self._version += bool(sums.num_updates)
        seconds = time.monotonic() - start
        _relay_messages(reply.messages for reply in replies)
        num_computed = sum(share.num_computed_tokens for share in planned[0].updates)
        num_planned = sum(share.num_tokens for share in planned[0].updates)
        return UpdateStats(
            step=batch.step,
            version=self._version,
            num_updates=sums.num_updates,
            loss=sums.loss,
            grad_norm=sums.grad_norm,
            kl=sums.mean("kl"),
            entropy=sums.mean("entropy"),
            logprob_gap=sums.mean("gap"),
            clip_share=sums.mean("clipped"),
            num_tokens=sums.num_tokens,
            seconds=seconds,
            host_seconds=max(0.0, seconds - min(reply.seconds for reply in replies)),
            left_out=sums.left_out,
            trained=trained,
            measured=measured,
            rank_spans=tuple(reply.spans for reply in replies),
            dispatched_at=dispatched_at,
            extra={
                "learn/learning_rate": sums.learning_rate,
                "learn/update_kl": sums.update_kl,
                "learn/num_micro_batches": float(sum(len(share.micro_batches) for share in planned[0].updates)),
                "learn/tokens_per_second": sums.num_tokens / seconds,
                "learn/num_skipped_updates": float(sums.num_skipped),
                "learn/skipped_token_share": 1 - num_computed / num_planned,
                **self._optional_metrics(sums),
                **sums.expert_metrics,
                **self._memory_metrics(replies),
            },
        )

    def _count_micro_batches(self, task: Task, costs: Sequence[int]) -> list[Progress | None]:
        """Return each rank's progress, and record that of the slowest rank in `task`."""
        answers = self.progress()
        done = min((one.num_micro_batches for one in answers if one is not None), default=task.done)
        task.update(done, sum(costs[:done]) / max(1, sum(costs)))
        return answers

    def _memory_metrics(self, replies: Sequence[UpdateReply]) -> dict[str, float]:
        """Return the peak memory of the rank with the fullest GPU, or nothing on CPUs."""
        if self.device != "cuda":
            return {}
        share, num_bytes = max(reply.peak for reply in replies)
        return {"learn/peak_memory_share": share, "learn/peak_memory_bytes": float(num_bytes)}

    def _optional_metrics(self, sums: StepSums) -> dict[str, float]:
        """Return the metrics of the optional features that this configuration enables."""
        section = self.config.learner
        shown = {} if sums.lost_share is None else {"learn/update_lost_share": sums.lost_share}
        if section.importance.mode != "off":
            shown |= {"learn/importance_mean": sums.mean("importance"), "learn/masked_share": sums.mean("masked")}
        if section.covariance.mode != "off":
            shown["learn/held_share"] = sums.mean("held")
        if section.kl.target is not None or self.factors.kl != 1.0:
            shown["learn/kl_coefficient"] = sums.kl_coefficient
        if ALGORITHMS[section.algorithm.name].target.needs_critic:
            shown["learn/value_loss"] = sums.mean("value_loss")
            shown["learn/value_clipped_share"] = sums.mean("value_clipped")
        return shown

    def score(self, groups: Sequence[Any]) -> list[GroupScores]:
        """Measure the policy's confidence in each completion, as mean entropy and mean KL(uniform || policy).

        Each item of `groups` is a Ray reference to one prompt's completions. The call blocks until the ranks finish,
        and returns one result per item, in the same order.

        Raises:
            LearnerError: a rank died or failed, or made no progress for `deadlines.learn_seconds`.
        """
        together = self.config.learner.sequence_parallel_size  # Sequence-parallel ranks score the same groups.
        count = len(self.actors) // together
        refs = [actor.score.remote(list(groups[i // together :: count])) for i, actor in enumerate(self.actors)]
        parts = self._collect(refs, "the scoring pass", self._update_timeout())[::together]
        return [parts[i % count][i // count] for i in range(len(groups))]

    def score_text(self, prompt: Sequence[int], context_length: int) -> ScoredText:
        """Score a fixed text after the tokens `prompt`, in sequences that fit the samplers' `context_length`."""
        return self._call_all("score_text", prompt, context_length, limit=self._update_timeout())[0]

    def release_gpu_memory(self, *, offload: bool) -> int | None:
        """Free the ranks' GPU memory for colocated engines. With `offload`, the optimizer state moves to the host.

        Returns:
            The free bytes of the fullest GPU, or None on CPUs.

        Raises:
            LearnerError: a rank failed, or its host has no room for the state.
        """
        free = self._call_all("release_gpu_memory", offload, limit=self._update_timeout())
        return None if None in free else min(free)

    def peak_host_bytes(self) -> int:
        """Return the most host memory that any rank has held."""
        return max(self._call_all("peak_host_bytes", limit=self._sync_timeout()))

    def describe_version(self, version: int, incarnation: int, of: WeightsOf = "policy") -> WeightManifest:
        """Label the current weights with the number `version`, and return the list of tensors that samplers will get.

        `send` can then transfer the weights until the next optimizer update changes them. `incarnation` is the run's
        attempt number, which is copied into the result. `of` selects the policy or its moving average.
        """
        manifest = self._call_all("label_version", version, incarnation, of, limit=self._sync_timeout())[0]
        if of == "policy":
            self._version = version
        return manifest

    def checksums(self, version: int) -> dict[str, str]:
        """Return the checksum of each policy tensor, by name. `version` must be the number of the current weights."""
        return self._call_all("checksums", version, limit=self._sync_timeout())[0]

    def send(self, sending: TransferRequest) -> Callable[[float], TransferResult | None]:
        """Start sending the current weights to the samplers, without waiting. Call `describe_version` first.

        Returns:
            A function that waits for the transfer for up to a given number of seconds. That function returns the
                transfer's result, or None if the transfer is still running. It raises LearnerError if a rank has died,
                failed or stopped making progress.
        """
        import ray

        for_others = ray.put(sending.for_other_ranks())
        refs = [actor.send.remote(for_others if rank else sending) for rank, actor in enumerate(self.actors)]
        pending = refs
        limit = RankTimeout(sending.stall_seconds, "deadlines.sync_seconds")
        seen: list[Progress | None] = []
        asked = advanced = time.monotonic()

        def wait(seconds: float) -> TransferResult | None:
            nonlocal seen, asked, advanced, pending
            done, pending = ray.wait(pending, num_returns=len(pending), timeout=seconds)
            if pending and not any(map(_error_of, done)):
                if time.monotonic() - asked >= POLL_SECONDS:
                    if (latest := self.progress()) != seen:
                        seen, advanced = latest, time.monotonic()
                    asked = time.monotonic()
                if time.monotonic() - advanced < limit.seconds:
                    return None
            return self._collect(refs, "the weight transfer", limit, since=advanced)[0]

        return wait

    def save(self, path: str, client_state: dict[str, Any]) -> PendingSave:
        """Have the ranks capture a checkpoint, and return once they can resume training.

        The ranks write it to a staging directory in the background. Call `finish_save` to move it to `path`/learner.
        The timeout restarts whenever more data has been written, so a large checkpoint does not time out.

        Raises:
            LearnerError, StorageError: the checkpoint was not written. An older one at the same path is kept.
        """
        clear_staging(Path(path))
        refs = [actor.save.remote(path, client_state) for actor in self.actors]
        shards = self._collect(refs, "the writing of a checkpoint", self._storing(growing=path))
        descriptions, unwritten_bytes = zip(*shards, strict=True)
        num_bytes = _num_bytes(Path(path)) + sum(unwritten_bytes)
        hashes = [one.write_saved.options(concurrency_group="storage").remote(path) for one in self.actors]
        return PendingSave(path, descriptions[0], num_bytes, hashes)

    def has_written(self, saving: PendingSave) -> bool:
        """Return whether all ranks have written their files, so that `finish_save` will not block on them."""
        import ray

        return not ray.wait(saving.hashes, num_returns=len(saving.hashes), timeout=0)[1]

    def finish_save(self, saving: PendingSave) -> None:
        """Wait for the hashes and move the checkpoint that `save` began to its final place.

        Raises:
            LearnerError, StorageError: the checkpoint was not completed. An older one at the same path is kept.
        """
        hashes: dict[str, str] = {}
        limit = self._storing(saving.num_bytes / MIN_DISK_BYTES_PER_SECOND, growing=saving.path)
        for part in self._collect(saving.hashes, "the writing of a checkpoint", limit):
            hashes.update(part)
        # The driver does this, because a rank may have died since it hashed its files.
        publish_checkpoint(Path(saving.path), hashes, saving.description)

    def load(self, path: str) -> dict[str, Any]:
        """Load the checkpoint at `path`, and return the extra data that was passed to `save` as `client_state`.

        Call this directly after `start`.

        Raises:
            LearnerError: the checkpoint is missing or damaged, or cannot be converted to this rank count and ZeRO
                stage.
            DataError: the checkpoint's LoRA adapters were trained on another base model.
            StorageError: reading is slower than `MIN_DISK_BYTES_PER_SECOND`.
        """
        return self._call_all("load", path, limit=self._storing(checkpoint_read_timeout(Path(path))))[0]

    def export(self, path: str) -> None:
        """Write the policy as a Hugging Face directory with its tokenizer, in the samplers' precision."""
        self._call_all("export", path, limit=self._storing(growing=path))

    def begin_export(self, path: str) -> PendingExport:
        """Have the ranks capture the policy for an `export`, and return once they can resume training."""
        limit = self._storing(growing=str(self.config.run_path / "checkpoints"))  # A rank may wait for a checkpoint.
        num_bytes = self._call_all("begin_export", path, limit=limit)[0]
        written = [one.finish_export.options(concurrency_group="export").remote(path) for one in self.actors]
        return PendingExport(path, num_bytes, written)

    def has_exported(self, export: PendingExport) -> bool:
        """Return whether the model's files are written, so that `finish_export` will not block."""
        import ray

        return not ray.wait(export.written, num_returns=len(export.written), timeout=0)[1]

    def finish_export(self, export: PendingExport) -> None:
        """Wait for the files of the model that `begin_export` captured. Raise LearnerError or StorageError."""
        flush_seconds = export.num_bytes / MIN_DISK_BYTES_PER_SECOND
        self._collect(export.written, "the writing of a model", self._storing(flush_seconds, growing=export.path))

    def stop(self, timeout: float | None = None) -> None:
        """Ask all ranks to stop, then kill them. Wait at most `timeout` seconds in total for them to exit."""
        import psutil
        import ray

        deadline = time.monotonic() + (self.config.deadlines.stop_seconds if timeout is None else timeout)
        refs = [actor.stop.remote() for actor in self.actors]
        if refs:
            ray.wait(refs, num_returns=len(refs), timeout=max(0.0, (deadline - time.monotonic()) / 2))
        self.kill()
        pids = self.pids if self.config.cluster.address == "local" else []
        kill_at = time.monotonic() + KILL_GRACE_SECONDS
        while (left := [pid for pid in pids if psutil.pid_exists(pid)]) and time.monotonic() < deadline:
            for pid in left if time.monotonic() > kill_at else ():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.05)

    def progress(self) -> list[Progress | None]:
        """Return each rank's progress, or None for a rank that does not respond."""
        import ray

        refs = [actor.progress.options(concurrency_group="probe").remote() for actor in self.actors]
        done, _ = ray.wait(refs, num_returns=len(refs), timeout=PROBE_SECONDS)
        return [ray.get(ref, timeout=PROBE_SECONDS) if ref in done and not _error_of(ref) else None for ref in refs]

    def kill(self) -> None:
        """Kill all ranks immediately, even if they are stuck in a collective."""
        import ray

        for actor in self.actors:
            with contextlib.suppress(ray.exceptions.RayError):
                ray.kill(actor, no_restart=True)
        self.actors = []

    def _call_all(self, method: str, *args: Any, limit: RankTimeout) -> list[Any]:
        return self._collect([getattr(one, method).remote(*args) for one in self.actors], method, limit)

    def _collect(
        self,
        refs: Sequence[Any],
        phase: str,
        limit: RankTimeout,
        while_waiting: Callable[[float], None] | None = None,
        since: float | None = None,
    ) -> list[Any]:
        """Wait for a call on all ranks and return the results in rank order. Any failure kills all ranks.

        Args:
            refs: one future per rank, or a single future of rank 0.
            phase: a description of the call, for error messages.
            limit: the timeout for all ranks together.
            while_waiting: a callback that is called repeatedly during the wait, with its time budget in seconds.
            since: the monotonic time at which the timeout started. The default is now.

        Raises:
            RankFailure: a rank died or failed. A timeout raises `limit.error` instead if all ranks still respond.
            QuorumError: a rank raised this error deliberately.
        """
        import ray

        asked, seen, pending = time.monotonic(), None, list(refs)
        results: dict[Any, Any] = {}
        deadline = (asked if since is None else since) + limit.seconds
        while pending:
            wait = min(POLL_SECONDS, max(0.0, deadline - time.monotonic()))
            if while_waiting is not None:
                began = time.monotonic()
                while_waiting(min(wait, CALLBACK_SECONDS))
                wait = max(0.0, began + min(wait, CALLBACK_SECONDS) - time.monotonic())
            began = time.monotonic()
            done, pending = ray.wait(pending, num_returns=len(pending), timeout=wait)
            paused = time.monotonic() - began - wait
            if paused > PAUSE_SECONDS:  # The whole container was paused, including the ranks.
                deadline += paused
            try:
                results.update(zip(done, ray.get(done, timeout=PROBE_SECONDS), strict=True))
            except (ray.exceptions.RayError, QuorumError):
                raise self._failure(refs, phase) from None
            if pending and limit.progress is not None and time.monotonic() - asked >= POLL_SECONDS:
                asked = time.monotonic()
                if (now := limit.progress()) != seen:
                    seen, deadline = now, time.monotonic() + limit.seconds
            if pending and time.monotonic() >= deadline:
                late = [f"rank {i}" for i, ref in enumerate(refs) if ref in pending]
                answers = self.progress()
                doing = ", ".join(f"rank {i}: {one.phase if one else 'no answer'}" for i, one in enumerate(answers))
                self.kill()
                error = (limit.error if all(answers) else RankFailure)(
                    f"The learner's {' and '.join(late)} did not finish {phase} and made no progress for "
                    f"{limit.seconds:.0f} s. Raise {limit.setting} to wait longer. Last reported activity: {doing}."
                )
                if limit.is_start:
                    raise error.of_kind(FailureKind.start_timeout(self.device))
                # Ranks that respond but make no progress on GPUs are usually stuck in a kernel or a collective.
                is_stuck = self.device == "cuda" and all(answers) and limit.error is RankFailure
                raise error.of_kind(FailureKind.DEVICE if is_stuck else FailureKind.OTHER)
        return [results[ref] for ref in refs]

    def _failure(self, refs: Sequence[Any], phase: str) -> QuorumError:
        """Kill all ranks after a failed call, and return the error that best explains the failure."""
        import ray

        ray.wait(list(refs), num_returns=len(refs), timeout=GRACE_SECONDS)
        done, _ = ray.wait(list(refs), num_returns=len(refs), timeout=0)
        errors = {i: error for i, ref in enumerate(refs) if ref in done and (error := _error_of(ref))}
        self.kill()
        return explain_failure(errors, phase, self.pids, self._output_files)

    def _update_timeout(self) -> RankTimeout:
        return RankTimeout(self.config.deadlines.learn_seconds, "deadlines.learn_seconds", progress=self.progress)

    def _sync_timeout(self) -> RankTimeout:
        return RankTimeout(self.config.deadlines.sync_seconds, "deadlines.sync_seconds")

    def _storing(self, more_seconds: float = 0.0, growing: str | None = None) -> RankTimeout:
        """Return the timeout for reading or writing a checkpoint: `deadlines.save_seconds` plus `more_seconds`.

        `growing` is the directory that is being written, if any. The timeout restarts whenever more data appears in
        that directory or in its temporary counterpart.

        When the timeout expires, the error is a StorageError and not a RankFailure, because restarting the ranks cannot
        fix a slow disk.
        """
        progress = (
            None if growing is None else lambda: (_num_bytes(Path(growing)), _num_bytes(temporary_path(Path(growing))))
        )
        seconds = self.config.deadlines.save_seconds + more_seconds
        return RankTimeout(seconds, "deadlines.save_seconds", StorageError, progress)


def _relay_messages(messages_by_rank: Iterable[Sequence[Message]]) -> None:
    for rank, messages in enumerate(messages_by_rank):
        relay(f"learner rank {rank}", messages)


def _micro_batch_costs(plan: RankBatchPlan, config: RunConfig) -> list[int]:
    """Return the relative duration of each micro-batch of a step, in the order in which a rank processes them."""
    section = config.learner
    has_critic = ALGORITHMS[section.algorithm.name].target.needs_critic
    num_passes = config.has_policy_pass + section.kl.is_in_reward + has_critic
    before = [num_passes * tokens for share in plan.updates for tokens in share.row_tokens if num_passes]
    updates = [
        tokens if index < share.num_without_gradient else GRADIENT_COST * tokens
        for share in plan.updates
        for index, tokens in enumerate(share.row_tokens)
    ]
    return before + updates * plan.num_epochs


def _error_of(ref: Any) -> Exception | None:
    import ray

    try:
        ray.get(ref, timeout=PROBE_SECONDS)
    except (ray.exceptions.RayError, QuorumError) as error:
        return error
    return None


def checkpoint_read_timeout(checkpoint: Path) -> float:
    """Return the seconds to allow for loading a checkpoint from a slow disk.

    The time covers four passes over the data: verifying the hashes, reading the files, writing a copy for another rank
    count or ZeRO stage, and reading that copy.
    """
    return 4 * _num_bytes(checkpoint) / MIN_DISK_BYTES_PER_SECOND


def _num_bytes(directory: Path) -> int:
    """Return the total size of the files under a directory that other processes may be changing."""
    total = 0
    for folder, _, files in os.walk(directory):
        for file in files:
            with contextlib.suppress(FileNotFoundError):
                total += os.lstat(os.path.join(folder, file)).st_size
    return total


def _needs(options: Mapping[str, Any]) -> str:
    wanted = {"CPU": options.get("num_cpus", 0), "GPU": options.get("num_gpus", 0), **options.get("resources", {})}
    return ", ".join(f"{count:g} {name}" for name, count in wanted.items() if count) or "nothing"
