"""Settings for voting: pseudo-label selection, filtering of groups and completions, and the voting workers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from .sections import (
    NonNegativeFloat,
    NonNegativeInt,
    Plugin,
    PositiveFloat,
    PositiveInt,
    Ramp,
    Section,
    Share,
    UserPath,
)


class ElectionSection(Section):
    """Settings for selecting a group's pseudo-label from its votes."""

    denominator: Literal["all", "parsed"] = "all"
    """Denominator of the agreement: `all` counts every voter, and `parsed` only those with an extracted answer."""
    tie: Literal["nobody", "first", "seeded"] = "nobody"
    """How to break a tie for the most votes. `nobody` selects no label, `first` takes the answer that appears first
    among the completions, and `seeded` picks one at random.
    """
    tie_seed: int = 0
    """Random seed for `tie: seeded`. The choice also depends on the group ID and the answers, but not their order."""
    min_agreement: Share = 0.0
    """Minimum fraction of the votes that an answer needs to become the pseudo-label."""
    min_margin: Share = 0.0
    """Minimum lead of the winning answer over the runner-up, as a fraction of the votes."""


class BatchSection(Section):
    """Settings that filter the groups of a step before training."""

    unlabeled: Literal["drop", "zero_reward"] = "drop"
    """How to treat a group without a pseudo-label. `drop` removes it from the batch and from the loss normalization.
    `zero_reward` keeps its tokens in the batch, with reward 0 and no KL penalty.
    """
    no_signal: Literal["keep", "drop"] = "keep"
    """Whether to keep or drop groups with zero advantage, in which all rewards are equal."""
    keep_fraction: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Train only on this fraction of each step's groups, choosing those with the highest agreement."""
    max_rounds: PositiveInt = 1
    """Maximum number of generation rounds per step. Above 1, dropped groups are replaced by sampling more prompts
    (dynamic sampling).
    """


class TrainSubsetSection(Section):
    """Settings for training on only some completions of each group. All completions still vote."""

    num_completions: PositiveInt | None = None
    """Number of completions per group to train on. None uses all of them."""
    choose: Literal["first", "random", "stratified"] = "first"
    """How to choose the completions. `first` takes the lowest indices, as TTRL does. `random` samples uniformly, and
    `stratified` samples in proportion to the answer counts.
    """
    seed: int = 0
    """Random seed for `random` and `stratified`. It is combined with the group ID."""
    entropy_iqr: NonNegativeFloat | None = None
    """Exclude chosen completions whose mean token entropy is below Q1 - entropy_iqr * (Q3 - Q1), where Q1 and Q3 are
    the group's quartiles. M-GRPO (arXiv 2512.13070) uses 0.75. This costs one extra forward pass in the learner. None
    disables the filter.
    """


class GateSection(Section):
    """An agreement filter that drops groups that are too ambiguous or too easy (arXiv 2505.21444, appendix I.7).

    It applies after the pseudo-label is selected, and the label is still recorded. Groups with a ground-truth label
    always pass. Each bound is a number or a schedule `{start, end, steps, begin, shape}` over the training steps.
    """

    min_agreement: Ramp = Ramp.constant(0.0)
    """Drop groups with lower agreement, recording them as `dropped:below_threshold`. 0 drops none."""
    max_agreement: Ramp = Ramp.constant(1.0)
    """Drop groups with higher agreement, recording them as `dropped:above_threshold`. 1 drops none."""

    @property
    def is_open(self) -> bool:
        """Whether every group passes at every step."""
        return self.min_agreement.greatest == 0 and self.max_agreement.least == 1

    def problems(self) -> Iterator[str]:
        """Yield an error message if the bounds conflict."""
        low, high = self.min_agreement.greatest, self.max_agreement.least
        if low > high:
            yield (
                f"voting.gate: min_agreement reaches {low:g} and max_agreement {high:g}, so no group could pass; keep "
                "min_agreement below max_agreement over the whole run"
            )


class FlipSection(Section):
    """Down-weights prompts whose pseudo-label changes between occurrences (TTRL-Guard, arXiv 2605.19444).

    An occurrence is a step in which the prompt got a label. The flip rate is the fraction of the last `window`
    occurrences, including the current one, whose label differed from the previous one. A new prompt has weight 1.
    """

    window: PositiveInt = 5
    """Number of a prompt's recent occurrences over which its label flip rate and mean agreement are computed."""
    threshold: Share = 0.3
    """A prompt counts as flipping if its pseudo-label changed in more than this fraction of its recent occurrences."""
    discount: Share = 0.5
    """Strength of the down-weighting. A group's weight is 1 - discount * flip rate."""
    confident_discount: Share = 0.3
    """If a flipping prompt has agreement above `confident`, its weight is also multiplied by 1 - confident_discount."""
    confident: Share = 0.6
    """Agreement above which a flipping prompt counts as overconfident and gets `confident_discount`."""
    minority_share: Share = 0.3
    """Fraction of a flipping prompt's reward that is divided among its minority answers by votes. 0 disables this."""
    minority_votes: Share = 0.25
    """Minimum fraction of the completions that a minority answer needs to receive part of `minority_share`."""
    skip_share: Share = 0.7
    """Probability of dropping a prompt whose label has become stable again after a flip, with mean agreement above
    `locked` over a full window. Such groups are recorded as `dropped:relocked`. 0 disables skipping.
    """
    skip_at_most: Share = 0.25
    """Maximum fraction of the groups in a generation round that `skip_share` may drop. One group is always allowed."""
    locked: Share = 0.7
    """Mean agreement above which a prompt's pseudo-label counts as stable, for `skip_share`."""
    seed: NonNegativeInt = 0
    """Random seed for choosing which prompts to skip. It is combined with the group ID."""

    @property
    def memory(self) -> int:
        """Number of past occurrences that are stored for each prompt."""
        return max(20, 3 * self.window)


class PromptSection(Section):
    """Settings that weight a group's loss using information about its prompt from outside the current step."""

    table: UserPath | None = None
    """Path of a table that `quorum label` made with the run's initial model. Each group gets the weight exp(-(1 -
    agreement)^2 / (2 sigma^2)), using its prompt's agreement in that table (u_x in RESTRAIN, arXiv 2510.02172). Prompts
    missing from the table have weight 1. None disables this weighting.
    """
    sigma: PositiveFloat = 0.5
    """Width of the Gaussian weighting by `table`. Smaller values down-weight low-agreement prompts more."""
    flips: FlipSection | None = None
    """Weight prompts by how often their pseudo-label changes (TTRL-Guard). None disables this weighting."""


class VotingServiceSection(Section):
    """Settings for the voting workers, which extract and compare answers and compute rewards."""

    num_replicas: PositiveInt = 1
    """Number of voting workers (Ray actors)."""
    max_replicas: PositiveInt | None = None
    """Autoscaling limit for voting workers, which are added while groups wait and removed when idle. None keeps
    `num_replicas` fixed.
    """
    max_open_groups: PositiveInt = 64
    """Maximum number of groups that one voting worker processes concurrently. Others wait in the driver."""
    num_workers: PositiveInt = 1
    """Number of subprocesses per voting worker and job queue. They run parsing and comparisons that might hang, and are
    killed on timeout.
    """
    cpu_seconds: PositiveFloat = 2.0
    """CPU time limit for parsing one answer or comparing two answers in a subprocess."""
    group_seconds: PositiveFloat = 60.0
    """Time limit for the subprocess work on one group, excluding queueing.

    Answers left after that count as timed out.
    """


class AlarmSection(Section):
    """Thresholds for alarms about answer extraction.

    An alarm is logged as an event and counted in `vote/num_alarms`.
    """

    unparsed: Share = 0.5
    """Raise an alarm if more than this fraction of completions has no extractable answer."""
    truncated: Share = 0.5
    """Raise an alarm if more than this fraction of completions is truncated at the token limit."""
    timed_out: Share = 0.01
    """Raise an alarm if answer extraction or comparison times out for more than this fraction of completions."""
    error: Share = 0.01
    """Raise an alarm if answer extraction or comparison fails for more than this fraction of completions."""
    doubtful: Share = 0.3
    """Raise an alarm if the most common answer was probably misextracted for more than this fraction of prompts. That
    means it is implausible or part of a longer expression.
    """


class VotingSection(Section):
    """Settings for majority voting, which turns the completions of a prompt into a pseudo-label and rewards."""

    extractor: Plugin = Plugin(name="auto")
    """The answer extractor, which finds the final answer in a completion. `auto` accepts any common answer format."""
    truncated: Literal["abstain", "vote"] = "abstain"
    """Whether a completion that was truncated at the token limit abstains or votes."""
    equivalence: Plugin = Plugin(name="exact")
    """The check that decides whether two answers are equivalent."""
    labels: Plugin = Plugin(name="vote")
    """Source of the labels, such as the group's majority vote, a teacher model, a label table or the ground truth."""
    rule: Plugin = Plugin(name="majority")
    """The vote rule, which weights the votes and computes rewards from agreement with the label."""
    elect: ElectionSection = ElectionSection()
    """Tie-breaking and thresholds for selecting the pseudo-label."""
    batch: BatchSection = BatchSection()
    """Filtering and resampling of groups."""
    gate: GateSection = GateSection()
    """A scheduled filter that drops groups with too little or too much agreement."""
    prompts: PromptSection = PromptSection()
    """Per-prompt weights for the loss."""
    train: TrainSubsetSection = TrainSubsetSection()
    """Training on a subset of the completions that vote."""
    service: VotingServiceSection = VotingServiceSection()
    """Number of voting workers and their time limits."""
    alarms: AlarmSection = AlarmSection()
    """Alarm thresholds for failed answer extraction."""

    def problems(self, k: int, *, vote_seconds: float, stop_decided: bool = False) -> Iterator[str]:
        """Yield an error message for each conflict between settings, given `k` completions per prompt."""
        batch, service, flips = self.batch, self.service, self.prompts.flips
        if self.train.num_completions is not None and not 2 <= self.train.num_completions <= k:
            yield (
                f"voting.train.num_completions is {self.train.num_completions}, but it must be between 2 and {k} "
                "(rollout.completions_per_prompt)"
            )
        if service.group_seconds >= vote_seconds:
            yield (
                f"voting.service.group_seconds {service.group_seconds:g} must be below deadlines.vote_seconds "
                f"{vote_seconds:g}; otherwise the vote would time out before the group reaches its time limit"
            )
        if batch.keep_fraction < 1 and batch.max_rounds > 1:
            yield (
                "voting.batch: keep_fraction drops groups that max_rounds would replace; use one of the two "
                "(elect.min_agreement with max_rounds, or keep_fraction with more prompts per step)"
            )
        if batch.unlabeled == "zero_reward" and (batch.no_signal == "drop" or batch.max_rounds > 1):
            yield (
                "voting.batch.unlabeled=zero_reward keeps groups without a label, which no_signal=drop and "
                "max_rounds would drop and replace; use unlabeled=drop with those settings"
            )
        if service.max_replicas is not None and service.max_replicas < service.num_replicas:
            yield f"voting.service.max_replicas {service.max_replicas} is below num_replicas {service.num_replicas}"
        if batch.keep_fraction < 1 and not self.gate.is_open:
            yield (
                "voting.gate and voting.batch.keep_fraction both drop groups by agreement; use one of the two (gate "
                "with batch.max_rounds, or keep_fraction with more prompts per step)"
            )
        if flips is not None and flips.skip_share and flips.skip_at_most < 1 and batch.max_rounds > 1:
            yield (
                "voting.prompts.flips.skip_at_most limits skipping in a batch that is not refilled, but "
                "voting.batch.max_rounds replaces skipped groups; set skip_at_most=1 or skip_share=0"
            )
        yield from self.gate.problems()
        yield from self._stop_problems(k) if stop_decided else ()

    def _stop_problems(self, k: int) -> list[str]:
        """Return an error message for each setting that conflicts with `rollout.stop_decided`.

        The vote rule and the equivalence check are validated separately.
        """
        m = self.train.num_completions
        unfit = {
            f"voting.train.num_completions={m} trains on all {k} completions, and those are never stopped; set it to "
            f"fewer than rollout.completions_per_prompt": m is None or m >= k,
            "voting.train.choose=stratified needs the answers of all completions; use first or random": (
                self.train.choose == "stratified"
            ),
            (
                f"voting.elect.min_agreement={self.elect.min_agreement:g} needs the exact agreement, but early "
                "stopping gives only a lower bound; set it to 0"
            ): self.elect.min_agreement > 0,
            (
                f"voting.elect.min_margin={self.elect.min_margin:g} needs the exact margin, but early stopping gives "
                "only a lower bound; set it to 0"
            ): self.elect.min_margin > 0,
            (
                f"voting.batch.keep_fraction={self.batch.keep_fraction:g} ranks groups by agreement, but early "
                "stopping gives only a lower bound; set it to 1"
            ): self.batch.keep_fraction < 1,
            "voting.gate needs the exact agreement, but early stopping gives only a lower bound; remove it": (
                not self.gate.is_open
            ),
            "voting.prompts.flips needs the exact agreement, but early stopping gives only a lower bound; remove it": (
                self.prompts.flips is not None
            ),
            (
                "voting.train.entropy_iqr needs the entropies of all completions, but early stopping aborts some "
                "depending on timing; remove it"
            ): self.train.entropy_iqr is not None,
            (
                f"voting.labels={self.labels.name} takes labels from an external source, so the group's vote does not "
                "decide them; use labels=vote"
            ): self.labels.name != "vote",
        }
        return [f"rollout.stop_decided: {why}, or set stop_decided=false" for why, is_so in unfit.items() if is_so]
