"""Tests the coverage and width of the interval of `quorum review` on simulated populations."""

from __future__ import annotations

from functools import cache
from itertools import product

import numpy as np
import pytest

from quorum.stats import Interval, estimate_change

GAINED, LOST, TIED = (False, True), (True, False), (False, False)
MIXES = [(1, 0), (0.97, 0.03), (0.7, 0.1), (0.5, 0.5), (0.3, 0.6), (0.1, 0.1), (0.05, 0), (0, 0.4)]
"""The fractions of changed answers that became right and that became wrong."""


@cache
def interval(size: int, changed: int, gained: int, lost: int, tied: int) -> Interval:
    return estimate_change(size, changed, [GAINED] * gained + [LOST] * lost + [TIED] * tied)


def simulate(size: int, rate: float, mix: tuple[float, float], repeats: int) -> tuple[float, float]:
    """Return the coverage and mean width of reviews of `size` prompts, each of which changes with chance `rate`."""
    generator = np.random.default_rng(0)
    changed = generator.binomial(size, rate, repeats)
    counts = generator.multinomial(np.minimum(changed, 50), [*mix, max(0, 1 - sum(mix))])
    _, low, high = np.array([interval(size, *row) for row in np.column_stack([changed, counts]).tolist()]).T
    truth = rate * (mix[0] - mix[1])
    return float(np.mean((low <= truth + 1e-12) & (truth - 1e-12 <= high))), float(np.mean(high - low))


@pytest.mark.slow
@pytest.mark.parametrize("size", [20, 200, 2000])
def test_interval_covers_the_true_change_in_every_population(size: int) -> None:
    populations = product((0.01, 0.15, 0.45, 1.0), MIXES)
    coverage = {population: simulate(size, *population, repeats=600)[0] for population in populations}
    assert {population: value for population, value in coverage.items() if value < 0.93} == {}
    assert np.mean([*coverage.values()]) < 0.99, "a needlessly wide interval would always cover"


def test_interval_is_much_narrower_than_with_uniformly_chosen_labels() -> None:
    for rate, mix in product((0.15, 0.3, 0.45), MIXES):
        assert simulate(200, rate, mix, 200)[1] <= 0.7 * simulate(50, rate, mix, 200)[1], (rate, mix)


def test_a_few_gains_are_not_enough_even_if_all_changed_prompts_were_judged() -> None:
    assert [interval(200, gained, gained, 0, 0).low > 0 for gained in range(7)] == [False] * 5 + [True] * 2
    assert interval(200, 0, 0, 0, 0) == pytest.approx((0, -0.0188, 0.0188), abs=1e-4), "Wilson's bound for 0 of 200"


def test_estimate_scales_the_net_gain_by_the_fraction_of_changed_answers() -> None:
    better, worse = interval(200, 80, 30, 10, 10), interval(200, 80, 10, 30, 10)
    assert better.value == pytest.approx(0.4 * 0.4)
    assert worse == pytest.approx((-better.value, -better.high, -better.low))


def test_stopping_at_the_first_verdict_is_no_more_often_wrong_than_finishing() -> None:
    generator = np.random.default_rng(0)
    for gains in generator.integers(2, size=(30, 20)):
        outcomes = [GAINED if gain else LOST for gain in gains]
        final = estimate_change(200, 80, outcomes)
        for judged in range(20):
            early = estimate_change(200, 80, [*outcomes[:judged], *[(None, None)] * (20 - judged)])
            assert early.low <= final.low and final.high <= early.high and early.low <= early.value <= early.high


def test_skipped_prompts_widen_the_interval_to_include_any_outcome() -> None:
    skipped = estimate_change(200, 50, [GAINED] * 25 + [(None, None)] * 25)
    assert (skipped.low, skipped.high) == (interval(200, 50, 25, 25, 0).low, interval(200, 50, 50, 0, 0).high)
    assert skipped.value == 0.25, "skipped prompts do not pull the estimate towards zero"
    half_known = estimate_change(200, 50, [(True, None)] * 50)
    assert (half_known.low, half_known.high) == (interval(200, 50, 0, 50, 0).low, interval(200, 50, 0, 0, 50).high)
