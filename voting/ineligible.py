"""Counts ineligible answers, which can stop another answer from winning a vote but can never win themselves.

An answer is ineligible if it is well formed, but rewarding it would teach a bad habit. Examples are a reply without a
tool call, an empty list and an answer that is repeated in a loop. If such completions simply abstained, one invented
answer would beat any number of them.

An ineligible answer is stored as text. If an equivalent eligible answer exists, the text is that answer's
representative, so the two are counted together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

NOTHING = ""
"""The ineligible answer of a completion that declines or finds nothing. All such completions agree with each other."""


def count_ineligible(answers: Iterable[str | None] | None) -> dict[str, int]:
    """Return how often each ineligible answer occurs. `answers` is None if a stored vote has none."""
    return dict(Counter(answer for answer in answers or () if answer is not None))


def is_blocked(
    leaders: Collection[int], votes: Sequence[float], representatives: Sequence[str], ineligible: Mapping[str, float]
) -> bool:
    """Return whether another answer ties with or beats a leading answer once the ineligible votes are added.

    An ineligible vote for the leading answer itself supports that answer.

    Args:
        leaders: The indices of the leading eligible answers. There are several in a tie.
        votes: The eligible votes for each distinct answer.
        representatives: The text of each distinct answer.
        ineligible: The ineligible votes, by answer.

    Example:
        >>> is_blocked([0], [1], ["7"], {"12": 2}), is_blocked([0], [1], ["7"], {"7": 2, "12": 2})
        (True, False)
    """
    if not ineligible:
        return False
    totals = dict(zip(representatives, votes, strict=True))
    for answer, weight in ineligible.items():
        totals[answer] = totals.get(answer, 0.0) + weight
    names = [representatives[number] for number in leaders]
    return any(totals[rival] >= totals[name] for name in names for rival in ineligible if rival != name)


def majority_cluster(
    sizes: Sequence[int], representatives: Sequence[str], ineligible: Iterable[str | None] | None
) -> int | None:
    """Return the index of a prompt's most common answer, or None if it ties, is blocked or does not exist.

    `sizes` counts the completions that gave each of the answers in `representatives`. `ineligible` holds each
    completion's ineligible answer, or None for a completion without one.

    Example:
        >>> majority_cluster([1], ["7"], [None]), majority_cluster([1], ["7"], [None, NOTHING, NOTHING])
        (0, None)
    """
    top = max(sizes, default=0)
    if not top or sizes.count(top) > 1:
        return None
    winner = sizes.index(top)
    return None if is_blocked([winner], sizes, representatives, count_ineligible(ineligible)) else winner
