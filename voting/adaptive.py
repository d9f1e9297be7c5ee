"""The decisions of adaptive sampling, which saves the completions of prompts whose vote is unanimous.

A group (one prompt's completions) is *expected to be unanimous* in two cases:

- The prompt's latest completions from earlier steps all gave the same answer. The prompt is then skipped.
- The group's first few completions, called the first wave, all give the same answer. The group then stays short.

A random fraction of all groups is generated in full regardless. Skipped and short groups are not trained on. Each full
group is weighted by the inverse of the probability that it is generated in full. The weighted sum of the groups'
gradients therefore has the same expectation as with full sampling.

The functions are pure. They depend on seeds, group IDs and completion indices, but never on timing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import comb
from typing import NamedTuple

import numpy as np

from quorum.configs.schema import RunConfig, VotingSection
from quorum.types import GroupKey, Outcome, Resolution, ScoreReceipt, Tally

from .election import lot
from .resolve import StepContext, Streak, label_to_remember, largest_cluster, resolve, winning_answers
from .rewards.subset import choose_trained
from .rules import make_rule
from .sources import make_source


@dataclass(frozen=True, slots=True)
class SamplingPlan:
    """The decision to skip a prompt, to generate all its completions, or to start with a first wave."""

    is_full_size: bool
    """Whether the prompt was randomly chosen to get all its completions, even if a unanimous vote is expected."""
    streak: Streak | None = None
    """The prompt's run of agreeing completions in earlier steps, or None if the prompt is new."""
    is_predictable: bool = False
    """Whether the prompt's earlier completions alone predict a unanimous vote."""

    @property
    def is_skipped(self) -> bool:
        return self.is_predictable and not self.is_full_size


def history_lag(config: RunConfig) -> int:
    """Return the distance in group IDs beyond which an earlier group's step is certain to be complete.

    Decisions ignore more recent groups. Whether those are in the history yet depends on when the run last resumed.
    """
    rollout = config.rollout
    return (rollout.max_off_policy_steps + config.voting.batch.max_rounds) * rollout.prompts_per_step


def plan_group(config: RunConfig, key: GroupKey, streaks: Sequence[Streak]) -> SamplingPlan:
    """Decide whether to skip a prompt, to generate all its completions, or to start with a first wave.

    `streaks` is the prompt's history of agreeing completions, as `updated_streaks` returns it.

    The full-size groups are evenly spaced within each block of `rollout.prompts_per_step` group IDs, from a random
    offset. Each group is chosen with probability `full_share`, and every step gets nearly the same number of them.
    """
    section = config.rollout.adaptive
    assert section is not None
    block, position = divmod(key.group_id, config.rollout.prompts_per_step)
    offset = int.from_bytes(lot(config.run.seed, block, f"full size/{key.branch}"), "big") / 2**64
    newest = key.group_id - history_lag(config)
    streak = next((one for one in reversed(streaks) if one.group_id <= newest), None)
    return SamplingPlan(
        is_full_size=(offset + position * section.full_share) % 1.0 < section.full_share,
        streak=streak,
        is_predictable=streak is not None and section.skip_after is not None and streak.length >= section.skip_after,
    )


def expected_answer(config: RunConfig, plan: SamplingPlan, tally: Tally | None) -> str | None:
    """Return the answer that all of a prompt's completions are expected to give, or None if its vote is open.

    `tally` holds the answers generated so far, and is None for a skipped prompt. Only the first wave is read, so the
    result is the same before and after the remaining completions are generated.

    An agreeing first wave leaves the vote open if its answer differs from the prompt's earlier label, or if a teacher
    or a given label does not support it. A later completion could then be the only one that earns a reward.
    """
    assert config.rollout.adaptive is not None
    if plan.is_predictable and plan.streak is not None:
        return plan.streak.answer
    assert tally is not None
    agrees = len(set(tally.answers[: config.rollout.adaptive.first_wave])) == 1
    return tally.answers[0] if agrees and _closes_vote(config, plan, tally, 0) else None


def _closes_vote(config: RunConfig, plan: SamplingPlan, tally: Tally, index: int) -> bool:
    """Return whether a first wave would end the group if all its answers were that of completion `index`."""
    assert config.rollout.adaptive is not None
    answer, number, size = tally.answers[index], tally.cluster[index], config.rollout.adaptive.first_wave
    if answer is None or (plan.streak is not None and plan.streak.answer not in (None, answer)):
        return False
    source, _ = make_source(config.voting.labels)
    if source.supply not in ("teacher", "revealed"):
        return True
    wave = replace(tally, cluster=(number,) * size, outcomes=(Outcome.ANSWERED,) * size, weights=(), ineligible=())
    return largest_cluster([round(votes) for votes in source.ballots(wave).votes]) == number


def sampling_weight(config: RunConfig, plan: SamplingPlan, tally: Tally) -> float:
    """Return 1 divided by the probability that a group with the answers in `tally` is generated in full.

    A prompt's completions are independent samples, so every order of the same answers is equally likely. The
    probability is averaged over these orders, which adds much less noise than using the actual order. For example, take
    one differing answer among 8, a first wave of 3 and `full_share` 0.25. The weight is then always 1.88. With the
    actual order, it would be 1 if that answer is in the first wave, and 4 otherwise.

    The actual order is used only if it can affect the rewards or the choice of trained completions.
    """
    section, voting = config.rollout.adaptive, config.voting
    assert section is not None
    trains_first = voting.train.choose == "first" and voting.train.num_completions is not None
    if plan.is_predictable or trains_first or voting.elect.tie == "first" or make_rule(voting.rule)[0].judge:
        return 1.0 if expected_answer(config, plan, tally) is None else 1 / section.full_share
    closing_waves = sum(
        comb(count, section.first_wave)
        for answer, count in Counter(tally.answers).items()
        if count >= section.first_wave and _closes_vote(config, plan, tally, tally.answers.index(answer))
    )
    return 1 / (1 - (1 - section.full_share) * closing_waves / comb(len(tally.answers), section.first_wave))


def updated_streaks(
    streaks: Sequence[Streak], tally: Tally, resolution: Resolution, mean_tokens: float, lag: int
) -> tuple[Streak, ...]:
    """Return a prompt's history of agreeing completions after one more vote on that prompt.

    A short group extends the streak only by the completions that it really has.

    Args:
        streaks: the history so far, oldest first.
        tally: the answers of the new vote.
        resolution: the result of the new vote.
        mean_tokens: the mean length of the new completions.
        lag: the result of `history_lag`. Entries that no later decision can read are removed.
    """
    winners = winning_answers(tally.answers, tally.cluster, resolution.label_cluster)
    answer, length = resolution.pseudo_label and label_to_remember(resolution.pseudo_label, winners), 0
    if winners and len(set(tally.cluster)) == 1:
        is_continued = bool(streaks) and streaks[-1].answer in winners
        answer = streaks[-1].answer if is_continued else tally.answers[0]
        length = len(tally.answers) + (streaks[-1].length if is_continued else 0)
    num_old = sum(one.group_id <= tally.group_id - lag for one in streaks)
    return (*streaks[max(0, num_old - 1) :], Streak(tally.group_id, answer, length, mean_tokens))


class GroupVote(NamedTuple):
    """The answers, vote result and rewards of one prompt. `receipt` is None if a filter drops the prompt."""

    tally: Tally
    resolution: Resolution
    receipt: ScoreReceipt | None


def unanimous_vote(group_id: int, answer: str, k: int, section: VotingSection, step: int = 0) -> GroupVote:
    """Return the vote that a prompt would get at `step` if all its `k` completions gave `answer`.

    The result replaces missing completions in a step's metrics. It is never stored or trained on.
    """
    (source, _), (rule, options) = make_source(section.labels), make_rule(section.rule)
    has_jury = source.supply == "teacher" or source.needs_jury
    tally = Tally(
        group_id=group_id,
        answers=(answer,) * k,
        outcomes=(Outcome.ANSWERED,) * k,
        cluster=(0,) * k,
        sizes=(k,),
        representatives=(answer,),
        jury=(0,) * source.min_backing if has_jury else (),
        jury_provenance=section.labels.name if has_jury else "",
        similarities=(1.0,) if rule.measure else (),
    )
    [resolution] = resolve([tally], section, StepContext(step))
    if resolution.end_state is not None:
        return GroupVote(tally, resolution, None)
    rewards = rule.pay(tally, resolution, source.ballots(tally), options) if rule.pay else np.ones(k)
    receipt = ScoreReceipt(
        group_id=group_id,
        prompt_tokens=0,
        completion_tokens=(0,) * k,
        trained=tuple(choose_trained(tally, section.train).tolist()),
        truncated=(False,) * k,
        rewards=tuple(map(float, rewards)),
        reward_hash="",
    )
    return GroupVote(tally, resolution, receipt)
