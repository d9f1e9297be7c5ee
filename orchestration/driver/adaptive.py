"""Applies adaptive sampling to a training step: weights the loss, updates the history and corrects the metrics.

`quorum.voting.adaptive` explains the method and makes the decisions about each prompt.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from quorum.configs.rollout_sections import AdaptiveSection
from quorum.configs.schema import RunConfig
from quorum.learner.algorithms import ALGORITHMS
from quorum.learner.batching import StepTable
from quorum.types import EndState, ScoreReceipt
from quorum.voting.adaptive import (
    GroupVote,
    expected_answer,
    history_lag,
    sampling_weight,
    unanimous_vote,
    updated_streaks,
)
from quorum.voting.resolve import answer_key, uses_past_votes
from quorum.voting.rules import make_rule
from quorum.voting.sources import make_source

from ..monitoring.metrics import METRICS, vote_metrics
from ..records.group_state import Expectation, Group, LabelHistory, Visit
from .votes import StepVote


def adaptive_problems(config: RunConfig) -> list[str]:
    """Return an error message for each setting that cannot be combined with `rollout.adaptive`."""
    section, voting, learner = config.rollout.adaptive, config.voting, config.learner
    if section is None or config.run.mode == "train_only":
        return []
    k, (rule, _) = config.rollout.completions_per_prompt, make_rule(voting.rule)
    algorithm = ALGORITHMS[learner.algorithm.name].target
    functions = [term.key for term in voting.rewards if term.weight and term.key != "vote"]
    differ = "so a unanimous group still has a training signal"
    unfit = {
        f"first_wave={section.first_wave} leaves no completions to save with rollout.completions_per_prompt={k}. "
        "Lower rollout.adaptive.first_wave": section.first_wave >= k,
        f"the reward terms {', '.join(functions)} can differ among completions with the same answer, {differ}. "
        "Remove them from voting.rewards": bool(functions),
        f"voting.rule={voting.rule.name} gives different rewards to completions with the same answer, {differ}. "
        "Use another rule": rule.refine is not None or voting.rule.name == "random",
        f"voting.labels={voting.labels.name} labels a prompt with all completions of its paraphrase, which may be "
        "missing. Use another label source": make_source(voting.labels)[0].supply == "views",
        f"voting.batch.keep_fraction={voting.batch.keep_fraction} ranks all prompts of a step by agreement, which is "
        "unknown for short groups. Set it to 1": voting.batch.keep_fraction < 1,
        "voting.prompts.flips needs the full vote of every occurrence of a prompt. Set it to null": (
            voting.prompts.flips is not None
        ),
        "rollout.stop_decided aborts completions depending on timing, and needs a whole group in one request. Set it "
        "to false": config.rollout.stop_decided,
        f"learner.algorithm={learner.algorithm.name} standardizes advantages over all prompts of a step, including "
        "the missing ones. Use rloo, grpo or dr_grpo": algorithm.is_standardized or algorithm.needs_critic,
        f"learner.covariance.mode={learner.covariance.mode} ranks the tokens of all prompts of a step, including the "
        "missing ones. Set it to off": learner.covariance.mode != "off",
    }
    return [f"rollout.adaptive: {why}, or set rollout.adaptive=null." for why, is_so in unfit.items() if is_so]


def note_expectation(config: RunConfig, group: Group, history: LabelHistory, step: int) -> None:
    """Record in `group` whether its vote was expected to be unanimous, and set its sampling weight accordingly.

    Call this once the prompt's answers are counted, or for a skipped prompt. A short or skipped group gets weight 0 and
    its final outcome, because it is not trained on.
    """
    plan, k = group.plan, config.rollout.completions_per_prompt
    if plan is None:
        return
    is_short = group.tally is not None and len(group.tally.answers) < k
    answer = group.collected_tally.answers[0] if is_short else expected_answer(config, plan, group.tally)
    if plan.is_skipped or is_short:
        group.loss_weight, group.end_state = 0.0, EndState.UNANIMOUS if is_short else EndState.SKIPPED
    else:
        group.loss_weight = sampling_weight(config, plan, group.collected_tally)
        if answer is None or not plan.is_full_size:
            return
    past = history.past(group.prompt.prompt_id)
    visit = Visit(None if past.label is None else False, answer_key(answer or "") in past.first if past.first else None)
    group.expectation = Expectation(unanimous_vote(group.key.group_id, answer or "", k, config.voting, step), visit)


def _mean_tokens(group: Group) -> float:
    assert group.receipt is not None
    return group.receipt.num_tokens / sum(group.receipt.finish_counts.values())


def _expected_tokens(config: RunConfig, group: Group) -> float:
    """Return the mean completion length that the prompt's history or its first wave predicts."""
    assert group.plan is not None and config.rollout.adaptive is not None
    if group.plan.is_predictable and group.plan.streak is not None:
        return group.plan.streak.mean_tokens
    if group.rewards is not None:
        return fmean(group.rewards.completion_tokens[: config.rollout.adaptive.first_wave])
    return _mean_tokens(group)


def set_loss_weights(config: RunConfig, vote: StepVote, step: int) -> None:
    """Scale the sampling weights of a step's prompts to loss weights, and attach them to the prompts' rewards.

    The learner divides the loss by the number of tokens or completions in its batch, which lacks the short and skipped
    groups. The common scale replaces that divisor by an estimate of the divisor under full sampling. Without the scale,
    the gradient would grow as more groups become unanimous.
    """
    if all(group.loss_weight is None for group in vote.kept):
        return
    is_per_token = config.learner.aggregation == "token_mean"
    table = StepTable.of(vote.receipts, config.learner.overlong, config.rollout.max_completion_tokens)
    sizes = (table.is_trained * (table.num_tokens if is_per_token else 1)).sum(axis=1).tolist()
    unanimous = unanimous_vote(0, "", config.rollout.completions_per_prompt, config.voting, step).receipt
    if config.run.mode == "train_only":  # The stored weights are already scaled.
        full = sum(sizes)
    elif unanimous is None:  # A filter drops unanimous groups, so only the weights tell how much it would have kept.
        full = sum(size * (group.loss_weight or 0.0) for group, size in zip(vote.kept, sizes, strict=True))
    else:
        lengths = [_expected_tokens(config, group) if is_per_token else 1 for group in vote.left_out]
        full = sum(sizes) + sum(unanimous.trained) * sum(lengths)
    scale = sum(sizes) / full if sum(sizes) else 1.0
    for group in vote.groups:
        if group.loss_weight is not None:
            group.loss_weight *= scale
            group.rewards = group.rewards and replace(group.rewards, loss_weight=group.loss_weight)


def update_history(config: RunConfig, vote: StepVote, history: LabelHistory) -> list[Visit]:
    """Add a finished step's votes to `history`, and return how each of `vote.groups` compares with its earlier votes.

    With remembered labels, a missing completion counts as a vote for the expected answer. Otherwise a prompt's
    contested votes would outweigh its unanimous ones.
    """
    full_size = config.rollout.completions_per_prompt if vote.left_out else 0
    visits = history.visit_groups(vote.prompt_ids, vote.tallies, vote.resolutions, full_size)
    for group in vote.groups:
        if group.plan is not None and group.resolution is not None:
            name, new = group.prompt.prompt_id, (group.collected_tally, group.resolution, _mean_tokens(group))
            history.set_streaks(name, updated_streaks(history.past(name).streaks, *new, history_lag(config)))
    for group in vote.left_out if uses_past_votes(config.voting) else ():
        if group.expectation is not None:
            expected, num_generated = group.expectation.vote.tally, len(group.tally.answers) if group.tally else 0
            history.add_votes(group.prompt.prompt_id, replace(expected, answers=expected.answers[num_generated:]))
    return visits


# ---- Metrics


def adaptive_metrics(config: RunConfig, vote: StepVote, visits: Sequence[Visit]) -> dict[str, float]:
    """Estimate the vote and length metrics that full sampling would give, and count what adaptive sampling saved.

    The estimate starts by assuming that every expected unanimous vote came true. The full-size groups show the error of
    that assumption for the fraction `full_share` of the prompts, and this error is scaled up to all prompts. For a mean
    over prompts or completions, the result is unbiased until it is clipped to the metric's range.

    `visits` says for each of `vote.groups` how its vote compares with earlier votes on the same prompt. The result is
    empty if adaptive sampling is off.
    """
    section, groups = config.rollout.adaptive, [*vote.groups, *vote.skipped]
    if section is None or not groups or groups[0].plan is None:
        return {}
    seen = dict(zip(vote.groups, visits, strict=True))
    assumed = _measure(config, groups, {group: visit for group, visit in seen.items() if group.expectation is None})
    values = _measure(config, groups, {group: visit for group, visit in seen.items() if not group.is_left_out})
    for name in values.keys() & assumed.keys() - {"vote/supported_noise"}:
        estimate, unit = assumed[name] + (values[name] - assumed[name]) / section.full_share, METRICS[name].unit
        values[name] = min(max(estimate, -math.inf if unit == "value" else 0.0), 1.0 if unit == "share" else math.inf)
    if "vote/supported_noise" in values:
        values["vote/supported_noise"] = math.hypot(values["vote/supported_noise"], _added_noise(vote, seen, section))
    k = config.rollout.completions_per_prompt
    missing = {group: k - (len(group.tally.answers) if group.tally else 0) for group in vote.left_out}
    return {name: value for name, value in values.items() if "/num_" not in name} | {
        "rollout/num_generated_tokens": float(sum(group.receipt.num_tokens for group in groups if group.receipt)),
        "rollout/num_saved_tokens": math.fsum(n * _expected_tokens(config, group) for group, n in missing.items()),
        "rollout/num_saved_completions": float(sum(missing.values())),
        "rollout/num_short_groups": float(len(missing) - len(vote.skipped)),
        "rollout/num_skipped_groups": float(len(vote.skipped)),
    }


def _added_noise(vote: StepVote, seen: dict[Group, Visit], section: AdaptiveSection) -> float:
    """Return the standard error that scaling up the full-size groups adds to the metric `vote/supported_share`.

    The collapse guard needs it to tell a real decline from noise. `seen` compares each generated group with its
    prompt's earlier votes.
    """
    expected = {group: group.expectation.visit for group in (*vote.groups, *vote.skipped) if group.expectation}
    real = {group: visit for group, visit in seen.items() if not group.is_left_out}
    num_known = sum(visit.is_supported is not None for visit in (expected | real).values())
    pairs = [{visit.is_supported, real[group].is_supported} for group, visit in expected.items() if group in real]
    return math.sqrt(pairs.count({True, False}) * (1 - section.full_share)) / section.full_share / num_known


def _measure(config: RunConfig, groups: Sequence[Group], observed: dict[Group, Visit]) -> dict[str, float]:
    """Compute a step's metrics from the real votes of the `observed` groups and the expected votes of all others."""
    votes, visits, lengths, num_truncated = list[GroupVote](), list[Visit](), list[float](), 0
    for group in groups:
        if group in observed:
            assert group.resolution is not None and group.receipt is not None
            votes.append(GroupVote(group.collected_tally, group.resolution, _vote_rewards(group.rewards)))
            visits.append(observed[group])
            lengths.append(_mean_tokens(group))
            num_truncated += group.receipt.finish_counts.get("length", 0)
        else:
            assert group.expectation is not None
            votes.append(group.expectation.vote)
            visits.append(group.expectation.visit)
            lengths.append(_expected_tokens(config, group))
    return {
        "rollout/completion_tokens_mean": fmean(lengths),
        "rollout/truncated_share": num_truncated / (len(groups) * config.rollout.completions_per_prompt),
    } | vote_metrics(
        [one.tally for one in votes],
        [one.resolution for one in votes],
        [one.receipt for one in votes if one.receipt is not None],
        prompt_ids=[group.prompt.prompt_id for group in groups],
        label_flips=[visit.has_flipped for visit in visits],
        supported=[visit.is_supported for visit in visits],
    )


def _vote_rewards(receipt: ScoreReceipt | None) -> ScoreReceipt | None:
    """Return the receipt with the vote's own rewards, before `voting.rewards` multiplies them by a weight."""
    return replace(receipt, rewards=receipt.vote_rewards) if receipt and receipt.vote_rewards else receipt
