"""Tests of the count of a model's floating-point operations."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorum.learner.computed_work import tokens_of
from quorum.learner.micro_batches import Row, computed_tokens, plan_rows
from quorum.orchestration.planning.flops import count_flops
from quorum.orchestration.planning.shape import ModelShape, make_shape, model_sizes


@pytest.fixture(scope="module")
def shape() -> ModelShape:
    pytest.importorskip("transformers")
    return make_shape("tiny", model_sizes(8, 16, 2, 2, 1, 10, model_type="llama", tie_word_embeddings=True))


def test_update_flops_match_a_worked_example(shape: ModelShape) -> None:
    # The parameters: the q, k, v and o projections, three MLP matrices, two layer norms and the final norm.
    body = 2 * (8 * 8 + 2 * 8 * 4 + 8 * 8 + 3 * 8 * 16 + 2 * 8) + 8
    # There are 5 tokens, of which 3 are scored. Attention costs 6 * layers * hidden * T^2.
    full = count_flops(shape, [(0, 2), (0, 3)], 3).with_backward(is_lora=False)
    assert full == 6 * body * 5 + 6 * 80 * 3 + 6 * 2 * 8 * (4 + 9)
    lora = count_flops(shape, [(0, 5)], 0, num_adapter_parameters=7).with_backward(is_lora=True)
    assert lora == 4 * body * 5 + 6 * 2 * 8 * 25 + 6 * 7 * 5
    assert count_flops(shape, [], 0).forward == 0


def test_a_sliding_window_limits_attention(shape: ModelShape) -> None:
    [(mixer, num_layers)] = shape.mixers
    windowed = replace(shape, mixers=((mixer._replace(window=4), num_layers),))
    assert count_flops(windowed, [(0, 10)], 0).attention == 4 * 2 * 8 * (4 * 4 / 2 + 6 * 4)


@pytest.mark.parametrize(("limit", "num_prompt_runs"), [(1000, 1), (70, 2)])
def test_a_shared_prompt_counts_once_per_micro_batch(shape: ModelShape, limit: int, num_prompt_runs: int) -> None:
    [micro_batches] = plan_rows([Row(0, index, 50, 40) for index in range(4)], 1, limit)
    tokens = tokens_of(micro_batches)
    assert sum(end - start for start, end in tokens.ranges) == sum(map(computed_tokens, micro_batches))
    separate = count_flops(shape, [(0, 50)] * 4, 40).forward
    saved = (4 - num_prompt_runs) * count_flops(shape, [(0, 40)], 0).forward
    assert count_flops(shape, tokens.ranges, tokens.num_scored).forward == separate - saved
