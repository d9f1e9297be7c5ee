"""The training objective: policy loss, importance correction, KL penalty, entropy bonus, Clip-Cov and KL-Cov.

Every term is a weighted sum of token losses, and the weights are computed for the whole update. The loss therefore does
not depend on how the batch is split across ranks or micro-batches.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from quorum.configs.learner_sections import CovarianceSection, ImportanceSection, KLSection
from quorum.configs.schema import LearnerSection
from quorum.errors import LearnerError, NonFiniteLoss

from .algorithms import LOSSES, LossInputs
from .algorithms.losses import MAX_LOG_RATIO
from .batching import StepTable, UpdateShare
from .model.attention import data_group
from .model.packed import TokenArrays

KL_CLAMP = 10.0
"""Bound on per-token KL estimates, which keeps a single token from dominating a completion's reward."""


def kl_penalty_estimator(section: KLSection) -> str:
    """Return the name of the KL estimator that the KL penalty uses, such as "k1" or "k3" (see `kl_per_token`).

    The default is k1 if the penalty is subtracted from the reward, and k3 if it is added to the loss. Logging and the
    adaptive KL controller always use k3, because k3 is never negative.
    """
    return section.estimator or ("k1" if section.place == "reward" else "k3")


def kl_per_token(reference: Tensor, policy: Tensor, estimator: str) -> Tensor:
    """Estimate KL(policy || reference) from the log-probabilities of sampled tokens (Schulman, "Approximating KL").

    With d = reference - policy, the estimator k1 is -d, k2 is d^2 / 2, and k3 is exp(d) - d - 1.

    Outliers are limited as follows:

    - For k1 and k2, d is clamped to [-10, 10].
    - For k3, which grows exponentially, the result is capped at 10.

    A clamped token would normally get no gradient. But a token that is far more likely under the policy than under the
    reference needs the penalty most. For k2 and k3, such a token therefore keeps a constant gradient.
    """
    d = reference - policy
    if estimator == "k3":
        within = d.clamp(-2 * KL_CLAMP, 2 * KL_CLAMP)
        value = (within.expm1() - within).clamp(max=KL_CLAMP)
        return value + _gradient_at_bound(policy, value >= KL_CLAMP, d, 1.0)
    within = d.clamp(-KL_CLAMP, KL_CLAMP)
    if estimator == "k1":
        return -within
    return within * within / 2 + _gradient_at_bound(policy, within <= -KL_CLAMP, d, KL_CLAMP)


def _gradient_at_bound(policy: Tensor, is_bounded: Tensor, d: Tensor, slope: float) -> Tensor:
    """Return a term that restores the gradient of a clamped KL estimate without changing its value.

    `policy` holds the policy's token log-probabilities, and `d` is the reference's minus the policy's. `is_bounded`
    marks the tokens whose estimate was clamped. The result is 0 everywhere. Its gradient with respect to `policy` is
    `slope` for clamped tokens with d < 0, and 0 for all others.
    """
    return torch.where(is_bounded & (d < 0), slope * (policy - policy.detach()), torch.zeros_like(policy))


@dataclass(frozen=True, slots=True)
class MicroBatchTokens(LossInputs):
    """The policy loss inputs of a micro-batch, plus the tensors that the other terms of the objective need."""

    entropies: Tensor
    """[N] policy entropy at each token. It has a gradient only if the entropy coefficient is nonzero."""
    rollout_logprobs: Tensor
    """[N] log-probabilities that the sampler reported during generation."""
    weights: Tensor
    """[N] weight of each token in the loss."""
    metric_weights: Tensor
    """[N] how many times each token counts in the statistics. A token that represents skipped ones counts more."""
    has_kl: Tensor
    """[N] float mask that is 1 where the KL penalty applies."""
    reference: Tensor | None = None
    """[N] log-probabilities under the reference model, or None if neither the loss nor a metric needs them."""
    is_held: Tensor | None = None
    """[N] bool mask of the tokens that Clip-Cov excludes from the loss or that KL-Cov penalizes.

    Both methods slow the fall of the policy's entropy. The mask is None if neither is enabled.
    """


def importance_weights(tokens: MicroBatchTokens, section: ImportanceSection) -> Tensor:
    """Return importance weights [N], without gradient, that correct the training-inference mismatch.

    A weight is a ratio of two probabilities: the learner's before the update, divided by the sampler's. `section.level`
    says whether the ratio is taken per token or per sequence.

    If `section.mode` is "truncate", weights are capped at `section.high`. Otherwise, weights below `section.low` or
    above `section.high` are set to 0.
    """
    difference = (tokens.old_logprobs - tokens.rollout_logprobs).detach()
    if section.level == "sequence":
        difference = difference.new_zeros(tokens.num_rows).index_add(0, tokens.rows, difference)[tokens.rows]
    weights = torch.exp(difference.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO))
    if section.mode == "truncate":
        return weights.clamp_max(section.high)
    is_inside = (weights >= section.low) & (weights <= section.high)
    return torch.where(is_inside, weights, torch.zeros_like(weights))


class Objective:
    """Combines the policy loss, importance weights, KL penalty and entropy bonus into the loss that is minimized."""

    def __init__(self, section: LearnerSection) -> None:
        entry = LOSSES[section.loss.name]
        self.section, self._policy_loss = section, entry.target
        self._options = entry.options.model_validate(section.loss.options)

    def __call__(self, tokens: MicroBatchTokens, kl_coefficient: float) -> tuple[Tensor, dict[str, Tensor]]:
        """Compute one micro-batch's contribution to the loss of an update.

        Returns:
            The weighted token losses [N], whose sum is the contribution, and summed statistics named as in `SUMS`.
        """
        section = self.section
        policy = self._policy_loss(tokens, self._options)
        losses, sums = policy.losses, {"clipped": policy.is_clipped}
        if tokens.is_held is not None:
            sums["held"] = tokens.is_held
            if section.covariance.mode == "clip":
                losses = torch.where(tokens.is_held, torch.zeros_like(losses), losses)
        if section.importance.mode != "off":
            weights = importance_weights(tokens, section.importance)
            losses = losses * weights
            sums |= {"importance": weights, "masked": weights == 0}
        if tokens.is_held is not None and section.covariance.mode == "kl":
            distance = (tokens.logprobs - tokens.old_logprobs).abs()
            losses = losses + section.covariance.coefficient * distance * tokens.is_held
        if tokens.reference is not None:
            sums["kl"] = kl_per_token(tokens.reference, tokens.logprobs.detach(), "k3")
            if section.kl.place == "loss" and kl_coefficient:
                kl = kl_per_token(tokens.reference, tokens.logprobs, kl_penalty_estimator(section.kl))
                losses = losses + kl_coefficient * kl * tokens.has_kl
        if section.entropy_coefficient:
            losses = losses - section.entropy_coefficient * tokens.entropies
        sums["entropy"] = tokens.entropies.detach()
        sums["gap"] = (tokens.logprobs.detach() - tokens.rollout_logprobs).abs()
        sums = {name: (values.double() * tokens.metric_weights).sum() for name, values in sums.items()}
        sums["unknown"] = (~tokens.rollout_logprobs.isfinite()).double().sum()
        return losses * tokens.weights, sums


def select_covariance_tokens(
    table: StepTable,
    share: UpdateShare,
    old_logprobs: TokenArrays,
    advantages: TokenArrays,
    section: CovarianceSection,
    rng: np.random.Generator,
    device: torch.device,
) -> TokenArrays:
    """Select the tokens that Clip-Cov masks or KL-Cov penalizes (arXiv 2505.22617, section 4.2).

    Both methods slow the fall of the policy's entropy. They look at each token's contribution to the covariance between
    log-probability and advantage. That covariance spans the whole update, so all ranks must call this together.

    - KL-Cov selects the tokens with the highest contributions. It takes the fraction `section.share` of all tokens, and
      at least one token.
    - Clip-Cov selects up to the same number of tokens at random, among those whose contribution lies between
      `section.low` and `section.high`.

    Args:
        table: the lengths and masks of all completions in the step.
        share: this rank's part of the update.
        old_logprobs: per-token log-probabilities of this rank's completions before the update.
        advantages: per-token advantages of the same completions.
        section: the Clip-Cov or KL-Cov settings.
        rng: a random generator that is in the same state on every rank.
        device: the device that the process group communicates on.

    Returns:
        A per-token mask for each of this rank's completions, with 1 for selected tokens.
    """
    places, used = {}, 0
    for row in table.rows(share.positions):
        places[row.key] = slice(used, used + row.completion_tokens)
        used += row.completion_tokens
    columns = np.zeros((2, used))
    for row in share.rows:
        columns[:, places[row.key]] = old_logprobs[row.key], advantages[row.key]
    all_tokens = torch.from_numpy(columns).to(device)
    dist.all_reduce(all_tokens, group=data_group())
    logprobs, values = all_tokens.cpu().numpy()
    covariance = (logprobs - logprobs.mean()) * (values - values.mean())  # arXiv 2505.22617, equation 11
    wanted = max(1, int(section.share * used))
    if section.mode == "kl":
        chosen = np.argsort(-covariance, kind="stable")[:wanted]
    else:
        inside = np.flatnonzero((covariance >= section.low) & (covariance <= section.high))
        chosen = rng.permutation(inside)[:wanted]
    held = np.zeros(used, dtype=np.float32)
    held[chosen] = 1.0
    return {row.key: held[places[row.key]] for row in share.rows}


# ---- Reducing an update's statistics over tokens and ranks, and checking that its loss is finite.

SUMS = ("entropy", "gap", "unknown", "kl", "clipped", "importance", "masked", "held", "value_loss", "value_clipped")
"""Names of the statistics that an update sums over its trained tokens.

entropy: policy entropy in nats.
gap: absolute difference between the learner's and the sampler's log-probability.
unknown: number of tokens whose sampler log-probability is not finite.
kl: k3 estimate of the KL to the reference model.
clipped: number of tokens whose policy ratio was clipped.
importance: importance weight that corrects the training-inference mismatch.
masked: number of tokens whose importance weight is 0.
held: number of tokens selected by Clip-Cov or KL-Cov.
value_loss: the critic's loss.
value_clipped: number of tokens whose critic value was clipped.
"""
MAX_NAMED = 8
"""An error about a non-finite loss lists the IDs of at most this many affected groups of completions."""


class LocalSums:
    """Sums one rank's loss and statistics over an optimizer update, and tracks which prompts had a non-finite loss."""

    def __init__(self, num_groups: int, device: torch.device) -> None:
        self._loss = torch.zeros((), dtype=torch.float64, device=device)
        self._sums = torch.zeros(len(SUMS), dtype=torch.float64, device=device)
        # Number of tokens with a non-finite loss in each group.
        self._num_bad = torch.zeros(num_groups, dtype=torch.float64, device=device)

    def add_losses(self, losses: Tensor, groups: Tensor) -> None:
        """Add a micro-batch's token losses to the total. `groups` gives the batch index of each token's prompt."""
        self._loss += losses.double().sum()
        self._num_bad.index_add_(0, groups, (~losses.isfinite()).double())

    def add(self, sums: Mapping[str, Tensor]) -> None:
        """Add a micro-batch's statistics, such as {"entropy": ..., "kl": ...}, to the totals."""
        for name, value in sums.items():
            self._sums[SUMS.index(name)] += value

    def reduced(self, group_ids: tuple[int, ...]) -> tuple[float, dict[str, float]]:
        """Return (loss, statistics by name), both summed over the data-parallel ranks. All ranks must call this.

        `group_ids` holds one ID per prompt in the batch, and is used only in error messages.

        Raises:
            LearnerError: the samplers reported log-probabilities that are not finite.
            NonFiniteLoss: the loss is not finite. The message names the affected ranks and groups.
        """
        group = data_group()
        world_size = dist.get_world_size(group)
        by_rank = torch.zeros(world_size, dtype=torch.float64, device=self._loss.device)
        by_rank[dist.get_rank(group)] = self._loss
        reduced = torch.cat([by_rank, self._sums, self._num_bad])
        dist.all_reduce(reduced, group=group)
        losses, values, num_bad = np.split(reduced.cpu().numpy(), [world_size, world_size + len(SUMS)])
        sums = dict(zip(SUMS, values.tolist(), strict=True))
        if sums["unknown"]:
            raise LearnerError(
                f"The samplers reported non-finite log-probabilities for {int(sums['unknown']):,} trained tokens, so "
                "their output cannot be trusted. Change rollout.dtype to rule out numerical overflow. Check that any "
                "kernels chosen in rollout.engine.options support the device."
            )
        share = dist.get_world_size() // world_size
        bad = [f"rank {rank * share}: {loss}" for rank, loss in enumerate(losses) if not np.isfinite(loss)]
        if not np.isfinite(sums["value_loss"]):
            bad.append(f"critic: {sums['value_loss']}")
        if bad:
            named = format_group_ids([group_ids[position] for position in np.flatnonzero(num_bad)])
            raise NonFiniteLoss(f"the loss is not finite ({', '.join(bad)}; groups {named})")
        return float(losses.sum()), sums


def format_group_ids(group_ids: list[int]) -> str:
    shown = ", ".join(map(str, group_ids[:MAX_NAMED])) or "unknown"
    return shown + (f" and {len(group_ids) - MAX_NAMED} more" if len(group_ids) > MAX_NAMED else "")
