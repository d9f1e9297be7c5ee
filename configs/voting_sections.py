"""Settings for voting: pseudo-label selection, filtering of groups and completions, and the voting workers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field, field_validator

from .reward_sections import SELF_CERTAINTY, TOTAL, VERIFIER, VOTE, RewardFunction, RewardTerm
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
    """Denominator of agreement, which is the winning answer's share of the votes. `all` counts every completion that is
    eligible to vote, even one without an answer. `parsed` counts only those from which an answer was extracted.
    """
    tie: Literal["nobody", "first", "seeded"] = "nobody"
    """How to break a tie for the most votes. `nobody` selects no label, `first` takes the answer that appears first
    among the completions, and `seeded` picks one at random.
    """
    tie_seed: int = 0
    """Random seed for `tie: seeded`. It is combined with the group ID and the answers. The order of the completions
    does not affect which answer wins.
    """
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
    """How to choose the completions to train on. `first` takes them in index order. `random` samples uniformly.
    `stratified` gives each answer about the same share of the chosen completions as it has in the whole group.
    """
    seed: int = 0
    """Random seed for `random` and `stratified`. It is combined with the group ID."""
    entropy_iqr: NonNegativeFloat | None = None
    """Exclude chosen completions whose mean token entropy is below Q1 - entropy_iqr * (Q3 - Q1), where Q1 and Q3 are
    the group's quartiles. M-GRPO (arXiv 2512.13070) uses 0.75. This costs one extra forward pass in the learner. None
    disables the filter.
    """


class GateSection(Section):
    """A filter that drops groups whose agreement is too low (ambiguous prompts) or too high (easy prompts).

    The method is from arXiv 2505.21444, appendix I.7. A dropped group's pseudo-label is still selected and recorded.
    Groups that train on a ground-truth label are never dropped. Each bound is a number, or a schedule
    `{start, end, steps, begin, shape}` over the training steps.
    """

    min_agreement: Ramp = Ramp.constant(0.0)
    """Drop groups with lower agreement, recording them as `dropped:below_threshold`. 0 drops none."""
    max_agreement: Ramp = Ramp.constant(1.0)
    """Drop groups with higher agreement, recording them as `dropped:above_threshold`. 1 drops none."""

    @property
    def is_open(self) -> bool:
        """Whether the agreement filter is effectively off, because its bounds let every group pass at every step."""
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
    """Down-weights prompts whose pseudo-label keeps changing during training (TTRL-Guard, arXiv 2605.19444).

    A prompt occurs once for each step in which it gets a pseudo-label. A flip is a change of that label from one
    occurrence to the next. The flip rate is the fraction of the last `window` occurrences that were flips, counting the
    current occurrence. A prompt that occurs for the first time keeps its full weight in the loss.
    """

    window: PositiveInt = 5
    """Number of most recent pseudo-labels of a prompt that are used to compute how often its label changes (the flip
    rate) and its mean agreement.
    """
    threshold: Share = 0.3
    """A prompt's pseudo-label counts as unstable if it changed in more than this fraction of the last `window` steps
    that labeled the prompt. `confident_discount` and `minority_share` apply only to such prompts.
    """
    discount: Share = 0.5
    """Strength of the down-weighting. A group's loss is multiplied by 1 - discount * flip rate. The flip rate is how
    often the prompt's pseudo-label changed, as a fraction of the last `window` steps that labeled the prompt.
    """
    confident_discount: Share = 0.3
    """Extra down-weighting for a prompt whose pseudo-label keeps changing despite high agreement. If such a prompt's
    agreement is above `confident`, its loss is also multiplied by 1 - confident_discount.
    """
    confident: Share = 0.6
    """Agreement above which a prompt whose pseudo-label keeps changing is down-weighted further, by
    `confident_discount`.
    """
    minority_share: Share = 0.3
    """For a prompt with an unstable pseudo-label, the fraction of the reward that goes to minority answers, in
    proportion to their votes. 0 rewards only the majority answer.
    """
    minority_votes: Share = 0.25
    """Minimum fraction of the completions that a minority answer needs to receive part of `minority_share`."""
    skip_share: Share = 0.7
    """Probability of skipping a prompt whose pseudo-label changed earlier but has become stable again. The label is
    stable if the mean agreement of the prompt's last `window` groups is above `locked`. The skipped prompt's group is
    recorded as `dropped:relocked`. 0 skips none.
    """
    skip_at_most: Share = 0.25
    """Maximum fraction of the groups in one round of generation that are skipped because their pseudo-label has become
    stable again (see `skip_share`). The limit always allows at least one group.
    """
    locked: Share = 0.7
    """Mean agreement above which a pseudo-label that changed earlier counts as stable again. Such a prompt is skipped
    with probability `skip_share`.
    """
    seed: NonNegativeInt = 0
    """Random seed for choosing which prompts to skip. It is combined with the group ID."""

    @property
    def memory(self) -> int:
        """Number of past vote results that are stored for each prompt."""
        return max(20, 3 * self.window)


class PromptSection(Section):
    """Settings that weight a group's loss by how consistently the model has answered its prompt in the past."""

    table: UserPath | None = None
    """Path of a table of per-prompt agreement, made by running `quorum label` with the run's initial model. Prompts
    with lower agreement get a lower weight in the loss, as in RESTRAIN (arXiv 2510.02172). For the agreement a, the
    weight is exp(-(1 - a)^2 / (2 sigma^2)). Prompts missing from the table have weight 1. None disables this weighting.
    """
    sigma: PositiveFloat = 0.5
    """Width of the Gaussian that turns a prompt's agreement in `table` into its loss weight. Smaller values down-weight
    low-agreement prompts more.
    """
    flips: FlipSection | None = None
    """Weight prompts by how often their pseudo-label changes (TTRL-Guard). None disables this weighting."""


class VotingServiceSection(Section):
    """Settings for the voting workers, which extract and compare answers and compute rewards."""

    num_replicas: PositiveInt = 1
    """Number of voting workers (Ray actors)."""
    max_replicas: PositiveInt | None = None
    """Maximum number of voting workers under autoscaling. Workers are added while groups wait for a vote, and removed
    when they are idle. None keeps the number fixed at `num_replicas`.
    """
    max_open_groups: PositiveInt = 64
    """Maximum number of groups that one voting worker processes concurrently. Others wait in the driver."""
    num_workers: PositiveInt = 1
    """Number of subprocesses per voting worker for parsing and comparing answers. Subprocesses are used so that a
    comparison that hangs can be killed. Slow comparisons run in a second pool of the same size, which starts when it is
    first needed.
    """
    cpu_seconds: PositiveFloat = 2.0
    """CPU time limit for parsing one answer or comparing two answers in a subprocess."""
    group_seconds: PositiveFloat = 60.0
    """Time limit for parsing and comparing all answers of one group in subprocesses. Time spent waiting in a queue does
    not count. Answers that are still unprocessed at the limit count as timed out.
    """
    reward_workers: PositiveInt = 8
    """Maximum number of subprocesses per voting worker that run reward functions. Each scores one group at a time.
    Increase the number for a function that waits for a server, and lower it for one that loads a model.
    """
    reward_seconds: PositiveFloat = 60.0
    """Time limit for one reward function to score one group. Time spent waiting in a queue does not count."""
    reward_retries: NonNegativeInt = 0
    """Number of times that a reward function is called again after it fails or times out on a group. The run ends with
    an error if the last attempt fails too.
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
    """Raise an alarm if the most common answer looks wrongly extracted for more than this fraction of prompts. An
    answer looks wrongly extracted if it is implausible or is only part of a longer expression.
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
    rewards: tuple[RewardTerm, ...] = ()
    """Terms whose weighted sum is a completion's reward: reward functions of TRL or verl, `vote` and `self_certainty`.
    An empty list means the vote alone.
    """
    verifier: RewardFunction | None = None
    """A function whose score multiplies the weight of each completion's vote, so that 0 rejects an answer. It has the
    signature of a reward function, and receives the completion's own answer in place of the pseudo-label.
    """
    columns: tuple[str, ...] = ()
    """Data columns whose values are passed to voting with each prompt, for example to reward functions. A dotted name
    selects a nested field. Columns that can hold the ground-truth answer are refused.
    """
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

    @field_validator("rewards")
    @classmethod
    def _check_term_names(cls, terms: tuple[RewardTerm, ...]) -> tuple[RewardTerm, ...]:
        names = [term.key for term in terms]
        for term in terms:
            if names.count(term.key) > 1 or (
                term.key in (VERIFIER, TOTAL, VOTE, SELF_CERTAINTY) and not term.is_built_in
            ):
                raise ValueError(
                    f"the name {term.key!r} of the term {term.function} is already in use. Remove the term, or give it "
                    "another `name`."
                )
        if terms and not any(term.weight for term in terms):
            raise ValueError(
                "every term has the weight 0, so no completion would earn a reward. To train on the vote and only log "
                f"these terms, add the term {VOTE}."
            )
        return terms

    @property
    def functions(self) -> dict[str, RewardFunction]:
        """The user's reward functions and verifier, by the name under which their values are stored."""
        terms: dict[str, RewardFunction] = {term.key: term for term in self.rewards if not term.is_built_in}
        return terms if self.verifier is None else terms | {VERIFIER: self.verifier}

    @property
    def uses_self_certainty(self) -> bool:
        """Whether `rewards` has the term `self_certainty`."""
        return any(term.function == SELF_CERTAINTY for term in self.rewards)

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
        if self.functions and service.reward_seconds >= vote_seconds:
            yield (
                f"voting.service.reward_seconds {service.reward_seconds:g} must be below deadlines.vote_seconds "
                f"{vote_seconds:g}; otherwise the vote would time out before a reward function reaches its time limit"
            )
        if batch.keep_fraction < 1 and batch.max_rounds > 1:
            yield (
                "voting.batch: keep_fraction drops groups that max_rounds would replace, so the two cannot be "
                "combined. To replace low-agreement groups, use voting.elect.min_agreement with max_rounds. To only "
                "drop them, use keep_fraction and raise rollout.prompts_per_step."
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
                "voting.gate and voting.batch.keep_fraction both drop groups by agreement; remove one of them. To "
                "keep the batch full, combine voting.gate with voting.batch.max_rounds, or keep_fraction with a "
                "higher rollout.prompts_per_step."
            )
        if flips is not None and flips.skip_share and flips.skip_at_most < 1 and batch.max_rounds > 1:
            yield (
                "voting.prompts.flips.skip_at_most keeps skipped groups from shrinking the batch too much, but "
                "voting.batch.max_rounds already replaces skipped groups; set skip_at_most=1 to remove the limit, or "
                "skip_share=0 to skip no groups"
            )
        yield from self.gate.problems()
        yield from self._stop_problems(k) if stop_decided else ()

    def _stop_problems(self, k: int) -> list[str]:
        """Return an error message for each setting that conflicts with early stopping (`rollout.stop_decided`).

        Conflicts with `voting.rule` and `voting.equivalence` are checked elsewhere.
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
            (
                "voting.rewards and voting.verifier score all completions, but early stopping aborts some depending "
                "on timing; remove these settings"
            ): bool(self.rewards or self.verifier),
        }
        return [f"rollout.stop_decided: {why}, or set stop_decided=false" for why, is_so in unfit.items() if is_so]
