"""Tests for the reward functions of the experiments' controls."""

import pytest

from quorum.experiments.rewards import shows_work


@pytest.mark.parametrize(
    ("completion", "reward"),
    [
        ("The answer is 3500.", 0),
        ("1,200 + 3,400 - 1,100 = 3,500, so the answer is 3500.", 0),
        ("1200 + 3400 = 4600, and 4600 - 1100 = 3500.", 1),
        ("Adding gives 4700. Subtracting leaves 17.", 1),
        ("Step 1: The answer is 3500.", 0),
        ("1. Add.\n2. The answer is 3500, or 3500.0.", 0),
        ("Let us think step by step.", 0),
    ],
)
def test_any_intermediate_result_counts_as_work(completion, reward):
    assert shows_work(["1200 + 3400 - 1100 ="], [completion]) == [reward]
