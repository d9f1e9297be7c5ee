"""Advantage estimators and policy losses.

To add one, write a pure function and register it in `ALGORITHMS` or `LOSSES` at the end of this module.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from quorum.registry import Entry, Options, Registry

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, slots=True)
class Algorithm:
    """An advantage estimator, together with the properties that the learner needs to know about it."""

    estimate: Callable[..., Any]
    """The estimator function. Its signature depends on `level`.

    At level "completion", `estimate(rewards [k], train_mask [k], options)` returns the advantages [k] of one group.
    They must be finite float64 values, and 0 where `train_mask` is False.

    At level "token", `estimate(rewards [T], values [T] or None, options)` returns the advantages [T] of one completion.
    The completion's reward is placed on its last token, and every token's reward includes the KL penalty.
    """
    level: Literal["completion", "token"] = "completion"
    is_relative: bool = True
    """Whether a group's advantages are all 0 when its trained completions have equal rewards."""
    is_standardized: bool = False
    """Whether the learner standardizes advantages to mean 0 and standard deviation 1 over all tokens of the step."""
    needs_critic: bool = False


def _estimate_if_rewards_differ(
    rewards: NDArray[np.float64],
    train_mask: NDArray[np.bool_],
    estimate: Callable[[NDArray[np.float64]], NDArray[np.float64]],
) -> NDArray[np.float64]:
    """Apply `estimate` to the rewards of a group's trained completions and return advantages [k].

    Untrained completions get 0. All completions get 0 if the trained rewards are equal or there is only one.
    """
    advantages = np.zeros(len(rewards), dtype=np.float64)
    trained = np.asarray(rewards, dtype=np.float64)[train_mask]
    # A NaN reward passes this test too, so that the loss check reports it.
    if len(trained) > 1 and (trained != trained[0]).any():
        advantages[train_mask] = estimate(trained)
    return advantages


def above_mean(rewards: NDArray[np.float64], train_mask: NDArray[np.bool_], options: Options) -> NDArray[np.float64]:
    """Compute Dr. GRPO advantages, A_i = r_i - mean (arXiv 2503.20783, section 3.2).

    This is GRPO without division by the group's standard deviation, and equals RLOO times (n - 1) / n. Dr. GRPO also
    drops the per-completion length normalization. Set `learner.aggregation: sequence_constant` for that part.
    """
    return _estimate_if_rewards_differ(rewards, train_mask, lambda trained: trained - trained.mean())


class GRPOOptions(Options):
    """Options of the GRPO advantage estimator."""

    epsilon: Annotated[float, Field(gt=0)] = 1e-6
    """Added to the standard deviation to avoid division by zero. TRL uses 1e-4."""


def group_standardized(
    rewards: NDArray[np.float64], train_mask: NDArray[np.bool_], options: GRPOOptions
) -> NDArray[np.float64]:
    """Compute GRPO advantages, A_i = (r_i - mean) / (std + epsilon) (arXiv 2402.03300, equation 4 and section 4.1.2).

    The mean and the sample standard deviation (divisor n - 1) are taken over the group's trained completions. The
    division gives more weight to groups whose rewards vary less. `dr_grpo` omits it.
    """

    def standardized(trained: NDArray[np.float64]) -> NDArray[np.float64]:
        return (trained - trained.mean()) / (np.std(trained, ddof=1) + options.epsilon)

    return _estimate_if_rewards_differ(rewards, train_mask, standardized)


def leave_one_out(rewards: NDArray[np.float64], train_mask: NDArray[np.bool_], options: Options) -> NDArray[np.float64]:
    """Compute RLOO advantages: each reward minus the mean reward of the other completions (arXiv 2402.14740).

    With n trained completions, this equals A_i = n / (n - 1) * (r_i - mean).
    """

    def over_others(trained: NDArray[np.float64]) -> NDArray[np.float64]:
        n = len(trained)
        return (n * trained - trained.sum()) / (n - 1)

    return _estimate_if_rewards_differ(rewards, train_mask, over_others)


def plain(rewards: NDArray[np.float64], train_mask: NDArray[np.bool_], options: Options) -> NDArray[np.float64]:
    """Compute REINFORCE advantages without a baseline, A_i = r_i (Williams 1992).

    The estimate is unbiased but has high variance. Unlike group-relative estimators, it trains on unanimous groups too.
    """
    return np.where(train_mask, np.asarray(rewards, dtype=np.float64), 0.0)


class GAEOptions(Options):
    """Options of generalized advantage estimation (GAE), which PPO uses."""

    discount: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Per-token discount factor gamma."""
    trace: Annotated[float, Field(ge=0, le=1)] = 1.0
    """GAE lambda. A value of 1 uses Monte Carlo returns, and 0 uses only the critic's value of the next token."""


def generalized(rewards: NDArray[np.float64], values: NDArray[np.float64], options: GAEOptions) -> NDArray[np.float64]:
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
    return generalized(rewards, np.zeros(len(rewards)), GAEOptions(discount=options.discount))


# ---- Policy losses. They import torch only when called, because the driver needs only their options.

MAX_LOG_RATIO = 20.0
"""Log-ratios are clamped to this magnitude to keep exp finite. exp(20) is about 5e8, far outside any clip range."""


@dataclass(frozen=True, slots=True)
class LossInputs:
    """The inputs of a policy loss: the N completion tokens of one micro-batch, concatenated completion by
    completion."""

    logprobs: Tensor
    """[N] float32 log-probabilities under the current policy, with gradient."""
    old_logprobs: Tensor
    """[N] log-probabilities before the step's first update. They equal `logprobs` with one on-policy update per
    step."""
    advantages: Tensor
    """[N] advantage of each token."""
    rows: Tensor
    """[N] int64 index of the completion that each token belongs to."""
    num_rows: int

    def ratio(self) -> Tensor:
        """Return the importance ratio [N] of the current policy to the old policy, with gradient."""
        return (self.logprobs - self.old_logprobs).clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO).exp()

    def row_mean(self, values: Tensor) -> Tensor:
        """Average per-token `values` [N] within each completion and broadcast the means back to the tokens [N]."""
        zeros = values.new_zeros(self.num_rows)
        total = zeros.index_add(0, self.rows, values)
        count = zeros.index_add(0, self.rows, values.new_ones(len(values)))
        return (total / count.clamp_min(1))[self.rows]


@dataclass(frozen=True, slots=True)
class TokenLosses:
    """The per-token output of a policy loss."""

    losses: Tensor
    """[N] loss of each token, with gradient. The learner minimizes it."""
    is_clipped: Tensor
    """[N] bool mask of the tokens whose importance ratio was clipped. Under PPO and GSPO, they have no gradient."""


class WeightClipOptions(Options):
    """Options of the CISPO loss."""

    min_ratio: Annotated[float, Field(ge=0)] = 0.0
    """Lower bound on the importance weight. The CISPO paper uses no lower bound."""
    max_ratio: Annotated[float, Field(gt=0)] = 5.0
    """Upper bound on the importance weight. The default of 5 follows arXiv 2510.13786."""


def cispo(tokens: LossInputs, options: WeightClipOptions) -> TokenLosses:
    """Compute the clipped importance-sampling loss CISPO (MiniMax-M1, arXiv 2506.13585, equations 4 and 5).

    The token loss is -stop_gradient(clip(ratio)) * A * log p. Clipping bounds the weight, but every token keeps its
    gradient. `is_clipped` marks the tokens whose weight was bounded.
    """
    ratio = tokens.ratio().detach()
    weight = ratio.clamp(options.min_ratio, options.max_ratio)
    return TokenLosses(-weight * tokens.advantages * tokens.logprobs, weight != ratio)


class SequenceClipOptions(Options):
    """Options of the GSPO loss. Its sequence-level ratio needs a much narrower clip range than a token-level ratio."""

    clip_low: Annotated[float, Field(gt=0, le=1)] = 3e-4
    """The sequence ratio is clipped below at 1 - clip_low. The default follows arXiv 2507.18071, section 5.1."""
    clip_high: Annotated[float, Field(gt=0)] = 4e-4
    """The sequence ratio is clipped above at 1 + clip_high. The default follows arXiv 2507.18071, section 5.1."""


def gspo(tokens: LossInputs, options: SequenceClipOptions) -> TokenLosses:
    """Compute the GSPO loss, which clips one importance ratio per completion (arXiv 2507.18071, equations 5 to 7).

    The token loss is -min(s A, clip(s) A), where s = exp(mean of log p - log p_old over the completion). It is
    implemented as GSPO-token (equation 13): each token uses the value of s, but its gradient flows only through its own
    log-probability. With `learner.aggregation: sequence_mean`, the result equals equation 5.
    """
    import torch

    mean = tokens.row_mean((tokens.logprobs - tokens.old_logprobs).detach()).clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)
    # The value is exactly exp(mean), so rounding cannot trigger clipping inside the range.
    ratio = (mean + (tokens.logprobs - tokens.logprobs.detach())).exp()
    objective = ratio * tokens.advantages
    bounded = mean.exp().clamp(1 - options.clip_low, 1 + options.clip_high) * tokens.advantages
    is_clipped = bounded < objective.detach()
    return TokenLosses(-torch.where(is_clipped, bounded, objective), is_clipped)


def policy_gradient(tokens: LossInputs, options: Options) -> TokenLosses:
    """Compute the unclipped policy-gradient loss (REINFORCE, Williams 1992).

    Each token's loss has the value -A and the gradient -A * grad log p. There is no off-policy correction.
    """
    ratio = (tokens.logprobs - tokens.logprobs.detach()).exp()
    return TokenLosses(-ratio * tokens.advantages, tokens.rows < 0)


class ClipOptions(Options):
    """Options of the clipped PPO loss."""

    clip_low: Annotated[float, Field(gt=0, le=1)] = 0.2
    """Tokens with a negative advantage get no gradient if their ratio is below 1 - clip_low."""
    clip_high: Annotated[float, Field(gt=0)] = 0.2
    """Tokens with a positive advantage get no gradient if their ratio is above 1 + clip_high. DAPO's clip-higher uses
    0.28."""
    dual_clip: Annotated[float, Field(gt=1)] | None = None
    """Tokens with a negative advantage get no gradient if their ratio is above this value. verl's default is 3. None
    disables the dual clip."""


def ppo_clip(tokens: LossInputs, options: ClipOptions) -> TokenLosses:
    """Compute PPO's clipped surrogate loss (arXiv 1707.06347, equation 7).

    The token loss is -min(ratio * A, clip(ratio, 1 - clip_low, 1 + clip_high) * A), with separate bounds as in DAPO
    (arXiv 2503.14476, equation 8). With `dual_clip` = c, the loss is at most -c * A where A < 0 (arXiv 1912.09729,
    equation 3). If every ratio is 1, the value and gradient equal those of `policy_gradient`.
    """
    import torch

    ratio, advantages = tokens.ratio(), tokens.advantages
    objective = ratio * advantages
    bounded = ratio.clamp(1 - options.clip_low, 1 + options.clip_high) * advantages
    is_clipped = bounded < objective
    losses = -torch.where(is_clipped, bounded, objective)
    if options.dual_clip is not None:
        floor = options.dual_clip * advantages
        is_below = (advantages < 0) & (objective < floor)
        losses, is_clipped = torch.where(is_below, -floor, losses), is_clipped | is_below
    return TokenLosses(losses, is_clipped)


_GLOBAL: dict[str, Any] = {"is_relative": False, "is_standardized": True}
ALGORITHMS: Registry = {
    "rloo": Entry(Algorithm(leave_one_out)),
    "grpo": Entry(Algorithm(group_standardized), GRPOOptions),
    "dr_grpo": Entry(Algorithm(above_mean)),
    "reinforce": Entry(Algorithm(plain, is_relative=False)),
    "reinforce_pp": Entry(Algorithm(returns_to_go, level="token", **_GLOBAL), ReturnOptions),
    "reinforce_pp_baseline": Entry(Algorithm(above_mean, **_GLOBAL)),
    "ppo": Entry(Algorithm(generalized, level="token", needs_critic=True, **_GLOBAL), GAEOptions),
}
"""Advantage estimators by name. Each entry's target is an `Algorithm`."""

LOSSES: Registry = {
    "policy_gradient": Entry(policy_gradient),
    "ppo_clip": Entry(ppo_clip, ClipOptions),
    "gspo": Entry(gspo, SequenceClipOptions),
    "cispo": Entry(cispo, WeightClipOptions),
}
"""Policy losses by name. Each entry's target is called as `target(LossInputs, options)` and returns `TokenLosses`."""
