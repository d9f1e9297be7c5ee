"""The gradient of ranks with the GPU's defaults. `gradients/test_drawn_gradients.py` draws many more cases."""

import pytest

from tests.support.integration.gradient_cases import Case, assert_plain_gradient

pytestmark = [pytest.mark.stack, pytest.mark.slow, pytest.mark.timeout(600)]


def test_two_ranks_with_compiled_layers_and_an_empty_micro_batch_give_the_plain_gradient(tmp_path):
    assert_plain_gradient(Case(), tmp_path)
