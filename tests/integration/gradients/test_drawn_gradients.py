"""Draws layouts, models and batches, and compares each gradient with that of plain transformers.

Set `GRADIENT_SEED` to draw other cases.
"""

import os

import pytest

from tests.support.integration.gradient_cases import Case, assert_plain_gradient

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]
FIRST_SEED = int(os.environ.get("GRADIENT_SEED", "0"))
CASES = [Case.drawn(seed) for seed in range(FIRST_SEED, FIRST_SEED + 24)]


@pytest.mark.parametrize("case", CASES, ids=lambda case: str(case.seed))
def test_the_optimizer_gets_the_plain_gradient(case, tmp_path):
    assert_plain_gradient(case, tmp_path)
