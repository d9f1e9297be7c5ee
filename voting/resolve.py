"""The second voting phase, which selects the pseudo-labels for all groups of a step. The functions are pure.

This phase also drops groups whose agreement is too low or too high. Two optional methods weight a group by what is
known about its prompt:

- TTRL-Guard (arXiv 2605.19444) lowers the weight of a prompt whose pseudo-label keeps changing (flipping) between
  steps, and gives part of the reward to its minority answers. It also randomly skips prompts whose label has become
  stable again after a flip.
- RESTRAIN (arXiv 2510.02172) weights each prompt by how strongly the initial model's answers to it agreed.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from quorum.configs.reward_sections import VERIFIER
from quorum.configs.schema import RunConfig, VotingSection
from quorum.configs.validation import check_plugin
from quorum.configs.voting_sections import FlipSection, GateSection, PromptSection
from quorum.types import EndState, Resolution, Tally

from .answers.sql_execution import RESULT, is_same_result
from .balance import with_label_weights, with_offsets
from .election import MAJORITY, NOBODY, Ballots, lot, no_label
from .equivalence import EQUIVALENCES, make_equivalence
from .extract import EXTRACTORS
from .ineligible import is_blocked
from .rewards.rewards import checked_rule_rewards, earns_without_label, sum_terms
from .rules import VOTE_RULES, VoteRule, make_rule, mix_minority_rewards
from .similarity import similarity_problems, support
from .sources import LABEL_SOURCES, make_source

# ---- Inputs besides the answers: the training step and the history of each prompt


class Streak(NamedTuple):
    """How consistently a prompt had been answered at one point in training. Adaptive sampling uses it."""

    group_id: int
    """The ID of the prompt's latest group of completions at that point."""
    answer: str | None
    """The pseudo-label of that group, or None if it had none."""
    length: int
    """The total number of completions in the prompt's latest consecutive groups that were unanimous for `answer`."""
    mean_tokens: float
    """The mean length of that group's completions."""


@dataclass(frozen=True, slots=True)
class PromptPast:
    """The voting history of one prompt. A "visit" is one occurrence of the prompt in a training step."""

    label: str | None = None
    """The prompt's most recent pseudo-label, or None if it has never had one."""
    flips: tuple[bool, ...] = ()
    """For each recent vote on the prompt, whether the pseudo-label changed in that vote. The oldest entry is first.

    There is no entry for a vote that gave no label, or for the vote that gave the prompt its first label.
    """
    agreements: tuple[float, ...] = ()
    """The winning answer's fraction of the votes in each recent vote that gave a pseudo-label, oldest first.

    Unlike `flips`, this tuple includes the vote that gave the prompt its first label, so it can be one entry longer.
    """
    base_agreement: float | None = None
    """The agreement measured for this prompt before training, read from the file `voting.prompts.table`.

    It is None if that file has no entry for the prompt.
    """
    votes: Mapping[str, int] = field(default_factory=dict)
    """The number of votes for each answer in earlier steps. It is filled only if `voting.labels` uses past votes."""
    first: tuple[int, ...] = ()
    """Hashes of the answers that the policy gave to this prompt early in training.

    They are taken the first time that at least half of the prompt's completions have an answer.
    """
    streaks: tuple[Streak, ...] = ()
    """The prompt's streak of agreeing completions after each recent vote. Only adaptive sampling fills it."""

    def with_visit(self, has_flipped: bool | None, agreement: float) -> PromptPast:
        """Return a copy of this history with one more vote appended. The stored `label` is not updated.

        `has_flipped` says whether the vote changed the pseudo-label, and is None if the prompt had no label before.
        `agreement` is the winning answer's fraction of the votes.
        """
        flips = self.flips if has_flipped is None else (*self.flips, has_flipped)
        return replace(self, flips=flips, agreements=(*self.agreements, agreement))

    def flip_rate(self, window: int) -> float:
        """Return the fraction of the prompt's last `window` votes in which its pseudo-label changed.

        The result is 0 until the prompt has been labelled twice.

        Example:
            >>> PromptPast(flips=(True, True, False, False)).flip_rate(3)
            0.3333333333333333
        """
        recent = self.flips[-window:]
        return sum(recent) / len(recent) if recent else 0.0


@dataclass(frozen=True, slots=True)
class StepContext:
    """The state of training that pseudo-label selection depends on: the step number and each prompt's earlier votes."""

    step: int = 0
    """The number of completed training steps. Settings that follow a schedule take their value for this step."""
    pasts: Sequence[PromptPast] = ()
    """The earlier votes on each group's prompt, in group order. An empty sequence means that none are known."""
    short: Collection[int] = ()
    """The positions of the groups that adaptive sampling stopped after their first wave. They get no rewards."""
    rounds: Sequence[int] = ()
    """Each group's round of generation within its training step, from 0. Only the rule `balanced` reads it."""

    def past(self, position: int) -> PromptPast:
        """Return the earlier votes on the prompt at index `position` in the batch."""
        return self.pasts[position] if self.pasts else PromptPast()


NO_CONTEXT = StepContext()
"""The training state to assume if the caller gives none: step 0, with no earlier votes on any prompt."""


def has_flipped(label: str, before: str | None, answers_of_winning_cluster: Collection[str]) -> bool | None:
    """Return whether a prompt's new pseudo-label, `label`, differs from its previous one, `before`.

    `answers_of_winning_cluster` holds all spellings of the new label in this vote. If `before` is among them, as "1/2"
    may be for "0.5", the label has not changed.

    Return None if the prompt had no label before. Also return None if `before` is the result of an SQL query and the
    result of the new query is unknown.
    """
    if before is None or (not answers_of_winning_cluster and before != label and RESULT.fullmatch(before)):
        return None
    return before != label and not any(is_same_result(before, answer) for answer in answers_of_winning_cluster)


def label_to_remember(label: str, answers_of_winning_cluster: Collection[str]) -> str:
    """Return the form in which to store a pseudo-label, so that the prompt's next vote can detect a change.

    Normally this is `label` itself. For an SQL query, it is the summary of the query's result, which is taken from the
    answers that are equivalent to the label (`answers_of_winning_cluster`).
    """
    return min(filter(RESULT.fullmatch, answers_of_winning_cluster), default=label)


def answer_key(answer: str) -> int:
    """Return a 32-bit hash of an answer, so that it can be stored compactly."""
    return zlib.crc32(answer.encode("utf-8", "surrogatepass"))


def largest_cluster(sizes: Sequence[int]) -> int | None:
    """Return the index of the largest count in `sizes`, or None if there is a tie or all counts are 0.

    Example:
        >>> largest_cluster([1, 3]), largest_cluster([2, 2]), largest_cluster([0])
        (1, None, None)
    """
    top = max(sizes, default=0)
    return sizes.index(top) if top and sizes.count(top) == 1 else None


def winning_answers(answers: Sequence[str | None], cluster: Sequence[int], winner: int) -> set[str]:
    """Return every spelling of the answer that won a vote, or an empty set if no answer won.

    `cluster[i]` numbers `answers[i]` so that equivalent answers share a number. `winner` is the number that won.

    Example:
        >>> sorted(winning_answers(["1/2", "0.5", None, "3"], [0, 0, -1, 1], 0))
        ['0.5', '1/2']
    """
    if winner < 0:
        return set()
    return {answer for answer, number in zip(answers, cluster, strict=True) if number == winner and answer is not None}


MAX_STORED_ANSWERS = 32
"""The maximum number of distinct answers whose votes are stored per prompt. The most frequent ones are kept."""
INELIGIBLE_PREFIX = "\0"
"""Marks an ineligible answer in a prompt's stored votes."""


def update_vote_counts(past: Mapping[str, int], tally: Tally) -> dict[str, int]:
    """Return a prompt's vote count per answer: the earlier counts in `past` plus the new answers in `tally`.

    Only the `MAX_STORED_ANSWERS` most frequent answers are kept. Ineligible answers are stored too. Otherwise, rare
    invented answers would add up over the steps until they outnumber the completions that decline in one step.
    """
    votes = Counter(past)
    votes.update(answer for answer in tally.answers if answer is not None)
    # The representative of an SQL query is the query, but its stored answer is the query's result.
    stored = {
        tally.representatives[n]: answer for n, answer in zip(tally.cluster, tally.answers, strict=True) if answer
    }
    votes.update(INELIGIBLE_PREFIX + stored.get(one, one) for one in tally.ineligible if one is not None)
    return dict(sorted(votes.items(), key=lambda item: (-item[1], item[0]))[:MAX_STORED_ANSWERS])


def add_past_votes(tally: Tally, past: PromptPast) -> Tally:
    """Return a copy of a prompt's counted answers (`tally`) with the votes from earlier training steps added.

    The earlier votes are stored as outside votes, like those of a teacher model. An earlier answer matches a current
    one only if their texts are identical. Past votes therefore cannot be combined with an equivalence such as
    `math_verify`, which equates different texts.
    """
    own = sum(size > 0 for size in tally.sizes)  # Clusters with only external votes come after these.
    number_of = {answer: n for answer, n in zip(tally.answers, tally.cluster, strict=True) if answer is not None}
    votes = {answer: count for answer, count in past.votes.items() if not answer.startswith(INELIGIBLE_PREFIX)}
    for answer in filter(RESULT.fullmatch, votes):  # Only one of two queries with the same rows may have sorted them.
        numbers = {
            n for one, n in zip(tally.answers, tally.cluster, strict=True) if one and is_same_result(one, answer)
        }
        if len(numbers) == 1:
            number_of[answer] = numbers.pop()
    ineligible = [
        answer.removeprefix(INELIGIBLE_PREFIX) for answer in Counter(past.votes).elements() if answer not in votes
    ]
    names = [*tally.representatives[:own], *(answer for answer in votes if answer not in number_of)]
    number_of |= {name: own + n for n, name in enumerate(names[own:])}
    return replace(
        tally,
        sizes=(*tally.sizes[:own], *(0 for _ in names[own:])),
        representatives=tuple(names),
        jury=tuple(number_of[answer] for answer, count in votes.items() for _ in range(count))
        + (NOBODY,) * len(ineligible),
        jury_ineligible=tuple(names[number_of[answer]] if answer in number_of else answer for answer in ineligible),
        jury_provenance="remembered" if past.votes else "",
    )


# ---- Label selection and filtering


def resolve(tallies: Sequence[Tally], section: VotingSection, context: StepContext = NO_CONTEXT) -> list[Resolution]:
    """Select the pseudo-label of every group in a step, then filter and weight the groups.

    `tallies` holds the clustered answers of each group. The result has one entry per group, in the same order.

    Raises:
        ConfigError: The rule or label source is unknown, or its options are invalid.
        ValueError: `context.pasts` is not empty and does not have one entry per tally.
    """
    rule, options = make_rule(section.rule)
    source, _ = make_source(section.labels)
    if context.pasts and len(context.pasts) != len(tallies):
        raise ValueError(
            f"Got {len(tallies)} tallies but {len(context.pasts)} prompt histories. Pass one history per tally in "
            "context.pasts, or none at all."
        )
    pasts = [context.past(position) for position in range(len(tallies))]
    counted = [source.ballots(tally) for tally in tallies]
    counted = with_offsets(tallies, counted, context.rounds) if rule.is_balanced else counted

    def decide(tally: Tally, ballots: Ballots, past: PromptPast) -> Resolution:
        decided = _block_outvoted(rule.elect(tally, ballots, section.elect, options), tally, ballots, rule)
        if tally.jury_provenance and source.voters(tally) != "own":
            decided = replace(decided, provenance=tally.jury_provenance)
        if decided.end_state is not None:
            unpaid = replace(decided, end_state=None, is_paid=False)
            if not earns_without_label(tally, section):
                return decided if section.batch.unlabeled == "drop" else unpaid
            is_ambiguous = decided.agreement < section.gate.min_agreement.at(context.step)
            decided = replace(unpaid, end_state=EndState.BELOW_THRESHOLD) if is_ambiguous else unpaid
        # A given label is a single vote, so its agreement is always 1.
        elif not (source.supply == "revealed" and tally.jury):
            decided = _apply_gate(decided, section.gate, context.step)
        if decided.end_state is None:
            decided = _apply_prompt_weights(decided, tally, ballots, section.prompts, past)
            if _lacks_signal(decided, tally, ballots, section):
                return replace(decided, end_state=EndState.NO_SIGNAL)
        return decided

    decided = [decide(*group) for group in zip(tallies, counted, pasts, strict=True)]
    if section.prompts.flips is not None:
        decided = _drop_relocked(decided, tallies, pasts, section.prompts.flips)
    decided = _keep_fraction(decided, section.batch.keep_fraction)
    return with_label_weights(decided) if rule.is_balanced else decided


def _block_outvoted(decided: Resolution, tally: Tally, ballots: Ballots, rule: VoteRule) -> Resolution:
    """Return a vote result without a label or rewards if ineligible answers block the winner, and else `decided`.

    Some rules reward a group without selecting a label. All answers with the most votes then count as winners.
    The same holds for a corrected vote, because a single ineligible answer could otherwise block a minority label.
    """
    if not ballots.ineligible:
        return decided
    votes = support(tally, ballots.votes) if rule.measure is not None else ballots.votes
    voted = [number for number, count in enumerate(ballots.votes) if count]
    most = max((votes[number] for number in voted), default=0.0)
    tied = [number for number in voted if votes[number] == most]
    leaders = tied if decided.label_cluster == NOBODY or ballots.offsets else [decided.label_cluster]
    if is_blocked(leaders, votes, tally.representatives, ballots.ineligible):
        return no_label(tally)
    return decided


def _lacks_signal(decided: Resolution, tally: Tally, ballots: Ballots, section: VotingSection) -> bool:
    """Return whether a prompt's completions must be dropped because their rewards would teach the policy nothing.

    That is the case if neither the vote nor any reward function scores them. With `voting.batch.no_signal=drop`, it is
    also the case if all their rewards are equal.
    """
    drops_equal = section.batch.no_signal == "drop" and not decided.penalty
    if not drops_equal and not section.rewards:
        return False
    k, (rule, options) = len(tally.cluster), make_rule(section.rule)
    own = np.zeros(k, dtype=np.float32)
    if drops_equal and decided.is_paid:
        if rule.pay is None:
            return False
        own = checked_rule_rewards(rule.pay(tally, decided, ballots, options), k, section)
    rewards, trained = sum_terms(mix_minority_rewards(own, tally, decided), tally, decided, section)
    return len(set(rewards[trained].tolist())) < (2 if drops_equal else 1)


def labels_to_score(tallies: Sequence[Tally], section: VotingSection, context: StepContext) -> dict[int, str]:
    """Return the pseudo-labels that the user's reward functions need next, as {index in `tallies`: label}.

    `tallies` holds the counted answers of each prompt. A prompt is omitted if it has no label, if it has already been
    scored, or if its agreement is outside the allowed range. Score the completions before you call `resolve`, because
    its filters depend on the scores.
    """
    if not (names := section.functions.keys() - {VERIFIER}):
        return {}
    return {
        index: label
        for index, (tally, decided) in enumerate(zip(tallies, resolve(tallies, section, context), strict=True))
        if (label := decided.pseudo_label) is not None
        and decided.end_state not in (EndState.BELOW_THRESHOLD, EndState.ABOVE_THRESHOLD)
        and names - {term.name for term in tally.terms if term.label in (None, label)}
    }


def check(section: VotingSection) -> list[str]:
    """Return a message for each invalid plug-in or conflicting combination in the voting settings."""
    name = section.rule.name
    problems = check_plugin(section.rule, VOTE_RULES, "voting.rule")
    if not problems and VOTE_RULES[name].target.judge is not None:
        if section.batch.no_signal == "drop":
            problems.append(
                f"voting.batch.no_signal=drop cannot be used with rule {name}, which computes rewards only after "
                "groups have been dropped. Set voting.batch.no_signal=keep."
            )
        if not section.uses_own_vote:
            problems.append(
                f"voting.labels={section.labels.name} cannot be used with rule {name}, which supports only the "
                "group's own vote. Set voting.labels=vote."
            )
        if section.verifier is not None:
            problems.append(
                f"voting.verifier cannot be used with rule {name}, which reproduces an official implementation that "
                "has no vote weights. Set voting.rule=majority."
            )
    if not problems and section.runs_queries:
        rule = VOTE_RULES[name].target
        if rule.judge is not None or rule.measure is not None:
            problems.append(
                f"voting.rule={name} compares answers in its own way, so it cannot reward the query results that "
                "voting.equivalence=sql produces. Set voting.rule=majority."
            )
    problems += check_plugin(section.labels, LABEL_SOURCES, "voting.labels")
    problems += check_plugin(section.extractor, EXTRACTORS, "voting.extractor")
    problems += check_plugin(section.equivalence, EQUIVALENCES, "voting.equivalence")
    if not problems and VOTE_RULES[name].target.measure is not None:
        problems += similarity_problems(section, make_rule(section.rule)[1])
    if not problems and uses_past_votes(section) and not make_equivalence(section.equivalence).has_unique_answers:
        problems.append(
            f"voting.labels={section.labels.name} matches earlier answers by their text, so it cannot be used with "
            f"voting.equivalence={section.equivalence.name}. Set voting.equivalence to exact or raw."
        )
    return problems


def uses_past_votes(section: VotingSection) -> bool:
    """Return whether the configured `voting.labels` also counts the votes that a prompt received in earlier steps."""
    return make_source(section.labels)[0].supply == "past"


def _apply_gate(decided: Resolution, section: GateSection, step: int) -> Resolution:
    """Return the vote result `decided`, marked as dropped if its agreement is outside the range in `voting.gate`.

    A result without a pseudo-label is returned unchanged, because the `restrain` and `scrl` rules keep such completions
    to penalize them. The exception is a tie that still earns rewards, which is checked as usual.
    """
    is_tie = decided.agreement > 0 and decided.margin == 0 and not decided.penalty
    if section.is_open or (decided.label_cluster == NOBODY and not is_tie):
        return decided
    if decided.agreement < section.min_agreement.at(step):
        return replace(decided, end_state=EndState.BELOW_THRESHOLD)
    if decided.agreement > section.max_agreement.at(step):
        return replace(decided, end_state=EndState.ABOVE_THRESHOLD)
    return decided


def _apply_prompt_weights(
    decided: Resolution, tally: Tally, ballots: Ballots, section: PromptSection, past: PromptPast
) -> Resolution:
    """Return the vote result with a loss weight that depends on the prompt's history (`voting.prompts`).

    If the prompt's pseudo-label changes often, the result also assigns part of the reward to the losing answers.
    """
    weight, minority = decided.weight, decided.minority
    if section.table is not None and past.base_agreement is not None:
        weight *= math.exp(-((1.0 - past.base_agreement) ** 2) / (2.0 * section.sigma**2))
    if section.flips is not None and decided.label_cluster != NOBODY:
        flips = section.flips
        rate = _with_this_visit(decided, tally, past).flip_rate(flips.window)
        weight *= 1.0 - flips.discount * rate
        if rate > flips.threshold:
            if decided.agreement > flips.confident:
                weight *= 1.0 - flips.confident_discount
            minority = _minority_rewards(ballots, decided.label_cluster, flips)
    return replace(decided, weight=weight, minority=minority)


def _minority_rewards(ballots: Ballots, winner: int, section: FlipSection) -> tuple[float, ...]:
    """Return the reward that each losing answer of a vote receives, with one entry per answer cluster.

    The losing answers share a total reward of `section.minority_share`, in proportion to their votes. An answer gets 0
    if it won, or if its fraction of all votes is below `section.minority_votes`. The result is an empty tuple if no
    answer gets a reward.
    """
    enough = section.minority_votes * ballots.num_all
    votes = [
        count if number != winner and count > 0 and count >= enough else 0.0
        for number, count in enumerate(ballots.votes)
    ]
    total = math.fsum(votes)
    return tuple(section.minority_share * count / total for count in votes) if total and section.minority_share else ()


def _with_this_visit(decided: Resolution, tally: Tally, past: PromptPast) -> PromptPast:
    assert decided.pseudo_label is not None
    answers = winning_answers(tally.answers, tally.cluster, decided.label_cluster)
    return past.with_visit(has_flipped(decided.pseudo_label, past.label, answers), decided.agreement)


def _drop_relocked(
    decided: Sequence[Resolution], tallies: Sequence[Tally], pasts: Sequence[PromptPast], section: FlipSection
) -> list[Resolution]:
    """Randomly drop groups whose prompt changed its pseudo-label earlier in training but now has a stable one.

    Each such group is dropped with probability `section.skip_share`. The groups are considered in order, until the
    fraction `section.skip_at_most` of the batch has been dropped. Even in a small batch, one group may be dropped.
    """
    room = max(1, int(len(decided) * section.skip_at_most))
    made = []
    for resolution, tally, past in zip(decided, tallies, pasts, strict=True):
        is_out = (
            room > 0
            and resolution.end_state is None
            and resolution.label_cluster != NOBODY
            and is_relocked(_with_this_visit(resolution, tally, past), section)
            and int.from_bytes(lot(section.seed, resolution.group_id, "relocked"), "big") < section.skip_share * 2**64
        )
        room -= is_out
        made.append(replace(resolution, end_state=EndState.RELOCKED) if is_out else resolution)
    return made


def is_relocked(past: PromptPast, section: FlipSection) -> bool:
    """Return whether a prompt's pseudo-label changed earlier in training but has since become stable.

    The label is stable if, over the prompt's last `section.window` votes, its rate of change is at most
    `section.threshold` and its mean agreement exceeds `section.locked`.
    """
    recent = past.agreements[-section.window :]
    return (
        len(past.flips) >= section.window
        and any(past.flips)
        and past.flip_rate(section.window) <= section.threshold
        and math.fsum(recent) / len(recent) > section.locked
    )


def _keep_fraction(decided: list[Resolution], fraction: float) -> list[Resolution]:
    """Keep the given fraction of a step's groups, preferring high agreement, and mark the others as dropped.

    The number to keep is rounded down, but is at least one. Groups are kept in this order of priority:

    - Groups whose label comes from outside the group, such as a ground-truth answer. The official SRT code also keeps
      these first.
    - Groups labelled by their own vote.
    - Groups that receive no rewards.

    Within each category, higher agreement comes first. Ties are broken by group order.
    """
    if fraction == 1.0:
        return decided
    kept = [i for i, resolution in enumerate(decided) if resolution.end_state is None]
    kept.sort(key=lambda i: (not decided[i].is_paid, decided[i].provenance == MAJORITY, -decided[i].agreement, i))
    dropped = set(kept[max(1, int(len(decided) * fraction)) :])
    return [
        replace(resolution, end_state=EndState.KEEP_FRACTION) if i in dropped else resolution
        for i, resolution in enumerate(decided)
    ]


def needs_scores(config: RunConfig) -> bool:
    """Return whether voting needs the learner to compute each completion's entropy or self-certainty first."""
    rule, options = make_rule(config.voting.rule)
    voting = config.voting
    return voting.train.entropy_iqr is not None or voting.uses_self_certainty or bool(rule.needs_scores(options))
