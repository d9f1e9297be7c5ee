"""The tokens of selected completions, which a learner rank receives in place of whole groups."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from . import Float32Array, Int32Array, Observation, RolloutGroup, Routes

TokenSelection = Mapping[int, Collection[int]]
"""The indices of some completions, by the position of their group in a step's batch."""


def _reduce_without_empty_routes(tokens: tuple[Any, ...]) -> tuple[Any, ...]:
    """Pickle a tuple whose last field holds routes, so that the field costs nothing without routing replay."""
    fields = tokens[:-1] if tokens[-1] is None else tuple(tokens)
    return type(tokens), fields


class CompletionTokens(NamedTuple):
    """The fields of a `Completion` that the learner reads."""

    token_ids: Int32Array
    rollout_logprobs: Float32Array
    observations: tuple[Observation, ...]
    routes: Routes | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _reduce_without_empty_routes(self)


class GroupTokens(NamedTuple):
    """The tokens of some of a group's completions, without any text."""

    prompt_token_ids: Int32Array
    completions: Mapping[int, CompletionTokens]
    prompt_routes: Routes | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _reduce_without_empty_routes(self)

    @classmethod
    def of(cls, group: RolloutGroup, indices: Collection[int]) -> GroupTokens:
        """Return the tokens of the completions at `indices` in `group.completions`."""
        completions = {}
        for index in indices:
            whole = group.completions[index]
            observations = tuple(
                Observation(position=one.position, token_ids=one.token_ids) for one in whole.observations
            )
            completions[index] = CompletionTokens(whole.token_ids, whole.rollout_logprobs, observations, whole.routes)
        return cls(group.prompt_token_ids, completions, group.prompt_routes)
