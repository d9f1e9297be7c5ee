"""Tests the confidence intervals over prompts and over seeds."""

from __future__ import annotations

import numpy as np
import pytest

from quorum.stats import mean_interval, paired_difference, seed_interval, t_quantile
from scripts.benchmarks import verdict_power


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(5,), (16,), (30,), (200,), (8, 100)])
@pytest.mark.parametrize(("lost", "gained"), [(0.1, 0.1), (0.02, 0.3), (0.0, 0.05), (0.02, 0.02)])
def test_interval_covers_the_true_difference(sizes: tuple[int, ...], lost: float, gained: float) -> None:
    sources = [str(size) for size in sizes for _ in range(size)]
    moves = np.random.default_rng(0).choice([-1.0, 0, 1], (1000, len(sources)), p=[lost, 1 - lost - gained, gained])
    found = [paired_difference(np.maximum(move, 0).tolist(), np.maximum(-move, 0).tolist(), sources) for move in moves]
    assert np.mean([one.low <= gained - lost <= one.high for one in found]) >= 0.93
    assert all(one.low <= one.value <= one.high for one in found)


def test_interval_matches_the_bonett_price_formula() -> None:
    before, after = [0.0] * 12 + [1] * 36, [1.0] * 12 + [0] * 2 + [1] * 34
    center, margin = (13 - 3) / 50, 1.96 * ((16 / 50 - (10 / 50) ** 2) / 50) ** 0.5
    assert paired_difference(after, before, ["a"] * 48) == pytest.approx((10 / 48, center - margin, center + margin))


@pytest.mark.parametrize(("wins", "is_significant"), [(0, False), (4, False), (6, True)])
def test_a_few_wins_and_no_losses_are_not_significant(wins: int, is_significant: bool) -> None:
    found = paired_difference([1.0] * wins + [0.0] * (40 - wins), [0.0] * 40, ["a"] * 40)
    assert (found.low > 0) is is_significant and found.high > 0


def test_two_prompts_in_a_small_source_cannot_decide_the_result() -> None:
    found = paired_difference([1.0] * 2 + [0.0] * 200, [0.0] * 202, ["small"] * 2 + ["large"] * 200)
    assert found.value == 0 and found.low < 0


@pytest.mark.parametrize("sizes", [(5,), (30,), (200,), (8, 100), (30, 30), (1,) * 20])
@pytest.mark.parametrize("accuracies", [(0.02, 0.02), (0.5, 0.5), (0.05, 0.9)])
def test_interval_covers_the_true_accuracy(sizes: tuple[int, ...], accuracies: tuple[float, float]) -> None:
    sources, truths = [str(at) for at, size in enumerate(sizes) for _ in range(size)], np.resize(accuracies, len(sizes))
    scores = np.random.default_rng(0).random((500, len(sources))) < np.repeat(truths, sizes)
    found = [mean_interval(row, sources) for row in scores.astype(float).tolist()]
    least = 0.88 if sizes == (5,) else 0.925  # At 2% accuracy, the exact coverage for five prompts is 90.4%.
    truth = truths[1] if sizes == (8, 100) else truths.mean()  # The source of 8 prompts has no weight.
    assert np.mean([one.low <= truth <= one.high for one in found]) >= least
    assert all(0 <= one.low <= one.value <= one.high <= 1 and one.low < one.high for one in found)


@pytest.mark.parametrize("correct", [0, 9, 30])
def test_interval_of_an_accuracy_matches_the_agresti_coull_formula(correct: int) -> None:
    center = (correct + 2) / 34
    margin = 1.96 * (center * (1 - center) / 34) ** 0.5
    found = mean_interval([1.0] * correct + [0.0] * (30 - correct), ["a"] * 30)
    assert found == pytest.approx((correct / 30, max(0, center - margin), min(1, center + margin)))


def test_difference_between_sources_does_not_widen_the_interval_of_their_mean() -> None:
    scores = [0.0] * 100 + [1.0] * 100
    apart, mixed = mean_interval(scores, ["hard"] * 100 + ["easy"] * 100), mean_interval(scores, ["a"] * 200)
    assert apart.high - apart.low < 0.02 and mixed.high - mixed.low > 0.13


def test_seeds_have_a_t_interval_unless_they_show_no_variation() -> None:
    half = 4.303 / 3**0.5  # t with 2 degrees of freedom, standard deviation 1
    assert seed_interval([1.0, 2.0, 3.0]) == pytest.approx((2.0, 2.0 - half, 2.0 + half))
    assert seed_interval([0.5]) is seed_interval([0.3 - 0.1, 0.2]) is None


def test_t_quantiles_decrease_smoothly_toward_the_normal_quantile() -> None:
    values = [t_quantile(degrees) for degrees in range(1, 200)]
    assert all(a > b for a, b in zip(values, values[1:], strict=False))
    assert t_quantile(31) == pytest.approx(2.0395, abs=5e-4)
    with pytest.raises(ValueError, match="must be at least 1"):
        t_quantile(0)


def test_interval_of_a_difference_narrows_as_samples_grow():
    widths = [paired_difference([0.5] * 60, [0.5] * 60, [""] * 60, num_samples=count).high for count in (1, 4, 64)]
    assert widths == pytest.approx([0.0447, 0.0374, 0.0348], abs=1e-4)


@pytest.mark.slow
def test_verdict_finds_a_gain_on_sixty_hard_prompts():
    rates = np.random.default_rng(0).beta(0.4, 0.2, 2000).clip(0.004, 0.996)
    none, small, large = (
        verdict_power.simulate(rates, verdict_power.equal_in_log_odds, gain, 40, verdict_power.DOUBLING, 150)
        for gain in (0, 0.05, 0.1)
    )
    assert none.found <= 0.05 and small.found >= 0.5 and large.found >= 0.9
    for num_samples in (1, 40):
        assert (
            verdict_power.simulate(rates, verdict_power.on_hardest_prompts, 0.05, num_samples, (1,), 600).covered
            >= 0.93
        )


def test_tiny_source_with_repeated_questions_changes_no_interval() -> None:
    scores, questions = [1.0, 0.0] * 10, [str(number) for number in range(20)]
    both = (["a"] * 20 + ["tiny"] * 3, [*questions, "x", "x", "0"])
    assert mean_interval([*scores, 1, 1, 1], *both) == pytest.approx(mean_interval(scores, ["a"] * 20))
    alone = paired_difference(scores, [0] * 20, ["a"] * 20)
    assert paired_difference([*scores, 1, 1, 1], [0] * 23, *both) == pytest.approx(alone)
