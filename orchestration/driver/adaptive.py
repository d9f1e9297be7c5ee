"""Applies adaptive sampling to a training step: weights the loss, updates the history and corrects the metrics.

`quorum.voting.adaptive` explains the method and makes the decisions about each prompt.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import cycle, islice
from statistics import fmean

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

from ..monitoring.metrics import vote_metrics
from ..records.group_state import Expectation, Group, LabelHistory, Visit
from .votes import StepVote


def adaptive_problems(config: RunConfig) -> list[str]:
    """Return an error message for each setting that cannot be combined with `rollout.adaptive`."""
    section, k = config.rollout.adaptive, config.rollout.completions_per_prompt
    if section is None or config.run.mode == "train_only":
        return []
    problems = settings_that_need_full_groups(config)
    if section.first_wave >= k:
        problems.append(
            f"rollout.adaptive.first_wave={section.first_wave} must be below rollout.completions_per_prompt={k}. "
            "Lower first_wave"
        )
    return [f"Cannot use adaptive sampling: {problem}, or set rollout.adaptive=null." for problem in problems]


def settings_that_need_full_groups(config: RunConfig) -> list[str]:
    """Describe each setting that works only if every prompt gets all its completions.

    Each description gives the reason and then a fix. It has no final period, so that the caller can add another fix.
    """
    voting, learner = config.voting, config.learner
    rule, algorithm = make_rule(voting.rule)[0], ALGORITHMS[learner.algorithm.name].target
    functions = [term.key for term in voting.rewards if term.weight and term.key != "vote"]
    has_signal = "completions with the same answer differently, so unanimous groups are still needed for training"
    conflicts = {
        f"{', '.join(functions)} in voting.rewards can reward {has_signal}. Keep only the vote's reward": functions,
        f"voting.rule={voting.rule.name} rewards {has_signal}. Use another rule": (
            rule.refine is not None or voting.rule.name == "random"
        ),
        f"voting.labels={voting.labels.name} needs all completions of each prompt's paraphrase. Use another label "
        "source": make_source(voting.labels)[0].supply == "views",
        f"voting.batch.keep_fraction={voting.batch.keep_fraction} ranks a step's prompts by the agreement of all their "
        "completions. Set it to 1": voting.batch.keep_fraction < 1,
        "voting.prompts.flips needs a full vote each time that a prompt occurs. Set it to null": (
            voting.prompts.flips is not None
        ),
        "rollout.stop_decided needs all completions of a prompt to be generated together. Set it to false": (
            config.rollout.stop_decided
        ),
        f"learner.algorithm={learner.algorithm.name} standardizes advantages over all completions of a step. Use rloo, "
        "grpo or dr_grpo": algorithm.is_standardized or algorithm.needs_critic,
        f"learner.covariance.mode={learner.covariance.mode} ranks the tokens of all completions of a step. Set it to "
        "off": learner.covariance.mode != "off",
    }
    return [description for description, applies in conflicts.items() if applies]


def set_sampling_weight(config: RunConfig, group: Group, history: LabelHistory, step: int) -> None:
    """Give a prompt the weight that corrects for adaptive sampling, and record any unanimous vote expected for it.

    Call this once the prompt's answers are counted, or for a skipped prompt. A prompt that lacks completions gets
    weight 0 and is marked as dropped. Nothing changes if adaptive sampling is off.
    """
    plan = group.plan
    if plan is None:
        return
    if plan.is_skipped:
        group.loss_weight, group.end_state = 0.0, EndState.SKIPPED
        _expect(config, group, expected_answer(config, plan, None), history, step)
        return
    tally = group.collected_tally
    is_short = len(tally.answers) < config.rollout.completions_per_prompt
    apply_weight(config, group, 0.0 if is_short else sampling_weight(config, plan, tally), history, step)
    if plan.is_full_size and (answer := expected_answer(config, plan, tally)) is not None:
        _expect(config, group, answer, history, step)


def apply_weight(config: RunConfig, group: Group, weight: float | None, history: LabelHistory, step: int) -> None:
    """Set the loss weight of a prompt whose answers are counted. None means that adaptive sampling was off.

    Weight 0 marks the prompt as dropped, and records that its missing completions are expected to agree.
    """
    group.loss_weight = weight
    if group.is_left_out:
        group.end_state = EndState.UNANIMOUS
        _expect(config, group, group.collected_tally.answers[0], history, step)


def _expect(config: RunConfig, group: Group, answer: str | None, history: LabelHistory, step: int) -> None:
    """Record in `group` the vote that would result if all its completions gave `answer`."""
    past, k = history.past(group.prompt.prompt_id), config.rollout.completions_per_prompt
    has_flipped = None if past.label is None else False
    is_supported = answer_key(answer or "") in past.first if past.first else None
    vote = unanimous_vote(group.key.group_id, answer or "", k, config.voting, step)
    group.expectation = Expectation(vote, Visit(has_flipped, is_supported))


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
    """Multiply the loss weights of a step's prompts by a common factor, and attach them to the prompts' rewards.

    The learner divides the loss by the size of its batch, in tokens or completions. Adaptive sampling shrinks the
    batch, so the gradient would grow as more prompts become unanimous. The factor prevents that. It is the batch's
    actual size divided by its estimated size under full sampling.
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

    With `voting.labels=remembered`, each completion that adaptive sampling did not generate counts as a vote for the
    expected answer. Otherwise the steps in which a prompt's answers differed would outweigh its unanimous steps.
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
            rest = replace(expected, answers=expected.answers[num_generated:], cluster=expected.cluster[num_generated:])
            history.add_votes(group.prompt.prompt_id, rest)
    return visits


# ---- Metrics

PER_PROMPT_METRICS = (
    *("vote/label_flip_share", "vote/supported_share", "vote/supported_noise", "vote/teacher_agreement"),
    *("vote/distinct_answers", "vote/modal_answer_share", "vote/modal_answer_entropy"),
    "rollout/completion_tokens_mean",
)
"""The metrics that need only each prompt's majority answer or mean length, which a few completions already show."""


def with_adaptive_estimates(
    measured: Mapping[str, float], config: RunConfig, vote: StepVote, visits: Sequence[Visit]
) -> dict[str, float]:
    """Return a step's metrics with the vote and length metrics replaced by estimates of their full-sampling values.

    The result also counts what adaptive sampling saved. It equals `measured` if adaptive sampling is off.

    The estimates rely on the *control groups*. These are the prompts that were expected to be unanimous, but were
    randomly chosen to get all their completions. Each prompt that lacks completions is replaced by a control group, so
    the estimates are means over real votes. If the step has no control group, the expected votes are used instead.

    Args:
        measured: the metrics of the completions that were generated.
        visits: for each of `vote.groups`, how its vote compares with earlier votes on the same prompt.
    """
    groups = [*vote.groups, *vote.skipped]
    if not groups or groups[0].plan is None:
        return dict(measured)
    full = {group: visit for group, visit in zip(vote.groups, visits, strict=True) if not group.is_left_out}
    controls = [group for group in full if group.expectation is not None]
    substitutes = islice(cycle(controls or vote.left_out), len(vote.left_out))
    estimates = _measure(config, [*full, *substitutes], full)
    values = {name: value for name, value in measured.items() if name not in PER_PROMPT_METRICS}
    values |= {name: one for name, one in estimates.items() if name not in PER_PROMPT_METRICS and "/num_" not in name}
    if vote.left_out and not controls:  # Counting all expected votes as unanimous would overstate this metric.
        del values["vote/unanimous_share"]
    k = config.rollout.completions_per_prompt
    missing = {group: k - (len(group.tally.answers) if group.tally else 0) for group in vote.left_out}
    return {
        **values,
        **_per_prompt_metrics(config, vote, full),
        "rollout/num_saved_tokens": math.fsum(n * _expected_tokens(config, group) for group, n in missing.items()),
        "rollout/num_saved_completions": float(sum(missing.values())),
        "rollout/num_short_groups": float(len(missing) - len(vote.skipped)),
        "rollout/num_skipped_groups": float(len(vote.skipped)),
    }


def _per_prompt_metrics(config: RunConfig, vote: StepVote, full: dict[Group, Visit]) -> dict[str, float]:
    """Estimate `PER_PROMPT_METRICS`. `full` maps each prompt with all its completions to its change from earlier votes.

    A prompt with only a first wave counts with that wave. A skipped prompt counts with its previous answer and length,
    which alone would hide a collapse. However, a random fraction of the prompts that could be skipped is generated in
    full. The function measures how much those prompts change each metric, and extrapolates that to the skipped ones.
    """
    groups = [*vote.groups, *vote.skipped]
    values = {name: value for name, value in _measure(config, groups, full).items() if name in PER_PROMPT_METRICS}
    unskipped = {group: visit for group, visit in full.items() if group.plan and group.plan.is_predictable}
    if not vote.skipped or not unskipped:
        return values
    unchanged = _measure(config, groups, {group: visit for group, visit in full.items() if group not in unskipped})
    ratio = len(vote.skipped) / len(unskipped)
    for name in values.keys() & unchanged.keys() - {"vote/supported_noise"}:
        least, most = {
            "vote/distinct_answers": (1, len(groups)),
            "vote/modal_answer_share": (1 / len(groups), 1),
            "vote/modal_answer_entropy": (0, math.log(len(groups))),
            "rollout/completion_tokens_mean": (1, math.inf),
        }.get(name, (0, 1))
        values[name] = float(min(max(values[name] + ratio * (values[name] - unchanged[name]), least), most))
    if "vote/supported_noise" in values:  # The collapse guard must know the noise that this extrapolation adds.
        expected = {group: group.expectation.visit for group in groups if group.expectation}
        num_known = sum(visit.is_supported is not None for visit in (expected | full).values())
        num_changed = sum({expected[one].is_supported, full[one].is_supported} == {True, False} for one in unskipped)
        added = math.sqrt(num_changed * ratio * (1 + ratio)) / num_known
        values["vote/supported_noise"] = min(1.0, math.hypot(values["vote/supported_noise"], added))
    return values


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
