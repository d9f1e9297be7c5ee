"""Implements the `Engine` protocol with vLLM's `AsyncLLM`, whose engine core and workers run in separate processes.

Each completion is a separate vLLM request with its own seed. Weights can be updated while completions are running: the
engine pauses, loads the weights, clears its caches and resumes. Calls end with an error if the engine process dies. If
the engine fails to start, the error quotes the cause from its processes' output.
"""

from __future__ import annotations

import asyncio
import copy
import itertools
import logging
import os
import pickle
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np

from quorum.configs.load import import_plugins
from quorum.errors import (
    EngineDied,
    EngineTimeout,
    FailureKind,
    ResourceError,
    RolloutError,
    WeightSyncError,
    first_line,
    kind_of,
)
from quorum.host.device_failures import classify, find_crash, find_network_error
from quorum.host.machine import end_openmp_threads
from quorum.registry import Options
from quorum.sync.messages import TransferInit, WeightReceipt, WeightUpdate
from quorum.sync.wire import TransferAborted
from quorum.types import Completion, Float32Array, GroupKey, GroupRequest, Role, RolloutGroup, Routes, VersionSpan
from quorum.types.cache_use import CacheUse

from ..engine import Engine, EngineProbe, SamplerSettings, group_of, tokenizer_of, version_spans
from ..transfer import register
from ..transfer.progress import ProgressFile
from ..vllm_patches.output_processor import redirect_statistics, share_tokenizer, skip_logprob_decoding
from .engine_host import HostedEngine
from .vllm_completions import ROLE, SCORE_ROLE, finished_text, sampling_params
from .vllm_options import can_fork, engine_arguments, set_environment
from .vllm_routes import split_routes

# ---- Capturing the output of vLLM's processes

_KEPT_LINES = 400
_ERROR_LINE = re.compile(r"(?:^|\s)((?:[A-Za-z_]\w*\.)*[A-Z]\w*(?:Error|Exception|Interrupt|Exit)\b: ?\S.*)$")
# Messages with which vLLM's outer processes report that an inner process failed. They do not name the cause.
_WRAPPERS = (
    "Engine core initialization failed",
    "EngineCore encountered an issue",
    "WorkerProc initialization failed",
    "Failed core proc",
)
_NO_ERROR = "it logged no error"


@contextmanager
def overheard(lines: deque[str]) -> Iterator[None]:
    """Capture what is written to stdout and stderr inside the `with` block, so that errors can quote vLLM's output.

    Each line is appended to `lines` and also printed to the real stderr. Processes that start inside the block are
    captured until they exit.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    saved = {descriptor: os.dup(descriptor) for descriptor in (1, 2)}
    read_end, write_end = os.pipe()
    for descriptor in saved:
        os.dup2(write_end, descriptor)
    os.close(write_end)
    threading.Thread(target=_copy, args=(read_end, os.dup(saved[2]), lines), daemon=True).start()
    try:
        yield
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        for descriptor, before in saved.items():
            os.dup2(before, descriptor)
            os.close(before)


def _copy(read_end: int, copy_to: int, lines: deque[str]) -> None:
    with os.fdopen(read_end, "rb") as source, os.fdopen(copy_to, "wb", buffering=0) as target:
        for line in source:
            target.write(line)
            lines.append(line.decode(errors="replace").rstrip("\n"))


def last_error_line(lines: Sequence[str]) -> str | None:
    """Return the last exception message in vLLM's log that names the cause of a failure.

    vLLM also logs generic errors, such as "Engine core initialization failed". Those are returned only if the log has
    no other exception.

    Example:
        >>> last_error_line(["(Worker) ERROR ValueError: no space", "RuntimeError: Engine core initialization failed."])
        'ValueError: no space'
    """
    found = [match[1].strip() for line in lines if (match := _ERROR_LINE.search(line))]
    causes = [line for line in found if not any(wrapper in line for wrapper in _WRAPPERS)]
    return (causes or found or [None])[-1]


def cause_of_failure(lines: Sequence[str], default: str) -> tuple[str, FailureKind]:
    """Find the cause of an engine's failure in vLLM's log, and classify it. Use `default` if the log names none."""
    output = "\n".join(lines)
    if crash := find_crash(output):
        return crash, FailureKind.DEVICE
    cause = last_error_line(lines) or default
    # vLLM's outer processes raise the error again. Its first occurrence follows the original traceback.
    traceback, _, details = output.partition(cause) if cause in output else ("", "", "")
    if "NCCL" in cause and (network := find_network_error(details)):  # NCCL names the cause on a later line.
        cause = f"{cause} ({network})"
    kind = classify(cause, traceback)
    is_silent = any(text in cause for text in (*_WRAPPERS, _NO_ERROR))
    return cause, FailureKind.KILLED if is_silent and kind is FailureKind.OTHER else kind


# ---- The engine

_LOG = logging.getLogger(__name__)
_LOOK_SECONDS = 0.2
"""Interval between checks that the engine process is alive."""
# Extra time to wait beyond the engine process's own timeout, so that the process's reply can still arrive.
_REPLY_SECONDS = 15.0
# Time to wait for the last output of an engine process that has died.
_SETTLE_SECONDS = 0.2
# Timeout for aborted completions to end.
_END_SECONDS = 15.0
_WARM_UP_TOKENS = 4
# Timeout for the request that warms up a new engine. The driver separately limits the sampler's total startup time.
_WARM_UP_SECONDS = 300.0
_SLEEP_SECONDS = 120.0
"""Timeout for releasing GPU memory or for allocating it again."""
_PROFILE_SECONDS = 120.0
"""Timeout for starting or writing a profile."""
T = TypeVar("T")


class _Sampled(NamedTuple):
    """A finished completion, and what vLLM reported about its prompt."""

    completion: Completion
    num_cached_tokens: int
    prompt_routes: Routes | None


def create_engine(settings: SamplerSettings, options: Options) -> Engine:
    """Create a sampler's vLLM engine. It runs in a host process if that lets vLLM fork its engine core."""
    if can_fork(settings):
        return HostedEngine(partial(_create_in_host, settings, options), partial(set_environment, settings))
    return VllmEngine(settings, options)


def _create_in_host(settings: SamplerSettings, options: Options) -> Engine:
    import_plugins(settings.plugins)  # A plug-in may register a model with vLLM.
    os.register_at_fork(before=end_openmp_threads)
    # Treat Ray as not installed. vLLM would import it only to find that this process is not an actor.
    sys.modules.setdefault("ray", None)  # type: ignore[arg-type]
    return VllmEngine(settings, options, forks=True)


class VllmEngine:
    """A rollout engine backed by vLLM. `rollout.engine.Engine` documents the methods that have no docstring here."""

    def __init__(self, settings: SamplerSettings, options: Options, *, forks: bool = False) -> None:
        """Create an engine without starting it. With `forks`, vLLM forks its engine core instead of spawning it."""
        del options  # They are read from settings.engine_options. This argument only served to validate them.
        self._settings, self._forks = settings, forks
        self._llm: Any = None
        self._tokenizer: Any = None
        self._lines: deque[str] = deque(maxlen=_KEPT_LINES)
        """The most recent output lines of vLLM's processes."""
        self._serial = itertools.count()
        # The group and the index of each running completion, by vLLM request ID.
        self._running: dict[str, tuple[GroupKey, int]] = {}
        # Request IDs of the completions that `stop_completions` ended early.
        self._stopped: set[str] = set()
        self._finished_tokens = 0
        self._cache_use = CacheUse()
        self._stops: set[asyncio.Task[None]] = set()
        self._has_cache = True
        # The pending call that allocates the KV cache again after `sleep`, or None if no such call is pending.
        self._waking: asyncio.Future[None] | None = None
        self._stamps = map(str, itertools.count())
        self.stamp = next(self._stamps)
        """A unique ID of the currently loaded weights. vLLM tags each generated token with it.

        The policy version would not be unique, because a restarted learner may send different weights under the same
        version number.
        """
        # Maps each value that `stamp` has had to its policy version.
        self._versions = {self.stamp: settings.initial_version}
        # A value that vLLM mixes into the prefix cache keys of new requests. Changing the value keeps new requests from
        # reusing cache entries that were computed with old weights. It changes after each weight update that leaves
        # such entries in the cache.
        self._salt: str | None = None
        # Whether generation is paused because an update failed. Running completions then wait for the next update.
        self._is_paused = False
        self._joined: TransferInit | None = None
        # The chunks of weights that have arrived through CUDA IPC and wait to be loaded. None between weight updates.
        # Each chunk comes with a future that resolves when the chunk has been loaded.
        self._chunks: asyncio.Queue[tuple[dict[str, Any] | None, asyncio.Future[None]]] | None = None
        # The file through which workers report that weights are arriving, or None between weight updates.
        self._progress: ProgressFile | None = None
        # Whether the learner has aborted the weight transfer. Joining a new process group resets this flag.
        self._is_cancelled = False
        self._temporary_folder: str | None = None

    async def start(self) -> None:
        """Start and warm up vLLM. This blocks the event loop, which has no other work during startup."""
        set_environment(self._settings, os.environ)
        self._temporary_folder = os.environ.get("TMPDIR")  # The sampler's watchdog removes this folder.
        from vllm import AsyncEngineArgs, SamplingParams
        from vllm.usage.usage_lib import UsageContext
        from vllm.v1.engine.async_llm import AsyncLLM

        register()
        with overheard(self._lines):
            try:
                args = AsyncEngineArgs(**engine_arguments(self._settings))
                config = args.create_engine_config(UsageContext.ENGINE_CONTEXT)
                if self._forks:  # Creating a CPU configuration sets this variable to "spawn".
                    os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"
                self._llm = llm = AsyncLLM.from_vllm_config(
                    config, enable_log_requests=args.enable_log_requests, disable_log_stats=args.disable_log_stats
                )
                self._tokenizer = share_tokenizer(llm, tokenizer_of(self._settings))
                if not self._settings.is_safe:
                    skip_logprob_decoding(llm.output_processor)
                await self._answer(llm.update_weight_version(self.stamp), _REPLY_SECONDS)
                await self._answer(llm.collective_rpc("quorum_prepare_memory"), _REPLY_SECONDS)
                patching = llm.collective_rpc("quorum_prepare_model", args=(self._settings.is_safe,))
                await self._answer(patching, _REPLY_SECONDS)
                # The first request takes seconds, so run one before the sampler reports that it is ready.
                params = SamplingParams(
                    max_tokens=_WARM_UP_TOKENS, temperature=1.0, seed=0, logprobs=0, ignore_eos=True
                )
                await self._answer(self._run([0] * _WARM_UP_TOKENS, params, "warm-up"), _WARM_UP_SECONDS)
            except Exception as exc:
                await asyncio.sleep(_SETTLE_SECONDS)
                cause, kind = cause_of_failure(list(self._lines), f"{type(exc).__name__}: {first_line(exc)}")
                raise ResourceError(cause).of_kind(kind) from exc
        redirect_statistics(self._llm.output_processor, self._count_passes)
        self._lines.clear()  # An error that the start survived must not be taken for the cause of a later failure.

    async def _death(self, default: str = _NO_ERROR) -> EngineDied:
        """Return the error for a dead engine process, with the cause from its output or else `default`."""
        await asyncio.sleep(_SETTLE_SECONDS)
        cause, kind = cause_of_failure(list(self._lines), default)
        return EngineDied(f"The engine process died: {cause}").of_kind(kind)

    async def stop(self) -> None:
        llm, self._llm = self._llm, None
        if llm is not None:
            await asyncio.wait_for(asyncio.to_thread(llm.shutdown), self._settings.stop_seconds)

    async def _answer(self, call: Awaitable[T], seconds: float, progress: ProgressFile | None = None) -> T:
        """Wait for the result of a call to the engine process, for at most `seconds`.

        If `progress` is given, the timeout restarts whenever a worker reports that more weights have arrived. The
        method also checks that the process is alive, because a call to a dead vLLM process would never return.

        Raises:
            EngineDied: the engine process died.
            EngineTimeout: no answer arrived in time.
        """
        from vllm.v1.engine.exceptions import EngineDeadError

        llm, task, deadline = self._llm, asyncio.ensure_future(call), time.monotonic() + seconds
        seen = progress.read() if progress else None
        try:
            while True:
                if progress and (latest := progress.read()) != seen:
                    seen, deadline = latest, time.monotonic() + seconds
                left = deadline - time.monotonic()
                await asyncio.wait({task}, timeout=max(0.0, min(left, _LOOK_SECONDS)))
                if task.done():
                    return await task
                if llm.errored:
                    raise await self._death()
                if left <= 0:
                    raise EngineTimeout(f"The engine process did not answer within {seconds:g} s.")
        except EngineDeadError as exc:
            raise await self._death() from exc
        finally:
            task.cancel()

    async def check(self, seconds: float) -> None:
        """Check that every vLLM worker replies to a call within `seconds`.

        vLLM's own health check would miss a hung worker, because it only reads a flag.
        """
        try:
            await self._answer(self._llm.collective_rpc("check_health", timeout=seconds), seconds)
        except RolloutError:
            raise
        except Exception as exc:
            raise EngineTimeout(f"A vLLM worker did not answer the health check: {first_line(exc)}") from exc

    def probe(self) -> EngineProbe:
        """Return the numbers of generated tokens and running completions, without calling the engine process."""
        if self._llm is None:
            return EngineProbe(tokens_generated=0, num_running=0)
        states = list(self._llm.output_processor.request_states.values())
        live = sum(state.detokenizer.num_output_tokens() for state in states if state.detokenizer is not None)
        tokens = self._finished_tokens + live
        return EngineProbe(tokens_generated=tokens, num_running=len(states), cache_use=self._cache_use)

    def _count_passes(self, stats: Any) -> None:
        """Count the statistics that `AdmittingScheduler.make_stats` sends after each of its decisions."""
        if stats is None or not stats.kv_cache_usage:
            return
        passes = stats.step_counter
        limited = passes if stats.num_skipped_waiting_reqs else 0
        latest = CacheUse(passes, passes * stats.kv_cache_usage, limited, stats.num_preempted_reqs)
        self._cache_use = self._cache_use.plus(latest)

    async def backends(self) -> dict[str, str]:
        """Return the back ends of the first worker. See `SamplerInfo.backends`."""
        replies = await self._answer(self._llm.collective_rpc("quorum_backends"), _REPLY_SECONDS)
        return dict(replies[0])

    async def profile(self, folder: str | None) -> None:
        """Start or finish a PyTorch profile in every worker. See `Sampler.profile`."""
        call = self._llm.collective_rpc("quorum_profile", args=(folder, self._settings.sampler_id))
        await self._answer(call, _PROFILE_SECONDS)

    # ---- Generation

    async def generate(
        self, request: GroupRequest, version: int, on_completion: Callable[[Completion], None] | None = None
    ) -> tuple[RolloutGroup, int]:
        self._versions[self.stamp] = version
        # Register the requests before the first await, because an update may begin before vLLM has received them.
        names = {f"{'-'.join(map(str, request.key))}-{i}-{next(self._serial)}": i for i in request.drawn}
        self._running |= {name: (request.key, index) for name, index in names.items()}
        params = sampling_params(request)
        tasks = [asyncio.ensure_future(self._sample(request, name, params, on_completion)) for name in names]
        try:
            drawn = await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_END_SECONDS)
            for name in names:
                self._running.pop(name, None)
            self._stopped -= names.keys()
        group = group_of(request, [one.completion for one in drawn], [one.prompt_routes for one in drawn])
        return group, sum(len(request.prompt.token_ids) - one.num_cached_tokens for one in drawn)

    async def _sample(
        self, request: GroupRequest, name: str, shared: Any, on_completion: Callable[[Completion], None] | None
    ) -> _Sampled:
        (_, index), params = self._running[name], copy.copy(shared)
        params.seed = request.seed + index
        try:
            output = await self._run(request.prompt.token_ids.tolist(), params, name)
        finally:
            self._running.pop(name, None)
        self._finished_tokens += len(output.outputs[0].token_ids)
        if output.outputs[0].finish_reason == "abort" and name not in self._stopped:
            raise RolloutError(f"Request {name} was abandoned.")
        prompt_routes = routes = None
        if self._settings.returns_routes and request.key.role is Role.TRAIN:
            prompt_routes, routes = split_routes(output.outputs[0], len(request.prompt.token_ids))
        completion = self._completion(output.outputs[0], request, index, routes)
        if on_completion is not None:
            on_completion(completion)
        return _Sampled(completion, output.num_cached_tokens or 0, prompt_routes)

    def _completion(self, answer: Any, request: GroupRequest, index: int, routes: Routes | None = None) -> Completion:
        """Convert vLLM's output `answer` to completion number `index` of the request.

        Raises:
            RolloutError: the finish reason is unknown, or the log-probabilities do not match the tokens.
        """
        token_ids, sampled = list(answer.token_ids), answer.logprobs
        if answer.finish_reason not in ("stop", "length", "abort"):
            raise RolloutError(f"vLLM ended completion {index} with the unexpected reason {answer.finish_reason!r}.")
        if list(sampled.token_ids) != token_ids:
            raise RolloutError(
                f"vLLM returned log-probabilities that do not match the tokens of completion number {index}."
            )
        spans = [VersionSpan(self._versions[span.version], span.start) for span in answer.weight_versions]
        return Completion(
            index=index,
            token_ids=np.asarray(token_ids, dtype=np.int32),
            text=finished_text(self._tokenizer, request, answer),
            rollout_logprobs=np.asarray(sampled.logprobs, dtype=np.float32),
            finish_reason=answer.finish_reason,
            spans=version_spans(spans or [VersionSpan(self._versions[self.stamp], 0)]),
            routes=routes,
        )

    async def _run(self, prompt_ids: list[int], params: Any, name: str) -> Any:
        from vllm.inputs import tokens_input
        from vllm.v1.engine.exceptions import EngineDeadError

        await self.wake_cache()
        prompt = tokens_input(prompt_ids, cache_salt=self._salt)  # vLLM prepares other prompt types in a thread.
        is_check = (params.extra_args or {}).get(ROLE) == SCORE_ROLE
        final = None
        try:
            async for output in self._llm.generate(prompt, params, name, priority=-1 if is_check else 0):
                final = output
        except asyncio.CancelledError:
            raise
        except Exception as exc:
            await asyncio.sleep(_SETTLE_SECONDS)
            # A dead engine process can also surface as any error of the broken connection.
            if isinstance(exc, EngineDeadError) or self._llm is None or self._llm.errored:
                raise await self._death(first_line(exc)) from exc
            raise RolloutError(f"Request {name} failed: {type(exc).__name__}: {exc}") from exc
        if final is None or not final.finished:
            raise RolloutError(f"vLLM ended the generation request {name} without returning a finished completion.")
        return final

    async def score(self, token_ids: Sequence[int]) -> Float32Array:
        from vllm import SamplingParams

        if self._is_paused:
            raise RolloutError(
                "Cannot compute log-probabilities, because the last weight update failed. Send the weights again."
            )
        params = SamplingParams(
            max_tokens=1, prompt_logprobs=0, temperature=0.0, detokenize=False, extra_args={ROLE: SCORE_ROLE}
        )
        output = await self._run(list(token_ids), params, f"score-{next(self._serial)}")
        pairs = zip(token_ids[1:], output.prompt_logprobs[1:], strict=True)
        return np.array([entry[token].logprob for token, entry in pairs], dtype=np.float32)

    async def sample_tokens(self, prompt: Sequence[int], count: int) -> tuple[list[int], list[float]]:
        """Generate `count` tokens after `prompt` with a fixed seed, and return them with their log-probabilities."""
        from vllm import SamplingParams

        params = SamplingParams(
            max_tokens=count, seed=0, logprobs=0, ignore_eos=True, detokenize=False, extra_args={ROLE: SCORE_ROLE}
        )
        output = await self._run(list(prompt), params, f"score-{next(self._serial)}")
        [answer] = output.outputs
        pairs = zip(answer.token_ids, answer.logprobs, strict=True)
        return list(answer.token_ids), [entry[token].logprob for token, entry in pairs]

    def stop_completions(self, key: GroupKey, indices: Collection[int]) -> None:
        if names := {name for name, (group, index) in self._running.items() if group == key and index in indices}:
            self._stopped |= names
            task = asyncio.ensure_future(self._stop(names))
            self._stops.add(task)
            task.add_done_callback(self._stops.discard)

    async def _stop(self, names: Collection[str]) -> None:
        try:
            await self._answer(self._end(names), _END_SECONDS)
        except RolloutError as exc:
            _LOG.warning("The vote is already decided, but the remaining completions could not be stopped: %s", exc)

    async def _end(self, names: Collection[str]) -> None:
        """Abort the vLLM requests whose IDs are in `names`, and wait until they have ended.

        The abort is repeated, because it has no effect on a request that has not reached vLLM yet.
        """
        while left := [name for name in names if name in self._running]:
            await self._llm.abort(left)
            await asyncio.sleep(0.005)

    async def abandon(self) -> None:
        self._stopped.clear()
        await self._answer(self._end(list(self._running)), _END_SECONDS)
        # The engine process answers this call only after it has handled the aborts.
        await self._answer(self._resume(), _END_SECONDS)

    # ---- Weight updates

    async def join_transfer(self, init: TransferInit) -> None:
        self._joined, self._is_cancelled = None, False
        info = dict(init.options)
        if init.backend != "ipc":
            info |= {"rank_offset": init.rank_offset, "world_size": init.world_size}
        if init.backend == "gloo":
            info |= {"master_address": init.host, "master_port": init.port}
            info |= {"epoch": init.epoch, "timeout_seconds": init.timeout_seconds}
        call = self._call_workers("init_weight_transfer_engine", info)
        await self._phase(f"join epoch {init.epoch}", call, init.timeout_seconds)
        self._joined = init

    def cancel_transfer(self, epoch: int) -> None:
        """Abort the current weight update, or the next one if it has not begun yet.

        `epoch` is the ID of the process group over which the weights were to be sent. The call does nothing if the
        engine has since joined another process group.
        """
        if self._joined is not None and self._joined.epoch == epoch:
            self._is_cancelled = True
            if self._progress is not None:
                self._progress.cancel()

    async def update_weights(self, update: WeightUpdate, sampler_id: str) -> WeightReceipt:
        limit, version = update.timeout_seconds, update.manifest.version
        if (epoch := self._joined and self._joined.epoch) != update.epoch:
            raise WeightSyncError(
                "The weight sync failed in phase update: this engine has not joined the process group over which the "
                f"learner sends the weights. Call join_transfer first. (The learner's group has the ID {update.epoch} "
                f"in update.epoch, and the engine's group has the ID {epoch}.)"
            )
        if self._is_cancelled:
            raise TransferAborted("The transfer was cancelled because another member failed.")
        stamp = next(self._stamps)
        self._progress = progress = ProgressFile.create(self._temporary_folder)
        self._chunks = asyncio.Queue()
        try:
            receipt = await self._load_weights(update, stamp, progress)
        except BaseException as error:
            self._is_paused = True  # The weights are undefined, so running completions must not continue.
            if not isinstance(error, EngineDied | EngineTimeout):
                await self._recover_from_failure(limit)
            raise
        finally:
            self._refuse_chunks()
            progress.cancel()
            self._progress = None
        self.stamp, self._versions[stamp] = stamp, version
        self._is_paused = True
        await self._phase("resume", self._resume(), limit)
        return WeightReceipt(
            sampler_id=sampler_id,
            version=version,
            checksums=receipt["checksums"],
            peak_memory_bytes=receipt.get("peak_memory_bytes", 0),
        )

    async def _load_weights(self, update: WeightUpdate, stamp: str, progress: ProgressFile) -> Any:
        """Pause generation, receive and load new weights, and invalidate the prefix cache.

        `stamp` is a unique ID for the new weights. Return the first worker's result of `quorum_receipt`.
        """
        llm, limit = self._llm, update.timeout_seconds
        options = {
            "verify": update.verify,
            "merges": list(update.manifest.merges),
            "seconds": limit,
            "progress_path": progress.path,
        }
        await self._phase("pause", llm.pause_generation(mode="keep", clear_cache=False), limit)
        await self._phase("expect", llm.collective_rpc("quorum_expect", kwargs=options), limit)
        await self._phase("start", llm.start_weight_update(), limit)
        await self._phase("update", self._receive(update, progress), limit)
        await self._phase("finish", llm.finish_weight_update(stamp), limit)
        await self._phase("reset", self._clear_caches(update, stamp), limit)
        receipts = await self._phase("receipt", llm.collective_rpc("quorum_receipt"), limit)
        if any(receipt["checksums"] != receipts[0]["checksums"] for receipt in receipts):
            raise WeightSyncError(
                "The weight sync failed its final check. The checksums show that the engine's tensor-parallel workers "
                "received different weights."
            )
        return receipts[0]

    async def _receive(self, update: WeightUpdate, progress: ProgressFile) -> None:
        backend, metas = self._joined and self._joined.backend, update.manifest.tensors
        if backend == "ipc":
            await self._receive_chunks(update.timeout_seconds, progress)
            return
        info: dict[str, Any] = {
            "names": [meta.name for meta in metas],
            "dtype_names": [meta.dtype for meta in metas],
            "shapes": [list(meta.shape) for meta in metas],
        }
        if backend == "gloo":
            counts = [len(bucket) for bucket in update.manifest.buckets]
            info |= {"counts": counts, "timeout_seconds": update.timeout_seconds}
        await self._call_workers("update_weights", info)

    async def _receive_chunks(self, seconds: float, progress: ProgressFile) -> None:
        """Load chunks of weights as they arrive through CUDA IPC, until the weight update is complete.

        `seconds` is the timeout per chunk. Each chunk is reported to `progress`.
        """
        assert self._chunks is not None
        while True:
            try:  # The margin lets this engine outlast the learner's wait for a frozen sampler.
                part, is_loaded = await asyncio.wait_for(self._chunks.get(), seconds + _REPLY_SECONDS / 2)
            except TimeoutError as error:
                raise TransferAborted(f"No bucket arrived for {seconds:g} s (deadlines.sync_seconds).") from error
            progress.report()
            try:
                if part is not None:  # vLLM's message format cannot encode IPC handles.
                    part = part | {"ipc_handles": pickle.dumps(part["ipc_handles"])}
                    await self._call_workers("update_weights", part)
            except BaseException:
                is_loaded.set_exception(
                    WeightSyncError(
                        "The weight sync failed in phase update: a chunk of the weights could not be loaded."
                    )
                )
                raise
            progress.report()
            is_loaded.set_result(None)
            if part is None:
                return

    async def _call_workers(self, method: str, info: dict[str, Any]) -> None:
        """Call `method(info)` on every vLLM worker. `method` names one of the worker's weight transfer methods.

        Raises:
            TransferAborted: the workers stopped because another participant in the transfer failed.
            WeightSyncError: one of this engine's workers failed.
        """
        answers = await self._llm.collective_rpc("quorum_try", kwargs={"method": method, "info": info})
        if errors := [answer for answer in answers if answer is not None]:
            first = min(errors, key=lambda error: error["is_aborted"])  # A worker's own failure explains the aborts.
            raise (TransferAborted if first["is_aborted"] else WeightSyncError)(first["message"])

    async def take_chunk(self, info: dict[str, Any] | None) -> None:
        """Load one chunk of weights that the learner shares through CUDA IPC.

        `info` describes the chunk's tensors and holds their IPC handles. None means that all chunks have been sent.

        Ray does not keep the order of calls to an asynchronous actor, so the first chunk may arrive before
        `update_weights` is called. This method then waits for that call for at most `sync.join_seconds`.

        Raises:
            WeightSyncError: no update began in time, or the update failed.
        """
        joined = self._joined
        deadline = time.monotonic() + (joined.timeout_seconds if joined else 0.0)
        while self._chunks is None and self._joined is joined and time.monotonic() < deadline:
            await asyncio.sleep(0.005)
        # After a new join, the chunk belongs to a transfer that the learner has given up.
        if self._chunks is None or self._joined is not joined:
            raise WeightSyncError(
                "The weight sync failed in phase update: a chunk of weights arrived while no update was running."
            )
        is_loaded = asyncio.get_running_loop().create_future()
        self._chunks.put_nowait((info, is_loaded))
        await is_loaded

    def _refuse_chunks(self) -> None:
        chunks, self._chunks = self._chunks, None
        while chunks is not None and not chunks.empty():
            chunks.get_nowait()[1].set_exception(
                WeightSyncError("This chunk of weights was not loaded, because the weight sync had already failed.")
            )

    async def _clear_caches(self, update: WeightUpdate, stamp: str) -> None:
        """Invalidate the prefix cache after a weight update. `stamp` is the unique ID of the new weights.

        Running requests recompute their KV cache with the new weights, unless `update.kv_cache` is "keep".
        """
        if self._running and update.kv_cache == "keep":
            self._salt = stamp
            return
        if not await self._llm.reset_prefix_cache(reset_running_requests=bool(self._running)):
            raise WeightSyncError(
                "Cannot clear the prefix cache after loading new weights, because requests still use KV cache blocks "
                "that the old weights computed."
            )

    async def _recover_from_failure(self, limit: float) -> None:
        """Reset vLLM's workers so that a failed weight update can be retried. `limit` is a timeout in seconds.

        If completions are running, the engine stays paused, because they must not continue with partly loaded weights.
        """
        try:
            await self._phase("leave", self._llm.collective_rpc("quorum_leave_transfer"), limit)
            if not self._running:
                await self._phase("resume", self._resume(), limit)
        except WeightSyncError as exc:
            _LOG.warning("The engine did not recover from a failed weight update: %s", exc)

    async def _resume(self) -> None:
        # If completions are running, the caller must have loaded all weights first.
        await self._llm.resume_generation()
        self._is_paused = False

    async def _phase(self, name: str, call: Awaitable[T], limit: float) -> T:
        """Await `call`, one phase of a weight update, and add the phase's `name` to any error message.

        `limit` is the timeout in seconds. It restarts whenever more weights arrive.

        Raises:
            EngineDied, EngineTimeout: the engine is unusable and must be replaced.
            WeightSyncError: the phase failed, and the engine can take part in a retry.
        """
        try:
            return await self._answer(call, limit + _REPLY_SECONDS, self._progress)
        except (EngineDied, EngineTimeout, TransferAborted) as exc:
            raise type(exc)(f"The weight sync failed in phase {name}: {exc}").of_kind(exc.kind) from exc
        except Exception as exc:
            # After a worker raises, vLLM takes the other workers' unread answers for answers to the next call.
            is_out_of_step = self._settings.tensor_parallel_size > 1 and not isinstance(exc, WeightSyncError)
            kind = EngineDied if is_out_of_step or self._llm.errored else WeightSyncError
            raise kind(f"The weight sync failed in phase {name}: {str(exc) or type(exc).__name__}") from exc

    # ---- Sleep and wake on a GPU that is shared with a learner rank

    async def sleep(self) -> None:
        if self._gives_memory_up:
            await self._answer(self._llm.sleep(level=2), _SLEEP_SECONDS)
            self._has_cache = False

    async def wake(self) -> None:
        """Allocate GPU memory for the weights again after `sleep`.

        The KV cache is not allocated until `wake_cache` or the next request. That leaves room for the buffers of the
        weight transfer, which comes first.
        """
        if self._gives_memory_up:
            await self._answer(self._llm.wake_up(tags=["weights"]), _SLEEP_SECONDS)

    @property
    def _gives_memory_up(self) -> bool:
        return self._settings.shares_device and self._settings.device == "cuda"

    async def wake_cache(self) -> None:
        """Allocate the KV cache, unless the engine has it."""
        if not self._has_cache:
            if self._waking is None:
                self._waking = asyncio.ensure_future(self._allocate_cache())
            await asyncio.shield(self._waking)  # Cancelling this request must not cancel the others' wait.

    async def _allocate_cache(self) -> None:
        try:
            await self._answer(self._llm.wake_up(tags=["kv_cache"]), _SLEEP_SECONDS)
        except Exception as exc:
            error = EngineDied(f"The engine could not allocate its KV cache after sleeping: {first_line(exc)}")
            raise error.of_kind(kind_of(exc)) from exc
        finally:
            self._waking = None
        self._has_cache = True
