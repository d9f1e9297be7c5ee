"""Tests for the KL estimators and the learning rate schedule."""

from __future__ import annotations

import pytest

from quorum.configs.learner_sections import KLSection
from quorum.configs.schema import LearnerSection
from quorum.learner.objective import kl_penalty_estimator, kl_per_token
from quorum.learner.update import learning_rate

torch = pytest.importorskip("torch")


def gradient(place: str, estimator: str | None):
    """Return the penalty's expected gradient as a fraction of the true KL gradient, for a policy near its reference."""
    reference = torch.log_softmax(torch.tensor([0.3, -0.2, 0.5, 0.0], dtype=torch.float64), 0)
    logits = torch.tensor([0.45, -0.3, 0.4, 0.1], dtype=torch.float64, requires_grad=True)
    policy = torch.log_softmax(logits, 0)
    sampled = policy.detach().exp()
    (true,) = torch.autograd.grad((policy.exp() * (policy - reference)).sum(), logits, retain_graph=True)
    penalty = kl_penalty_estimator(KLSection(place=place, estimator=estimator))
    if place == "reward":
        felt = (sampled * kl_per_token(reference, policy.detach(), penalty) * policy).sum()
    else:
        felt = (sampled * kl_per_token(reference, policy, penalty)).sum()
    (found,) = torch.autograd.grad(felt, logits)
    return float(found @ true / (true @ true))


def test_default_estimator_gives_the_kl_gradient_in_reward_and_in_loss():
    assert gradient("reward", None) == pytest.approx(1)
    assert gradient("loss", None) == pytest.approx(1, abs=0.1)
    for place, estimator in (("reward", "k3"), ("reward", "k2"), ("loss", "k1")):
        assert gradient(place, estimator) == pytest.approx(0, abs=0.1), (
            "these combinations have almost no effect on the KL"
        )


@pytest.mark.parametrize(("estimator", "slope"), [("k2", 10.0), ("k3", 1.0)])
def test_clamped_kl_keeps_a_gradient_for_tokens_unlikely_under_the_reference(estimator, slope):
    policy = torch.tensor([-0.01, -0.01], requires_grad=True)
    value = kl_per_token(torch.tensor([-25.0, -12.0]), policy, estimator)
    assert value.tolist() == pytest.approx([50.0, 50.0] if estimator == "k2" else [10.0, 10.0])
    value.sum().backward()
    assert policy.grad.tolist() == pytest.approx([slope, slope], rel=1e-3)


LINEAR = {"schedule": "linear", "warmup_steps": 2, "decay_updates": 6, "min_learning_rate": 0.2}


@pytest.mark.parametrize(
    ("section", "expected"),
    [
        ({}, [1.0, 1.0, 1.0]),
        ({"warmup_steps": 4}, [0.25, 0.5, 0.75, 1.0, 1.0, 1.0]),
        (LINEAR, [0.5, 1.0, 1.0, 0.8, 0.6, 0.4, 0.2, 0.2]),
        # At one third, one half and two thirds of the decay, the cosine is 1/2, 0 and -1/2.
        ({**LINEAR, "schedule": "cosine", "warmup_steps": 0}, [1.0, None, 0.8, 0.6, 0.4, None, 0.2, 0.2]),
    ],
)
def test_learning_rate_warms_up_to_the_peak_and_decays_to_the_minimum(section, expected):
    made = LearnerSection(**section)
    wanted = {i: rate for i, rate in enumerate(expected) if rate is not None}
    assert {i: learning_rate(made, i, 1.0) for i in wanted} == pytest.approx(wanted)
    if not made.min_learning_rate:
        assert [learning_rate(made, i, 0.0) for i in range(5)] == [0.0] * 5
