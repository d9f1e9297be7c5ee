"""Advantage estimators. To add one, write a pure function and register it in `ALGORITHMS`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from quorum.registry import Entry, Options, Registry, declare_built_ins


@dataclass(frozen=True, slots=True)
class Algorithm:
    """An advantage estimator, together with the properties that the learner needs to know about it."""

    estimate: Callable[..., Any]
    """The function that computes advantages. It takes one of two forms, depending on the field `level`.

    - At level "completion", it is called once per group of k completions, as
      `estimate(rewards [k], train_mask [k], options)`. It must return k finite float64 advantages, with 0 where
      `train_mask` is False.
    - At level "token", it is called once per completion of T tokens, as
      `estimate(rewards [T], values [T] or None, options)`. It must return T advantages. `rewards` holds the
      completion's reward at the last token. If the KL penalty is part of the reward, it has been subtracted at every
      token.
    """
    level: Literal["completion", "token"] = "completion"
    is_relative: bool = True
    """Whether the estimator compares a prompt's completions with each other, so equal rewards give advantages of 0."""
    is_standardized: bool = False
    """Whether the learner standardizes advantages to mean 0 and standard deviation 1 over all tokens of the step."""
    needs_critic: bool = False


def _estimate_if_rewards_differ(
    rewards: NDArray[np.float64],
    train_mask: NDArray[np.bool_],
    estimate: Callable[[NDArray[np.float64]], NDArray[np.float64]],
) -> NDArray[np.float64]:
    """Compute the advantages of one prompt's k completions by calling `estimate` on the rewards in `train_mask`.

    Completions outside `train_mask` get an advantage of 0. All advantages are 0 if the selected rewards are equal, or
    if only one completion is selected.
    """
    advantages = np.zeros(len(rewards), dtype=np.float64)
    trained = np.asarray(rewards, dtype=np.float64)[train_mask]
    # A NaN reward passes this test too, so that the loss check reports it.
    if len(trained) > 1 and (trained != trained[0]).any():
        advantages[train_mask] = estimate(trained)
    return advantages


def mean_centered_advantages(
    rewards: NDArray[np.float64], train_mask: NDArray[np.bool_], options: Options
) -> NDArray[np.float64]:
    """Compute Dr. GRPO advantages, A_i = r_i - mean (arXiv 2503.20783, section 3.2).

    This is GRPO without division by the group's standard deviation. With n trained completions, the result equals the
    RLOO advantage times (n - 1) / n. Dr. GRPO also stops dividing each completion's loss by its length. To get that
    second change, set `learner.aggregation: sequence_constant`.
    """
    return _estimate_if_rewards_differ(rewards, train_mask, lambda trained: trained - trained.mean())


class GRPOOptions(Options):
    """Options of the GRPO advantage estimator."""

    epsilon: Annotated[float, Field(gt=0)] = 1e-6
    """Added to the standard deviation to avoid division by zero. TRL uses 1e-4."""


def grpo_advantages(
    rewards: NDArray[np.float64], train_mask: NDArray[np.bool_], options: GRPOOptions
) -> NDArray[np.float64]:
    """Compute GRPO advantages, A_i = (r_i - mean) / (std + epsilon) (arXiv 2402.03300, equation 4 and section 4.1.2).

    The mean and the sample standard deviation (divisor n - 1) are taken over the group's n trained completions.
    Dividing by the standard deviation gives more weight to groups whose rewards vary less. The `dr_grpo` estimator
    omits this division.
    """

    def standardized(trained: NDArray[np.float64]) -> NDArray[np.float64]:
        return (trained - trained.mean()) / (np.std(trained, ddof=1) + options.epsilon)

    return _estimate_if_rewards_differ(rewards, train_mask, standardized)


def rloo_advantages(
    rewards: NDArray[np.float64], train_mask: NDArray[np.bool_], options: Options
) -> NDArray[np.float64]:
    """Compute RLOO advantages: each reward minus the mean reward of the prompt's other completions.

    Only the n completions that `train_mask` selects take part. The result is A_i = n / (n - 1) * (r_i - mean) (arXiv
    2402.14740).
    """

    def over_others(trained: NDArray[np.float64]) -> NDArray[np.float64]:
        n = len(trained)
        return (n * trained - trained.sum()) / (n - 1)

    return _estimate_if_rewards_differ(rewards, train_mask, over_others)


def reinforce_advantages(
    rewards: NDArray[np.float64], train_mask: NDArray[np.bool_], options: Options
) -> NDArray[np.float64]:
    """Compute REINFORCE advantages without a baseline, A_i = r_i (Williams 1992).

    The estimate is unbiased but has high variance. Unlike RLOO and GRPO, it also trains on a prompt whose completions
    all have the same reward.
    """
    return np.where(train_mask, np.asarray(rewards, dtype=np.float64), 0.0)


class GAEOptions(Options):
    """Options of generalized advantage estimation (GAE), which PPO uses."""

    discount: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Per-token discount factor gamma."""
    trace: Annotated[float, Field(ge=0, le=1)] = 1.0
    """GAE lambda. A value of 1 uses Monte Carlo returns, and 0 uses only the critic's value of the next token."""


def gae_advantages(
    rewards: NDArray[np.float64], values: NDArray[np.float64], options: GAEOptions
) -> NDArray[np.float64]:
    """Compute per-token advantages by generalized advantage estimation, as in PPO (arXiv 1506.02438, 1707.06347).

    Here delta_t = r_t + gamma V_(t+1) - V_t and A_t = delta_t + gamma lambda A_(t+1), with V = 0 after the last token.
    The caller trains the critic on the returns A + V and then standardizes A over all tokens of the batch.
    """
    advantages = np.zeros(len(rewards), dtype=np.float64)
    next_advantage, next_value = 0.0, 0.0
    for t in range(len(rewards) - 1, -1, -1):
        delta = rewards[t] + options.discount * next_value - values[t]
        next_advantage = delta + options.discount * options.trace * next_advantage
        advantages[t], next_value = next_advantage, values[t]
    return advantages


class ReturnOptions(Options):
    """Options of the REINFORCE++ advantage estimator."""

    discount: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Per-token discount factor gamma."""


def returns_to_go(rewards: NDArray[np.float64], values: None, options: ReturnOptions) -> NDArray[np.float64]:
    """Compute REINFORCE++ advantages, the discounted return from each token onward (arXiv 2501.03262, equation 8).

    A_t is the sum of gamma^(i - t) r_i over i >= t, with no critic. The caller then standardizes the advantages over
    all tokens of the batch (equation 9).
    """
    return gae_advantages(rewards, np.zeros(len(rewards)), GAEOptions(discount=options.discount))


_GLOBAL: dict[str, Any] = {"is_relative": False, "is_standardized": True}
ALGORITHMS: Registry = {
    "rloo": Entry(Algorithm(rloo_advantages)),
    "grpo": Entry(Algorithm(grpo_advantages), GRPOOptions),
    "dr_grpo": Entry(Algorithm(mean_centered_advantages)),
    "reinforce": Entry(Algorithm(reinforce_advantages, is_relative=False)),
    "reinforce_pp": Entry(Algorithm(returns_to_go, level="token", **_GLOBAL), ReturnOptions),
    "reinforce_pp_baseline": Entry(Algorithm(mean_centered_advantages, **_GLOBAL)),
    "ppo": Entry(Algorithm(gae_advantages, level="token", needs_critic=True, **_GLOBAL), GAEOptions),
}
"""The advantage estimators by name. Each `Entry` holds an `Algorithm` and, optionally, the class of its options."""
declare_built_ins("algorithm", ALGORITHMS)
