"""Policy losses. To add one, write a pure function and register it in `LOSSES`.

The losses import torch only when called, because the driver imports this module only for their option classes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from quorum.registry import Entry, Options, Registry, declare_built_ins

if TYPE_CHECKING:
    from torch import Tensor


MAX_LOG_RATIO = 20.0
"""Log-ratios are clamped to this magnitude to keep exp finite. exp(20) is about 5e8, far outside any clip range."""


@dataclass(frozen=True, slots=True)
class LossInputs:
    """The inputs of a policy loss: the N completion tokens of one micro-batch, concatenated completion by
    completion."""

    logprobs: Tensor
    """[N] float32 log-probabilities under the current policy, with gradient."""
    old_logprobs: Tensor
    """[N] log-probabilities under the policy as it was before the training step's first optimizer update.

    If the step has a single on-policy update, these values equal `logprobs`.
    """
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
    """[N] bool mask of the tokens whose importance ratio was clipped. In PPO and GSPO, such tokens get no gradient."""


class WeightClipOptions(Options):
    """Options of the CISPO loss."""

    min_ratio: Annotated[float, Field(ge=0)] = 0.0
    """Lower bound on the importance weight. The CISPO paper uses no lower bound."""
    max_ratio: Annotated[float, Field(gt=0)] = 5.0
    """Upper bound on the importance weight. The default of 5 follows arXiv 2510.13786."""


def cispo(tokens: LossInputs, options: WeightClipOptions) -> TokenLosses:
    """Compute the clipped importance-sampling loss CISPO (MiniMax-M1, arXiv 2506.13585, equations 4 and 5).

    The token loss is -stop_gradient(clip(ratio)) * A * log p, where A is the advantage. The clipped ratio acts only as
    a constant factor, so clipped tokens keep their gradient, unlike in PPO. The result's `is_clipped` marks the tokens
    whose ratio was clipped.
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

    A completion's ratio s is the geometric mean of its tokens' importance ratios. The token loss is
    -min(s * A, clip(s) * A), where A is the advantage.

    This function implements the paper's GSPO-token variant (equation 13), in which a token's gradient flows only
    through that token's own log-probability. With `learner.aggregation: sequence_mean`, the result equals equation 5.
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


LOSSES: Registry = {
    "policy_gradient": Entry(policy_gradient),
    "ppo_clip": Entry(ppo_clip, ClipOptions),
    "gspo": Entry(gspo, SequenceClipOptions),
    "cispo": Entry(cispo, WeightClipOptions),
}
"""The policy losses by name. Each `Entry` holds a function `loss(LossInputs, options)` that returns `TokenLosses`."""
declare_built_ins("loss", LOSSES)
