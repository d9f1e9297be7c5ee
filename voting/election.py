"""Counts the votes among one prompt's completions and selects the winning answer as the pseudo-label.

The functions are pure. The order of the completions does not affect their results, except with
`voting.elect.tie=first`, which gives a tie to the answer that appears first.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import repeat
from typing import Literal

from quorum.configs.voting_sections import ElectionSection
from quorum.types import EndState, Outcome, Resolution, Tally

NOBODY = -1
_ROUNDING = 1e-9
"""Corrected vote shares that differ by at most this amount are tied."""
MAJORITY = "majority"
"""The origin that is recorded for a pseudo-label if the prompt's own completions chose it by vote."""
Electorate = Literal["own", "jury", "pooled", "backed"]
"""Says whose answers count in the vote on a prompt's pseudo-label.

- "own": The policy's completions of the prompt.
- "jury": Only outside voters, such as a teacher model.
- "pooled": Both the policy's completions and the outside voters.
- "backed": Only the policy's completions whose answer an outside voter also gave.
"""


@dataclass(frozen=True, slots=True)
class Ballots:
    """The number of votes for each answer to one prompt."""

    votes: tuple[float, ...]
    """For each cluster of equivalent answers, the total weight of the votes that it received."""
    num_all: float
    """The total weight of all votes, including abstentions."""
    num_stopped: float = 0.0
    """The total vote weight of the completions that the sampler stopped early.

    They vote for no answer. They still count in the denominator when the winner's fraction of the votes is computed.
    """
    order: tuple[int, ...] = field(default=(), repr=False, compare=False)
    """The order in which answers win a tie, as indices into `votes`.

    It is set if only outside voters, such as a teacher model, select the label, and follows the order of their answers.
    It is empty if the policy's completions vote. The lowest index then comes first.
    """
    ineligible: Mapping[str, float] = field(default_factory=dict, repr=False, compare=False)
    """The total weight of the votes for each ineligible answer. These votes are not part of `votes`."""
    offsets: tuple[float, ...] = field(default=(), repr=False)
    """The vote share that is subtracted from each cluster before the winner is selected. Empty subtracts none."""

    @property
    def scores(self) -> dict[int, float]:
        """The votes minus the offset of each cluster that has votes, by cluster. The highest score wins."""
        total, offsets = self.num_parsed, self.offsets or (0.0,) * len(self.votes)
        return {number: votes - offsets[number] * total for number, votes in enumerate(self.votes) if votes > 0}

    @property
    def num_parsed(self) -> float:
        """The total vote weight of completions from which an answer was extracted."""
        return math.fsum(self.votes)

    def denominator(self, section: ElectionSection) -> float:
        """Return the vote total that is used to turn vote counts into fractions, such as the winner's agreement.

        Completions without an answer are included if `section.denominator` is "all". Completions whose generation was
        stopped early are always included.
        """
        return self.num_all if section.denominator == "all" else self.num_parsed + self.num_stopped


def count(tally: Tally, electorate: Electorate, min_backing: int = 1) -> Ballots:
    """Return the number of votes for each distinct answer to one prompt. `tally` holds the extracted answers.

    `electorate` says who votes:

    - "own": the group's completions, each with its vote weight.
    - "jury": only outside voters such as a teacher model, each with weight 1.
    - "pooled": both the completions and the outside voters.
    - "backed": only the completions whose answer at least `min_backing` outside voters also gave. The others abstain.

    The sums are exact, so they do not depend on the order of votes.
    """
    weights = tally.weights or (1.0,) * len(tally.cluster)
    is_own = electorate != "jury"
    voters = [*zip(tally.cluster, weights, strict=True)] if is_own else []
    if electorate == "backed":
        backed = {number for number in tally.jury if tally.jury.count(number) >= min_backing}
        voters = [(number if number in backed else NOBODY, weight) for number, weight in voters]
    elif electorate != "own":
        voters += [(number, 1.0) for number in tally.jury]
    by_cluster: list[list[float]] = [[] for _ in tally.sizes]
    for number, weight in voters:
        if number >= 0:
            by_cluster[number].append(weight)
    stopped = [weight for weight, o in zip(weights, tally.outcomes, strict=True) if is_own and o is Outcome.STOPPED]
    return Ballots(
        tuple(map(math.fsum, by_cluster)),
        math.fsum(weight for _, weight in voters),
        math.fsum(stopped),
        order=() if is_own else tuple(dict.fromkeys(number for number in tally.jury if number >= 0)),
        ineligible=_count_ineligible(tally, electorate, min_backing) if tally.ineligible or tally.jury else {},
    )


def _count_ineligible(tally: Tally, electorate: Electorate, min_backing: int) -> dict[str, float]:
    """Return the total vote weight of each ineligible answer, among the same voters as `count`.

    Only the voters who select the label can block it. The policy's completions therefore never block a teacher's label.
    """
    own = zip(tally.ineligible, tally.weights or repeat(1.0), strict=False) if electorate != "jury" else ()
    voters = [(answer, weight) for answer, weight in own if answer is not None]
    if electorate == "backed" and voters:
        backing = [*tally.jury_ineligible, *(tally.representatives[number] for number in tally.jury if number >= 0)]
        voters = [(answer, weight) for answer, weight in voters if backing.count(answer) >= min_backing]
    elif electorate in ("jury", "pooled"):
        voters += [(answer, 1.0) for answer in tally.jury_ineligible]
    by_answer: dict[str, list[float]] = {}
    for answer, weight in voters:
        by_answer.setdefault(answer, []).append(weight)
    return {answer: math.fsum(weights) for answer, weights in by_answer.items()}


def elect(tally: Tally, ballots: Ballots, section: ElectionSection, options: object = None) -> Resolution:
    """Select the answer with the most votes as the pseudo-label.

    A completion without an answer abstains, and abstentions never win. With `denominator="all"`, they still count in
    the total, so agreement falls when the policy stops answering. By default a tie gives no label, because breaking it
    by order would reward noise.

    With `ballots.offsets`, a minority can win. Its agreement still counts its actual votes. Its margin is its corrected
    lead, and is at most its agreement.

    Returns:
        The vote result. If all completions abstain or a tie is not broken, its `end_state` is NO_LABEL and its
            agreement is 0. If the leading answer misses `min_agreement` or `min_margin`, its `end_state` is
            BELOW_THRESHOLD. It then has no label, but still reports the agreement and margin of the leading answer.

    Raises:
        ValueError: The group has no completions.
    """
    if not tally.answers:
        raise ValueError(f"Cannot vote because group {tally.group_id} has no completions. Pass at least one.")
    winner = _winner(tally, ballots, section)
    if winner == NOBODY:
        return no_label(tally)
    denominator = ballots.denominator(section)
    scores = ballots.scores
    runner_up = max((score for number, score in scores.items() if number != winner), default=-math.inf)
    lead = min(scores[winner] - runner_up, ballots.votes[winner])
    agreement = ballots.votes[winner] / denominator
    margin = max(0.0, lead - ballots.num_stopped) / denominator
    if agreement < section.min_agreement or margin < section.min_margin:
        return resolution(tally, NOBODY, agreement, margin, EndState.BELOW_THRESHOLD)
    return resolution(tally, winner, agreement, margin, None)


def elect_shared(tally: Tally, ballots: Ballots, section: ElectionSection, options: object = None) -> Resolution:
    """Select the answer with the most votes as the pseudo-label. After a tie, keep the completions for training.

    A tie gives no label, but rules such as `soft` can compute rewards without one. Tied completions are still dropped
    if they miss `section.min_agreement` or `section.min_margin`.
    """
    decided = elect(tally, ballots, section)
    if decided.end_state is not EndState.NO_LABEL or not any(ballots.votes):
        return decided
    share = max(ballots.votes) / ballots.denominator(section)
    is_kept = share >= section.min_agreement and section.min_margin == 0
    return replace(decided, agreement=share, end_state=None if is_kept else EndState.BELOW_THRESHOLD, is_paid=is_kept)


def majority_decided(counts: Sequence[int], remaining: int) -> bool:
    """Return whether the result of an unweighted majority vote is already certain before all completions finish.

    In the worst case, all remaining completions vote for the runner-up. The leader must therefore be ahead by more than
    `remaining` votes. A lead of exactly `remaining` votes gives False, even if the leader would win the tie-break. The
    result is always True if no completion remains.

    Args:
        counts: The number of votes for each answer so far.
        remaining: The number of completions that have not finished.

    Example:
        >>> majority_decided([5, 2], 2), majority_decided([5, 2], 3), majority_decided([2, 2], 0)
        (True, False, True)
    """
    first, second = sorted((*counts, 0, 0), reverse=True)[:2]
    return not remaining or first - second > remaining


def resolution(tally: Tally, winner: int, agreement: float, margin: float, end: EndState | None) -> Resolution:
    """Build the result of the vote on one prompt.

    Args:
        tally: The prompt's answers, with equivalent ones merged.
        winner: The index of the winning answer in `tally.representatives`, or `NOBODY` if no answer won.
        agreement: The leading answer's fraction of the votes.
        margin: Its lead over the runner-up, as a fraction of the votes.
        end: The reason for leaving the completions out of training, or None to keep and reward them.
    """
    return Resolution(
        group_id=tally.group_id,
        label_cluster=winner,
        pseudo_label=None if winner == NOBODY else tally.representatives[winner],
        provenance=MAJORITY,
        agreement=agreement,
        margin=margin,
        end_state=end,
        is_paid=end is None,
    )


def no_label(tally: Tally) -> Resolution:
    """Build the result of a vote that has no winner."""
    return resolution(tally, NOBODY, 0.0, 0.0, EndState.NO_LABEL)


def _winner(tally: Tally, ballots: Ballots, section: ElectionSection) -> int:
    scores = ballots.scores
    tolerance = _ROUNDING * ballots.num_parsed if ballots.offsets else 0.0
    best = max(scores.values(), default=0.0)
    leaders = [number for number, score in scores.items() if score >= best - tolerance]
    if len(leaders) == 1:
        return leaders[0]
    if leaders and section.tie == "first":
        return min(leaders, key=ballots.order.index) if ballots.order else leaders[0]
    if not leaders or section.tie == "nobody":
        return NOBODY
    return min(leaders, key=lambda number: lot(section.tie_seed, tally.group_id, tally.representatives[number]))


def lot(seed: int, group_id: int, name: str | int) -> bytes:
    """Hash the arguments to 8 bytes, for use as a reproducible random number, for example to break a tie.

    `name` says what the number is for, such as an answer or the index of a completion.
    """
    return hashlib.blake2b(f"{seed}/{group_id}/{name}".encode(errors="surrogatepass"), digest_size=8).digest()
