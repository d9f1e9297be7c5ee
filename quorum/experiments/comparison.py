"""Compares the runs of two arms on the questions that they share, for experiments, controls and `quorum report A B`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Literal, NamedTuple

from ..stats import Interval, difference_over_seeds, source_mean

Outcome = Literal["better", "worse", "undecided"]
MIN_SEEDS = 3
"""The fewest runs per side for a verdict about a method. Two runs can both collapse, or both escape, by chance."""
_OUTCOMES: Mapping[int, Outcome] = {1: "better", -1: "worse", 0: "undecided"}


class RunScores(NamedTuple):
    """One model's results by prompt ID. `sources` and `questions` are as in `quorum.stats`, and may be empty."""

    values: Mapping[str, float]
    sources: Mapping[str, str]
    questions: Mapping[str, str]
    num_samples: int = 1
    """The number of completions whose mean each value is."""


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

    @property
    def scope(self) -> Literal["method", "models"]:
        """Return "method" if both arms have enough seeds to judge the training method, otherwise "models"."""
        return "method" if min(len(self.means), len(self.baseline_means)) >= MIN_SEEDS else "models"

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
    """Compare two arms on the questions that all their runs have scored. Return None if there are none.

    A run without `questions` is assumed to ask, under each ID, the question that the other runs ask.
    """
    if not runs or not baseline:
        return None
    both = [*runs, *baseline]
    known = {name: question for run in both for name, question in run.questions.items()}
    scores = [_by_question(run, known) for run in both]
    shared = set.intersection(*map(set, scores))
    entries = sorted((question, source) for question in shared for source in scores[0][question])
    if not entries:
        return None
    questions = [question for question, _ in entries]
    sources = [source for _, source in entries]
    table = [[_score_in(own[question], source) for question, source in entries] for own in scores]
    ours, theirs = table[: len(runs)], table[len(runs) :]
    return Comparison(
        difference=difference_over_seeds(ours, theirs, sources, questions, min(run.num_samples for run in both)),
        means=[source_mean(row, sources, questions) for row in ours],
        baseline_means=[source_mean(row, sources, questions) for row in theirs],
        num_prompts=len(set(questions)),
    )


def _by_question(run: RunScores, known: Mapping[str, str]) -> dict[str, dict[str, list[float]]]:
    """Return the scores of each question's copies, by question and then by data set."""
    questions = run.questions or known
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for name, value in run.values.items():
        found[questions.get(name, name)][run.sources.get(name, "")].append(value)
    return found


def _score_in(copies: Mapping[str, Sequence[float]], source: str) -> float:
    """Return a question's score in one data set, or in all if the run calls its data sets differently."""
    return fmean(copies.get(source) or [value for values in copies.values() for value in values])
