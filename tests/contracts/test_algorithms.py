"""Contract tests that every registered advantage estimator must pass."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.learner.algorithms import ALGORITHMS
from quorum.registry import Entry


class Case(NamedTuple):
    """A worked example. The rewards are those of a group whose fourth completion is untrained, or of one completion's
    tokens."""

    rewards: list[float]
    wanted: list[float]
    options: dict[str, Any] = {}
    values: list[float] | None = None


GROUP = [1.0, 0.0, 0.0, 5.0]
HAND_COMPUTED = {
    "rloo": Case(GROUP, [1.0, -0.5, -0.5, 0.0]),
    "grpo": Case(GROUP, [2 / np.sqrt(3), -1 / np.sqrt(3), -1 / np.sqrt(3), 0.0], {"epsilon": 1e-12}),
    "dr_grpo": Case(GROUP, [2 / 3, -1 / 3, -1 / 3, 0.0]),
    "reinforce": Case(GROUP, [1.0, 0.0, 0.0, 0.0]),
    "reinforce_pp_baseline": Case(GROUP, [2 / 3, -1 / 3, -1 / 3, 0.0]),
    "reinforce_pp": Case([-0.5, 0.0, 1.0], [-0.25, 0.5, 1.0], {"discount": 0.5}),
    "ppo": Case([0.0, 0.0, 1.0], [-0.34375, 0.125, 0.5], {"discount": 0.5, "trace": 0.5}, [0.5, 0.25, 0.5]),
}
"""One worked example per estimator. Add one for each new estimator. For PPO, the TD errors are -3/8, 0 and 1/2, and
gamma * lambda is 1/4."""
TRAINED = [True, True, True, False]
PER_COMPLETION = [name for name, entry in ALGORITHMS.items() if entry.target.level == "completion"]
PER_TOKEN = [name for name, entry in ALGORITHMS.items() if entry.target.level == "token"]
RELATIVE = [name for name, entry in ALGORITHMS.items() if entry.target.is_relative]


def estimate(name: str, rewards: Any, second: Any, options: dict[str, Any] | None = None) -> np.ndarray:
    """Run an estimator. `second` is the train mask for per-completion estimators, and values or None for per-token
    ones."""
    entry: Entry = ALGORITHMS[name]
    dtype = bool if entry.target.level == "completion" else np.float64
    second = None if second is None else np.asarray(second, dtype=dtype)
    return entry.target.estimate(np.asarray(rewards, dtype=np.float64), second, entry.options(**(options or {})))


def values_for(name: str, num_tokens: int) -> list[float] | None:
    return np.linspace(-1, 1, num_tokens).tolist() if ALGORITHMS[name].target.needs_critic else None


@pytest.mark.parametrize("name", ALGORITHMS)
def test_estimator_matches_a_worked_example(name):
    case = HAND_COMPUTED[name]
    second = TRAINED if ALGORITHMS[name].target.level == "completion" else case.values
    assert estimate(name, case.rewards, second, case.options).tolist() == pytest.approx(case.wanted)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_algorithm_properties_are_consistent(name):
    algorithm = ALGORITHMS[name].target
    assert algorithm.level == "token" or not algorithm.needs_critic, "a critic gives a value per token"
    assert not (algorithm.is_relative and algorithm.is_standardized), (
        "standardizing over the step gives equal rewards a nonzero advantage"
    )
    assert not (algorithm.is_relative and algorithm.level == "token"), "a per-token estimator does not see the group"


@pytest.mark.parametrize("name", PER_COMPLETION)
@given(st.lists(st.tuples(st.floats(-1e3, 1e3), st.booleans()), min_size=1, max_size=40))
def test_advantages_are_finite_and_only_for_trained_completions(name, completions):
    rewards, mask = zip(*completions, strict=True)
    advantages = estimate(name, rewards, mask)
    assert advantages.shape == (len(rewards),) and advantages.dtype == np.float64
    assert np.isfinite(advantages).all()
    assert (advantages[~np.asarray(mask)] == 0).all()


@pytest.mark.parametrize("name", PER_COMPLETION)
def test_the_order_of_completions_does_not_matter(name):
    rewards, order = np.array([1.0, 0.0, 0.5, 0.0]), [2, 0, 3, 1]
    straight = estimate(name, rewards, [True] * 4)
    assert estimate(name, rewards[order], [True] * 4).tolist() == pytest.approx(straight[order].tolist())


@pytest.mark.parametrize("name", RELATIVE)
@given(st.floats(-1e6, 1e6), st.integers(1, 40), st.lists(st.floats(-10, 10), max_size=3))
def test_relative_estimator_gives_zero_advantage_for_equal_rewards(name, reward, k, untrained):
    mask = [True] * k + [False] * len(untrained)
    assert (estimate(name, [reward] * k + untrained, mask) == 0).all()


@pytest.mark.parametrize("name", ALGORITHMS)
def test_nan_reward_propagates_to_the_advantages(name):
    """The loss then becomes non-finite, and the error names the affected groups."""
    second = [True] * 3 if ALGORITHMS[name].target.level == "completion" else values_for(name, 3)
    assert np.isnan(estimate(name, [1.0, np.nan, 0.0], second)).any()


NOT_RELATIVE = [name for name in PER_COMPLETION if name not in RELATIVE and not ALGORITHMS[name].target.is_standardized]
"""Non-relative estimators without standardization. tests/unit/learner/test_advantages.py covers the standardized
ones."""


@pytest.mark.parametrize("name", NOT_RELATIVE)
def test_non_relative_estimator_keeps_advantage_for_equal_rewards(name):
    assert (estimate(name, [1.0, 1.0], [True] * 2) != 0).any()


@pytest.mark.parametrize("name", PER_TOKEN)
@given(st.lists(st.floats(-1e3, 1e3), min_size=1, max_size=40))
def test_token_advantages_are_finite_and_ignore_earlier_rewards(name, rewards):
    values = values_for(name, len(rewards))
    advantages = estimate(name, rewards, values)
    assert advantages.shape == (len(rewards),) and advantages.dtype == np.float64
    assert np.isfinite(advantages).all()
    changed = estimate(name, [rewards[0] + 1, *rewards[1:]], values)
    assert changed[1:].tolist() == advantages[1:].tolist()
    assert changed[0] == pytest.approx(advantages[0] + 1)
