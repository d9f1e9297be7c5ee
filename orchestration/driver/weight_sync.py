"""Weight sync: sends each new policy version to every sampler and handles the samplers that fail to load it.

This is the only module that changes a sampler's policy version. The learner ranks send the weights
(`learner/sync/transfer.py`). Each sampler pauses, receives and loads the weights, and resumes inside its own actor. It
gets new requests once its acknowledgement has arrived. A sampler that joins between two updates receives the current
weights in the background. Failures are handled by three rules:

1. A sampler that died or does not respond is replaced.
2. A sampler that reports a failed transfer holds no valid version, and takes part in the next transfer.
3. A sampler that fails `MAX_FAILED_TRANSFERS` times in a row is replaced too. If several samplers reach that limit and
   no sampler holds the version, the run ends, because replacements would probably fail in the same way.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from quorum.configs.schema import RunConfig
from quorum.errors import FailureKind, RankFailure, WeightSyncError, reason
from quorum.learner.rank import WeightsOf
from quorum.learner.rank_group import LearnerRanks
from quorum.learner.sync.transfer import Member, TransferRequest, TransferResult
from quorum.rollout.handle import SamplerHandle, SamplerState
from quorum.rollout.pool import SamplerPool
from quorum.sync.messages import WeightManifest, WeightReceipt, WeightUpdate
from quorum.sync.wire import REPLY_SECONDS
from quorum.utils.terminal import counted

from ..cluster.actors import RunActors
from ..cluster.resources import Teacher
from ..cluster.scaling import Scaling
from .reporting.step_metrics import HOST_WAIT

MAX_FAILED_TRANSFERS = 3
"""Number of consecutive failed transfers after which a sampler is replaced."""
_POLL_SECONDS = 0.5


def transfer_advice(backend: str) -> str:
    """Return a sentence that names the setting to change if transfers with `backend` keep failing."""
    if backend == "gloo":
        return "If transfers time out, raise deadlines.sync_seconds, or set sync.port to a reachable port."
    return f"To send the weights through the CPU instead of with {backend.upper()}, set sync.backend=gloo."


def check_receipt(receipt: WeightReceipt, manifest: WeightManifest, sent: Mapping[str, str]) -> None:
    """Raise `WeightSyncError` if a sampler's acknowledgement (`receipt`) does not match the weights sent to it.

    `manifest` gives the version number and the tensors that were sent. `sent` maps tensor names to the learner's
    checksums. If `sent` is empty, only the version number is checked.
    """
    if receipt.version != manifest.version:
        raise WeightSyncError(
            f"sampler {receipt.sampler_id} reports policy version {receipt.version} after the transfer of "
            f"version {manifest.version}, so it did not load the new weights. Resume the run to send them again."
        )
    if not sent or receipt.checksums == sent:
        return
    different = [meta.name for meta in manifest.tensors if receipt.checksums.get(meta.name) != sent[meta.name]]
    if different:
        raise WeightSyncError(
            f"sampler {receipt.sampler_id} received corrupted weights: the checksums of {len(different)} of "
            f"{len(manifest.tensors)} tensors differ from the learner's, starting with {different[0]}. Resume the "
            "run to send the weights again. If the error recurs, choose another sync.backend."
        )


def _kind_of_failed_transfer(reported: str) -> FailureKind:
    """Classify the errors that samplers have `reported`. Safe mode keeps the transport, so only memory matters."""
    return FailureKind.ENGINE_MEMORY if "CUDA out of memory" in reported else FailureKind.OTHER


def _shared_ranks(sampler: SamplerHandle) -> tuple[int, ...]:
    """Return the learner ranks that share their GPUs with this sampler, or () if it is not colocated.

    Samplers and ranks are assigned to GPUs in the same order. With two GPUs each, sampler 1 shares with ranks 2 and 3.
    """
    first = sampler.slot * sampler.num_workers
    return tuple(range(first, first + sampler.num_workers)) if sampler.settings.shares_device else ()


class WeightSync:
    """Tracks the current policy version and sends its weights to the samplers of one pool that lack it."""

    def __init__(
        self, config: RunConfig, learner: LearnerRanks, pool: SamplerPool, incarnation: int, of: WeightsOf = "policy"
    ) -> None:
        """Prepare to send weights to the samplers in `pool`, and treat their current weights as outdated.

        `incarnation` is the number of restarts so far, including rollbacks. `of` selects the weights to send: those of
        the policy or of its moving average.
        """
        self._config = config
        self._learner = learner
        self._pool = pool
        self._incarnation = incarnation
        self._of = of
        self.version = -1
        """Policy version that all ready samplers hold, or -1 before the first call of `publish`."""
        self._num_published = 0
        self._manifest: WeightManifest | None = None
        # The samplers of the transfer in progress and a function that waits for its result. None between transfers.
        self._under_way: tuple[Sequence[SamplerHandle], Callable[[float], TransferResult | None]] | None = None
        for sampler in pool.alive:
            pool.mark_stale(sampler)
            sampler.failed_transfers = 0  # Earlier learner ranks may have caused these failures.

    def publish(self, version: int) -> dict[str, float]:
        """Send the learner's current weights to every sampler as `version`, and return the weight sync metrics.

        Raises:
            LearnerError: A learner rank died, failed or hung. All ranks have been killed.
            WeightSyncError: No sampler could load the weights, or a sampler received corrupted weights.
        """
        started = time.monotonic()
        self.finish_joining()
        described_at = time.monotonic()
        self._manifest = manifest = self._learner.describe_version(version, self._incarnation, self._of)
        host_seconds = time.monotonic() - described_at
        self.version = version
        self._num_published += 1
        self._pool.retire_leaving()
        receipts: list[WeightReceipt] = []
        while behind := [sampler for sampler in self._pool.alive if sampler.version != version]:
            self._begin(behind)
            while self._under_way is not None:
                receipts += self._move_on(_POLL_SECONDS)
        self._pool.supervisor.reset_health_timers()
        values = {
            "sync/seconds": time.monotonic() - started,
            HOST_WAIT: host_seconds,
            "sync/bytes": float(manifest.num_bytes),
            "sync/num_checked_tensors": float(len(receipts) * len(manifest.tensors) if self._is_verified else 0),
        }
        if num_drafted := sum(receipt.num_drafted for receipt in receipts):
            values["rollout/accepted_draft_share"] = sum(receipt.num_accepted for receipt in receipts) / num_drafted
        if peak := max((receipt.peak_memory_bytes for receipt in receipts), default=0):
            values["rollout/peak_memory_bytes"] = float(peak)
        return values

    @property
    def is_joining(self) -> bool:
        """Whether a background transfer of the current weights to new samplers is in progress."""
        return self._under_way is not None

    def catch_up(self, *, may_begin: bool = True) -> None:
        """Start or poll a transfer of the current weights to new samplers, without blocking.

        If `may_begin` is false, a transfer in progress is polled but no new one starts. Callers set it to false while
        the learner ranks are busy or are overwriting the weights.

        Raises:
            LearnerError, WeightSyncError: For the same reasons as in `publish`.
        """
        if self._under_way is not None:
            self._move_on(0.0)
        elif may_begin and self._manifest is not None:
            if stale := self._pool.supervisor.in_state(SamplerState.STALE):
                self._begin(stale)

    def finish_joining(self) -> None:
        """Wait until the transfer to new samplers, if there is one, has finished.

        Call this before the learner ranks get other work and before the engines are put to sleep.
        """
        while self._under_way is not None:
            self._move_on(_POLL_SECONDS)

    def replace_blocked_samplers(self) -> None:
        """Replace the samplers that are stuck waiting for weights from learner ranks that have died.

        Each sampler first gets a short time to leave the transfer by itself.
        """
        import ray

        (waiting, _) = self._under_way or ((), None)
        self._under_way = None
        refs = {member: member.actor.wait_for_update.remote(REPLY_SECONDS) for member in waiting}
        if refs:
            ray.wait(list(refs.values()), num_returns=len(refs), timeout=2 * REPLY_SECONDS)
        for member, ref in refs.items():
            member.is_in_transfer = False
            try:
                ray.get(ref, timeout=0.1)
            except ray.exceptions.RayError as error:
                self._pool.supervisor.handle_failure(member, f"it waits for a learner that ended: {reason(error)}")

    @property
    def _is_verified(self) -> bool:
        every = self._config.sync.verify_every
        return bool(every) and (self._num_published - 1) % every == 0

    def _begin(self, samplers: Sequence[SamplerHandle]) -> None:
        """Start one transfer of the current weights to `samplers`.

        A transfer uses a single backend, such as NCCL or Gloo, and this one uses the backend of `samplers[0]`. Samplers
        with another backend receive the weights in a later transfer.
        """
        config = self._config
        manifest = self._manifest
        assert manifest is not None
        backend = samplers[0].settings.weight_backend
        members = [one for one in samplers if one.settings.weight_backend == backend]
        update = WeightUpdate(
            manifest=manifest,
            epoch=0,
            verify=self._is_verified,
            timeout_seconds=config.deadlines.sync_seconds,
            keeps_requests=config.rollout.max_off_policy_steps > 0,
            kv_cache=config.sync.kv_cache,
        )
        port = config.sync.port if self._of == "policy" else 0
        sending = TransferRequest(
            members=tuple(
                Member(s.sampler_id, s.info.pid, s.num_workers, s.actor, _shared_ranks(s)) for s in members if s.info
            ),
            backend=backend,
            update=update,
            join_seconds=config.sync.join_seconds,
            port=port and port + 2 * (backend == "gloo" and bool(config.rollout.fleet)),
            is_average=self._of == "average",
        )
        for member in members:
            member.is_in_transfer = True
        self._under_way = members, self._learner.send(sending)

    def _move_on(self, seconds: float) -> list[WeightReceipt]:
        """Wait up to `seconds` for the running weight transfer. If it has finished, update each sampler's status.

        Returns the samplers' acknowledgements, or an empty list if the transfer is still running.
        """
        assert self._under_way is not None
        members, wait = self._under_way
        try:
            delivery = wait(seconds)
        except RankFailure as error:
            if error.kind is not FailureKind.KILLED:
                error.add_note(transfer_advice(members[0].settings.weight_backend))
            raise
        if delivery is None:
            return []
        self._under_way = None
        for member in members:
            member.is_in_transfer = False
            self._conclude(member, delivery)
        self._give_up_on(members, delivery.failed)
        return list(delivery.receipts.values())

    def _conclude(self, member: SamplerHandle, delivery: TransferResult) -> None:
        assert self._manifest is not None
        if receipt := delivery.receipts.get(member.sampler_id):
            check_receipt(receipt, self._manifest, delivery.checksums)
            self._pool.mark_ready(member, self._manifest.version)
        elif why := delivery.lost.get(member.sampler_id):
            why = f"in the transfer of version {self.version}: {why}"
            if member.sampler_id in delivery.silent:  # No setting helps against a dead process or host.
                self._pool.supervisor.handle_failure(member, why, _kind_of_failed_transfer(why))
            else:
                self._replace(member, why)
        else:
            self._pool.mark_stale(member)
            # A lost sampler explains the others' errors. A sampler that was only interrupted is not in `failed`.
            member.failed_transfers += member.sampler_id in delivery.failed and not delivery.lost

    def _give_up_on(self, members: Sequence[SamplerHandle], failed: Mapping[str, str]) -> None:
        """Replace the samplers in `members` that have failed `MAX_FAILED_TRANSFERS` transfers in a row.

        `failed` maps the ID of each sampler that failed the latest weight transfer to its error message.

        Raises:
            WeightSyncError: Several samplers reached that limit, and no sampler holds the current version.
        """
        hopeless = [one for one in members if one.failed_transfers >= MAX_FAILED_TRANSFERS]
        if len(hopeless) > 1 and all(one.version != self.version for one in self._pool.alive):
            causes = "; ".join(f"{name}: {why}" for name, why in sorted(failed.items()))
            error = WeightSyncError(
                f"no sampler could take version {self.version} of the weights: {counted(len(hopeless), 'sampler')} "
                f"failed {MAX_FAILED_TRANSFERS} transfers in a row. Check that the learner and the samplers can reach "
                f"each other. {transfer_advice(hopeless[0].settings.weight_backend)} The samplers reported: {causes}"
            )
            raise error.of_kind(_kind_of_failed_transfer(causes))
        for member in hopeless:
            why = failed.get(member.sampler_id, "")
            self._replace(member, f"it failed {member.failed_transfers} transfers: {why}")

    def _replace(self, member: SamplerHandle, why: str) -> None:
        """Replace a sampler that failed a transfer, and name the setting that may help."""
        why = f"{why.rstrip('.')}. {transfer_advice(member.settings.weight_backend)}"
        self._pool.supervisor.handle_failure(member, why, _kind_of_failed_transfer(why))


class Weights:
    """Sends the learner's weights to all sampler pools of a run.

    `publish` sends a new version. It blocks until every sampler has acknowledged the version or has failed, for example
    by exceeding `deadlines.sync_seconds`. Samplers that join between two versions receive the weights in the
    background.
    """

    def __init__(
        self, config: RunConfig, actors: RunActors, incarnation: int, teacher: Teacher | None, scaling: Scaling | None
    ) -> None:
        """Prepare to send weights to the run's samplers. Nothing is sent until `publish` is called.

        In a run without a learner or without samplers, `publish` only advances the version number.
        """
        self.version = -1
        self._scaling = scaling
        self._is_overwritten = False
        self.syncs: list[WeightSync] = []
        """One `WeightSync` per sampler pool. The learner sends to one pool at a time.

        The policy's pool comes first. A second pool exists if the teacher is a moving average of the policy.
        """
        if actors.learner is not None and actors.pool is not None:
            self.syncs.append(WeightSync(config, actors.learner, actors.pool, incarnation))
        if teacher is not None and teacher.is_average and actors.teachers is not None and actors.learner is not None:
            self.syncs.append(WeightSync(config, actors.learner, actors.teachers, incarnation, "average"))

    def publish(self, version: int) -> dict[str, float]:
        """Send the learner's current weights to all pools as `version`.

        Returns the weight sync metrics of the policy's pool, or an empty dict if there is no pool to sync.
        """
        self.version = version
        done = [sync.publish(version) for sync in self.syncs]
        return done[0] if done else {}

    def finish_joining(self) -> None:
        """Wait until all transfers to new samplers have finished."""
        for sync in self.syncs:
            sync.finish_joining()

    @contextmanager
    def overwritten(self) -> Iterator[None]:
        """Keep new samplers from receiving weights during the `with` block, in which the learner updates its weights.

        A transfer in progress is completed first. Samplers that join during the block wait for the next version.
        """
        self.finish_joining()
        self._is_overwritten = True
        try:
            yield
        finally:
            self._is_overwritten = False

    def poll_membership(self) -> None:
        """Send the current weights to samplers that have just joined, and handle requests to add or remove samplers.

        The call does not wait for the transfer. The driver repeats it while waiting for completions.
        """
        for sync in self.syncs:
            sync.catch_up(may_begin=not (self._is_overwritten or any(other.is_joining for other in self.syncs)))
        if self._scaling is not None:
            self._scaling.poll()
