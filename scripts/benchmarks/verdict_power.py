"""Simulate how often a run's verdict finds a gain on 60 hard prompts, and how often its interval covers that gain.

    python scripts/benchmarks/verdict_power.py FOLDER

FOLDER holds aime24.json and aime25.json, in the format that `long_reasoning.py` reads. Their problems' success rates
form the population from which each simulated run draws its prompts. The selection and the interval are Quorum's.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np

from quorum.analysis.evaluation import Evaluation, EvaluationPair
from quorum.orchestration.guard.selection import SAMPLED, Candidates
from quorum.utils.result_line import print_result_line

NUM_PROMPTS = 60
NUM_RUNS = 1000
DOUBLING = (1, 2, 4, 7, 13, 25)
"""The evaluated steps of a default run."""
EVEN = tuple(range(1, 17))
Gain = Callable[[np.ndarray, float], np.ndarray]
"""Returns the success rates of a population after a mean gain."""


class Outcome(NamedTuple):
    """Fractions of the simulated runs."""

    found: float
    covered: float


def read_rates(folder: Path) -> np.ndarray:
    """Return each problem's success rate. Half a success and half a failure are added, so that every rate can move."""
    problems = [one for name in ("aime24", "aime25") for one in json.loads((folder / f"{name}.json").read_bytes())]
    right = [[branch[-1] == problem["gold_answer"] for branch in problem["each_branch"]] for problem in problems]
    return np.array([(sum(own) + 0.5) / (len(own) + 1) for own in right])


def equal_in_log_odds(rates: np.ndarray, gain: float) -> np.ndarray:
    """Shift the log-odds of all prompts by the same amount."""
    factors = np.exp(np.linspace(0, 8, 4001))[:, None]
    shifted = rates * factors / (1 - rates + rates * factors)
    return shifted[np.argmin(np.abs(shifted.mean(axis=1) - rates.mean() - gain))]


def on_hardest_prompts(rates: np.ndarray, gain: float) -> np.ndarray:
    """Solve the hardest prompts completely, one after another, and leave all others unchanged."""
    order = np.argsort(rates)
    room = 1 - rates[order]
    changed = rates.copy()
    changed[order] += np.clip(gain * len(rates) - (np.cumsum(room) - room), 0, room)
    return changed


def simulate(
    rates: np.ndarray, shape: Gain, gain: float, num_samples: int, steps: tuple[int, ...], num_runs: int = NUM_RUNS
) -> Outcome:
    """Simulate runs whose gain grows steadily until their last step."""
    random = np.random.default_rng(0)
    models = {step: shape(rates, gain * step / steps[-1]) for step in (0, *steps)}
    names = [str(number) for number in range(NUM_PROMPTS)]
    found = covered = num_compared = 0
    for _ in range(num_runs):
        prompts = random.integers(len(rates), size=NUM_PROMPTS)
        scores = {step: random.binomial(num_samples, own[prompts]) / num_samples for step, own in models.items()}
        selection = Candidates({step: {SAMPLED: own.mean()} for step, own in scores.items()}).select(steps)
        assert selection is not None
        step = selection.step if len(steps) > 1 else steps[0]  # A run with one evaluated model exports it.
        if not step:
            continue
        sides = [Evaluation(at, num_completions=num_samples, sources=dict.fromkeys(names, "")) for at in (0, step)]
        for side in sides:
            side.values["average"] = dict(zip(names, scores[side.step].tolist(), strict=True))
        change = EvaluationPair(sides[0], sides[1], len(steps)).change("average")
        assert change is not None
        true_gain = models[step].mean() - rates.mean()
        found += change.direction > 0
        covered += change.difference.low <= true_gain <= change.difference.high
        num_compared += 1
    return Outcome(found / num_runs, covered / num_compared)


def main(folder: Path) -> None:
    rates = read_rates(folder)
    equal = [(4, DOUBLING), (16, DOUBLING), (40, DOUBLING), (40, EVEN), (1, (1,))]
    unequal = [(40, DOUBLING), (1, (1,)), (40, (1,)), (64, (1,))]
    cases = [
        ("Equal in log-odds", equal_in_log_odds, equal),
        ("Only on the hardest prompts", on_hardest_prompts, unequal),
    ]
    print("| Gains | Samples | Candidates | No gain | 5 points | 10 points | Lowest coverage |")
    print("|---|---|---|---|---|---|---|")
    coverages = []
    for title, shape, evaluations in cases:
        for num_samples, steps in evaluations:
            outcomes = {gain: simulate(rates, shape, gain, num_samples, steps) for gain in (0, 0.033, 0.05, 0.1)}
            coverages.append(min(outcome.covered for outcome in outcomes.values()))
            found = " | ".join(f"{outcomes[gain].found:.1%}" for gain in (0, 0.05, 0.1))
            print(f"| {title} | {num_samples} | {len(steps)} | {found} | {coverages[-1]:.1%} |", flush=True)
    print_result_line("verdict_power", {"mean_rate": rates.mean(), "lowest_coverage": min(coverages)})


if __name__ == "__main__":
    main(Path(sys.argv[1]))
