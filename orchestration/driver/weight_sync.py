"""Weight sync: a published version reaches every sampler, whoever dies meanwhile; who joins gets it beside the run.

Samplers get another version from here alone. The learner's ranks send it (`learner/transfer.py`): a sampler pauses,
receives, loads and resumes inside its actor, and may work once its receipt is back. Three rules tell what becomes of
the others:

1. Who is gone or does not answer is replaced.
2. Who answers that it failed holds nothing, and tries again with the next group.
3. Who has failed `MAX_FAILED_TRANSFERS` times is replaced too. Where several have and nobody holds the version, the run
   ends: replacing them would help nobody.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from quorum.configs.schema import RunConfig
from quorum.errors import WeightSyncError, reason
from quorum.learner.rank import WeightsOf
from quorum.learner.rank_group import LearnerRanks
from quorum.learner.transfer import REPLY_SECONDS, Member, TransferRequest, TransferResult
from quorum.rollout.handle import SamplerHandle, SamplerState
from quorum.rollout.pool import SamplerPool
from quorum.types import WeightManifest, WeightReceipt, WeightUpdate

from .run import Run

MAX_FAILED_TRANSFERS = 3
"""In a row of one sampler."""
_POLL_SECONDS = 0.5


def check_receipt(receipt: WeightReceipt, manifest: WeightManifest, sent: Mapping[str, str]) -> None:
    """Raise WeightSyncError where a sampler loaded something else than was sent. `sent` has the learner's checksums by
    tensor; it is empty where none were asked for."""
    if receipt.version != manifest.version:
        raise WeightSyncError(
            f"sampler {receipt.sampler_id} reports version {receipt.version} after the transfer of {manifest.version}"
        )
    names = [meta.name for meta in manifest.tensors] if sent else []
    different = [name for name in names if receipt.checksums.get(name) != sent[name]]
    if different:
        raise WeightSyncError(
            f"sampler {receipt.sampler_id} received other bytes than the learner sent for {len(different)} of "
            f"{len(manifest.tensors)} tensors, first {different[0]}"
        )


def _shared_ranks(sampler: SamplerHandle) -> tuple[int, ...]:
    """Return the learner ranks whose GPUs a colocated sampler uses. Samplers and ranks fill the GPUs in one order."""
    first = sampler.slot * sampler.num_workers
    return tuple(range(first, first + sampler.num_workers)) if sampler.settings.shares_device else ()


class WeightSync:
    """Holds the current version, and gives it to samplers that lack it."""

    def __init__(
        self, config: RunConfig, learner: LearnerRanks, pool: SamplerPool, incarnation: int, of: WeightsOf = "policy"
    ) -> None:
        """All samplers of `pool` will receive, the policy's weights or its moving average's; what they hold is of no
        worth any more."""
        self._config, self._learner, self._pool = config, learner, pool
        self._incarnation, self._of = incarnation, of
        self.version = -1
        """Version that every sampler holds that works; -1 before the first publish."""
        self._num_published = 0
        self._manifest: WeightManifest | None = None
        self._under_way: tuple[Sequence[SamplerHandle], Callable[[float], TransferResult | None]] | None = None
        """Who is being given the current version, and what waits for it."""
        for sampler in pool.alive:
            pool.mark_stale(sampler)
            sampler.failed_transfers = 0  # those may have been the fault of the ranks before

    def publish(self, version: int) -> dict[str, float]:
        """Give every sampler the learner's current weights as `version`. Returns the metrics of that.

        Raises:
            LearnerError: a learner rank died, failed or hangs; all have been killed.
            WeightSyncError: nobody could take them, or wrong bytes arrived.
        """
        started = time.monotonic()
        self.finish_joining()
        self._manifest = manifest = self._learner.describe_version(version, self._incarnation, self._of)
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
            "sync/bytes": float(manifest.num_bytes),
            "sync/num_checked_tensors": float(len(receipts) * len(manifest.tensors) if self._is_verified else 0),
        }
        if num_drafted := sum(receipt.num_drafted for receipt in receipts):
            values["rollout/accepted_draft_share"] = sum(receipt.num_accepted for receipt in receipts) / num_drafted
        return values

    @property
    def is_joining(self) -> bool:
        """Whether newcomers are being given the current weights."""
        return self._under_way is not None

    def catch_up(self, *, may_begin: bool = True) -> None:
        """Move on with giving new samplers the current weights, while the others work. Waits for nothing.

        Without `may_begin` it only goes on with what has begun: the ranks have other work, or have overwritten the
        weights.

        Raises:
            LearnerError, WeightSyncError: as `publish`.
        """
        if self._under_way is not None:
            self._move_on(0.0)
        elif may_begin and self._manifest is not None:
            if stale := self._pool.supervisor.in_state(SamplerState.STALE):
                self._begin(stale)

    def finish_joining(self) -> None:
        """Wait for newcomers: before the ranks do anything else, and before engines are put to sleep."""
        while self._under_way is not None:
            self._move_on(_POLL_SECONDS)

    def replace_blocked_samplers(self) -> None:
        """After the ranks' end: who still waits for them soon after is replaced."""
        import ray

        (waiting, _), self._under_way = self._under_way or ((), None), None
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
        """Send the version to those among them that have one transport; the others' turn comes next."""
        config, manifest = self._config, self._manifest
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
        """Wait for the samplers under way; the receipts, once all is over."""
        assert self._under_way is not None
        members, wait = self._under_way
        if (delivery := wait(seconds)) is None:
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
            self._pool.supervisor.handle_failure(member, f"in the transfer of version {self.version}: {why}")
        else:
            self._pool.mark_stale(member)
            # A lost sampler explains the others' errors. A sampler that was only interrupted is not in `failed`.
            member.failed_transfers += member.sampler_id in delivery.failed and not delivery.lost

    def _give_up_on(self, members: Sequence[SamplerHandle], failed: Mapping[str, str]) -> None:
        """Replace those that have failed too often.

        Raises:
            WeightSyncError: several have, and nobody holds the version.
        """
        hopeless = [one for one in members if one.failed_transfers >= MAX_FAILED_TRANSFERS]
        if len(hopeless) > 1 and all(one.version != self.version for one in self._pool.alive):
            causes = "; ".join(f"{name}: {why}" for name, why in sorted(failed.items()))
            raise WeightSyncError(f"no sampler could take version {self.version}, {len(hopeless)} tried: {causes}")
        for member in hopeless:
            why = failed.get(member.sampler_id, "")
            self._pool.supervisor.handle_failure(member, f"it failed {member.failed_transfers} transfers: {why}")


class Weights:
    """Publishes versions, and brings newcomers among the samplers up to date whenever the driver waits.

    consumes: the learner's weights.  waits for: every sampler, in `publish`.  unblocked by: they, or their deadlines.
    produces: samplers that hold the version.
    """

    def __init__(self, run: Run) -> None:
        """Nobody holds a version yet. Where learner or samplers are missing, versions count and no weights travel."""
        actors, incarnation, teacher = run.actors, run.run_dir.info.incarnation, run.teacher
        self.version, self._scaling, self._is_overwritten = -1, run.scaling, False
        self.syncs: list[WeightSync] = []
        """To the policy's samplers, then to those of a teacher that follows the policy; the learner sends to one group
        of them at a time."""
        if actors.learner is not None and actors.pool is not None:
            self.syncs.append(WeightSync(run.config, actors.learner, actors.pool, incarnation))
        if teacher is not None and teacher.is_average and actors.teachers is not None and actors.learner is not None:
            self.syncs.append(WeightSync(run.config, actors.learner, actors.teachers, incarnation, "average"))

    def publish(self, version: int) -> dict[str, float]:
        """Give all samplers the learner's current weights. Returns the metrics of the policy's; none without any."""
        self.version = version
        done = [sync.publish(version) for sync in self.syncs]
        return done[0] if done else {}

    @contextmanager
    def overwritten(self) -> Iterator[None]:
        """While the learner overwrites what newcomers would get, they wait for the next version. Those that are just
        being given this one are waited for."""
        for sync in self.syncs:
            sync.finish_joining()
        self._is_overwritten = True
        try:
            yield
        finally:
            self._is_overwritten = False

    def poll_membership(self) -> None:
        """The driver waits for something else: bring newcomers up to date, take orders."""
        for sync in self.syncs:
            sync.catch_up(may_begin=not (self._is_overwritten or any(other.is_joining for other in self.syncs)))
        if self._scaling is not None:
            self._scaling.poll()
