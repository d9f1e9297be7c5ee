"""Contract tests that every registered policy loss must pass, and a worked example for each loss."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.learner.algorithms import LOSSES

torch = pytest.importorskip("torch")

from quorum.learner.algorithms import LossInputs  # noqa: E402


def compute(name: str, logprobs: Any, old: Any, advantages: Any, rows: Any = None, **options: Any):
    """Return the token losses, their gradients with respect to the log-probabilities, and the clip mask as lists."""
    now, old, advantages = (torch.tensor(values, dtype=torch.float64) for values in (logprobs, old, advantages))
    now.requires_grad_()
    rows = torch.arange(len(now)) if rows is None else torch.tensor(rows)
    entry = LOSSES[name]
    found = entry.target(LossInputs(now, old, advantages, rows, int(rows.max()) + 1), entry.options(**options))
    assert found.losses.shape == found.is_clipped.shape == now.shape
    assert found.is_clipped.dtype == torch.bool and not found.is_clipped.requires_grad
    found.losses.sum().backward()
    return found.losses.tolist(), now.grad.tolist(), found.is_clipped.tolist()


def at_ratios(name: str, ratios: list[float], advantages: list[float], rows: Any = None, **options: Any):
    """Run `compute` at the given importance ratios, with all old log-probabilities set to -2."""
    return compute(name, [math.log(r) - 2 for r in ratios], [-2.0] * len(ratios), advantages, rows, **options)


def test_policy_gradient_matches_a_worked_example():
    """The loss and its gradient are both -A, regardless of the importance ratio."""
    losses, gradient, clipped = at_ratios("policy_gradient", [1.0, 3.0, 0.1], [2.0, -1.0, 0.5])
    assert losses == gradient == [-2.0, 1.0, -0.5]
    assert clipped == [False] * 3


def test_ppo_clips_both_sides_only_in_the_direction_of_the_advantage():
    """The clip range is [0.8, 1.3]. A ratio that moved against its advantage keeps the gradient -A * ratio."""
    bounds = {"clip_low": 0.2, "clip_high": 0.3}
    losses, gradient, clipped = at_ratios("ppo_clip", [1.5, 0.5, 1.5, 0.5, 1.2], [1.0, -1.0, -1.0, 1.0, 2.0], **bounds)
    assert losses == pytest.approx([-1.3, 0.8, 1.5, -0.5, -2.4])
    assert gradient == pytest.approx([0.0, 0.0, 1.5, -0.5, -2.4])
    assert clipped == [True, True, False, False, False]


def test_ppo_dual_clip_matches_a_worked_example():
    """At ratio 4 and A = -2, the loss of 8 is capped at 3 * 2. Positive advantages and smaller ratios are
    unaffected."""
    bounds = {"clip_low": 0.2, "clip_high": 0.3, "dual_clip": 3.0}
    losses, gradient, clipped = at_ratios("ppo_clip", [4.0, 2.5, 4.0, 0.5], [-2.0, -2.0, 2.0, -2.0], **bounds)
    assert losses == pytest.approx([6.0, 5.0, -2.6, 1.6])
    assert gradient == pytest.approx([0.0, 5.0, 0.0, 0.0])
    assert clipped == [True, False, True, True]


def test_gspo_uses_one_ratio_per_completion():
    """Token ratios 1.1 and 1.3 give s = sqrt(1.43), within [0.8, 1.25] although 1.3 is not. A ratio of 0.5 is
    clipped."""
    s, bounds = math.sqrt(1.1 * 1.3), {"clip_low": 0.2, "clip_high": 0.25}
    losses, gradient, clipped = at_ratios("gspo", [1.1, 1.3, 0.5], [2.0, 2.0, -1.0], [0, 0, 1], **bounds)
    assert losses == pytest.approx([-2 * s, -2 * s, 0.8])
    assert gradient == pytest.approx([-2 * s, -2 * s, 0.0])
    assert clipped == [False, False, True]


def test_cispo_stops_the_gradient_of_its_weight():
    """The loss is -min(ratio, 2) * A * log p and its gradient is -min(ratio, 2) * A, because the weight is detached."""
    losses, gradient, clipped = at_ratios("cispo", [3.0, 0.5, 3.0], [1.0, 1.0, -1.0], max_ratio=2.0)
    assert losses == pytest.approx([-2 * (math.log(3) - 2), -0.5 * (math.log(0.5) - 2), 2 * (math.log(3) - 2)])
    assert gradient == pytest.approx([-2.0, -0.5, 2.0])
    assert clipped == [True, False, True]
    _, gradient, clipped = at_ratios("cispo", [0.1, 0.6], [1.0, 1.0], min_ratio=0.5)
    assert (gradient, clipped) == (pytest.approx([-0.5, -0.6]), [True, False])


TOKENS = st.lists(st.tuples(st.floats(-8, -0.01), st.floats(-2, 2), st.floats(-3, 3)), min_size=1, max_size=16)
"""Generates tokens as (log-probability, difference from the old log-probability, advantage)."""


def columns(tokens: list[tuple[float, float, float]]) -> tuple[list[float], list[float], list[float]]:
    return (
        [logprob for logprob, _, _ in tokens],
        [logprob - d for logprob, d, _ in tokens],
        [advantage for _, _, advantage in tokens],
    )


@pytest.mark.parametrize("name", LOSSES)
@given(TOKENS)
def test_at_ratio_one_every_loss_has_the_policy_gradient_and_clips_nothing(name, tokens):
    """The loss value is -A * log p for CISPO and -A for the other losses."""
    logprobs, _, advantages = columns(tokens)
    losses, gradient, clipped = compute(name, logprobs, logprobs, advantages, [0] * len(tokens))
    wanted, plain, _ = compute("policy_gradient", logprobs, logprobs, advantages, [0] * len(tokens))
    assert gradient == plain and not any(clipped)
    if name != "cispo":
        assert losses == wanted


@pytest.mark.parametrize("name", LOSSES)
@given(TOKENS)
def test_zero_advantage_and_clipping_remove_the_gradient_except_for_cispo_clipping(name, tokens):
    logprobs, old, advantages = columns(tokens)
    _, gradient, clipped = compute(name, logprobs, old, advantages)
    if name != "cispo":
        assert all(g == 0 for g, is_clipped in zip(gradient, clipped, strict=True) if is_clipped)
    losses, gradient, _ = compute(name, logprobs, old, [0.0] * len(tokens))
    assert not any(losses) and not any(gradient)


@pytest.mark.parametrize("name", LOSSES)
@given(TOKENS, TOKENS)
def test_completion_loss_is_independent_of_other_completions(name, tokens, company):
    """This makes the loss independent of the split into micro-batches."""
    alone = compute(name, *columns(tokens), [0] * len(tokens))
    rows = [1] * len(company) + [0] * len(tokens)
    together = compute(name, *columns(company + tokens), rows)
    for mine, all_of_them in zip(alone, together, strict=True):
        assert mine == pytest.approx(all_of_them[len(company) :], rel=1e-12)


@pytest.mark.parametrize("name", LOSSES)
def test_losses_stay_finite_however_far_the_policy_moved(name):
    losses, gradient, _ = compute(name, [-1.0, -1000.0, -0.1], [-1000.0, -1.0, -0.1], [-1.0, 1.0, 1.0])
    assert all(map(math.isfinite, losses)) and all(map(math.isfinite, gradient))
