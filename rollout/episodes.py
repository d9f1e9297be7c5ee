"""Generates completions in which the model calls tools. Such a completion is called an episode.

Each episode is one coroutine that alternates between the engine and the tools, so a slow call delays no other episode.
A turn's prompt is the previous turn's prompt, its sampled tokens and the tools' output. No text is tokenized twice.

Tool outputs are kept beside the sampled tokens. The learner inserts them only into its inputs, so no loss needs a mask.
They count against the length limit, so memory plans hold. Calls continue during a weight update. A sampler that waits
for a tool is busy, and cannot sleep.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

import numpy as np

from quorum.errors import RolloutError
from quorum.types import (
    COMPLETION_INDEX_BITS,
    Completion,
    FinishReason,
    GroupKey,
    GroupRequest,
    Observation,
    RolloutGroup,
    Routes,
    ToolResult,
    VersionSpan,
)

from .engine import NO_VERSION, Engine, group_of, version_spans
from .tools.interface import ToolCall, ToolFormat

# Timeout for cancelled episodes and calls to end.
_END_SECONDS = 15.0
# How long an episode waits for valid weights. The driver replaces a sampler without weights much sooner.
_WEIGHTS_SECONDS = 86_400.0
_NO_TOKENS = np.empty(0, np.int32)
T = TypeVar("T")


def turn_seed(group_seed: int, turn: int) -> int:
    """Return the base sampling seed of a group's turn number `turn`. Completion i uses this seed plus i.

    Turn 0 keeps the group's seed. Each later turn needs its own seed, or it would reuse the same random numbers.
    """
    if not turn:
        return group_seed
    bits = int.from_bytes(hashlib.blake2b(f"{group_seed}/{turn}".encode(), digest_size=8).digest(), "big") >> 1
    return bits >> COMPLETION_INDEX_BITS << COMPLETION_INDEX_BITS


class _Stopped(Exception):
    """An episode was stopped outside the engine."""


class _Episode:
    """The turns of one unfinished completion."""

    def __init__(self, request: GroupRequest, index: int) -> None:
        self.request, self.index = request, index
        self.context = request.prompt.token_ids
        """The tokens of the prompt, and of all turns and observations so far."""
        self.turns: list[Completion] = []
        self.observations: list[Observation] = []
        self.routes: Routes | None = None
        """The first routes that were reported for each token of the context, or None without routing replay."""
        self.num_prefilled = 0
        self.is_stopped = False
        self._awaited: asyncio.Future[Any] | None = None

    @property
    def tokens_left(self) -> int:
        """The rest of the length limit, which covers both sampled tokens and tool output."""
        return self.request.sampling.max_completion_tokens + len(self.request.prompt.token_ids) - len(self.context)

    def next_request(self, form: ToolFormat) -> GroupRequest:
        """Return the engine's request for the next turn."""
        prompt, sampling = self.request.prompt, self.request.sampling
        return replace(
            self.request,
            prompt=replace(prompt, token_ids=self.context, end_token_ids=(*prompt.end_token_ids, *form.end_token_ids)),
            sampling=replace(sampling, max_completion_tokens=self.tokens_left, stop=(*sampling.stop, *form.stop)),
            seed=turn_seed(self.request.seed, len(self.turns)),
            indices=(self.index,),
        )

    def add_turn(self, turn: Completion) -> None:
        if len(turn.token_ids):  # A turn can be aborted before its first token.
            self.turns.append(turn)
            self.context = np.concatenate([self.context, turn.token_ids])

    def add_routes(self, context: Routes | None, sampled: Routes | None) -> None:
        """Extend the routes by those of a turn's prompt (`context`) and of its `sampled` tokens."""
        if context is None or sampled is None:
            return
        earlier = context[:0] if self.routes is None else self.routes
        self.routes = np.concatenate([earlier, context[len(earlier) :], sampled])

    @property
    def prompt_routes(self) -> Routes | None:
        return None if self.routes is None else self.routes[: len(self.request.prompt.token_ids)]

    def add_observation(self, observation: Observation) -> None:
        self.observations.append(observation)
        self.context = np.concatenate([self.context, observation.token_ids])

    def stop(self) -> None:
        """Start no further turn or call, and interrupt the wait for tools or weights."""
        self.is_stopped = True
        if self._awaited is not None:
            self._awaited.cancel()

    async def unless_stopped(self, work: Coroutine[Any, Any, T]) -> T:
        """Return the result of `work`. If the episode is stopped first, cancel `work` and raise `_Stopped`."""
        self._awaited = asyncio.ensure_future(work)
        if self.is_stopped:
            self._awaited.cancel()
        try:
            return await self._awaited
        except asyncio.CancelledError:
            if self.is_stopped:
                raise _Stopped from None
            raise

    def completion(self, finish_reason: FinishReason) -> Completion:
        """Join the turns into one completion."""
        turns, observations = self.turns, list(self.observations)
        has_final_turn = len(turns) > len(observations)
        if observations and not has_final_turn:  # The model never read this output, so the learner must not either.
            observations[-1] = replace(observations[-1], token_ids=_NO_TOKENS, text="")
        starts = zip([0, *(observation.position for observation in observations)], turns, strict=False)
        spans = [VersionSpan(span.version, start + span.start) for start, turn in starts for span in turn.spans]
        prompt_tokens = len(self.request.prompt.token_ids)
        routes = None if self.routes is None or finish_reason == "abort" else self.routes[prompt_tokens:]
        return Completion(
            index=self.index,
            token_ids=np.concatenate([_NO_TOKENS, *(turn.token_ids for turn in turns)]),
            text=turns[-1].text if has_final_turn else "",
            rollout_logprobs=np.concatenate([np.empty(0, np.float32), *(turn.rollout_logprobs for turn in turns)]),
            finish_reason=finish_reason,
            spans=version_spans(spans or [VersionSpan(self.request.required_version, 0)]),
            observations=tuple(observations),
            routes=routes,
        )


class Episodes:
    """Runs all episodes of one sampler."""

    def __init__(
        self, engine: Engine, form: ToolFormat, run_call: Callable[[ToolCall], Awaitable[ToolResult]], max_turns: int
    ) -> None:
        """Prepare to generate with `engine`. A completion may have up to `max_turns` turns with calls."""
        self._engine, self._form, self._run_call, self._max_turns = engine, form, run_call, max_turns
        self._running: set[_Episode] = set()
        self._version, self._has_weights = NO_VERSION, asyncio.Event()
        self._num_abandonments = 0
        self.num_calls = 0
        """The number of tool calls that are running or waiting for a process."""

    def set_version(self, version: int) -> None:
        """Record which policy version the engine holds. No turn starts while it is NO_VERSION."""
        self._version = version
        if version == NO_VERSION:
            self._has_weights.clear()
        else:
            self._has_weights.set()

    async def generate(
        self, request: GroupRequest, on_completion: Callable[[Completion], None] | None = None
    ) -> tuple[RolloutGroup, int]:
        """Generate a request's completions with tool calls. The results and errors are those of `Engine.generate`."""
        episodes, abandonments = [_Episode(request, index) for index in request.drawn], self._num_abandonments

        async def complete(episode: _Episode) -> Completion:
            finish_reason: FinishReason = "abort"
            with suppress(_Stopped):
                finish_reason = await self._take_turns(episode)
            completion = episode.completion(finish_reason)
            if on_completion is not None:
                on_completion(completion)
            return completion

        self._running.update(episodes)
        try:
            completions = await _gather(map(complete, episodes))
        finally:
            self._running.difference_update(episodes)
        if abandonments != self._num_abandonments:
            raise RolloutError(f"Group {request.key.group_id} was abandoned.")
        group = group_of(request, completions, [episode.prompt_routes for episode in episodes])
        return group, sum(episode.num_prefilled for episode in episodes)

    def stop_completions(self, key: GroupKey, indices: Collection[int]) -> None:
        """Stop some of a group's episodes early, and cancel their calls. See `Engine.stop_completions`."""
        for episode in self._running:
            if episode.request.key == key and episode.index in indices:
                episode.stop()
        self._engine.stop_completions(key, indices)

    async def abandon(self) -> None:
        """Abort all episodes, and cancel their calls. See `Engine.abandon`."""
        self._num_abandonments += 1
        for episode in self._running:
            episode.stop()
        await self._engine.abandon()

    async def _take_turns(self, episode: _Episode) -> FinishReason:
        """Alternate between the model's turns and their calls until the episode ends, and return why it ended."""
        while episode.tokens_left > 0:
            context, sampled = episode.context, await self._sample_turn(episode)
            if sampled.finish_reason != "stop" or not (turn := self._form.parse(context, sampled.token_ids)).calls:
                return sampled.finish_reason
            if len(episode.observations) == self._max_turns or not episode.tokens_left:
                break
            results = tuple(await episode.unless_stopped(_gather(map(self._call, turn.calls))))
            token_ids, text = self._form.encode(turn, results)
            position = sum(len(one.token_ids) for one in episode.turns)
            episode.add_observation(
                Observation(position=position, token_ids=token_ids, turn_text=turn.text, text=text, results=results)
            )
        return "length"

    async def _sample_turn(self, episode: _Episode) -> Completion:
        """Generate the episode's next turn under the current weights, after any running or repeated weight update."""
        while self._version == NO_VERSION:
            await episode.unless_stopped(self._wait_for_weights())
        if episode.is_stopped:
            raise _Stopped
        # Nothing may be awaited between the check and this call. The engine labels its weights with this version.
        group, num_prefilled = await self._engine.generate(episode.next_request(self._form), self._version)
        episode.num_prefilled += num_prefilled
        episode.add_turn(group.completions[0])
        episode.add_routes(group.prompt_routes, group.completions[0].routes)
        return group.completions[0]

    async def _wait_for_weights(self) -> None:
        try:
            await asyncio.wait_for(self._has_weights.wait(), _WEIGHTS_SECONDS)
        except TimeoutError as error:
            raise RolloutError(f"No valid weights arrived within {_WEIGHTS_SECONDS:g} s after a tool call.") from error

    async def _call(self, call: ToolCall) -> ToolResult:
        self.num_calls += 1
        try:
            return await self._run_call(call)
        finally:
            self.num_calls -= 1


async def _gather(coroutines: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines concurrently and return their results. If one fails, cancel the others and let them end."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        return await asyncio.gather(*tasks)
    finally:
        if cancelled := [task for task in tasks if task.cancel()]:
            await asyncio.wait(cancelled, timeout=_END_SECONDS)
