"""The sampler (rollout worker), which hosts one inference engine and tracks its policy version and child processes.

`Sampler` is a plain class that `rollout.supervisor` runs as a Ray actor. Its methods are coroutines on one event loop,
so it can answer health checks during generation.
"""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any

from quorum.configs.load import import_plugins
from quorum.errors import (
    EngineTimeout,
    FailureKind,
    QuorumError,
    ResourceError,
    RolloutError,
    StaleSamplerError,
    WeightSyncError,
    first_line,
)
from quorum.host.device_failures import classify
from quorum.host.gpu_environment import VISIBLE_GPUS, assigned_gpus, drop_expandable_segments, use_assigned_gpus
from quorum.host.machine import count_reads, gc_paused
from quorum.sync.messages import ScoredText, TransferInit, WeightReceipt, WeightUpdate
from quorum.sync.wire import TransferAborted
from quorum.types import ActorName, Completion, FinishReason, Float32Array, GroupRequest, RolloutGroup, RolloutMetadata
from quorum.types.cache_use import CacheUse
from quorum.utils.worker_log import Message, WorkerLog

from . import watchdog
from .engine import NO_VERSION, Engine, EngineProbe, SamplerInfo, SamplerSettings, tokenizer_of
from .engines import ENGINES
from .episodes import Episodes
from .packed_request import unpacked_request
from .read_ahead import ReadAhead
from .tools.formats import make_format
from .tools.interface import ToolSettings
from .tools.runner import ToolRunner

_LOG = logging.getLogger(__name__)
ANSWER_SECONDS = 10.0
"""How long a sampler waits for a voting worker to say whether a prompt's majority answer is already certain.

A certain majority lets the sampler stop the completions that are used only for voting, not for training. Without a
reply in time, all completions are generated in full.
"""
# If no completion of a group finishes for this long, the sampler no longer tries to stop the others early.
_QUIET_SECONDS = 3600.0
# Upper bound on the number of phases in a weight update other than receiving weights, such as pausing and resuming.
# Each phase and each bucket of weights may take one timeout period. A whole update can therefore last at most (number
# of buckets + _UPDATE_STEPS) periods.
_UPDATE_STEPS = 10
# Timeout for the `generate` calls of abandoned groups to return.
_ABANDON_SECONDS = 15.0
# Timeout for the Ray tasks that look up the GPUs of the colocated learner ranks.
_GPUS_SECONDS = 120.0
# The longest that one call of `next_messages` waits.
_MESSAGE_SECONDS = 3600.0
CHECKED_DECODE_TOKENS = 32
"""The tokens that the weight check generates. They take two decisions of multi-step decoding."""
START_PROBE = "start_probe"


class Sampler:
    """A rollout worker. It generates completions with one inference engine, and receives weights from the learner."""

    def __init__(self, settings: SamplerSettings) -> None:
        self._settings, self._name = settings, f"sampler {settings.sampler_id}"
        self._version = settings.initial_version
        self._num_groups = 0
        self._started: dict[int, Awaitable[tuple[bytes, RolloutGroup]]] = {}
        self._reported_use = CacheUse()
        self._updated = asyncio.Event()
        self._updated.set()
        self._update_ends = 0.0
        self._abandoned = asyncio.Event()
        self._abandoned.set()
        self._num_abandonments = 0
        self._has_complained = False
        self._readers: dict[ActorName, ReadAhead] = {}
        self._mark = watchdog.new_mark("sampler")
        self._engine: Engine | None = None
        self._tools: ToolRunner | None = None
        self._episodes: Episodes | None = None
        self._watchdog: int | None = None
        self._log: WorkerLog | None = None
        self._has_messages = asyncio.Event()

    async def start(self) -> SamplerInfo:
        """Start the engine, any tools, and a watchdog that cleans up their processes.

        Raises:
            ResourceError: the engine or the tools did not start. The message ends with their last error line.
        """
        settings, began, pid, node_id = self._settings, time.perf_counter(), os.getpid(), _node_id()
        loop, notify = asyncio.get_running_loop(), self._has_messages.set
        self._log = WorkerLog("quorum.rollout", lambda: loop.is_closed() or loop.call_soon_threadsafe(notify))
        use_assigned_gpus(os.environ)
        if len(settings.gpu_bundles) > 1:
            os.environ[VISIBLE_GPUS] = ",".join(await gpus_of(settings.gpu_bundles))
        drop_expandable_segments(os.environ)
        import_plugins(settings.plugins)
        entry = ENGINES[settings.engine]
        engine: Engine = entry.target(settings, entry.options(**settings.engine_options))
        watched = [settings.driver[1]] if settings.driver is not None and settings.driver[0] == node_id else []
        folder = tempfile.mkdtemp(prefix="quorum-sampler-")
        self._watchdog = watchdog.start(self._mark, *watched, folder=folder)
        starting = f"{settings.engine} engine"
        try:
            with watchdog.marking(self._mark, folder), gc_paused():
                with _classifying_errors():
                    await engine.start()
                if settings.tools is not None:  # The engine must set its environment before transformers is imported.
                    starting = "tools"
                    await self._start_tools(settings.tools, engine)
        except ResourceError as exc:
            self._sweep()
            kind = FailureKind.ENGINE_START if exc.kind is FailureKind.OTHER and starting != "tools" else exc.kind
            raise ResourceError(f"{self._name}: its {starting} did not start: {exc}").of_kind(kind) from exc
        self._engine = engine
        seconds = time.perf_counter() - began
        started_at = watchdog.started_at(pid)
        backends = await engine.backends() if hasattr(engine, "backends") else {}
        return SamplerInfo(node_id=node_id, pid=pid, started_at=started_at, start_seconds=seconds, backends=backends)

    async def count_reads(self) -> int:
        """Return a number that grows while the starting engine reads its model.

        Call this in the concurrency group `START_PROBE`, because the engine's start blocks the actor's event loop.
        """
        return count_reads([os.getpid(), *watchdog.marked(self._mark)])

    async def _start_tools(self, tools: ToolSettings, engine: Engine) -> None:
        tokenizer = tokenizer_of(self._settings)
        self._tools = ToolRunner(tools)
        await self._tools.start()
        self._episodes = Episodes(engine, make_format(tools, tokenizer), self._tools.run, tools.calls.max_turns)
        self._episodes.set_version(self._version)

    async def next_messages(self) -> list[Message]:
        """Wait until this sampler logs something, and return the new messages. After a long wait, return none."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_messages.wait(), _MESSAGE_SECONDS)
        self._has_messages.clear()
        return [] if self._log is None else self._log.take()

    async def start_groups(self, requests: Mapping[int, GroupRequest | bytes]) -> None:
        """Start several requests. Each one's result is fetched with `generate`, under the same call ID."""
        for call_id, request in requests.items():
            self._start_once(request, call_id)

    def _start_once(self, request: GroupRequest | bytes, call_id: int) -> Awaitable[tuple[bytes, RolloutGroup]]:
        """Return the task of a request that arrives twice. Ray may deliver either of its two calls first."""
        if call_id in self._started:
            return self._started.pop(call_id)
        self._started[call_id] = asyncio.ensure_future(self.generate(request))
        return self._started[call_id]

    async def generate(self, request: GroupRequest | bytes, call_id: int | None = None) -> tuple[bytes, RolloutGroup]:
        """Generate a group (the completions of one prompt), or only those completions that the request selects.

        Call this through Ray with `num_returns=2`, so that the driver can fetch the metadata without the tokens.

        A request that arrives during a weight update waits for the update if it accepts newer weights (`allows_newer`).
        Otherwise, the request is rejected.

        Args:
            request: the request, either as an object or serialized by `packed_request`.
            call_id: the request's ID in `start_groups`, if it was sent there too.

        Returns:
            The pickled `RolloutMetadata` and the group. Pickling here saves the driver time when there are many
            samplers.

        Raises:
            StaleSamplerError: the sampler does not hold a policy version that the request accepts.
            EngineDied: the engine process has exited.
            RolloutError: the engine rejected the request, or the group was abandoned.
        """
        if call_id is not None:
            return await self._start_once(request, call_id)
        whole = unpacked_request(request)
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
            engine = self._running_engine()
            began, tokens_before = time.perf_counter(), engine.probe().tokens_generated
            with _classifying_errors():
                group, num_prefilled = await self._generate(whole)
        finally:
            self._num_groups -= 1
        seconds, name = time.perf_counter() - began, self._settings.sampler_id
        receipt = RolloutMetadata.of(group, sampler_id=name, num_prefilled_tokens=num_prefilled, seconds=seconds)
        probe, use = engine.probe(), None
        if probe.cache_use is not None:
            use, self._reported_use = probe.cache_use.minus(self._reported_use), probe.cache_use
        receipt = replace(receipt, num_engine_tokens=probe.tokens_generated - tokens_before, cache_use=use)
        return pickle.dumps(receipt, pickle.HIGHEST_PROTOCOL), group

    async def _generate(self, request: GroupRequest) -> tuple[RolloutGroup, int]:
        """Generate a prompt's completions, and return them with the number of prefilled prompt tokens.

        Completions that are used only for voting, not for training, are stopped once the majority answer is certain.
        """
        engine = self._running_engine()
        generate: Callable[..., Awaitable[tuple[RolloutGroup, int]]] = (
            partial(engine.generate, request, self._version)
            if self._episodes is None
            else partial(self._episodes.generate, request)
        )
        with ExitStack() as cleanup:
            listeners = []
            if request.reader is not None:
                reader = self._readers.setdefault(request.reader, ReadAhead(request.reader))
                listeners.append(cleanup.enter_context(reader.group(request.prompt.extractor)))
            if request.voter is not None and request.vote_only:
                finished: asyncio.Queue[Completion] = asyncio.Queue()
                cleanup.callback(asyncio.ensure_future(self._stop_decided(request, finished)).cancel)
                listeners.append(finished.put_nowait)

            def report(completion: Completion) -> None:
                for listener in listeners:
                    listener(completion)

            return await (generate(report) if listeners else generate())

    async def _stop_decided(self, request: GroupRequest, finished: asyncio.Queue[Completion]) -> None:
        """Once a prompt's majority answer is certain, stop its completions that vote but are not trained on.

        The engine puts each finished completion in the queue `finished`. When more than half have finished, this method
        starts asking a voting worker whether the majority can still change. If that worker fails or times out, nothing
        is stopped.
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
                prompt = request.prompt
                answer = request.voter.decided.remote(list(texts), num_completions, prompt.extractor, prompt.declared)
                if await asyncio.wait_for(answer, ANSWER_SECONDS):
                    (self._episodes or self._running_engine()).stop_completions(request.key, stoppable)
                    return
        except Exception as exc:  # noqa: BLE001 - After any voting failure, the group is generated in full.
            if not self._has_complained:  # Warn only once, because every group would hit the same error.
                self._has_complained = True
                _LOG.warning(
                    f"Could not ask the voting worker whether the vote is decided ({type(exc).__name__}: "
                    f"{first_line(exc)}). Without a reply, completions run to their end instead of stopping early."
                )

    async def score(self, token_ids: Sequence[int]) -> Float32Array:
        """Return the log-probabilities of a token sequence under the current weights. See `Engine.score`."""
        return await self._running_engine().score(token_ids)

    async def score_text(self, text: ScoredText, seconds: float) -> list[float]:
        """Return this sampler's counterpart of `text.logprobs`. Raise `EngineTimeout` after `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                sequences = await asyncio.gather(*map(self.score, text.sequences))
        except TimeoutError as exc:
            raise EngineTimeout(f"{self._name} did not score a text within {seconds:g} s.") from exc
        return [float(value) for scores in sequences for value in scores[text.prompt_tokens - 1 :]]

    async def measure_decoding(self, text: ScoredText, seconds: float) -> float:
        """Return how far decode passes differ from `score` on tokens after the prompt of `text`, in nats per token.

        Only decode passes use multi-step decoding and full CUDA graphs. The result is 0 for an engine without the
        method `sample_tokens`. Raise `EngineTimeout` after `seconds`.
        """
        engine = self._running_engine()
        if not hasattr(engine, "sample_tokens"):
            return 0.0
        sequence = text.sequences[0]
        prompt = sequence[: text.prompt_tokens]
        count = min(CHECKED_DECODE_TOKENS, len(sequence) - len(prompt))
        try:
            async with asyncio.timeout(seconds):
                tokens, decoded = await engine.sample_tokens(prompt, count)
                scored = await engine.score([*prompt, *tokens])
        except TimeoutError as exc:
            raise EngineTimeout(f"{self._name} did not generate {count} tokens within {seconds:g} s.") from exc
        return float(abs(scored[len(prompt) - 1 :] - decoded).mean())

    async def abandon(self) -> None:
        """Abort all generation and wait until the engine is idle. Pending `generate` calls raise `RolloutError`.

        If a weight update is in progress, this method lets it finish first. A weight update that is requested during
        this call waits until the call returns.

        Raises:
            EngineDied: the engine process has exited.
            EngineTimeout: the engine does not respond, or a weight update does not finish.
        """
        self._num_abandonments += 1
        ended = self._abandoned = asyncio.Event()
        try:
            if not await self._finish_update(self._update_ends - time.monotonic()):
                raise EngineTimeout(f"{self._name}: timed out waiting for its weight update to finish.")
            await (self._episodes or self._running_engine()).abandon()
            async with asyncio.timeout(_ABANDON_SECONDS):
                while self._num_groups:
                    await asyncio.sleep(0.002)
        except TimeoutError as exc:
            raise EngineTimeout(f"{self._name}: timed out waiting for abandoned groups to stop.") from exc
        finally:
            ended.set()

    async def check(self, seconds: float) -> None:
        """Check that the engine process responds. See `Engine.check`.

        The check is skipped during a weight update, which blocks the engine and has its own timeouts.
        """
        if not self._is_updating:
            with _classifying_errors():
                await self._running_engine().check(seconds)

    async def probe(self) -> EngineProbe:
        """Return the numbers of generated tokens, running completions and tool calls, without waiting."""
        probe = self._running_engine().probe()
        return probe if self._episodes is None else replace(probe, num_tool_calls=self._episodes.num_calls)

    async def profile(self, folder: str | None) -> None:
        """Start a PyTorch profile that will be written to `folder`, or finish it if `folder` is None.

        An engine without a `profile` method records nothing.
        """
        if (profile := getattr(self._running_engine(), "profile", None)) is not None:
            await profile(folder)

    async def sleep(self) -> None:
        """Free the engine's GPU memory for the learner. This discards the weights.

        Raises:
            WeightSyncError: the sampler is still generating or updating its weights.
        """
        self._require_idle("it can sleep")
        self._set_version(NO_VERSION)
        with _classifying_errors():
            await self._running_engine().sleep()

    async def wake(self) -> None:
        """Allocate the engine's GPU memory again. The sampler needs a weight update before it can generate."""
        with _classifying_errors():
            await self._running_engine().wake()

    async def wake_cache(self) -> None:
        """Allocate the KV cache now, if the engine has left that to its first request after `wake`."""
        if (wake_cache := getattr(self._running_engine(), "wake_cache", None)) is not None:
            with _classifying_errors():
                await wake_cache()

    async def join_transfer(self, init: TransferInit) -> None:
        """Join the process group that `init` describes, over which the learner will send weights.

        Raises:
            WeightSyncError: not all members joined before the timeout.
        """
        try:
            await self._running_engine().join_transfer(init)
        except WeightSyncError as exc:
            raise _with_prefix(self._name, exc) from exc

    async def cancel_transfer(self, epoch: int) -> None:
        """Stop waiting for weights, because the learner has aborted the transfer.

        `epoch` is the ID of the process group that the transfer used. An engine without a `cancel_transfer` method
        keeps waiting until its own timeout expires.
        """
        if (cancel := getattr(self._running_engine(), "cancel_transfer", None)) is not None:
            cancel(epoch)

    async def update_weights(self, update: WeightUpdate) -> WeightReceipt:
        """Receive new weights from the learner and load them into the engine.

        The sampler must be idle, unless `update.keeps_requests` is set. It never generates with partly loaded weights:
        after a failure, running completions stay paused until the next update.

        Raises:
            WeightSyncError: the sampler is not idle, or the update failed. The message says where it failed.
        """
        if not self._abandoned.is_set():
            await asyncio.wait_for(self._abandoned.wait(), 3 * _ABANDON_SECONDS)
        if self._is_updating or not update.keeps_requests:
            self._require_idle("an update")
        engine, version = self._running_engine(), update.manifest.version
        # This is an upper bound, because the timeout applies to each bucket and each other phase separately.
        self._update_ends = time.monotonic() + update.timeout_seconds * (len(update.manifest.buckets) + _UPDATE_STEPS)
        self._updated = asyncio.Event()
        self._set_version(NO_VERSION)
        try:
            receipt = await engine.update_weights(update, self._settings.sampler_id)
            self._set_version(version)
        except WeightSyncError as exc:
            raise _with_prefix(f"{self._name}, version {version}", exc) from exc
        finally:
            self._updated.set()
        return receipt

    async def take_chunk(self, info: dict[str, Any] | None) -> None:
        """Load one chunk of weights that the learner shares through CUDA IPC.

        `info` describes the chunk's tensors and holds their IPC handles. None means that all chunks have been sent.

        Raises:
            WeightSyncError: no update is in progress, or the update has failed.
        """
        await self._running_engine().take_chunk(info)  # type: ignore[attr-defined]

    async def wait_for_update(self, seconds: float) -> None:
        """Wait until no weight update is in progress.

        Raises:
            EngineTimeout: an update is still running after `seconds`.
        """
        if not await self._finish_update(seconds):
            raise EngineTimeout(f"{self._name} did not finish its weight update in time.")

    async def stop(self) -> None:
        """Shut down the engine and all processes that it started. It is safe to call this repeatedly."""
        engine, self._engine = self._engine, None
        try:
            if engine is not None:
                await engine.stop()
        except TimeoutError:
            _LOG.warning("The engine did not shut down in time and is being killed.")
        finally:
            self._sweep()

    def _sweep(self) -> None:
        """Kill the engine's and the tools' processes, and remove their shared memory and temporary files."""
        if self._log is not None:
            self._log.stop()
        if self._tools is not None:
            self._tools.stop()
        self._tools = self._episodes = None
        watchdog.end_marked(self._mark)
        pid, self._watchdog = self._watchdog, None
        if pid is not None:
            watchdog.dismiss(pid)

    def _set_version(self, version: int) -> None:
        self._version = version
        if self._episodes is not None:
            self._episodes.set_version(version)

    @property
    def _is_updating(self) -> bool:
        return not self._updated.is_set()

    async def _finish_update(self, seconds: float) -> bool:
        """Wait up to `seconds` for any running weight update to end. Return False if it is still running."""
        if self._is_updating:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._updated.wait(), seconds)
        return not self._is_updating

    def _require_idle(self, what: str) -> None:
        if self._num_groups or self._is_updating:
            raise WeightSyncError(
                f"{self._name}: {self._num_groups} groups are running"
                f"{', and a weight update is in progress' if self._is_updating else ''}. "
                f"The sampler must be idle before {what}. Wait for its work to finish, or abandon its groups."
            )

    def _running_engine(self) -> Engine:
        if self._engine is None:
            raise ResourceError(f"{self._name} has not been started or has already stopped.")
        return self._engine


@contextmanager
def _classifying_errors() -> Iterator[None]:
    """Classify an error of the engine inside the `with` block, unless the engine has done so."""
    try:
        yield
    except QuorumError as error:
        if error.kind is FailureKind.OTHER:
            error.kind = classify(str(error))
        raise
    except Exception as error:
        if (kind := classify(str(error))) is FailureKind.OTHER:
            raise
        raise RolloutError(first_line(error)).of_kind(kind) from error


def _with_prefix(prefix: str, error: WeightSyncError) -> WeightSyncError:
    """Return a copy of the error with `prefix` before its message.

    A `TransferAborted` error keeps its type, which tells the learner that this sampler did not cause the failure.
    """
    return (TransferAborted if isinstance(error, TransferAborted) else WeightSyncError)(f"{prefix}: {error}")


async def gpus_of(bundles: Sequence[int]) -> list[str]:
    """Return the CUDA device IDs of the GPUs that a colocated sampler shares with learner ranks.

    `bundles` lists the Ray placement group bundles that hold those GPUs. The sampler runs in the first bundle, and Ray
    gives it only that bundle's GPU. This function therefore runs a short Ray task in each other bundle, and the task
    reports which GPU it got. Each task requests half a GPU, which is the half that the learner rank leaves free.
    """
    import ray
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    group = ray.util.get_current_placement_group()
    task = ray.remote(num_cpus=0, num_gpus=0.5)(assigned_gpus)
    others = [
        task.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=index))
        for index in bundles[1:]
    ]
    async with asyncio.timeout(_GPUS_SECONDS):
        by_bundle = await asyncio.gather(*(one.remote() for one in others))
    return [*assigned_gpus(), *chain.from_iterable(by_bundle)]


def _node_id() -> str:
    """Return this node's Ray ID, or "" if Ray is not initialized."""
    ray = sys.modules.get("ray")
    return ray.get_runtime_context().get_node_id() if ray is not None and ray.is_initialized() else ""
