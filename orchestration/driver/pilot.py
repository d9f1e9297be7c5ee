"""Reads the base model's evaluation as a pilot, which shows whether the vote has anything to work with."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence

from quorum.configs.run_sections import RunSection
from quorum.configs.schema import RunConfig
from quorum.errors import NothingToLearn
from quorum.types import Outcome, Tally
from quorum.voting.rewards.rewards import earns_without_label

from ..guard.probe_set import majority_texts
from ..setup.evaluation_passes import MIN_COMPLETIONS

_LOG = logging.getLogger(__name__)

MOST = 0.5
ALMOST_NONE = 0.05
MIN_PROMPTS_FOR_LENGTH = 4
MANY_PROMPTS = 100
"""If this many prompts have no majority at all, that is conclusive for any group size."""


def check_pilot(config: RunConfig, tallies: Sequence[Tally], lengths: Sequence[int]) -> None:
    """Warn if training cannot be expected to work. With `run.auto`, raise NothingToLearn instead.

    Args:
        tallies: the vote counts of the base model's answers to each held-out prompt.
        lengths: the number of tokens in each of those completions.
    """
    if config.run.mode != "train" or any(earns_without_label(tally, config.voting) for tally in tallies):
        return
    problem = _length_problem(config, tallies, lengths) or _majority_problem(config, tallies)
    if not problem:
        return
    # The default of the setting exceeds the steps of a very short run, which must not count as an override.
    override = max(config.run.num_steps, RunSection.model_fields["max_empty_steps"].default) + 1
    if config.run.auto and config.run.max_empty_steps < override:
        raise NothingToLearn(
            f"The run stopped before training. {problem} To train anyway, set run.max_empty_steps={override}."
        )
    _LOG.warning(problem)


def _length_problem(config: RunConfig, tallies: Sequence[Tally], lengths: Sequence[int]) -> str:
    setting, limit = "rollout.max_completion_tokens", config.rollout.max_completion_tokens
    num_cut_off = sum(tally.outcomes.count(Outcome.TRUNCATED) for tally in tallies)
    if config.evaluation_completion_tokens < limit:
        setting, limit = "evaluation.max_completion_tokens", config.evaluation_completion_tokens
    elif config.voting.truncated != "vote":  # Training may have a lower limit than this evaluation had.
        num_cut_off = max(num_cut_off, sum(length > limit for length in lengths))
    if len(tallies) < MIN_PROMPTS_FOR_LENGTH or num_cut_off <= MOST * len(lengths):
        return ""
    return (
        f"The limit of {limit:,} tokens cuts off {num_cut_off:,} of the base model's {len(lengths):,} completions on "
        f"the held-out prompts, so they cannot vote. Start a new run with {setting}={4 * limit}. If the answer comes "
        "first in a completion, set voting.truncated=vote instead."
    )


def _majority_problem(config: RunConfig, tallies: Sequence[Tally]) -> str:
    # With partial credit, answers earn rewards without being equal.
    votes = [tally for tally in tallies if len(tally.answers) >= MIN_COMPLETIONS and not tally.similarities]
    num_decided = sum(bool(majority_texts(tally)) and max(tally.sizes) > 1 for tally in votes)
    if not votes or not config.voting.uses_own_vote:
        return ""
    size = len(votes[0].answers)
    # Training's larger groups have more pairs of completions, so a rare majority becomes that much more likely.
    factor = max(1, math.comb(config.rollout.completions_per_prompt, 2) / math.comb(size, 2))
    has_enough_prompts = len(votes) >= min(factor / ALMOST_NONE, MANY_PROMPTS)
    if not has_enough_prompts or factor * num_decided >= ALMOST_NONE * len(votes):
        return ""
    answered = sum(sum(tally.sizes) for tally in votes) / (size * len(votes))
    problem = f"Only {num_decided:,} of {len(votes):,} held-out prompts have a majority among {size} completions."
    if answered < MOST:
        return (
            f"{problem} An answer was found in {answered:.0%} of the completions. Ask for an answer format with "
            "data.prompt_suffix, or set voting.extractor to the format that the model uses."
        )
    larger = max(4 * size, config.rollout.completions_per_prompt)
    return (
        f"{problem} Use a stronger model, or start a new run with rollout.completions_per_prompt={larger} "
        f"evaluation.completions_per_prompt={larger}. If equal answers are worded differently, set voting.equivalence."
    )
