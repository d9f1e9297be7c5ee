"""Applies adaptive sampling to training: plans the groups, decides first waves, and corrects the loss and metrics.

`quorum.voting.adaptive` explains the method and makes the decisions about each prompt.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import cycle, islice
from statistics import fmean
from weakref import WeakKeyDictionary

from quorum.configs.schema import RunConfig
from quorum.learner.batching import StepTable
from quorum.types import GroupRequest, ScoreReceipt, Tally
from quorum.voting.adaptive import (
    GroupVote,
    SamplingPlan,
    expected_answer,
    history_lag,
    plan_group,
    sampling_weight,
    unanimous_vote,
    updated_streaks,
)
from quorum.voting.resolve import Streak, answer_key
from quorum.voting.service import VoteFuture, VotingService

from ...monitoring.vote_metrics import vote_metrics
from ...records.label_history import LabelHistory, Visit
from .group_state import Group
from .vote_scheduler import VoteScheduler
from .votes import StepVote

PER_PROMPT_METRICS = (
    *("vote/label_flip_share", "vote/supported_share", "vote/supported_noise", "vote/teacher_agreement"),
    *("vote/distinct_answers", "vote/modal_answer_share", "vote/modal_answer_entropy"),
    "rollout/completion_tokens_mean",
)
"""The metrics that need only each prompt's majority answer or mean length, which a few completions already show."""


class AdaptiveSampling:
    """Holds the driver's state of adaptive sampling. If the feature is off, every group stays full and unweighted."""

    def __init__(
        self, config: RunConfig, history: LabelHistory | None = None, stored_weights: Sequence[float | None] = ()
    ) -> None:
        """Predict votes from `history`. In `train_only` mode, use the `stored_weights` instead, indexed by group ID."""
        self._config = config
        self._k = config.rollout.completions_per_prompt
        self._section = None if config.run.mode == "train_only" else config.rollout.adaptive
        self._history = history or LabelHistory()
        self._stored_weights = stored_weights
        self._plans = WeakKeyDictionary[Group, SamplingPlan]()
        # The unanimous vote that is expected of a group, and how it compares with the prompt's history.
        self._expected = WeakKeyDictionary[Group, tuple[GroupVote, Visit]]()
        # The groups whose first wave is on disk but undecided. The value is set once its answers are being counted.
        self._first_waves: dict[Group, VoteFuture | None] = {}

    @property
    def num_held(self) -> int:
        return len(self._first_waves)

    @property
    def is_deciding(self) -> bool:
        return any(self._first_waves.values())

    def plan(self, group: Group, request: GroupRequest) -> GroupRequest:
        """Limit a training request to the completions to generate first: all, a first wave or none."""
        if self._section is None:
            return request
        streaks = self._history.past(request.prompt.prompt_id).streaks
        plan = self._plans[group] = plan_group(self._config, group.key, streaks)
        indices = () if plan.is_skipped else tuple(range(self._section.first_wave))
        return request if plan.is_full_size else replace(request, indices=indices)

    def is_short(self, group: Group) -> bool:
        """Return whether a group has fewer completions than full sampling would give it."""
        if self._stored_weights:
            return self._stored_weights[group.key.group_id] == 0
        return self._section is not None and group in self._plans and _size(group) < self._k

    def hold_first_wave(self, group: Group) -> bool:
        """Keep a stored group for `decide_first_waves` if it is an undecided first wave. Return whether it is one."""
        if self._section is not None and group.tally is None and self.is_short(group):
            self._first_waves[group] = None
        return group in self._first_waves

    def decide_first_waves(self, votes: VoteScheduler, voting: VotingService) -> Iterator[tuple[Group, bool]]:
        """Release each held group whose answers have been counted. Yield it, and whether its first wave suffices."""
        for group, future in list(self._first_waves.items()):
            if future is None:
                self._first_waves[group] = votes.count_first_wave(group)
            elif future.answer.done() or time.monotonic() - future.asked_at >= self._config.deadlines.vote_seconds:
                tally = voting.fetch(future)  # `fetch` enforces the timeout.
                del self._first_waves[group]
                yield group, expected_answer(self._config, self._plans[group], tally) is not None

    def weigh(self, group: Group, step: int) -> None:
        """Give a voted or skipped group the loss weight that corrects for the missing completions of all groups."""
        if self.is_short(group):
            answer = group.tally.answers[0] if group.tally else expected_answer(self._config, self._plans[group], None)
            group.leave_out(fills_batch=self._expect(group, answer or "", step).receipt is not None)
        elif self._section is not None:
            plan = self._plans[group]
            tally = group.collected_tally
            group.set_loss_weight(sampling_weight(self._config, plan, tally))
            if plan.is_full_size and (answer := expected_answer(self._config, plan, tally)) is not None:
                self._expect(group, answer, step)
        elif self._stored_weights and (weight := self._stored_weights[group.key.group_id]) is not None:
            group.set_loss_weight(weight)

    def _expect(self, group: Group, answer: str, step: int) -> GroupVote:
        """Record and return the vote that would result if all the group's completions gave `answer`."""
        past = self._history.past(group.prompt.prompt_id)
        is_supported = answer_key(answer) in past.first if past.first else None
        vote = unanimous_vote(group.key.group_id, answer, self._k, self._config.voting, step)
        self._expected[group] = vote, Visit(None if past.label is None else False, is_supported)
        return vote

    def _expected_tokens(self, group: Group) -> float:
        """Return the mean completion length that the prompt's history or its first wave predicts."""
        assert self._section is not None
        if (plan := self._plans[group]).is_predictable and plan.streak is not None:
            return plan.streak.mean_tokens
        if group.rewards is not None:
            return fmean(group.rewards.completion_tokens[: self._section.first_wave])
        return _mean_tokens(group)

    def scale_weights(self, vote: StepVote, step: int) -> None:
        """Multiply the loss weights of a step's prompts by a common factor.

        The learner divides the loss by the size of its batch, in tokens or completions. Adaptive sampling shrinks the
        batch, so the gradient would grow as more prompts become unanimous. The factor prevents that. It is the batch's
        actual size divided by its estimated size under full sampling.
        """
        if self._section is None or not vote.kept:  # Stored weights are already scaled.
            return
        is_per_token = self._config.learner.aggregation == "token_mean"
        table = StepTable.of(vote.receipts, self._config.learner.overlong, self._config.rollout.max_completion_tokens)
        sizes = (table.is_trained * (table.num_tokens if is_per_token else 1)).sum(axis=1).tolist()
        unanimous = unanimous_vote(0, "", self._k, self._config.voting, step).receipt
        if unanimous is None:  # A filter drops unanimous groups, so only the weights tell how much it would keep.
            full = sum(size * (group.loss_weight or 0.0) for group, size in zip(vote.kept, sizes, strict=True))
        else:
            lengths = [self._expected_tokens(group) if is_per_token else 1 for group in vote.left_out]
            full = sum(sizes) + sum(unanimous.trained) * sum(lengths)
        scale = sum(sizes) / full if sum(sizes) else 1.0
        for group in vote.groups:
            group.set_loss_weight(scale * (group.loss_weight or 0.0))

    def new_streaks(self, group: Group) -> tuple[Streak, ...] | None:
        """Return the prompt's streaks of unanimous votes after this group's vote, or None if the feature is off."""
        if self._section is None:
            return None
        assert group.resolution is not None
        streaks = self._history.past(group.prompt.prompt_id).streaks
        lag = history_lag(self._config)
        return updated_streaks(streaks, group.collected_tally, group.resolution, _mean_tokens(group), lag)

    def missing_votes(self, group: Group) -> Tally:
        """Return a vote for the expected answer from each completion of the group that was not generated."""
        expected = self._expected[group][0].tally
        size = _size(group)
        return replace(expected, answers=expected.answers[size:], cluster=expected.cluster[size:])

    def with_estimates(
        self, measured: Mapping[str, float], vote: StepVote, visits: Sequence[Visit]
    ) -> dict[str, float]:
        """Return a step's metrics, with the vote and length metrics replaced by estimates for full sampling.

        The result also counts what adaptive sampling saved. It equals `measured` if adaptive sampling is off.

        The estimates rely on the *control groups*. These are the prompts that were expected to be unanimous, but were
        randomly chosen to get all their completions. Each prompt that lacks completions is replaced by a control group,
        so the estimates are means over real votes. If the step has no control group, the expected votes are used.

        Args:
            measured: the metrics of the completions that were generated.
            visits: for each of `vote.groups`, how its vote compares with earlier votes on the same prompt.
        """
        if self._section is None or not (vote.groups or vote.skipped):
            return dict(measured)
        full = {group: visit for group, visit in zip(vote.groups, visits, strict=True) if group.loss_weight}
        controls = [group for group in full if group in self._expected]
        substitutes = islice(cycle(controls or vote.left_out), len(vote.left_out))
        estimates = self._measure([*full, *substitutes], full)
        values = {name: value for name, value in measured.items() if name not in PER_PROMPT_METRICS}
        values |= {key: one for key, one in estimates.items() if key not in PER_PROMPT_METRICS and "/num_" not in key}
        if vote.left_out and not controls:  # Counting all expected votes as unanimous would overstate this metric.
            del values["vote/unanimous_share"]
        missing = {group: self._k - _size(group) for group in vote.left_out}
        return {
            **values,
            **self._per_prompt_metrics(vote, full),
            "rollout/num_saved_tokens": math.fsum(n * self._expected_tokens(group) for group, n in missing.items()),
            "rollout/num_saved_completions": float(sum(missing.values())),
            "rollout/num_short_groups": float(len(missing) - len(vote.skipped)),
            "rollout/num_skipped_groups": float(len(vote.skipped)),
        }

    def _per_prompt_metrics(self, vote: StepVote, full: dict[Group, Visit]) -> dict[str, float]:
        """Estimate `PER_PROMPT_METRICS`. `full` maps each full group to its change from earlier votes.

        A prompt with only a first wave counts with that wave. A skipped prompt counts with its previous answer and
        length, which alone would hide a collapse. However, a random fraction of the prompts that could be skipped is
        generated in full. The function measures how those prompts change each metric, and extrapolates to the rest.
        """
        groups = [*vote.groups, *vote.skipped]
        values = {name: value for name, value in self._measure(groups, full).items() if name in PER_PROMPT_METRICS}
        unskipped = {group: visit for group, visit in full.items() if self._plans[group].is_predictable}
        if not vote.skipped or not unskipped:
            return values
        unchanged = self._measure(groups, {group: visit for group, visit in full.items() if group not in unskipped})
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
            expected = {group: self._expected[group][1] for group in groups if group in self._expected}
            num_known = sum(visit.is_supported is not None for visit in (expected | full).values())
            changes = [{expected[one].is_supported, full[one].is_supported} == {True, False} for one in unskipped]
            added = math.sqrt(sum(changes) * ratio * (1 + ratio)) / num_known
            values["vote/supported_noise"] = min(1.0, math.hypot(values["vote/supported_noise"], added))
        return values

    def _measure(self, groups: Sequence[Group], observed: dict[Group, Visit]) -> dict[str, float]:
        """Compute a step's metrics from the real votes of the `observed` groups and the others' expected votes."""
        votes = list[GroupVote]()
        visits = list[Visit]()
        lengths = list[float]()
        num_truncated = 0
        for group in groups:
            if group in observed:
                assert group.resolution is not None and group.receipt is not None
                votes.append(GroupVote(group.collected_tally, group.resolution, _vote_rewards(group.rewards)))
                visits.append(observed[group])
                lengths.append(_mean_tokens(group))
                num_truncated += group.receipt.finish_counts.get("length", 0)
            else:
                vote, visit = self._expected[group]
                votes.append(vote)
                visits.append(visit)
                lengths.append(self._expected_tokens(group))
        return {
            "rollout/completion_tokens_mean": fmean(lengths),
            "rollout/truncated_share": num_truncated / (len(groups) * self._k),
        } | vote_metrics(
            [one.tally for one in votes],
            [one.resolution for one in votes],
            [one.receipt for one in votes if one.receipt is not None],
            prompt_ids=[group.prompt.prompt_id for group in groups],
            label_flips=[visit.has_flipped for visit in visits],
            supported=[visit.is_supported for visit in visits],
        )


def _size(group: Group) -> int:
    return 0 if group.receipt is None else sum(group.receipt.finish_counts.values())


def _mean_tokens(group: Group) -> float:
    assert group.receipt is not None
    return group.receipt.num_tokens / _size(group)


def _vote_rewards(receipt: ScoreReceipt | None) -> ScoreReceipt | None:
    """Return the receipt with the vote's own rewards, before `voting.rewards` multiplies them by a weight."""
    return replace(receipt, rewards=receipt.vote_rewards) if receipt and receipt.vote_rewards else receipt
