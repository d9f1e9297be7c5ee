"""Tests of the confidence interval that the summary, the majority check and the controls share."""

from __future__ import annotations

import numpy as np
import pytest

from quorum.analysis.paired import paired_difference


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
    assert found.value == 0.5 and found.low < 0
