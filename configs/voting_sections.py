"""Settings for voting: how pseudo-labels are selected, which completions are trained on, and the voting workers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Annotated, Literal

from pydantic import Field, PrivateAttr, field_validator

from quorum.registry import built_in_name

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
    WorkerCount,
)


class ElectionSection(Section):
    """Settings for selecting a prompt's pseudo-label from the votes of its completions."""

    denominator: Literal["all", "parsed"] = "all"
    """Which completions count when computing agreement, the winning answer's fraction of the votes. `all` counts every
    completion that may vote, even one without an answer. `parsed` counts only those with an extracted answer.
    """
    tie: Literal["nobody", "first", "seeded"] = "nobody"
    """How to break a tie for the most votes. `nobody` selects no label, `first` takes the answer that appears first
    among the completions, and `seeded` picks one at random.
    """
    tie_seed: int = 0
    """Random seed for breaking ties if `tie` is `seeded`. The choice also depends on the answers and on the ID of the
    prompt's group of completions, but not on the order of the completions.
    """
    min_agreement: Share = 0.0
    """Minimum fraction of the votes that an answer needs to become the pseudo-label."""
    min_margin: Share = 0.0
    """Minimum lead of the winning answer over the runner-up, as a fraction of the votes."""


class BatchSection(Section):
    """Settings that remove some prompts, with all their completions, from a step's batch before training."""

    unlabeled: Literal["drop", "zero_reward"] = "drop"
    """What to do with a prompt's completions if the vote selects no pseudo-label. `drop` removes them from the batch
    and from the loss normalization. `zero_reward` keeps them in the batch, with reward 0 and no KL penalty.
    """
    no_signal: Literal["keep", "drop"] = "keep"
    """Whether to keep or drop a prompt whose completions all have the same reward, and so have zero advantage."""
    keep_fraction: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Train only on this fraction of each step's prompts, choosing those with the clearest majority answer."""
    max_rounds: PositiveInt = 1
    """Maximum number of generation rounds per step. Each round after the first samples new prompts to replace those
    that were filtered out (dynamic sampling).
    """


class TrainSubsetSection(Section):
    """Settings for training on only some of each prompt's completions. All completions still vote."""

    num_completions: PositiveInt | None = None
    """Number of completions per prompt to train on. None uses all of them."""
    choose: Literal["first", "random", "stratified"] = "first"
    """How to choose the completions to train on. `first` takes them in index order. `random` samples uniformly.
    `stratified` keeps the answers in about the same proportions as among all of the prompt's completions.
    """
    seed: int = 0
    """Random seed for choosing the completions to train on, if `choose` is `random` or `stratified`. It is combined
    with the ID of each group of completions.
    """
    entropy_iqr: NonNegativeFloat | None = None
    """Exclude completions with unusually low entropy from training. A completion is excluded if its mean token entropy
    is below Q1 - entropy_iqr * (Q3 - Q1), where Q1 and Q3 are the quartiles over the prompt's completions. M-GRPO
    (arXiv 2512.13070) uses 0.75. The filter costs one extra forward pass in the learner, and None disables it.
    """


class GateSection(Section):
    """A filter that skips training on prompts that are too ambiguous or too easy (arXiv 2505.21444, appendix I.7).

    The filter looks at agreement, the fraction of a prompt's votes that go to the majority answer. Each bound is a
    number, or a schedule `{start, end, steps, begin, shape}` over the training steps. The pseudo-label of a skipped
    prompt is still recorded. Prompts that train on a ground-truth label are never skipped.
    """

    min_agreement: Ramp = Ramp.constant(0.0)
    """Skip a prompt if its majority answer has less than this fraction of the votes. The outcome is recorded as
    `dropped:below_threshold`. 0 skips none.
    """
    max_agreement: Ramp = Ramp.constant(1.0)
    """Skip a prompt if its majority answer has more than this fraction of the votes. The outcome is recorded as
    `dropped:above_threshold`. 1 skips none.
    """

    @property
    def is_open(self) -> bool:
        """Whether this filter is off, which means that `min_agreement` is 0 and `max_agreement` is 1 at every step."""
        return self.min_agreement.greatest == 0 and self.max_agreement.least == 1

    def problems(self) -> Iterator[str]:
        """Yield an error message if the highest `min_agreement` of the run is above its lowest `max_agreement`."""
        low, high = self.min_agreement.greatest, self.max_agreement.least
        if low > high:
            yield (
                f"voting.gate: min_agreement reaches {low:g} and max_agreement {high:g}, so no group could pass; keep "
                "min_agreement below max_agreement over the whole run"
            )


class FlipSection(Section):
    """Down-weights prompts whose pseudo-label keeps changing during training (TTRL-Guard, arXiv 2605.19444).

    Each time a prompt gets a pseudo-label, the label is compared with the prompt's previous one. A change is called a
    flip. The flip rate is the fraction of flips among the prompt's last `window` labels, including the current one. A
    prompt keeps its full weight in the loss the first time it is labeled.
    """

    window: PositiveInt = 5
    """Number of recent pseudo-labels per prompt to look back on. They determine how often the prompt's label changes
    and how large its majority is on average.
    """
    threshold: Share = 0.3
    """A prompt's pseudo-label counts as unstable if it changed in more than this fraction of the last `window` steps
    that labeled the prompt. `confident_discount` and `minority_share` apply only to such prompts.
    """
    discount: Share = 0.5
    """How strongly to down-weight a prompt whose pseudo-label keeps changing. Its loss is multiplied by 1 - discount *
    r, where r is the fraction of its last `window` labels that differed from the label before.
    """
    confident_discount: Share = 0.3
    """Extra down-weighting for a prompt whose pseudo-label keeps changing although it wins by a large majority. If the
    label has more than the fraction `confident` of the votes, the loss is also multiplied by 1 - confident_discount.
    """
    confident: Share = 0.6
    """Fraction of the votes above which a majority counts as confident. A prompt whose pseudo-label is confident but
    keeps changing is down-weighted further, by `confident_discount`.
    """
    minority_share: Share = 0.3
    """Fraction of the reward that goes to minority answers if a prompt's pseudo-label keeps changing. Each minority
    answer gets a part in proportion to its votes. 0 rewards only the majority answer.
    """
    minority_votes: Share = 0.25
    """A minority answer is rewarded only if at least this fraction of the prompt's completions give it. See
    `minority_share`.
    """
    skip_share: Share = 0.7
    """Probability of skipping a prompt whose pseudo-label changed earlier but is now stable, as `locked` defines it.
    The outcome is recorded as `dropped:relocked`. 0 skips none.
    """
    skip_at_most: Share = 0.25
    """Maximum fraction of the prompts in one round of generation that `skip_share` may skip. At least one prompt can
    always be skipped.
    """
    locked: Share = 0.7
    """A pseudo-label that changed earlier counts as stable again if the majority's fraction of the votes is above this
    value, averaged over the prompt's last `window` labels. The prompt is then skipped with probability `skip_share`.
    """
    seed: NonNegativeInt = 0
    """Random seed for choosing which prompts to skip (see `skip_share`). It is combined with the ID of each group of
    completions.
    """

    @property
    def memory(self) -> int:
        """Number of past vote results that are stored for each prompt."""
        return max(20, 3 * self.window)


class PromptSection(Section):
    """Settings that weight each prompt's loss by how consistently the model has answered that prompt in the past."""

    table: UserPath | None = None
    """Path of a table that `quorum label` wrote for the run's initial model. It is used to down-weight prompts that
    this model answers inconsistently, as in RESTRAIN (arXiv 2510.02172). If the majority answer has the fraction a of
    the votes, the prompt's loss weight is exp(-(1 - a)^2 / (2 sigma^2)). Prompts missing from the table have weight 1.
    None disables this weighting.
    """
    sigma: PositiveFloat = 0.5
    """Width of the Gaussian in the formula for loss weights under `table`. A smaller value gives less weight to prompts
    that the initial model answers inconsistently.
    """
    flips: FlipSection | None = None
    """Weight prompts by how often their pseudo-label changes (TTRL-Guard). None disables this weighting."""


class VotingServiceSection(Section):
    """Settings for the voting workers, which extract and compare answers and compute rewards."""

    num_replicas: WorkerCount = 1
    """Number of voting workers (Ray actors)."""
    max_replicas: WorkerCount | None = None
    """Maximum number of voting workers under autoscaling. Workers are added while completions are waiting for a vote,
    and idle workers are removed. None keeps the number fixed at `num_replicas`.
    """
    max_open_groups: PositiveInt = 64
    """Maximum number of prompts whose completions one voting worker processes at a time. Further prompts wait."""
    num_workers: WorkerCount = 1
    """Number of subprocesses per voting worker for parsing and comparing answers. Subprocesses are used so that a
    comparison that hangs can be killed. Slow comparisons run in a second pool of the same size, which starts when it is
    first needed.
    """
    cpu_seconds: PositiveFloat = 2.0
    """CPU time limit for parsing one answer or comparing two answers in a subprocess."""
    group_seconds: PositiveFloat = 60.0
    """Time limit for parsing and comparing all answers to one prompt in subprocesses. Time spent waiting in a queue
    does not count. Answers that are still unprocessed at the limit count as timed out.
    """
    reward_workers: WorkerCount = 8
    """Maximum number of subprocesses that each voting worker starts for reward functions. A subprocess scores one
    prompt's completions at a time. Raise the number if the function waits for a server, and lower it if the function
    loads a model.
    """
    reward_seconds: PositiveFloat = 60.0
    """Time limit for one reward function to score one prompt's completions, not counting time spent in a queue."""
    reward_retries: NonNegativeInt = 0
    """Number of times to retry a reward function that fails or times out. The run ends with an error if the last
    attempt fails too.
    """


class AlarmSection(Section):
    """Thresholds for alarms about answer extraction.

    An alarm is logged as an event and counted in `vote/num_alarms`.
    """

    unparsed: Share = 0.5
    """Raise an alarm if more than this fraction of completions has no extractable answer. The same limit applies to
    ineligible answers, such as empty lists, and to invalid SQL queries.
    """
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
    keep_stop_string: bool = False
    """Whether a plug-in extractor always receives a stop string that closes the answer, such as `</answer>`. If false,
    the plug-in receives that string only if it finds no answer without it.
    """
    truncated: Literal["abstain", "vote"] = "abstain"
    """Whether a completion that was truncated at the token limit abstains or votes."""
    equivalence: Plugin = Plugin(name="value")
    """The check that decides whether two answers are equivalent. If unset, it is `exact` for an extractor that reads no
    numbers, and with `voting.labels=remembered` or `rollout.stop_decided`, which compare text.
    """
    labels: Plugin = Plugin(name="vote")
    """Source of the labels, such as the policy's majority vote, a teacher model, a label table or the ground truth."""
    rule: Plugin = Plugin(name="majority")
    """The vote rule, which weights the votes and computes rewards from agreement with the label."""
    rewards: tuple[RewardTerm, ...] = ()
    """Rewards to combine in a weighted sum. Each item is a reward function in the style of TRL or verl, `vote` (the
    majority-vote reward) or `self_certainty` (the policy's confidence). An empty list uses only the vote's reward.
    """
    verifier: RewardFunction | None = None
    """A function that checks each completion before the vote. Its score multiplies the weight of the completion's vote,
    so 0 rejects the answer. It has the signature of a reward function, but receives the completion's own answer instead
    of the pseudo-label.
    """
    columns: tuple[str, ...] = ()
    """Extra data columns to pass to reward functions and other voting code with each prompt. A dotted name selects a
    nested field. Naming a column that can hold the ground-truth answer is an error. These columns are added to the
    question only if the data source's `prompt_template` names them.
    """
    elect: ElectionSection = ElectionSection()
    """Tie-breaking and thresholds for selecting the pseudo-label."""
    batch: BatchSection = BatchSection()
    """Which prompts are removed from a step's batch, and whether new prompts replace them."""
    gate: GateSection = GateSection()
    """A filter that skips prompts whose majority is too small or too large. Its bounds can follow a schedule."""
    prompts: PromptSection = PromptSection()
    """Per-prompt weights for the loss."""
    train: TrainSubsetSection = TrainSubsetSection()
    """Settings for training on only some of each prompt's completions. All completions still vote."""
    service: VotingServiceSection = VotingServiceSection()
    """Number of voting workers and their time limits."""
    alarms: AlarmSection = AlarmSection()
    """Alarm thresholds for failed answer extraction."""
    _stop: tuple[str, ...] = PrivateAttr(default=())
    _source_extractors: tuple[str, ...] = PrivateAttr(default=())
    _has_tools: bool = PrivateAttr(default=False)

    @field_validator("rewards")
    @classmethod
    def _check_term_names(cls, terms: tuple[RewardTerm, ...]) -> tuple[RewardTerm, ...]:
        names = [term.key for term in terms]
        for term in terms:
            if names.count(term.key) > 1 or (
                term.key in (VERIFIER, TOTAL, VOTE, SELF_CERTAINTY) and not term.is_built_in
            ):
                raise ValueError(
                    f"each reward term needs a unique name for its metrics, but the name {term.key!r} of the term "
                    f"{term.function} is already in use. Remove this term from the list, or give it another `name`."
                )
        if terms and not any(term.weight for term in terms):
            raise ValueError(
                "every term has the weight 0, so no completion would earn a reward. To train on the majority vote and "
                f"only log the listed rewards, add `{VOTE}` to the list."
            )
        return terms

    def for_comparing(self, equivalence: Plugin) -> VotingSection:
        """Return settings that only compare answers with `equivalence`."""
        return VotingSection(extractor=self.extractor, equivalence=equivalence, service=self.service)

    @property
    def has_tools(self) -> bool:
        """Whether the run sets `rollout.tools`."""
        return self._has_tools

    def with_tools(self, has_tools: bool) -> VotingSection:
        """Return a copy of these settings that knows whether the run has tools."""
        copy = self.model_copy()
        copy._has_tools = has_tools
        return copy

    @property
    def source_extractors(self) -> tuple[str, ...]:
        """The extractors that the run's data sources select instead of `extractor`."""
        return self._source_extractors

    def with_source_extractors(self, names: Iterable[str | None]) -> VotingSection:
        """Return a copy of these settings that knows the extractors of the run's data sources."""
        copy = self.model_copy()
        copy._source_extractors = tuple(sorted(set(filter(None, names))))
        return copy

    @property
    def hidden_stop(self) -> tuple[str, ...]:
        """The strings of `rollout.stop` that a plug-in extractor is first called without, unless `keep_stop_string`."""
        return self._stop

    def hiding_stop(self, stop: tuple[str, ...]) -> VotingSection:
        """Return a copy of these settings that knows the run's stop strings."""
        copy = self.model_copy()
        copy._stop = stop
        return copy

    @property
    def functions(self) -> dict[str, RewardFunction]:
        """The user's reward functions and the optional `verifier` function, keyed by the names used in the metrics."""
        terms: dict[str, RewardFunction] = {term.key: term for term in self.rewards if not term.is_built_in}
        return terms if self.verifier is None else terms | {VERIFIER: self.verifier}

    @property
    def similarity_function(self) -> str | None:
        """The user's function, as "module:function", with which a rule like `consensus` compares answers, if any."""
        name = str(self.rule.options.get("similarity"))
        return name if ":" in name else None

    @property
    def uses_own_vote(self) -> bool:
        """Whether the label source is `vote`, under any registered name."""
        return built_in_name("labels", self.labels.name) == "vote"

    @property
    def runs_queries(self) -> bool:
        """Whether the equivalence is `sql`, under any registered name."""
        return built_in_name("equivalence", self.equivalence.name) == "sql"

    @property
    def uses_self_certainty(self) -> bool:
        """Whether `rewards` has the term `self_certainty`."""
        return any(term.function == SELF_CERTAINTY for term in self.rewards)

    def problems(self, k: int, *, vote_seconds: float, stop_decided: bool = False) -> Iterator[str]:
        """Yield an error message for each conflict between settings, given `k` completions per prompt.

        `vote_seconds` is the setting `deadlines.vote_seconds`, and `stop_decided` is `rollout.stop_decided`.
        """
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
                "combined. To replace low-agreement groups, use voting.elect.min_agreement with "
                "voting.batch.max_rounds. To only drop them, use voting.batch.keep_fraction and raise "
                "rollout.prompts_per_step."
            )
        if batch.unlabeled == "zero_reward" and (batch.no_signal == "drop" or batch.max_rounds > 1):
            yield (
                "voting.batch.unlabeled=zero_reward keeps groups without a label, which no_signal=drop and "
                "max_rounds would drop and replace; use voting.batch.unlabeled=drop with those settings"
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
                "voting.batch.max_rounds already replaces skipped groups; set voting.prompts.flips.skip_at_most=1 to "
                "remove the limit, or voting.prompts.flips.skip_share=0 to skip no groups"
            )
        yield from self.gate.problems()
        yield from self._stop_problems(k) if stop_decided else ()

    def _stop_problems(self, k: int) -> list[str]:
        """Return an error message for each setting that rules out `rollout.stop_decided`.

        That setting aborts a prompt's `k` completions early once the majority is certain. Conflicts with `voting.rule`
        and `voting.equivalence` are checked elsewhere.
        """
        m, reading = self.train.num_completions, self.extractor.options
        reads_calls = built_in_name("extractor", self.extractor.name) == "tool_call"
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
                "decide them; use voting.labels=vote"
            ): self.labels.name != "vote",
            (
                "voting.rewards and voting.verifier score all completions, but early stopping aborts some depending "
                "on timing; remove these settings"
            ): bool(self.rewards or self.verifier),
            (
                "voting.extractor=tool_call reads each prompt's tool definitions, which early "
                "stopping does not have; list the definitions in voting.extractor.options.tools"
            ): reads_calls and reading.get("tools", "tools") in self.columns,
        }
        return [
            f"rollout.stop_decided: {why}, or set rollout.stop_decided=false" for why, is_so in unfit.items() if is_so
        ]
