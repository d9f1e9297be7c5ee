"""The third voting phase: computes rewards from agreement with the pseudo-label. The functions are pure."""

from __future__ import annotations

import hashlib

import numpy as np
from numpy.typing import NDArray

from quorum.configs.schema import VotingSection
from quorum.types import Float32Array, Outcome, Resolution, RolloutGroup, ScoredGroup, ScoreReceipt, Tally

from .job_runner import Steps
from .rules import make_rule, mix_minority_rewards
from .sources import make_source
from .subset import choose_trained


def reward(group: RolloutGroup, tally: Tally, resolution: Resolution, section: VotingSection) -> Steps[ScoredGroup]:
    """Compute the reward of each completion in a group with the configured vote rule.

    A group can stay in the batch without earning rewards, for example if it has no pseudo-label. `resolution.is_paid`
    is then False, all rewards are 0, and the group is excluded from the KL penalty. A completion whose generation was
    stopped early gets reward 0 and is not trained on.

    Raises:
        ValueError: The group, tally and resolution do not belong to the same group.
        ConfigError: The rule or label source is unknown, or its options are invalid.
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
            rewards = rule.refine(group, tally, resolution, rewards, options)
    rewards = mix_minority_rewards(rewards, tally, resolution)
    stopped = np.asarray([outcome is Outcome.STOPPED for outcome in tally.outcomes], dtype=np.bool_)
    return ScoredGroup(
        group=group,
        tally=tally,
        pseudo_label=resolution.pseudo_label,
        provenance=resolution.provenance,
        agreement=resolution.agreement,
        margin=resolution.margin,
        rewards=np.where(stopped, np.float32(0), rewards.astype(np.float32)),
        train_mask=choose_trained(tally, section.train),
        kl_mask=resolution.is_paid,
        num_unjudged=num_unjudged,
        weight=resolution.weight,
        penalty=resolution.penalty,
    )


def summarize_scores(scored: ScoredGroup) -> ScoreReceipt:
    """Return the rewards, masks and token counts of a rewarded group, without its tokens, to send to the driver."""
    return ScoreReceipt(
        group_id=scored.group.group_id,
        prompt_tokens=len(scored.group.prompt_token_ids),
        completion_tokens=tuple(len(completion.token_ids) for completion in scored.group.completions),
        trained=tuple(bool(used) for used in scored.train_mask),
        truncated=tuple(completion.finish_reason == "length" for completion in scored.group.completions),
        rewards=tuple(map(float, scored.rewards)),
        reward_hash=reward_hash(scored.rewards, scored.train_mask, scored.weight, scored.penalty),
        kl_mask=scored.kl_mask,
        num_unjudged=scored.num_unjudged,
        weight=scored.weight,
        penalty=scored.penalty,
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
