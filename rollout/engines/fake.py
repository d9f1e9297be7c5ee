"""A fake inference engine for tests and large-scale simulations.

It runs no model. Each completion is one of a few configured answer texts, chosen at random with the completion's seed.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import math
import os
import random
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from pydantic import Field, model_validator

from quorum.errors import EngineDied, EngineTimeout, ResourceError, RolloutError, WeightSyncError
from quorum.registry import Options
from quorum.sync.messages import TransferInit, WeightReceipt, WeightUpdate
from quorum.types import Completion, Float32Array, GroupKey, GroupRequest, RolloutGroup, VersionSpan

from ..cost import LENGTH_SIGMA, DecodeCost, Floats, log_length_noise
from ..engine import EngineProbe, SamplerSettings, group_of, version_spans
from ..stop_strings import first_stop, text_until_stop


class FakeOptions(Options):
    """The fake engine's answers, simulated delays and injected faults."""

    answers: tuple[str, ...] = ("\\boxed{1}", "\\boxed{2}", "\\boxed{3}", "no answer")
    """The possible answer texts. Each completion picks one using its seed."""
    weights: tuple[float, ...] | None = None
    """The relative probability of each answer. None makes all answers equally likely."""
    max_thinking_tokens: int = Field(default=0, ge=0)
    """The maximum number of filler tokens before the answer.

    The count is random and skewed: half of the completions use less than an eighth of the maximum.
    """
    median_thinking_tokens: int = Field(default=0, ge=0)
    """The median of a further number of filler tokens, which has the long-tailed distribution of the cost model."""
    payload_bytes: int = Field(default=0, ge=0)
    """Pad the result for each prompt to about this many bytes, by appending spaces to the prompt text."""
    start_seconds: float = Field(default=0.0, ge=0)
    """The simulated startup time."""
    seconds_per_group: float = Field(default=0.0, ge=0)
    """The simulated fixed time to generate one completion. `seconds_per_token` adds to it.

    Despite the name, the time applies per completion and not per group.
    """
    seconds_per_token: float = Field(default=0.0, ge=0)
    """The additional generation time for each token of a completion."""
    seconds_per_running: float = Field(default=0.0, ge=0)
    """The time that each running completion adds to `seconds_per_token`, which is the fixed time of a decode pass."""
    max_running: int | None = Field(default=None, ge=1)
    """The maximum number of completions that generate concurrently. None means no limit."""
    sync_seconds: float = Field(default=0.0, ge=0)
    """The duration of a weight update, during which generation pauses."""
    fail_start: str | None = None
    """If set, startup fails with this error message."""
    fail_updates: tuple[int, ...] = ()
    """Fault injection: a weight update to any of these policy versions fails halfway."""
    fail_groups: tuple[int, ...] = ()
    """Fault injection: the engine rejects requests with these group IDs by raising `RolloutError`."""
    die_groups: tuple[int, ...] = ()
    """Fault injection: a request with one of these group IDs kills the sampler process."""
    crash_groups: tuple[int, ...] = ()
    """Fault injection: a request with one of these group IDs crashes the engine, but the sampler process survives."""
    hang_groups: tuple[int, ...] = ()
    """Fault injection: requests with these group IDs produce no tokens and never finish."""
    freeze_groups: tuple[int, ...] = ()
    """Fault injection: a request with one of these group IDs makes the whole engine stop generating and responding."""
    faulty_attempts: int | None = Field(default=None, ge=1)
    """How many times an injected fault hits the same request before a retry succeeds. None means every time.

    This applies to `fail_groups`, `die_groups` and the other `*_groups` options.
    """

    @model_validator(mode="after")
    def _check_batch_cost(self) -> FakeOptions:
        if self.seconds_per_running and not self.seconds_per_token:
            raise ValueError(f"seconds_per_running is {self.seconds_per_running}, so set seconds_per_token above 0")
        return self


_LONG_SECONDS = 86_400.0
_TICK_SECONDS = 1e-6


@dataclass(slots=True, eq=False)
class _Running:
    """A simulated completion in progress. Its tokens are chosen in advance and revealed at a constant rate."""

    # The full completion, before any early stop.
    whole: Completion
    seconds: float
    # Each policy version that the engine has held since this completion was requested, with its first token index.
    spans: list[VersionSpan]
    # The time at which generation starts, on the engine's clock.
    begin: float = math.inf
    is_stopped: bool = False

    @property
    def end(self) -> float:
        return self.begin + self.seconds

    def num_tokens(self, now: float) -> int:
        total = len(self.whole.token_ids)
        if now >= self.end:
            return total
        return 0 if now <= self.begin else min(total - 1, int(total * (now - self.begin) / self.seconds))

    def ended(self, now: float) -> Completion:
        """Return the completion as generated up to the time `now`. If it is unfinished, it is marked as aborted."""
        count = self.num_tokens(now)
        later = zip(self.spans, [*(span.start for span in self.spans[1:]), count], strict=True)
        spans = version_spans([span for span, end in later if span.start < end] or self.spans[-1:])
        if self.end <= now:
            return replace(self.whole, spans=spans)
        return replace(
            self.whole,
            token_ids=self.whole.token_ids[:count],
            rollout_logprobs=self.whole.rollout_logprobs[:count],
            text=self.whole.text[:count],
            finish_reason="abort",
            spans=spans,
        )


@dataclass(slots=True, eq=False)
class _Group:
    """The state of one `generate` call."""

    key: GroupKey
    unfinished: list[_Running]
    finished: list[Completion] = field(default_factory=list)
    alarm: asyncio.Future[None] | None = None
    is_abandoned: bool = False

    def wake(self) -> None:
        if self.alarm is not None and not self.alarm.done():
            self.alarm.set_result(None)


def _convert(at: float, source: Floats, target: Floats) -> float:
    """Convert the time `at` between two clocks, given matching times. Outside these, both clocks advance equally."""
    inside = min(max(at, source[0]), source[-1])
    return float(np.interp(inside, source, target) + (at - inside))


class FakeEngine:
    """An inference engine without a model, which chooses each completion from a list of configured answer texts.

    The choice depends only on the completion's seed. Results are therefore the same for any weights and any number of
    samplers. Each byte of an answer is one token, whose ID is the byte's value plus 3. The ID 1 ends the text.
    Stop strings end a completion as they do in a real engine.

    Generation time is simulated with a clock that pauses during weight updates. At most `max_running` completions are
    generated at a time, and the others wait. With `seconds_per_running`, the clock runs slower in a larger batch.
    """

    def __init__(self, settings: SamplerSettings, options: FakeOptions) -> None:
        self._options = options
        # The running groups, in order of arrival.
        self._groups: list[_Group] = []
        self._num_tokens = 0
        self._epoch: int | None = None
        # The time at which the engine's clock was paused, or None while it runs.
        self._stopped_at: float | None = None
        self._cost = DecodeCost(options.seconds_per_token, options.seconds_per_running)
        # Matching monotonic times and times on the engine's clock. After the last pair, both advance equally.
        self._timeline: tuple[Floats, Floats] = np.zeros(1), np.zeros(1)
        self._is_dead = self._is_frozen = self._is_asleep = False

    async def start(self) -> None:
        """Simulate startup by sleeping for `start_seconds`. Raise `ResourceError` if the option `fail_start` is set."""
        await asyncio.sleep(self._options.start_seconds)
        if self._options.fail_start is not None:
            raise ResourceError(self._options.fail_start)

    async def generate(
        self, request: GroupRequest, version: int, on_completion: Callable[[Completion], None] | None = None
    ) -> tuple[RolloutGroup, int]:
        """Simulate generating a prompt's completions. Return them with the number of tokens in the prompt."""
        self._inject_fault(request)
        if self._is_asleep:
            raise RolloutError("Cannot generate while the engine is asleep. Wake it and update its weights first.")
        group = _Group(request.key, [self._create_completion(request, index, version) for index in request.drawn])
        self._groups.append(group)
        self._plan()
        try:
            while group.unfinished:
                self._finish_due(group, on_completion)
                if group.unfinished:
                    await self._sleep_until_due(group, is_watched=on_completion is not None)
        finally:
            self._groups.remove(group)
            if group.unfinished:
                self._reschedule()
        drawn = group_of(request, group.finished)
        missing = self._options.payload_bytes - sum(9 * len(c.token_ids) for c in drawn.completions)
        padded = replace(drawn, prompt_text=drawn.prompt_text + " " * max(0, missing))
        return padded, len(request.prompt.token_ids)

    def stop_completions(self, key: GroupKey, indices: Collection[int]) -> None:
        for group in self._groups:
            if group.key == key:
                for one in group.unfinished:
                    one.is_stopped |= one.whole.index in indices
                group.wake()

    async def abandon(self) -> None:
        for group in self._groups:
            group.is_abandoned = True
            group.wake()
        while any(group.is_abandoned for group in self._groups):
            await asyncio.sleep(0)
        self._resume_clock()

    async def score(self, token_ids: Sequence[int]) -> Float32Array:
        """Return synthetic log-probabilities that depend only on the token IDs."""
        return np.array([-1.0 / (1 + token) for token in token_ids[1:]], dtype=np.float32)

    async def check(self, seconds: float) -> None:
        if self._is_dead:
            raise EngineDied("the fake engine died")
        if self._is_frozen:
            await asyncio.sleep(seconds)
            raise EngineTimeout(f"no answer from the fake engine within {seconds:g} s")

    async def join_transfer(self, init: TransferInit) -> None:
        """Pretend to join the process group for weight transfers. Only its ID, `init.epoch`, is recorded."""
        self._epoch = init.epoch

    async def update_weights(self, update: WeightUpdate, sampler_id: str) -> WeightReceipt:
        """Simulate a weight update without receiving data. The returned checksums are hashes of the tensors' metadata.

        Raises:
            WeightSyncError: the update is meant for a process group that this engine has not joined, or the options
                inject a fault.
        """
        version = update.manifest.version
        self._stopped_at = self._now
        try:
            await self._receive(update)
        except WeightSyncError:
            if not self._groups:
                self._resume_clock()
            raise
        for one in self._running:
            one.spans.append(VersionSpan(version, one.num_tokens(self._now)))
        self._resume_clock()
        checksums = {
            meta.name: hashlib.blake2b(repr(meta).encode(), digest_size=8).hexdigest()
            for meta in update.manifest.tensors
            if update.verify
        }
        return WeightReceipt(sampler_id=sampler_id, version=version, checksums=checksums)

    def probe(self) -> EngineProbe:
        running, now = self._running, self._now
        num_tokens = self._num_tokens + sum(one.num_tokens(now) for one in running)
        return EngineProbe(tokens_generated=num_tokens, num_running=len(running))

    async def sleep(self) -> None:
        self._is_asleep = True

    async def wake(self) -> None:
        self._is_asleep = False

    async def stop(self) -> None:
        """Do nothing, because the fake engine starts no processes."""

    async def _receive(self, update: WeightUpdate) -> None:
        if self._is_dead:
            raise WeightSyncError("The weight sync failed in phase update: the fake engine died.")
        if self._is_frozen:
            await asyncio.sleep(update.timeout_seconds)
            raise WeightSyncError(
                f"The weight sync failed in phase pause: the engine did not answer within {update.timeout_seconds:g} s."
            )
        if update.epoch != self._epoch:
            raise WeightSyncError(
                "The weight sync failed in phase update: this engine has not joined the process group over which the "
                f"learner sends the weights. Call join_transfer first. (The learner's group has the ID {update.epoch} "
                f"in update.epoch, and the engine's group has the ID {self._epoch}.)"
            )
        fails = update.manifest.version in self._options.fail_updates
        await asyncio.sleep(self._options.sync_seconds / (2 if fails else 1))
        if fails:
            raise WeightSyncError(
                f"The weight sync failed in phase update: bucket 1 of {len(update.manifest.buckets)} "
                "failed as set in fail_updates. That option of the fake engine injects this fault on purpose."
            )

    def _inject_fault(self, request: GroupRequest) -> None:
        options, group_id = self._options, request.key.group_id
        if self._is_dead:
            raise EngineDied("the fake engine died")
        if options.faulty_attempts is not None and request.attempt >= options.faulty_attempts:
            return
        if group_id in options.die_groups:
            os.kill(os.getpid(), 9)
        if group_id in options.fail_groups:
            raise RolloutError(
                f"group {group_id} was rejected as set in fail_groups (the fake engine injected this fault on purpose)"
            )
        if group_id in options.crash_groups:
            self._is_dead = True
            self._wake()
            raise EngineDied(f"the fake engine crashed on group {group_id}")
        if group_id in options.freeze_groups:
            self._is_frozen, self._stopped_at = True, self._now

    # ---- The simulated clock

    @property
    def _now(self) -> float:
        return _convert(time.monotonic(), *self._timeline) if self._stopped_at is None else self._stopped_at

    @property
    def _running(self) -> list[_Running]:
        return [one for group in self._groups for one in group.unfinished]

    def _resume_clock(self) -> None:
        if self._stopped_at is None or self._is_frozen:
            return
        self._plan_timeline(self._stopped_at)
        self._stopped_at = None
        self._wake()

    def _reschedule(self) -> None:
        # Running completions have ended earlier than planned, so queued ones can start sooner.
        self._plan()
        self._wake()

    def _wake(self) -> None:
        for group in self._groups:
            group.wake()

    def _plan(self) -> None:
        """Assign start times to queued completions in order of arrival, so that at most `max_running` run at a time."""
        now, running = self._now, self._running
        ends = [one.end for one in running if one.begin <= now]
        heapq.heapify(ends)
        for one in running:
            if one.begin > now:
                is_free = len(ends) < (self._options.max_running or math.inf)
                one.begin = now if is_free else max(now, heapq.heappop(ends))
                heapq.heappush(ends, one.end)
        if self._cost.token_seconds:
            self._plan_timeline(now)

    def _plan_timeline(self, now: float) -> None:
        """Set the engine's clock to `now`, and compute when it will reach the start and end of each completion."""
        cost, clock, elapsed = self._cost, np.array([now]), np.zeros(1)
        if cost.token_seconds:
            begins, ends = (np.sort([getattr(one, edge) for one in self._running]) for edge in ("begin", "end"))
            clock = np.unique(np.maximum(now, [now, *begins, *ends]))
            sizes = begins.searchsorted(clock[:-1], "right") - ends.searchsorted(clock[:-1], "right")
            passes = np.diff(clock) / cost.pass_seconds
            elapsed = np.cumsum([0.0, *map(cost.seconds, passes, passes * sizes)])
        self._timeline = time.monotonic() + elapsed, clock

    async def _sleep_until_due(self, group: _Group, *, is_watched: bool) -> None:
        """Sleep until all completions of one `generate` call are due to finish, or until `group.wake` is called.

        With `is_watched`, sleep only until the next completion is due, so that the caller can report each one.
        """
        ends = [one.end for one in group.unfinished]
        due = _convert((min if is_watched else max)(ends), self._timeline[1], self._timeline[0])
        # Rounding can leave a completion just short of its end, so every sleep must advance the clock.
        seconds = _LONG_SECONDS if self._stopped_at is not None else max(_TICK_SECONDS, due - time.monotonic())
        loop = asyncio.get_running_loop()
        group.alarm = loop.create_future()
        timer = loop.call_later(seconds, group.wake)
        try:
            await group.alarm
        finally:
            timer.cancel()

    def _finish_due(self, group: _Group, on_completion: Callable[[Completion], None] | None) -> None:
        if self._is_dead:
            raise EngineDied("the fake engine died")
        if group.is_abandoned:
            raise RolloutError("the group was abandoned")
        now = self._now
        ended = [one for one in group.unfinished if one.end <= now and self._stopped_at is None]
        due = [one for one in group.unfinished if one.is_stopped or one in ended]
        group.unfinished = [one for one in group.unfinished if one not in due]
        if len(due) > len(ended):
            self._reschedule()
        for one in due:
            completion = one.ended(now)
            self._num_tokens += len(completion.token_ids)
            group.finished.append(completion)
            if on_completion is not None:
                on_completion(completion)

    def _create_completion(self, request: GroupRequest, index: int, version: int) -> _Running:
        """Create a completion from its seed and compute its simulated duration."""
        options, rng = self._options, random.Random(request.seed + index)
        text = rng.choices(options.answers, weights=options.weights)[0]
        if most := options.max_thinking_tokens:
            text = "." * int(most * random.Random(~(request.seed + index)).random() ** 3) + text
        if median := options.median_thinking_tokens:
            noise = log_length_noise(random.Random(request.prompt.prompt_id).gauss(), rng.gauss())
            text = "." * round(median * math.exp(LENGTH_SIGMA * noise)) + text
        token_ids = [byte + 3 for byte in text.encode()] + [1]
        stop = first_stop(text, request.sampling.stop)
        if stop is not None:
            token_ids = token_ids[: len(text[: stop[1]].encode())]
        limit = request.sampling.max_completion_tokens
        is_cut = len(token_ids) > limit
        token_ids = token_ids[:limit]
        if is_cut:
            text = text[:limit]
        elif stop is not None:
            text = text_until_stop(text[: stop[1]], *stop, request.sampling)
        whole = Completion(
            index=index,
            token_ids=np.array(token_ids, dtype=np.int32),
            text=text,
            rollout_logprobs=np.array([-rng.random() for _ in token_ids], dtype=np.float32),
            finish_reason="length" if is_cut else "stop",
            spans=(),
        )
        is_faulty = options.faulty_attempts is None or request.attempt < options.faulty_attempts
        seconds = options.seconds_per_group + options.seconds_per_token * len(token_ids)
        hangs = is_faulty and request.key.group_id in options.hang_groups
        return _Running(whole, _LONG_SECONDS if hangs else seconds, [VersionSpan(version, 0)])
