"""Builds the sampling settings for training and evaluation."""

from __future__ import annotations

from quorum.configs.schema import EvaluationSection, RunConfig
from quorum.types import (
    GroupKey,
    Role,
    SamplingSettings,
)


def train_sampling(config: RunConfig) -> SamplingSettings:
    """Return the sampling settings for training groups."""
    section = config.rollout
    return SamplingSettings(
        num_completions=section.completions_per_prompt,
        temperature=section.temperature,
        top_p=section.top_p,
        max_completion_tokens=section.max_completion_tokens,
        stop=section.stop,
    )


def evaluation_sampling(
    section: EvaluationSection, max_completion_tokens: int, stop: tuple[str, ...] = ()
) -> SamplingSettings:
    """Return the sampling settings for evaluation. Greedy decoding uses one completion, since all would be equal."""
    is_greedy = section.temperature == 0
    return SamplingSettings(
        num_completions=1 if is_greedy else section.completions_per_prompt,
        temperature=section.temperature,
        top_p=1.0 if is_greedy else section.top_p,
        max_completion_tokens=max_completion_tokens,
        stop=stop,
    )


def train_key(branch: int, group_id: int) -> GroupKey:
    return GroupKey(branch, Role.TRAIN, group_id)
