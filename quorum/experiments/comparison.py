"""Compares the runs of two arms on the prompts that they share. Experiments and `quorum controls` use it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from ..stats import Interval, difference_over_seeds, source_mean

Outcome = Literal["better", "worse", "undecided"]
_OUTCOMES: Mapping[int, Outcome] = {1: "better", -1: "worse", 0: "undecided"}


class RunScores(NamedTuple):
    """One model's results by prompt ID. `sources` and `questions` are as in `quorum.stats`, and may be empty."""

    values: Mapping[str, float]
    sources: Mapping[str, str]
    questions: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Comparison:
    """How far an arm is above a baseline."""

    difference: Interval
    """The difference of the means over seeds. Its interval covers the prompts, and the seeds of a side with several."""
    means: Sequence[float]
    """The mean score of each run of the arm."""
    baseline_means: Sequence[float]
    num_prompts: int

    @property
    def outcome(self) -> Outcome:
        """The conclusion, which is "undecided" if the interval includes 0."""
        return _OUTCOMES[self.difference.direction]

    def coverage(self, arm: str, baseline: str) -> str:
        """Return the words that complete "The interval covers", given the names of the two sides."""
        sides = {arm: self.means, baseline: self.baseline_means}
        repeated = [name for name, means in sides.items() if len(means) > 1]
        if not repeated:
            return "only the prompts, because each arm has one seed"
        if len(repeated) == 1:
            return f"the prompts, but only the seeds of {repeated[0]}"
        return "the prompts and the seeds"


def compare_runs(runs: Sequence[RunScores], baseline: Sequence[RunScores]) -> Comparison | None:
    """Compare two arms on the prompts that all their runs have scored. Return None if there are no such prompts.

    An ID that stands for different questions in two runs is left out.
    """
    if not runs or not baseline:
        return None
    both = [*runs, *baseline]
    shared = set.intersection(*(set(run.values) for run in both))
    keys = {name: {run.questions[name] for run in both if name in run.questions} for name in shared}
    names = sorted(name for name in shared if len(keys[name]) <= 1)
    if not names:
        return None
    sources = [runs[0].sources.get(name, "") for name in names]
    questions = [min(keys[name], default=name) for name in names]
    ours = [[run.values[name] for name in names] for run in runs]
    theirs = [[run.values[name] for name in names] for run in baseline]
    return Comparison(
        difference=difference_over_seeds(ours, theirs, sources, questions),
        means=[source_mean(row, sources, questions) for row in ours],
        baseline_means=[source_mean(row, sources, questions) for row in theirs],
        num_prompts=len(set(questions)),
    )
