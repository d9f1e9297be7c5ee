"""Defines the order of a step's vote for training, `quorum replay` and `quorum.vote`.

A completion can be excluded from training in these places, in order:

1. `resolve.py` drops its group.
2. This module drops a group that stopped after its first wave.
3. `rewards/subset.py` omits it, or `rewards/rewards.py` masks it as unscored.
4. `learner/batching.py` masks it as too long, or `learner.non_finite=skip` skips its update.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Generic, NamedTuple, TypeVar

from quorum.configs.schema import VotingSection
from quorum.types import EndState, Resolution, Tally

from .resolve import StepContext, labels_to_score, resolve

G = TypeVar("G")
R = TypeVar("R")


class Decision(NamedTuple, Generic[R]):
    """One group's vote. It has either rewards, or an `end_state` that says why the group is dropped."""

    tally: Tally
    resolution: Resolution
    end_state: EndState | None
    rewards: R | None


def decide_step(
    groups: Sequence[G],
    tallies: Sequence[Tally],
    section: VotingSection,
    context: StepContext,
    score: Callable[[list[tuple[G, Tally, str]]], Iterable[Tally]],
    reward: Callable[[list[tuple[G, Tally, Resolution]]], Iterable[R]],
) -> list[Decision[R]]:
    """Select the pseudo-labels of a step's groups from their counted answers, filter the groups and reward the rest.

    Only `score` and `reward` read the groups, so the caller chooses between local work and Ray actors.

    Args:
        score: Runs the reward functions that need a label, and returns each tally with their values.
        reward: Returns the rewards of each given group.
    """
    if labels := labels_to_score(tallies, section, context):
        scored = dict(zip(labels, score([(groups[i], tallies[i], label) for i, label in labels.items()]), strict=True))
        tallies = [scored.get(i, tally) for i, tally in enumerate(tallies)]
    resolutions = resolve(tallies, section, context)
    ends = [EndState.UNANIMOUS if i in context.short else one.end_state for i, one in enumerate(resolutions)]
    kept = [i for i, end in enumerate(ends) if end is None]
    rewards = dict(zip(kept, reward([(groups[i], tallies[i], resolutions[i]) for i in kept]), strict=True))
    return [Decision(tallies[i], resolutions[i], end, rewards.get(i)) for i, end in enumerate(ends)]
