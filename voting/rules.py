"""Vote rules define how votes are weighted, how the pseudo-label is selected and how rewards are computed.

All functions are pure. In shapes, k is the number of completions in a group and C the number of answer clusters.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from quorum.configs.schema import Plugin
from quorum.configs.sections import Share
from quorum.configs.validation import choose
from quorum.configs.voting_sections import ElectionSection
from quorum.registry import Entry, Options, Registry, declare_built_ins
from quorum.types import Completion, Float32Array, Outcome, Resolution, RolloutGroup, Tally

from .election import NOBODY, Ballots, elect, elect_shared, lot, majority_decided, resolution
from .similarity import (
    ConsensusOptions,
    FieldsOptions,
    Measure,
    compare_fields,
    compare_texts,
    elect_most_similar,
    similarity_rewards,
)
from .workers.job_runner import Ask, JobResult, JobStatus, Steps

Judged = tuple[Float32Array, int]
"""A pair: the rewards of a prompt's k completions, and how many of them could not be compared with the label.

A comparison that fails or times out earns no reward, as in the official SRT and TTRL code.
"""

Decided = Callable[[Sequence[int], int], bool]
"""A test of whether a group's pseudo-label is already certain while some completions are still being generated.

It takes the votes for each answer so far and the number of unfinished completions.
"""


@dataclass(frozen=True, slots=True)
class VoteRule:
    """A voting method: the functions that turn the answers to one prompt into a pseudo-label and rewards.

    The last argument of each function is the rule's validated options.
    """

    pay: Callable[[Tally, Resolution, Ballots, Any], Float32Array] | None
    """Computes the rewards of the k completions. It is None if the rule computes them with `judge` instead.

    Its arguments are the clustered answers, the vote result, the vote counts and the rule's options.
    """
    weigh: Callable[[RolloutGroup, Any], tuple[float, ...]] = lambda group, options: ()
    """Computes how much the vote of each completion counts, from the group and the rule's options.

    It returns k non-negative weights, or an empty tuple to count every vote once.
    """
    elect: Callable[[Tally, Ballots, ElectionSection, Any], Resolution] = elect
    """The function that selects the pseudo-label.

    It takes the prompt's answers, their vote counts, the `voting.elect` settings and the rule's options.
    """
    judge: Callable[[RolloutGroup, Tally, Resolution, Any], Steps[Judged]] | None = None
    """Computes the rewards by comparing each completion with the pseudo-label in worker processes.

    A rule sets either this function or `pay`. Among the built-in rules, only `srt_compat` and `ttrl_compat` set it.
    """
    preload: tuple[str, ...] = ()
    """Setup to run once before this rule's worker processes are forked, so that each worker starts quickly.

    An entry is a module to import ("module") or a function to call ("module:function").
    """
    is_control: bool = False
    """Whether the rule is an experimental control that rewards something other than agreement."""
    refine: Callable[[RolloutGroup, Tally, Resolution, Float32Array, Any], Float32Array] | None = None
    """An optional function that adjusts the rewards by looking at the completion texts, for example to favor novelty.

    It takes the group, its clustered answers, the vote result, the k rewards from `pay` and the rule's options. It
    returns k new rewards.

    The `voting.batch.no_signal` filter can drop a group whose rewards are all equal. That filter sees the rewards
    before this adjustment.
    """
    least: float = 0.0
    """The lowest reward that the rule gives with its default options.

    If this value is negative, the rule must give it to every completion without an answer. Otherwise such completions
    must get 0.
    """
    needs_scores: Callable[[Any], bool] = lambda options: False
    """A function that takes the rule's options and returns whether the rule needs a forward pass on the learner.

    That pass computes the entropy and self-certainty of each completion.
    """
    decided: Callable[[Any], Decided | None] = lambda options: None
    """A function that takes the rule's options and returns a test for stopping a vote early, or None if unsupported.

    The test says whether the pseudo-label is certain although some completions are unfinished. Once it passes, the
    sampler stops the completions that only vote and are not trained on. The test must therefore fail as long as an
    unfinished completion could change the label or another completion's reward.
    """
    measure: Measure | None = None
    """A function that computes the similarity of each pair of answers, or None if the rule gives no partial credit.

    It runs before the pseudo-label is selected. Its results are stored in `Tally.similarities`.
    """
    is_random: bool = False
    """Whether completions with the same answer can get different rewards by chance."""
    is_balanced: bool = False
    """Whether votes are corrected by those of the batch's other groups, and all labels get the same total weight."""


def rewards_by_cluster(tally: Tally, worth: Sequence[float], abstained: float = 0.0) -> Float32Array:
    """Give each completion the reward of its answer. `worth` holds one reward for each distinct answer in `tally`.

    A completion without an answer gets the reward `abstained`.
    """
    return np.asarray([worth[number] if number >= 0 else abstained for number in tally.cluster], dtype=np.float32)


# ---- Novelty rewards (EVOL-RL, arXiv 2509.15194): the majority sets a reward's sign, and novelty sets its size
#
# Completions are compared by their n-gram counts instead of an embedding model. All sums are exact, so rewards do not
# depend on the machine or on the order of completions.

_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
"""The odd base of the polynomial hash that maps n-grams to 64-bit integers."""
# `similarities` processes this many distinct n-grams at a time. For k completions, its table of counts then takes at
# most 8 * k * _COLUMNS bytes.
_COLUMNS = 16_384
_EQUAL = 1e-12
"""Novelty scores that differ by at most this amount count as equal."""


class NoveltyOptions(Options):
    """Options of the `novelty` rule."""

    unit: Literal["characters", "tokens"] = "characters"
    """Whether n-grams consist of characters or tokens. `tokens` needs groups from a run, not plain texts."""
    n: Annotated[int, Field(ge=1, le=32)] = 4
    """The length of an n-gram, in characters or tokens."""
    mean_share: Share = 0.5
    """How the `novelty` rule blends two measures of a completion's similarity to the others. Higher similarity means a
    lower reward. 1 uses the mean similarity to the completions on the same side of the vote (majority or minority). 0
    uses the highest similarity to any other completion. Values in between give a weighted average.
    """


def sign_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: NoveltyOptions) -> Float32Array:
    """Return one reward per completion: 1 if its answer matches the pseudo-label, and -1 otherwise."""
    return np.asarray([1.0 if number == decided.label_cluster else -1.0 for number in tally.cluster], dtype=np.float32)


def refine_by_novelty(
    group: RolloutGroup, tally: Tally, decided: Resolution, rewards: Float32Array, options: NoveltyOptions
) -> Float32Array:
    """Return k rewards that favor completions whose text differs from that of the others in the group.

    The vote determines the range of a completion's reward:

    - [0.5, 1] if its answer matches the pseudo-label (the majority side).
    - [-1, -0.5] for any other answer (the minority side).
    - Exactly -1 if it has no answer.

    Within a range, the reward grows linearly with the completion's novelty, `1 - (m * mean + (1 - m) * highest)`:

    - m is `options.mean_share`.
    - `mean` is the completion's mean similarity to the other completions on its side.
    - `highest` is its highest similarity to any other completion that has an answer.

    The least and most novel completions of a side get the two ends of its range. If all completions of a side are
    equally novel, they get the middle of the range.
    """
    answered = [index for index, number in enumerate(tally.cluster) if number >= 0]
    alike = similarities([_units(group.completions[index], options.unit) for index in answered], options.n)
    made = np.full(len(tally.cluster), -1.0)
    for is_label in (True, False):
        side = [
            place for place, index in enumerate(answered) if (tally.cluster[index] == decided.label_cluster) is is_label
        ]
        novelties = [_novelty(alike, place, side, options.mean_share) for place in side]
        for place, novelty in zip(side, _rescale(novelties), strict=True):
            made[answered[place]] = (0.5 if is_label else -1.0) + 0.5 * novelty
    return made.astype(np.float32)


def similarities(sequences: Sequence[NDArray[np.uint64]], n: int) -> NDArray[np.float64]:
    """Return the [m, m] cosine similarities between the n-gram counts of m sequences.

    An empty sequence has similarity 0. A sequence shorter than n counts as a single n-gram.

    Example:
        >>> words = [np.array(word, dtype=np.uint64) for word in ([1, 2, 3], [1, 2, 3], [1, 2, 9], [7])]
        >>> similarities(words, 2).round(3).tolist()[0]
        [1.0, 1.0, 0.5, 0.0]
    """
    parts = [_hash_ngrams(sequence, n) for sequence in sequences]
    size = len(parts)
    dots = np.zeros((size, size))
    if not size:  # The label came from external votes, and no completion has an answer.
        return dots
    rows = np.repeat(np.arange(size), [len(part) for part in parts])
    grams, columns = np.unique(np.concatenate(parts), return_inverse=True)
    for start in range(0, len(grams), _COLUMNS):
        width = min(_COLUMNS, len(grams) - start)
        here = (columns >= start) & (columns < start + width)
        cells = rows[here] * width + columns[here] - start
        table = np.bincount(cells, minlength=size * width).reshape(size, width).astype(np.float64)
        dots += table @ table.T  # The sums are integers far below 2**53, so they are exact in any order.
    lengths = np.sqrt(np.diag(dots))
    lengths[lengths == 0] = 1.0
    return np.minimum(dots / np.outer(lengths, lengths), 1.0)


def _hash_ngrams(sequence: NDArray[np.uint64], n: int) -> NDArray[np.uint64]:
    n = min(n, len(sequence))
    made = np.zeros(len(sequence) - n + 1 if n else 0, dtype=np.uint64)
    for place in range(n):
        made = made * _MULTIPLIER + sequence[place : place + len(made)] + np.uint64(1)
    return made


def _units(completion: Completion, unit: str) -> NDArray[np.uint64]:
    if unit == "tokens":
        return completion.token_ids.astype(np.uint64)
    return np.frombuffer(completion.text.encode("utf-32-le", "surrogatepass"), dtype="<u4").astype(np.uint64)


def _novelty(alike: NDArray[np.float64], place: int, side: Sequence[int], mean_share: float) -> float:
    own = [alike[place, other] for other in side if other != place]
    anybody = [value for other, value in enumerate(alike[place]) if other != place]
    mean = math.fsum(own) / len(own) if own else 0.0
    return float(1.0 - (mean_share * mean + (1.0 - mean_share) * max(anybody, default=0.0)))


def _rescale(novelties: Sequence[float]) -> list[float]:
    """Rescale the values to [0, 1]. If they are all equal, return 0.5 for each."""
    low, high = min(novelties, default=0.0), max(novelties, default=0.0)
    if high - low <= _EQUAL:
        return [0.5] * len(novelties)
    return [(value - low) / (high - low) for value in novelties]


# ---- Rules that reproduce published implementations, including their quirks, so that results can be replicated
#
# Unlike the other rules, these compare each completion with the label again to compute its reward. They also depend on
# the order of completions when ties go to the first answer.


class CompatOptions(Options):
    """Options of the `srt_compat` rule, which reproduces the rewards of the official SRT code.

    That code is reward_manager/self_learning.py in the GitHub repository tajwarfahim/srt.
    """

    soft: bool = False
    """Whether to reward each completion with its answer's fraction of the votes instead of with 0 or 1. This is
    `soft_reward` in the official SRT code. The agreement threshold is then ignored.
    """


def elect_official(tally: Tally, ballots: Ballots, section: ElectionSection, options: CompatOptions) -> Resolution:
    """Select the pseudo-label as the official SRT code does.

    If `options.soft` is set, no group is dropped for low agreement, a small lead or a tie.
    """
    everybody = {"min_agreement": 0.0, "min_margin": 0.0, "tie": "first"}
    return elect(tally, ballots, section.model_copy(update=everybody) if options.soft else section)


def judge_official(group: RolloutGroup, tally: Tally, resolution: Resolution, options: CompatOptions) -> Steps[Judged]:
    """Reward a completion if math-verify finds the pseudo-label in its full text, as the official SRT code does.

    That code votes by exact text but rewards by mathematical equality. "1/2" and "0.5" therefore compete in the vote,
    yet both are rewarded if either wins. A completion without a boxed answer can also be rewarded.

    If `options.soft` is set, a completion earns the summed vote fractions of all distinct answers that it matches.
    """
    if options.soft:
        counts = Counter(answer for answer in tally.answers if answer is not None)
        labels = {answer: size / sum(counts.values()) for answer, size in counts.items()}
    else:
        labels = {str(resolution.pseudo_label): 1.0}
    subjects = tuple((label, completion.text) for label in labels for completion in group.completions)
    results = yield Ask("quorum.voting.answers.mathematics:found_in_response", subjects, is_remembered=False)
    k = len(group.completions)
    rewards = np.zeros(k, dtype=np.float64)
    late = set()
    for position, ((label, _), result) in enumerate(zip(subjects, results, strict=True)):
        if tally.outcomes[position % k] is not Outcome.INELIGIBLE:
            rewards[position % k] += labels[label] * (result.value is True)
        if result.status is not JobStatus.DONE:
            late.add(position % k)
    return rewards.astype(np.float32), len(late)


def judge_ttrl(group: RolloutGroup, tally: Tally, resolution: Resolution, options: Options) -> Steps[Judged]:
    """Reward a completion if its extracted answer mathematically equals the pseudo-label.

    This follows TTRL (test-time reinforcement learning, arXiv 2504.16084), except that answers are compared with
    math-verify and not with TTRL's own grader. Identical strings match without a comparison.
    """
    label = resolution.pseudo_label
    others = tuple(dict.fromkeys(answer for answer in tally.answers if answer not in (None, label)))
    results: list[JobResult] = []
    if others:
        pairs = tuple((label, other) for other in others)
        results = yield Ask("quorum.voting.answers.mathematics:equal", pairs, (True, 6, 15))
    verdicts = dict(zip(others, results, strict=True))
    equal = {label, *(answer for answer, result in verdicts.items() if result.value is True)}
    late = sum(answer in verdicts and verdicts[answer].status is not JobStatus.DONE for answer in tally.answers)
    return np.asarray([answer in equal for answer in tally.answers], dtype=np.float32), late


# ---- Rules that use the whole answer distribution of a group, including negative signals
#
# RESTRAIN (arXiv 2510.02172) treats every answer as a weighted pseudo-label, and penalizes all completions of a group
# without a clear majority. SCRL (arXiv 2603.19880) labels only clear majorities and adds negative labels.


class RestrainOptions(Options):
    """Options of the `restrain` rule (RESTRAIN, arXiv 2510.02172), which rewards each answer according to its votes.

    The defaults do not come from the paper. The paper reports that results are sensitive to these values.
    """

    center: Share = 1.0
    """The fraction of the votes at which an answer earns the highest reward."""
    sigma: Annotated[float, Field(gt=0)] = 0.5
    """How quickly an answer's reward falls as its fraction p of the votes moves away from `center`. The reward is
    proportional to exp(-(p - center)^2 / (2 sigma^2)). With `center=1`, a small value approaches majority voting.
    """
    kappa: Annotated[float, Field(ge=0)] = 3.0
    """The number of votes that the leading answer needs for the group to earn rewards. With fewer votes, all rewards
    are 0 and every advantage is lowered by `delta`. A group may have fewer than `kappa` voters, for example if a
    ground-truth label is its only vote. Such a group earns rewards if its vote is unanimous.
    """

    delta: Annotated[float, Field(ge=0)] = 1.0
    """The amount subtracted from every advantage in a group whose leading answer has fewer than `kappa` votes."""
    standardize: bool = False
    """Whether to normalize rewards by a standard deviation, as GRPO does. Each answer has its own divisor: the standard
    deviation of rewards that are 1 for this answer and 0 for the rest of the group. Use this with
    `learner.algorithm=dr_grpo`. The advantages then equal a weighted sum of GRPO advantages, in which each answer
    serves as the label once.
    """

    def is_backed(self, ballots: Ballots) -> bool:
        """Return whether the leading answer has enough votes for the group to earn rewards.

        It needs `kappa` votes. If the group has fewer than `kappa` voters, the vote must be unanimous.
        """
        return max(ballots.votes, default=0.0) >= min(self.kappa, ballots.num_all)


def answer_weights(ballots: Ballots, options: RestrainOptions) -> tuple[float, ...]:
    """Return the weight of each distinct answer as a pseudo-label under the `restrain` rule. The weights sum to 1.

    A weight is a Gaussian function of the answer's fraction of the votes. An answer without votes has weight 0.

    Example:
        >>> one = Ballots(votes=(2.0, 2.0, 0.0), num_all=4.0)
        >>> answer_weights(one, RestrainOptions())
        (0.5, 0.5, 0.0)
    """
    shares = [votes / ballots.num_all for votes in ballots.votes]
    # Subtract the largest exponent, so that a small sigma cannot cause 0 / 0.
    nearest = min((abs(share - options.center) for share in shares if share > 0), default=0.0)
    peak = nearest**2 / (2.0 * options.sigma**2)
    raw = [
        math.exp(peak - (share - options.center) ** 2 / (2.0 * options.sigma**2)) if share > 0 else 0.0
        for share in shares
    ]
    total = math.fsum(raw)
    return tuple(value / total for value in raw)


def elect_restrained(tally: Tally, ballots: Ballots, section: ElectionSection, options: RestrainOptions) -> Resolution:
    """Select the pseudo-label for the `restrain` rule. A tie does not drop the completions from training.

    If the leading answer has fewer votes than `options.kappa` requires, there is no label. The completions are still
    trained on, and `options.delta` is subtracted from all their advantages.
    """
    most = max(ballots.votes, default=0.0)
    if most > 0 and not options.is_backed(ballots):
        return replace(resolution(tally, NOBODY, most / ballots.denominator(section), 0.0, None), penalty=options.delta)
    return elect_shared(tally, ballots, section)


def restrain_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: RestrainOptions) -> Float32Array:
    """Return the k rewards of the `restrain` rule, in which a completion's reward depends on its answer's votes.

    The reward is a Gaussian function of the answer's fraction of the votes (see `answer_weights`). A completion without
    an answer gets 0. All completions get 0 if the leading answer has too few votes (see `options.kappa`).

    The RESTRAIN paper instead computes one loss for each answer as the label, and takes a weighted sum of the losses.
    These rewards give the same update in a single pass if both of the following hold:

    - The advantage estimator is linear in the rewards (rloo, dr_grpo or reinforce).
    - The importance ratio is 1.
    """
    if not options.is_backed(ballots):
        return np.zeros(len(tally.cluster), dtype=np.float32)
    weights = answer_weights(ballots, options)
    if options.standardize:
        weights = _divide_by_std(weights, tally.sizes, len(tally.cluster))
    return rewards_by_cluster(tally, weights)


def _divide_by_std(weights: Sequence[float], sizes: Sequence[int], k: int) -> tuple[float, ...]:
    """Divide each answer's weight by the standard deviation that GRPO would use if that answer were the label.

    `sizes[i]` of the `k` completions gave answer i. The divisor is the sample standard deviation of rewards that are 1
    for those completions and 0 for the rest. The result is 0 for an answer that all or none of the completions gave.
    """
    return tuple(
        weight / math.sqrt(size * (k - size) / (k * (k - 1))) if 0 < size < k else 0.0
        for weight, size in zip(weights, sizes, strict=True)
    )


class SelectiveOptions(Options):
    """Options of the `scrl` rule, which rewards only a clear majority and penalizes rare, high-entropy answers.

    The defaults come from the official scripts of the SCRL method, which vote with 32 completions per prompt and train
    on 16 of them.
    """

    tau_pos: Share = 0.375
    """The minimum fraction of the votes that the pseudo-label needs."""
    tau_margin: Share = 0.125
    """The minimum lead of the pseudo-label over the runner-up, as a fraction of the votes. A lead of exactly this size
    is enough here, but not in the official SCRL code.
    """
    tau_low: Share = 0.125
    """The fraction of the votes below which an answer counts as rare. A rare answer is penalized (it becomes a negative
    label) if the mean token entropy of its completions is at least the group's mean. A value of 0 disables negative
    labels, so the learner need not compute entropies for them.
    """
    mode: Literal["binary", "continuous"] = "binary"
    """How rewards are computed. With `binary`, the pseudo-label earns 1, a rare, high-entropy answer earns -1, and
    other answers earn 0. With `continuous`, the reward depends on the answer's fraction p of the votes. The
    pseudo-label then earns p - tau_pos, a rare, high-entropy answer earns p - tau_low, and other answers earn 0.
    `continuous` also subtracts an entropy term from every answer's reward (see `entropy_weight`).
    """
    entropy_weight: Annotated[float, Field(ge=0)] = 0.1
    """The strength of the entropy term in `continuous` mode. An answer's reward is lowered by this value times the
    difference, in nats, between the mean token entropy of its completions and that of the group.
    """


def needs_entropies(options: SelectiveOptions) -> bool:
    """Return whether the `scrl` rule needs token entropies from the learner under these options."""
    return options.tau_low > 0 or (options.mode == "continuous" and options.entropy_weight > 0)


def excess_entropies(tally: Tally) -> tuple[float, ...]:
    """Return, for each distinct answer, the mean entropy of its completions minus that of all completions, in nats.

    The value is 0 for an answer that only an outside voter, such as a teacher, gave. The result is empty if the learner
    has not computed entropies for the group.
    """
    if not tally.entropies:
        return ()
    mean = math.fsum(tally.entropies) / len(tally.entropies)
    by_cluster: list[list[float]] = [[] for _ in tally.sizes]
    for number, entropy in zip(tally.cluster, tally.entropies, strict=True):
        if number >= 0:
            by_cluster[number].append(entropy)
    return tuple(math.fsum(values) / len(values) - mean if values else 0.0 for values in by_cluster)


def negative_labels(tally: Tally, ballots: Ballots, winner: int, options: SelectiveOptions) -> tuple[int, ...]:
    """Return the indices of the answers that the `scrl` rule penalizes because they are rare and uncertain.

    An answer is uncertain if the mean entropy of its completions is at least that of all the prompt's completions. The
    answer with the index `winner` is never penalized. The result is empty if the learner has not computed entropies.
    """
    return tuple(
        number
        for number, excess in enumerate(excess_entropies(tally))
        if number != winner
        and tally.sizes[number]
        and ballots.votes[number] < options.tau_low * ballots.num_all
        and excess >= -_ROUNDING
    )


# The tolerance, in nats, for comparing an answer's mean token entropy with the mean of its group.
_ROUNDING = 1e-12


def elect_selective(tally: Tally, ballots: Ballots, section: ElectionSection, options: SelectiveOptions) -> Resolution:
    """Select the pseudo-label for the `scrl` rule.

    The leading answer must meet both the rule's thresholds (`tau_pos`, `tau_margin`) and those in `voting.elect`. A
    group without a pseudo-label is still kept if it has rare, high-entropy answers to penalize.
    """
    strict = section.model_copy(
        update={
            "min_agreement": max(section.min_agreement, options.tau_pos),
            "min_margin": max(section.min_margin, options.tau_margin),
        }
    )
    decided = elect(tally, ballots, strict)
    if decided.end_state is not None and negative_labels(tally, ballots, NOBODY, options):
        return replace(decided, end_state=None, is_paid=True)
    return decided


def scrl_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: SelectiveOptions) -> Float32Array:
    """Return the k rewards of the `scrl` rule, which favors the pseudo-label and penalizes rare, uncertain answers.

    A completion without an answer gets -1. `SelectiveOptions.mode` gives the other values.
    """
    negative = set(negative_labels(tally, ballots, decided.label_cluster, options))
    excess = excess_entropies(tally) or (0.0,) * len(tally.sizes)
    worth = []
    for number, votes in enumerate(ballots.votes):
        is_label, is_negative = number == decided.label_cluster, number in negative
        if options.mode == "binary":
            worth.append(float(is_label) - float(is_negative))
        else:
            share = votes / ballots.num_all
            base = share - options.tau_pos if is_label else share - options.tau_low if is_negative else 0.0
            worth.append(base - options.entropy_weight * excess[number])
    return rewards_by_cluster(tally, worth, abstained=-1.0)


# ---- Majority, soft and control rules, and the registry

_MATHEMATICS = ("quorum.voting.answers.mathematics:warm_up",)
Weight = Literal["one", "mean_logprob", "inverse_length", "self_certainty", "low_entropy"]
SCORED: tuple[Weight, ...] = ("self_certainty", "low_entropy")
"""The vote weightings that need full token distributions, which cost an extra forward pass on the learner."""


class WeightOptions(Options):
    """Options of the rules that support weighted votes."""

    weight: Weight = "one"
    """How much each completion's vote counts. `one` counts all votes equally. `mean_logprob` weights a vote by the
    geometric mean of the completion's token probabilities. `inverse_length` weights it by 1 / (number of tokens).
    `self_certainty` weights it by the mean divergence of the token distributions from uniform, in nats (arXiv
    2502.18581). `low_entropy` weights it by exp(-mean token entropy). `self_certainty` and `low_entropy` cost an extra
    forward pass on the learner.
    """


def needs_scores(options: WeightOptions) -> bool:
    """Return whether the configured vote weighting needs the learner to compute entropies or self-certainties."""
    return options.weight in SCORED


def weigh(group: RolloutGroup, options: WeightOptions) -> tuple[float, ...]:
    """Return how much the vote of each of the k completions counts, or an empty tuple if every vote counts once.

    A completion without tokens has weight 0.

    The weights `self_certainty` and `low_entropy` need values that the learner computes only for training groups. In
    other groups, such as those of an evaluation, every vote then counts once.
    """
    if options.weight == "one" or (options.weight in SCORED and group.scores is None):
        return ()
    return tuple(
        _weight(group, index, options.weight) if len(completion.token_ids) else 0.0
        for index, completion in enumerate(group.completions)
    )


def _weight(group: RolloutGroup, index: int, weight: Weight) -> float:
    completion, scores = group.completions[index], group.scores
    if weight == "inverse_length":
        return 1.0 / len(completion.token_ids)
    if weight == "mean_logprob":
        return math.exp(math.fsum(completion.rollout_logprobs.tolist()) / len(completion.token_ids))
    assert scores is not None
    if weight == "self_certainty":
        return max(0.0, scores.self_certainties[index])
    return math.exp(-scores.entropies[index])


def mix_minority_rewards(rewards: Float32Array, tally: Tally, decided: Resolution) -> Float32Array:
    """Move part of a group's reward to the answers that lost the vote, and return the k new rewards.

    `decided.minority` holds a bonus for each answer cluster. Every reward is first multiplied by 1 minus the sum of the
    bonuses. Each completion then receives the bonus of its cluster.

    This implements the mixture of majority and minority losses in TTRL-Guard (arXiv 2605.19444). The two are equal if
    the advantage estimator is linear in the reward.
    """
    if not decided.minority:
        return rewards
    left = 1.0 - math.fsum(decided.minority)
    granted = [decided.minority[number] if number >= 0 else 0.0 for number in tally.cluster]
    return np.asarray(left * rewards.astype(np.float64) + granted, dtype=np.float32)


def pay_members(tally: Tally, decided: Resolution, ballots: Ballots, options: Options) -> Float32Array:
    """Return one reward per completion: 1 if its answer matches the pseudo-label, and 0 otherwise."""
    return np.asarray([number >= 0 and number == decided.label_cluster for number in tally.cluster], dtype=np.float32)


class SoftOptions(WeightOptions):
    """Options of the `soft` rule."""

    denominator: Literal["parsed", "all"] = "parsed"
    """An answer's reward is its vote count divided by this total. `parsed` counts only completions with an answer, as
    the official SRT code does. `all` counts every completion.
    """


def soft_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: SoftOptions) -> Float32Array:
    """Return [k] rewards: the fraction of the votes that each completion's answer received. Abstentions get 0.

    If all k completions answer and have weight 1, the rewards sum to `sum(cluster_size ** 2) / k`.
    """
    denominator = ballots.num_parsed if options.denominator == "parsed" else ballots.num_all
    return rewards_by_cluster(tally, [votes / denominator for votes in ballots.votes])


class ResampledOptions(Options):
    """Options of the `resampled` rule, which repeats the vote on subsets of the group."""

    share: Annotated[float, Field(gt=0, le=1)] = 0.5
    """The size of each subset, as a fraction of the group. A value of 1 gives a plain majority vote."""


def resampled_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: ResampledOptions) -> Float32Array:
    """Return k rewards: for each completion, the probability that its answer wins a vote among part of the group.

    The voters are the completion itself and a random subset of the others. The probability is computed exactly, and a
    tie counts as a loss. Unlike in a plain majority vote, an answer with a narrow lead earns only slightly more than
    the runner-up.
    """
    votes = [round(number) for number in ballots.votes]
    num_all = round(ballots.num_all)
    wins = _subset_win_probabilities(tuple(sorted(votes)), num_all, max(1, round(options.share * num_all)))
    return rewards_by_cluster(tally, [wins.get(number, 0.0) for number in votes])


@lru_cache(maxsize=4096)
def _subset_win_probabilities(votes: tuple[int, ...], num_all: int, size: int) -> dict[int, float]:
    """Return, for each answer, the probability that it wins a vote among a random subset of the voters.

    `votes` holds the vote count of each answer among all `num_all` voters. The subset has `size` voters. One of them
    gave the answer in question, and the rest are chosen at random.

    Answers with equal vote counts have equal probabilities, so the result maps each vote count to its probability.

    Example:
        >>> _subset_win_probabilities((1, 3), 4, 2)  # 2 of the 3 other voters support the larger answer.
        {1: 0.0, 3: 0.6666666666666666}
    """
    wins = {}
    for own in sorted({number for number in votes if number}):
        others = list(votes)
        others.remove(own)
        won = 0
        for drawn in range(1, min(own, size) + 1):
            # ways[n] counts the ways to choose n other voters so that every other answer has fewer than `drawn` votes.
            ways = [math.comb(num_all - sum(votes), n) for n in range(size - drawn + 1)]
            for other in others:
                few = [math.comb(other, n) for n in range(min(drawn, other + 1))]
                ways = [sum(few[n] * ways[at - n] for n in range(min(len(few), at + 1))) for at in range(len(ways))]
            won += math.comb(own - 1, drawn - 1) * ways[-1]
        wins[own] = won / math.comb(num_all - 1, size - 1)
    return wins


class RandomOptions(Options):
    """Options of the `random` control rule."""

    probability: Annotated[float, Field(ge=0, le=1)] = 0.5
    """The probability that a completion gets reward 1."""
    seed: int = 0
    """The random seed for the rewards. It is combined with the group ID and the completion index."""


def random_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: RandomOptions) -> Float32Array:
    """Return one random reward per completion: 1 with `options.probability`, and otherwise 0 (arXiv 2506.10947)."""
    drawn = [
        int.from_bytes(lot(options.seed, tally.group_id, f"reward/{index}"), "big") / 2**64
        for index in range(len(tally.cluster))
    ]
    return np.asarray([value < options.probability for value in drawn], dtype=np.float32)


def format_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: Options) -> Float32Array:
    """Return one reward per completion: 1 if it has any answer, and 0 otherwise."""
    return np.asarray([number >= 0 for number in tally.cluster], dtype=np.float32)


def inverted_rewards(tally: Tally, decided: Resolution, ballots: Ballots, options: Options) -> Float32Array:
    """Return one reward per completion: 1 if its answer lost the vote, and 0 if it won or there is no answer."""
    return np.asarray([number >= 0 and number != decided.label_cluster for number in tally.cluster], dtype=np.float32)


def elect_always(tally: Tally, ballots: Ballots, section: ElectionSection, options: Options) -> Resolution:
    """Select the answer with the most votes as the pseudo-label. Train on the completions even if no answer wins."""
    return replace(elect(tally, ballots, section), end_state=None, is_paid=True)


def _early_stop_always(options: Options) -> Decided:
    return majority_decided


def _early_stop_if_unweighted(options: WeightOptions) -> Decided | None:
    return majority_decided if options.weight == "one" else None


def _early_stop_unless_soft(options: CompatOptions) -> Decided | None:
    return None if options.soft else majority_decided


VOTE_RULES: Registry = {
    "majority": Entry(
        VoteRule(pay_members, weigh, needs_scores=needs_scores, decided=_early_stop_if_unweighted), WeightOptions
    ),
    "balanced": Entry(VoteRule(pay_members, is_balanced=True)),
    "soft": Entry(VoteRule(soft_rewards, weigh, elect_shared, needs_scores=needs_scores), SoftOptions),
    "resampled": Entry(VoteRule(resampled_rewards, elect=elect_shared), ResampledOptions),
    "restrain": Entry(VoteRule(restrain_rewards, elect=elect_restrained), RestrainOptions),
    "scrl": Entry(
        VoteRule(scrl_rewards, elect=elect_selective, least=-1.0, needs_scores=needs_entropies), SelectiveOptions
    ),
    "novelty": Entry(VoteRule(sign_rewards, refine=refine_by_novelty, least=-1.0), NoveltyOptions),
    "fields": Entry(VoteRule(similarity_rewards, elect=elect_most_similar, measure=compare_fields), FieldsOptions),
    "consensus": Entry(VoteRule(similarity_rewards, elect=elect_most_similar, measure=compare_texts), ConsensusOptions),
    "random": Entry(
        VoteRule(random_rewards, elect=elect_always, is_control=True, is_random=True, decided=_early_stop_always),
        RandomOptions,
    ),
    "format_only": Entry(VoteRule(format_rewards, elect=elect_always, is_control=True, decided=_early_stop_always)),
    "inverted": Entry(VoteRule(inverted_rewards, is_control=True, decided=_early_stop_always)),
    "srt_compat": Entry(
        VoteRule(
            None, elect=elect_official, judge=judge_official, preload=_MATHEMATICS, decided=_early_stop_unless_soft
        ),
        CompatOptions,
    ),
    "ttrl_compat": Entry(VoteRule(None, judge=judge_ttrl, preload=_MATHEMATICS, decided=_early_stop_always)),
}
"""The registry of vote rules, which maps each name allowed in `voting.rule` to a `VoteRule` and its options class."""
declare_built_ins("rule", VOTE_RULES)


def make_rule(plugin: Plugin) -> tuple[VoteRule, Any]:
    """Return the configured vote rule and its validated options.

    Raises:
        ConfigError: The name is unknown or the options are invalid.
    """
    return choose(VOTE_RULES, plugin, "voting.rule")
