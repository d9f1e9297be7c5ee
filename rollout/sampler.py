"""The sampler actor: one engine, the policy version it holds, and every process it started.

A plain class; `rollout.roster` makes it a Ray actor. All methods are coroutines of one event loop, so probes are
answered while groups are generated.
"""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from quorum.configs.load import import_plugins
from quorum.errors import EngineTimeout, ResourceError, RolloutError, StaleSamplerError, WeightSyncError, first_line
from quorum.machine import without_collecting
from quorum.rollout import watchdog
from quorum.rollout.engine import NO_VERSION, Engine, EngineProbe, SamplerInfo, SamplerSettings
from quorum.rollout.engines import ENGINES
from quorum.types import (
    Completion,
    FinishReason,
    Float32Array,
    GroupRequest,
    Receipt,
    RolloutGroup,
    TransferInit,
    WeightReceipt,
    WeightUpdate,
    unpacked_request,
)

_LOG = logging.getLogger(__name__)
ANSWER_SECONDS = 10.0
"""Time for a voter's answer. After it the group is drawn to its end."""
_QUIET_SECONDS = 3600.0
"""Without another finished completion of a group; after it no voter is asked about it."""
_UPDATE_STEPS = 10
"""Steps of an update besides its buckets, each with the same deadline."""
_ABANDON_SECONDS = 15.0
"""Time for the calls of abandoned groups to end."""
_GPUS_SECONDS = 120.0
"""Time for a process to start beside each learner rank and say which GPU it was given."""
_VISIBLE = "CUDA_VISIBLE_DEVICES"


class Sampler:
    """Holds one policy version at a time and samples groups with it."""

    def __init__(self, settings: SamplerSettings) -> None:
        self._settings, self._name = settings, f"sampler {settings.sampler_id}"
        self._version = settings.initial_version
        self._num_groups = 0
        self._updated = asyncio.Event()
        self._updated.set()
        self._update_ends = 0.0
        self._abandoned = asyncio.Event()
        self._abandoned.set()
        self._num_abandonments = 0
        self._has_complained = False
        self._mark = watchdog.new_mark("sampler")
        self._engine: Engine | None = None
        self._watchdog: int | None = None

    async def start(self) -> SamplerInfo:
        """Start the engine.

        Raises:
            ResourceError: the engine did not come up; the message ends with the engine's own last error line.
        """
        settings, began, pid, node_id = self._settings, time.perf_counter(), os.getpid(), _node_id()
        import_plugins(settings.plugins)
        entry = ENGINES[settings.engine]
        engine: Engine = entry.target(settings, entry.options(**settings.engine_options))
        if len(settings.gpu_bundles) > 1:
            os.environ[_VISIBLE] = ",".join(await gpus_of(settings.gpu_bundles))
        watched = [settings.driver[1]] if settings.driver is not None and settings.driver[0] == node_id else []
        folder = tempfile.mkdtemp(prefix="quorum-sampler-")
        self._watchdog = watchdog.start(self._mark, *watched, folder=folder)
        try:
            with watchdog.marking(self._mark, folder), without_collecting():
                await engine.start()
        except ResourceError as exc:
            self._sweep()
            raise ResourceError(f"{self._name}: its {settings.engine} engine did not start: {exc}") from exc
        self._engine = engine
        seconds = time.perf_counter() - began
        return SamplerInfo(node_id=node_id, pid=pid, started_at=watchdog.started_at(pid), start_seconds=seconds)

    async def generate(self, request: GroupRequest | bytes, *past: RolloutGroup) -> tuple[bytes, RolloutGroup]:
        """Sample a group or part of one. Call with num_returns=2: the receipt is for the driver, the group for voters.

        A request that `allows_newer` versions waits while an update is under way; any other is refused then.

        Args:
            request: as it is, or as `packed_request` made it.
            past: earlier groups of the prompt, beside the request: Ray looks up references that are arguments.

        Returns:
            The `Receipt`, pickled for a driver with a thousand samplers, and the group.

        Raises:
            StaleSamplerError: the request needs another policy version than the one held.
            EngineDied: the engine process is gone.
            RolloutError: the engine refused the request, or it was abandoned.
        """
        whole = unpacked_request(request)
        if past and self._settings.speculates:
            whole = replace(whole, past=tuple(one.token_ids for group in past for one in group.completions))
        abandonments, required = self._num_abandonments, whole.required_version
        self._num_groups += 1
        try:
            if whole.allows_newer:
                await self._finish_update(self._update_ends - time.monotonic())
            if abandonments != self._num_abandonments:
                raise RolloutError(f"{self._name}: the group was abandoned")
            fits = self._version == required or (whole.allows_newer and self._version > required)
            if self._is_updating or not self._abandoned.is_set() or not fits:
                raise StaleSamplerError(self._settings.sampler_id, self._version, required)
            began = time.perf_counter()
            group, num_prefilled = await self._generate(whole)
        finally:
            self._num_groups -= 1
        seconds, name = time.perf_counter() - began, self._settings.sampler_id
        receipt = Receipt.of(group, sampler_id=name, num_prefilled_tokens=num_prefilled, seconds=seconds)
        return pickle.dumps(receipt, pickle.HIGHEST_PROTOCOL), group

    async def _generate(self, request: GroupRequest) -> tuple[RolloutGroup, int]:
        """Have the engine generate; completions that only vote end once the vote is decided."""
        engine = self._running_engine()
        if request.voter is None or not request.vote_only:
            return await engine.generate(request, self._version)
        finished: asyncio.Queue[Completion] = asyncio.Queue()
        asking = asyncio.ensure_future(self._stop_decided(request, finished))
        try:
            return await engine.generate(request, self._version, finished.put_nowait)
        finally:
            asking.cancel()

    async def _stop_decided(self, request: GroupRequest, finished: asyncio.Queue[Completion]) -> None:
        """Ask the group's voter, as completions finish, whether the winner can still change: it alone knows the rule.

        One question is under way at a time; completions that finish meanwhile go into the next. A voter that fails or
        does not answer stops nothing and is not asked again for this group.
        """
        texts: list[tuple[int, str, FinishReason]] = []
        num_completions, stoppable = request.sampling.num_completions, set(request.vote_only) & set(request.drawn)
        try:
            while stoppable:
                one = await asyncio.wait_for(finished.get(), _QUIET_SECONDS)
                texts.append((one.index, one.text, one.finish_reason))
                stoppable.discard(one.index)
                if not stoppable or not finished.empty() or 2 * len(texts) <= num_completions:
                    continue
                answer = request.voter.decided.remote(list(texts), num_completions, request.prompt.extractor)
                if await asyncio.wait_for(answer, ANSWER_SECONDS):
                    self._running_engine().stop_completions(request.key, stoppable)
                    return
        except Exception as exc:  # noqa: BLE001 - whatever ails the voter, the group is drawn to its end
            if not self._has_complained:  # every group would say the same
                self._has_complained = True
                _LOG.warning(
                    f"{self._name}: the voter did not say whether the vote is decided ({type(exc).__name__}: "
                    f"{first_line(exc)}); groups are drawn to their ends"
                )

    async def score(self, token_ids: Sequence[int]) -> Float32Array:
        """[T - 1] log-probabilities of given tokens under the weights held; see `Engine.score`."""
        return await self._running_engine().score(token_ids)

    async def abandon(self) -> None:
        """End every group that is here; their calls raise RolloutError. Returns once the engine runs nothing.

        Waits for an update under way; one that is ordered meanwhile waits for this.

        Raises:
            EngineDied: the engine process is gone.
            EngineTimeout: it does not answer, or an update does not end.
        """
        self._num_abandonments += 1
        ended = self._abandoned = asyncio.Event()
        try:
            if not await self._finish_update(self._update_ends - time.monotonic()):
                raise EngineTimeout(f"{self._name}: its weight update does not end")
            await self._running_engine().abandon()
            async with asyncio.timeout(_ABANDON_SECONDS):
                while self._num_groups:
                    await asyncio.sleep(0.002)
        except TimeoutError as exc:
            raise EngineTimeout(f"{self._name}: abandoned groups do not end") from exc
        finally:
            ended.set()

    async def check(self, seconds: float) -> None:
        """Ask the engine process for an answer; see `Engine.check`. While weights are updated it is not asked: the
        update has deadlines of its own, and an engine that waits for bytes answers nothing else."""
        if not self._is_updating:
            await self._running_engine().check(seconds)

    async def probe(self) -> EngineProbe:
        """Answers at once, also while groups are generated."""
        return self._running_engine().probe()

    async def sleep(self) -> None:
        """Give the device's memory to somebody else. Afterwards the sampler holds no version.

        Raises:
            WeightSyncError: groups are running.
        """
        self._require_idle("it can sleep")
        self._version = NO_VERSION
        await self._running_engine().sleep()

    async def wake(self) -> None:
        """Take the memory back; an update has to follow before the sampler serves anything."""
        await self._running_engine().wake()

    async def join_transfer(self, init: TransferInit) -> None:
        """Join the receiver group of one membership epoch.

        Raises:
            WeightSyncError: the group was not complete in time.
        """
        try:
            await self._running_engine().join_transfer(init)
        except WeightSyncError as exc:
            raise WeightSyncError(f"{self._name}: {exc}") from exc

    async def update_weights(self, update: WeightUpdate) -> WeightReceipt:
        """Take one published version; all phases run here. Groups may be running only with `update.keeps_requests`.

        From the first byte to the last the sampler holds no version, and none after a failure, so it never
        serves half-updated weights. Groups that were running then wait in the engine for the next update.

        Raises:
            WeightSyncError: groups are running, or a phase failed; names sampler, phase and bucket.
        """
        if not self._abandoned.is_set():
            await asyncio.wait_for(self._abandoned.wait(), 3 * _ABANDON_SECONDS)
        if self._is_updating or not update.keeps_requests:
            self._require_idle("an update")
        engine, version = self._running_engine(), update.manifest.version
        # As long as it may take at most: every bucket, and every step besides, has this deadline.
        self._update_ends = time.monotonic() + update.timeout_seconds * (len(update.manifest.buckets) + _UPDATE_STEPS)
        self._updated = asyncio.Event()
        self._version = NO_VERSION
        try:
            receipt = await engine.update_weights(update, self._settings.sampler_id)
            self._version = version
        except WeightSyncError as exc:
            raise WeightSyncError(f"{self._name}, version {version}: {exc}") from exc
        finally:
            self._updated.set()
        return receipt

    async def take_chunk(self, info: dict[str, Any] | None) -> None:
        """Load a part of the update under way, as vLLM's ipc engine wants it; None ends it.

        Raises:
            WeightSyncError: there is no update under way, or it has failed.
        """
        await self._running_engine().take_chunk(info)  # type: ignore[attr-defined]

    async def settle(self, seconds: float) -> None:
        """Return once no update is under way.

        Raises:
            EngineTimeout: one still is after `seconds`.
        """
        if not await self._finish_update(seconds):
            raise EngineTimeout(f"{self._name} still waits for weights")

    async def stop(self) -> None:
        """End the engine and every process it started. Idempotent."""
        engine, self._engine = self._engine, None
        try:
            if engine is not None:
                await engine.stop()
        except TimeoutError:
            _LOG.warning(f"{self._name}: its engine did not end in time and is killed")
        finally:
            self._sweep()

    def _sweep(self) -> None:
        """End what the engine left running, and remove what it left behind."""
        watchdog.end_marked(self._mark)
        pid, self._watchdog = self._watchdog, None
        if pid is not None:
            watchdog.dismiss(pid)

    @property
    def _is_updating(self) -> bool:
        return not self._updated.is_set()

    async def _finish_update(self, seconds: float) -> bool:
        """Whether no update is under way any more, after `seconds` at most."""
        if self._is_updating:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._updated.wait(), seconds)
        return not self._is_updating

    def _require_idle(self, what: str) -> None:
        if self._num_groups or self._is_updating:
            raise WeightSyncError(
                f"{self._name}: {self._num_groups} groups are running"
                f"{' and an update' if self._is_updating else ''}; wait for them, or abandon them, before {what}"
            )

    def _running_engine(self) -> Engine:
        if self._engine is None:
            raise ResourceError(f"{self._name} is not started, or stopped already")
        return self._engine


async def gpus_of(bundles: Sequence[int]) -> list[str]:
    """GPUs of bundles of this actor's placement group, as CUDA names them.

    Ray shows an actor the GPU of its own bundle alone, the first of these. Half of each GPU is the sampler's, and free:
    a task that takes it sees the GPU that the rank in that bundle has.
    """
    import ray
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    group = ray.util.get_current_placement_group()
    task = ray.remote(num_cpus=0, num_gpus=0.5)(lambda: os.environ[_VISIBLE])
    others = [
        task.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=index))
        for index in bundles[1:]
    ]
    async with asyncio.timeout(_GPUS_SECONDS):
        return [os.environ[_VISIBLE], *await asyncio.gather(*(one.remote() for one in others))]


def _node_id() -> str:
    """Ray's id of this node; empty outside an actor."""
    ray = sys.modules.get("ray")
    return ray.get_runtime_context().get_node_id() if ray is not None and ray.is_initialized() else ""
