"""Computes the reward of each completion from its agreement with the pseudo-label. The functions are pure.

If `voting.rewards` is set, the reward is a weighted sum of the vote's reward and the scores of the user's reward
functions. Those scores must already have been computed.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from quorum.configs.reward_sections import VERIFIER, VOTE
from quorum.configs.schema import VotingSection
from quorum.errors import VotingError
from quorum.types import (
    Float32Array,
    Outcome,
    Resolution,
    RolloutGroup,
    ScoredGroup,
    ScoreReceipt,
    Tally,
)
from quorum.types.prompt_prefixes import prefix_hashes

from ..rules import make_rule, mix_minority_rewards
from ..sources import make_source
from ..workers.job_runner import Steps
from .reward_calls import checked_values
from .subset import choose_trained


def reward(group: RolloutGroup, tally: Tally, resolution: Resolution, section: VotingSection) -> Steps[ScoredGroup]:
    """Compute the reward of each of a prompt's completions with the configured vote rule.

    `tally` holds the completions' answers, and `resolution` is the result of their vote.

    If `resolution.is_paid` is False, for example because there is no pseudo-label, the vote gives every completion 0.
    The terms of `voting.rewards` that need no label still apply. If there are none, the KL penalty is not applied
    either. A completion whose generation was stopped early gets reward 0 and is not trained on.

    Raises:
        ValueError: The group, tally and resolution do not belong to the same group.
        ConfigError: The rule or label source is unknown, or its options are invalid.
        VotingError: The rule did not return one finite number per completion.
    """
    ids = (group.group_id, tally.group_id, resolution.group_id)
    k = len(group.completions)
    if len(set(ids)) != 1 or len(tally.answers) != k:
        raise ValueError(
            "Cannot compute rewards because the arguments group, tally and resolution do not describe one group. "
            f"Their group IDs must be equal, and are {ids}. The tally must have one answer for each of the {k} "
            f"completions, and has {len(tally.answers)}. Pass the tally and resolution computed from this group."
        )
    rule, options = make_rule(section.rule)
    rewards, num_unjudged = np.zeros(k, dtype=np.float32), 0
    if resolution.is_paid and rule.judge is not None:
        rewards, num_unjudged = yield from rule.judge(group, tally, resolution, options)
    elif resolution.is_paid and rule.pay is not None:
        source, _ = make_source(section.labels)
        rewards = rule.pay(tally, resolution, source.ballots(tally), options)
        if rule.refine is not None:
            rewards = rule.refine(group, tally, resolution, checked_rule_rewards(rewards, k, section), options)
    own = mix_minority_rewards(checked_rule_rewards(rewards, k, section), tally, resolution)
    rewards, trained = sum_terms(own, tally, resolution, section)
    stopped = np.asarray([outcome is Outcome.STOPPED for outcome in tally.outcomes], dtype=np.bool_)
    return ScoredGroup(
        group=group,
        tally=tally,
        pseudo_label=resolution.pseudo_label,
        provenance=resolution.provenance,
        agreement=resolution.agreement,
        margin=resolution.margin,
        rewards=np.where(stopped, np.float32(0), rewards.astype(np.float32)),
        train_mask=trained,
        kl_mask=resolution.is_paid or earns_without_label(tally, section),
        num_unjudged=num_unjudged,
        weight=resolution.weight,
        penalty=resolution.penalty,
        vote_rewards=tuple(own.tolist() if resolution.is_paid else ()) if section.rewards else None,
    )


def checked_rule_rewards(result: Any, k: int, section: VotingSection) -> Float32Array:
    """Validate the rewards that a vote rule returned for `k` completions, and convert them to an array.

    Raises:
        VotingError: The result is not a list or array of `k` finite numbers. The message names the rule.
    """
    if (
        isinstance(result, np.ndarray)
        and result.dtype.kind == "f"
        and result.shape == (k,)
        and np.isfinite(result).all()
    ):
        return result
    who = f"The vote rule {section.rule.name}"
    values = checked_values(result, k, who)
    if None in values:
        raise VotingError(
            f"{who} returned None for completion {values.index(None)}. Return a number. For a reward that applies only "
            "to some completions, add a function to the setting voting.rewards, where None is allowed."
        )
    return np.asarray(values, dtype=np.float32)


def sum_terms(
    vote_rewards: Float32Array, tally: Tally, resolution: Resolution, section: VotingSection
) -> tuple[Float32Array, NDArray[np.bool_]]:
    """Add the weighted scores of the user's reward functions to the weighted rewards from the vote.

    The weights are in `voting.rewards`. If that setting is empty, `vote_rewards` is used unchanged. Return each
    completion's total reward, and a mask of the completions to train on. As in TRL, a missing score adds nothing, and a
    completion without any score is not trained on.
    """
    trained = choose_trained(tally, section.train)
    if not section.rewards:
        return vote_rewards, trained
    values: dict[str, Any] = {
        one.name: one.values for one in tally.terms if one.label in (None, resolution.pseudo_label)
    }
    if resolution.is_paid:
        values[VOTE] = vote_rewards
    total, is_scored = np.zeros(len(trained)), np.zeros(len(trained), dtype=np.bool_)
    for term in section.rewards:
        if term.weight and term.key in values:
            numbers = np.asarray(values[term.key], dtype=np.float64)  # None becomes NaN.
            total += term.weight * np.nan_to_num(numbers)
            is_scored |= ~np.isnan(numbers)
    keeps_zero_rewards = not resolution.is_paid and not is_scored.any()  # See `voting.batch.unlabeled`.
    return total.astype(np.float32), trained if keeps_zero_rewards else trained & is_scored


def earns_without_label(tally: Tally, section: VotingSection) -> bool:
    """Return whether any of a prompt's completions was scored by a reward function that needs no pseudo-label."""
    weighted = {term.key for term in section.rewards if term.weight}
    terms = [term for term in tally.terms if term.label is None and term.name in weighted]
    return any(value is not None for term in terms for value in term.values)


def apply_verifier(tally: Tally) -> Tally:
    """Multiply the weight of each completion's vote by the score that the function `voting.verifier` gave it.

    `tally` holds the weights and the scores, and an updated copy is returned. A vote without a score keeps its weight.

    The verifier does not score ineligible answers. Each counts as much as the answer with the highest score, so that
    the scale of the scores does not decide whether they block the label.
    """
    values = next((term.values for term in tally.terms if term.name == VERIFIER), None)
    if values is None:
        return tally
    if tally.ineligible:
        best = max((value for value in values if value is not None), default=None)
        values = tuple(value if one is None else best for value, one in zip(values, tally.ineligible, strict=True))
    pairs = zip(tally.weights or (1.0,) * len(values), values, strict=True)
    return replace(tally, weights=tuple(weight if value is None else weight * value for weight, value in pairs))


def summarize_scores(scored: ScoredGroup) -> ScoreReceipt:
    """Summarize one prompt's completions for the training loop: rewards, masks and token counts, but no tokens."""
    completions, first = scored.group.completions, dict[tuple[bytes, bytes], int]()
    has_calls = any(one.observations for one in completions)
    keys = ((one.token_ids.tobytes(), one.observation_bytes() if has_calls else b"") for one in completions)
    originals = [first.setdefault(key, index) for index, key in enumerate(keys)]
    return ScoreReceipt(
        group_id=scored.group.group_id,
        prompt_tokens=len(scored.group.prompt_token_ids),
        prompt_hashes=prefix_hashes(scored.group.prompt_token_ids),
        completion_tokens=tuple(len(completion.token_ids) for completion in completions),
        trained=tuple(bool(used) for used in scored.train_mask),
        truncated=tuple(completion.finish_reason == "length" for completion in completions),
        rewards=tuple(map(float, scored.rewards)),
        reward_hash=reward_hash(scored.rewards, scored.train_mask, scored.weight, scored.penalty),
        kl_mask=scored.kl_mask,
        num_unjudged=scored.num_unjudged,
        weight=scored.weight,
        penalty=scored.penalty,
        vote_rewards=scored.vote_rewards,
        originals=tuple(originals),
        observation_tokens=tuple(one.num_observation_tokens for one in completions) if has_calls else (),
    )


def reward_hash(rewards: Float32Array, train_mask: NDArray[np.bool_], weight: float = 1.0, penalty: float = 0.0) -> str:
    """Return a 64-bit BLAKE2b hash of a group's training signal, as 16 hex digits.

    The hash covers the float32 rewards and the mask of trained completions. The group's loss weight and advantage
    penalty are included only if at least one of them differs from its default.
    """
    digest = hashlib.blake2b(digest_size=8)
    digest.update(np.ascontiguousarray(rewards, dtype="<f4").tobytes())
    digest.update(np.ascontiguousarray(train_mask, dtype=np.bool_).tobytes())
    if (weight, penalty) != (1.0, 0.0):
        digest.update(np.array([weight, penalty], dtype="<f8").tobytes())
    return digest.hexdigest()
