"""Builds the sampling settings for training and evaluation."""

from __future__ import annotations

from dataclasses import replace

from quorum.configs.schema import EvaluationSection, RunConfig
from quorum.registry import built_in_name
from quorum.types import (
    GroupKey,
    Prompt,
    Role,
    SamplingSettings,
)
from quorum.voting.answer_endings import answer_endings, kept_tokens, reads_closing_marks
from quorum.voting.extract import extractor_of


def train_sampling(config: RunConfig) -> SamplingSettings:
    """Return the sampling settings for training prompts."""
    section = config.rollout
    return SamplingSettings(
        num_completions=section.completions_per_prompt,
        temperature=section.temperature,
        top_p=section.top_p,
        top_k=section.top_k,
        min_p=section.min_p,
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
        top_k=0 if is_greedy else section.top_k,
        min_p=0.0 if is_greedy else section.min_p,
        max_completion_tokens=max_completion_tokens,
        stop=stop,
    )


def for_prompt(sampling: SamplingSettings, prompt: Prompt, config: RunConfig) -> SamplingSettings:
    """Adjust `sampling` for one prompt, so that neither decoding nor a stop string removes part of the answer.

    For example, if `</answer>` is a stop string and the answer extractor looks for that tag, the tag is kept.
    """
    if not sampling.stop and built_in_name("extractor", config.voting.extractor.name) != "tool_call":
        return sampling
    extractor = extractor_of(config.voting, prompt.extractor)
    sampling = replace(sampling, kept_tokens=kept_tokens(extractor))
    keeps_marks = reads_closing_marks(extractor)
    return replace(sampling, keeps_closing_marks=keeps_marks, answer_endings=answer_endings(extractor))


def train_key(branch: int, group_id: int) -> GroupKey:
    return GroupKey(branch, Role.TRAIN, group_id)
