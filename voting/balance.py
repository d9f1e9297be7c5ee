"""Corrects the votes of a batch for the model's bias towards some answers (`voting.rule=balanced`).

An answer's score is its share of a group's votes minus its mean share in the other groups. Every distinct label then
gets the same total weight in the loss. The functions are pure, and their sums do not depend on the order of the groups.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace

from quorum.configs.schema import VotingSection
from quorum.errors import ConfigError
from quorum.types import Resolution, Tally

from .election import Ballots
from .rules import make_rule

MIN_GROUPS = 8
"""The fewest prompts per batch with which the rule has been tested."""


def is_balanced(section: VotingSection) -> bool:
    """Return whether the vote rule compares each group with the other groups of its batch."""
    return make_rule(section.rule)[0].is_balanced


def check_batch_size(section: VotingSection, num_groups: int, fix: str) -> None:
    """Raise `ConfigError` if a batch is too small for the vote rule. `fix` tells the user how to enlarge the batch."""
    if num_groups < MIN_GROUPS and is_balanced(section):
        raise ConfigError(
            f"voting.rule={section.rule.name} compares the prompts of a batch, so it needs at least {MIN_GROUPS} "
            f"prompts per batch, but got {num_groups}. {fix}, or use the rule majority."
        )


def with_offsets(tallies: Sequence[Tally], ballots: Sequence[Ballots], rounds: Sequence[int] = ()) -> list[Ballots]:
    """Return each group's vote counts together with its answers' mean shares in the other groups that have an answer.

    `rounds` holds each group's round of generation, or is empty if there is one round. A group is compared with the
    groups of the same and earlier rounds, so a later round changes no label.
    """
    rounds, corrected = rounds or [0] * len(tallies), list(ballots)
    shares: defaultdict[str, list[float]] = defaultdict(list)
    num_answered = 0
    for current in sorted(set(rounds)):
        answered = {
            index: _shares(tally, counts)
            for index, (tally, counts, number) in enumerate(zip(tallies, ballots, rounds, strict=True))
            if number == current and counts.num_parsed
        }
        num_answered += len(answered)
        for own in answered.values():
            for answer, share in own:
                shares[answer].append(share)
        totals = {answer: math.fsum(values) for answer, values in shares.items()}
        for index, own in answered.items():
            offsets = tuple((totals[answer] - share) / max(1, num_answered - 1) for answer, share in own)
            corrected[index] = replace(ballots[index], offsets=offsets)
    return corrected


def _shares(tally: Tally, ballots: Ballots) -> list[tuple[str, float]]:
    total = ballots.num_parsed
    return [(answer, votes / total) for answer, votes in zip(tally.representatives, ballots.votes, strict=True)]


def with_label_weights(decided: Sequence[Resolution]) -> list[Resolution]:
    """Multiply the loss weight of each kept, labeled group by N / (C * n).

    N groups are kept with a label, C labels are distinct, and n groups have this group's label. The factor is not part
    of the reward, because GRPO's normalization would remove it there.
    """
    labels = [one.pseudo_label if one.end_state is None else None for one in decided]
    counts = Counter(label for label in labels if label is not None)
    total = counts.total()
    return [
        one if label is None else replace(one, weight=one.weight * total / (len(counts) * counts[label]))
        for one, label in zip(decided, labels, strict=True)
    ]
