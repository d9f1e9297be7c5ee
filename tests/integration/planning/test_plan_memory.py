"""Compares the planner's memory estimate with real ranks. `quorum plan --check` runs all cases."""

from __future__ import annotations

import pytest

from quorum.bench.memory import CASES, FAMILY_CASES, Case, compare, compare_activations
from quorum.orchestration.planning.shape import make_shape

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(300)]

LARGEST_ERROR = 0.15
LARGEST_ACTIVATION_ERROR = 0.2


@pytest.mark.parametrize("case", [CASES[3], CASES[5], CASES[-1]], ids=lambda case: case.name)
def test_predicted_and_measured_memory_of_a_rank_agree(case: Case) -> None:
    predicted, measured = compare(case, seed=0)
    assert predicted == pytest.approx(measured.peak, rel=LARGEST_ERROR)
    weights = 4 * make_shape(case.name, case.sizes).num_parameters
    assert 2 * weights <= measured.held < measured.peak, "the weights and this rank's half of Adam's moments count"
    assert measured.buckets, "DeepSpeed's reduction bucket, which is left out on both sides, was not seen"


@pytest.mark.parametrize("case", [FAMILY_CASES[5], FAMILY_CASES[8]], ids=lambda case: case.name)
def test_traced_activations_agree_with_real_ranks_at_both_lengths(case: Case) -> None:
    found = compare_activations(case, seed=0)
    assert max(found) == 8 * min(found)
    for predicted, measured in found.values():
        assert predicted == pytest.approx(measured, rel=LARGEST_ACTIVATION_ERROR)
