"""Runs one rank's part of a training step: preliminary forward passes, advantage estimation and optimizer updates.

The preliminary passes compute the old log-probabilities for the importance ratio, which are those before the step's
first update. Synchronous training with one update per step needs no such pass. Its old log-probabilities equal the
current ones, so the ratio is exactly 1.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from quorum.configs.schema import LearnerSection, RunConfig
from quorum.errors import LearnerError, NonFiniteLoss
from quorum.types import RolloutGroup

from .algorithms import ALGORITHMS, Algorithm
from .batching import RankBatchPlan, StepSums, StepTable, UpdateShare, token_weights
from .devices import CRITICAL_MEMORY_FRACTION, to_device, trim_heap_if_short
from .expert_metrics import ExpertMetrics
from .micro_batches import Row, RowKey
from .model.attention import data_group
from .model.packed import Collated, TokenArrays, collate
from .model.policy import routed, run_passes
from .models import LearnerModels, value_losses
from .objective import (
    SUMS,
    LocalSums,
    MicroBatchTokens,
    Objective,
    format_group_ids,
    kl_penalty_estimator,
    kl_per_token,
    select_covariance_tokens,
)
from .spans import SpanRecorder
from .update_size import FIRST_RATE_FACTOR, RoundingLoss, UpdateKL, next_rate_factor
from .zero import STEP_SKIPPED_HINT

MAX_ERROR = 0.2
"""Limits how fast the adaptive KL controller changes the KL coefficient (arXiv 1909.08593, section 2.2).

The controller's relative error, measured KL / target KL - 1, is clipped to [-MAX_ERROR, MAX_ERROR].
"""

# ---- Advantage estimation from rewards, the KL reward penalty and critic values.
#
# Advantages are computed once per step, before the first update. They do not depend on the split across ranks.

EPSILON = 1e-8
"""Added to the standard deviation to avoid division by zero when advantages are standardized."""

_PerToken = dict[RowKey, NDArray[np.float64]]


def step_advantages(
    section: LearnerSection, table: StepTable, passes: Mapping[str, TokenArrays], kl_weight: float, device: torch.device
) -> tuple[TokenArrays, TokenArrays, float]:
    """Compute the per-token advantages of this rank's completions. All ranks must call this together.

    Args:
        section: the learner settings.
        table: the rewards and masks of all completions in the step.
        passes: per-token model outputs. "policy" holds log-probabilities and is required. "reference" is present if the
            KL penalty is part of the reward, and "values" is present if there is a critic.
        kl_weight: the coefficient of the KL penalty in the reward.
        device: the device that the process group communicates on.

    Returns:
        The per-token advantages of each completion, the critic's per-token target returns (empty without a critic), and
            the k3 KL estimate in nats, summed over the trained tokens of all ranks.
    """
    entry = ALGORITHMS[section.algorithm.name]
    algorithm: Algorithm = entry.target
    kl, shown = _kl(passes, kl_penalty_estimator(section.kl)), _kl(passes, "k3")
    tokens: _PerToken = {}
    returns: TokenArrays = {}
    if algorithm.level == "completion":
        sums = np.zeros((2, *table.rewards.shape))
        for key in kl:
            sums[:, *key] = kl[key].sum(), shown[key].sum() * table.metric_weights[key]
        if "reference" in passes:
            sums = _sum_across_ranks(sums, device)
        rewards = table.rewards - kl_weight * sums[0] * table.has_kl[:, None]
        per_completion = table.advantages(section, rewards, {group for group, _ in passes["policy"]})
        tokens = {key: np.full(len(logprobs), per_completion[key]) for key, logprobs in passes["policy"].items()}
        kl_sum = float(sums[1].sum())
    else:
        options = entry.options.model_validate(section.algorithm.options)
        for key, logprobs in passes["policy"].items():
            rewards = np.zeros(len(logprobs))
            if key in kl:
                rewards -= kl_weight * kl[key] * table.has_kl[key[0]]
            rewards[-1] += table.rewards[key]
            values = passes["values"][key].astype(np.float64) if "values" in passes else None
            tokens[key] = algorithm.estimate(rewards, values, options)
            if values is not None:
                returns[key] = (tokens[key] + values).astype(np.float32)
        own_sum = sum(float(part.sum() * table.metric_weights[key]) for key, part in shown.items())
        kl_sum = float(_sum_across_ranks(np.array([own_sum]), device)[0])
    if algorithm.is_standardized:
        tokens = _standardized(tokens, table, device)
    if table.is_weighted:
        tokens = {key: table.weights[key[0]] * (own - table.penalties[key[0]]) for key, own in tokens.items()}
    return {key: own.astype(np.float32) for key, own in tokens.items()}, returns, kl_sum


def _kl(passes: Mapping[str, TokenArrays], estimator: str) -> _PerToken:
    return {
        key: kl_per_token(torch.from_numpy(reference), torch.from_numpy(passes["policy"][key]), estimator)
        .numpy()
        .astype(np.float64)
        for key, reference in passes.get("reference", {}).items()
    }


def _standardized(tokens: _PerToken, table: StepTable, device: torch.device) -> _PerToken:
    """Standardize advantages to mean 0 and standard deviation 1 over the tokens of all ranks."""
    flat = np.concatenate([np.zeros(0), *tokens.values()])
    count, total, squares = _sum_across_ranks(np.array([len(flat), flat.sum(), np.square(flat).sum()]), device)
    mean = total / count
    deviation = np.sqrt(max(squares / count - mean * mean, 0.0)) + EPSILON
    # With equal rewards, only the small KL term varies. Do not scale it up to unit variance.
    if len(np.unique(table.rewards[table.is_trained])) == 1:
        deviation = max(deviation, 1.0)
    return {key: (values - mean) / deviation for key, values in tokens.items()}


def _sum_across_ranks(values: NDArray[np.float64], device: torch.device) -> NDArray[np.float64]:
    """Sum `values` elementwise across the data-parallel ranks."""
    tensor = torch.from_numpy(values).to(device)
    dist.all_reduce(tensor, group=data_group())
    return tensor.cpu().numpy()


# ---- The updates


@dataclass(frozen=True, slots=True)
class _Step:
    """The inputs that all optimizer updates of one step share."""

    orders: RankBatchPlan
    groups: Mapping[int, RolloutGroup]
    arrays: Mapping[str, TokenArrays]
    """Per-token values, such as log-probabilities, for this rank's completions. The possible keys are:

    - "rollout", "policy" and "reference": log-probabilities from the sampler, the learner and the reference model.
    - "values" and "returns": the critic's predictions and its training targets.
    - "advantages": the advantages.
    - "held": a mask of the tokens that Clip-Cov or KL-Cov selected.
    """
    kl_weight: float
    kl_sum: float
    """The estimated KL to the reference model (k3 estimator), summed over the step's trained tokens.

    The sum is 0 unless the KL penalty is subtracted from the reward.
    """


class Updater:
    """Runs the forward passes, backward passes and optimizer updates of each training step on one rank."""

    def __init__(self, models: LearnerModels, config: RunConfig, on_progress: Callable[[str], None]) -> None:
        """Create the updater. `on_progress` is called with the name of the current phase after each micro-batch."""
        self.models, self.config, self.section, self.on_progress = models, config, config.learner, on_progress
        self.engine, self.device = models.engine, models.engine.device
        self.num_updates = 0
        """Number of optimizer updates applied so far in the run. It is saved in checkpoints."""
        self.kl_coefficient = self.section.kl.coefficient
        """Current KL coefficient, either fixed or adapted toward `learner.kl.target`. It is saved in checkpoints."""
        self.rate_factor = 1.0 if self.section.max_update_kl is None else FIRST_RATE_FACTOR
        """The fraction of the learning rate that `learner.max_update_kl` allows. It is saved in checkpoints."""
        self._rounding = RoundingLoss(config, self.engine)
        self.has_policy_pass = config.has_policy_pass
        self._objective = Objective(self.section)
        self.spans = SpanRecorder(self.device)

    def run(self, orders: RankBatchPlan, groups: Mapping[int, RolloutGroup]) -> StepSums:
        """Run all optimizer updates of one training step. All ranks must call this together.

        Args:
            orders: this rank's plan for the step.
            groups: the rollout groups that the plan refers to, keyed by position in the batch.

        Raises:
            NonFiniteLoss: the loss or gradient is not finite and `learner.non_finite` is "stop". Every rank raises it
                before the optimizer step.
        """
        section, step = self.section, self._prepare(orders, groups)
        totals = dict.fromkeys(SUMS, 0.0)
        losses: list[float] = []
        norms: list[float] = []
        kls: list[float] = []
        rate, num_tokens, num_completions, gap = 0.0, 0, 0, 0.0
        expert_metrics: dict[str, float] = {}
        shares = orders.updates * orders.num_epochs
        left_out = {position for share in shares for position in share.positions}
        for share in shares:
            rate, critic_rate = (
                learning_rate(section, self.num_updates, peak) * orders.factors.learning_rate
                for peak in (section.learning_rate, section.critic.learning_rate)
            )
            rate *= self.rate_factor
            experts = None if losses else self._new_expert_metrics()
            taken = self._update(step, share, rate, critic_rate, experts)
            if taken is None:
                continue
            loss, norm, kl, sums = taken
            left_out.difference_update(share.positions)
            if not losses:  # Measure the sampler mismatch only in the first update, before the weights change.
                gap = sums["gap"] / share.num_tokens
                expert_metrics = {} if experts is None else experts.reduced()
            self.num_updates += 1
            losses.append(loss)
            norms.append(norm)
            kls.append(kl)
            if section.max_update_kl is not None and norm:  # An update without a gradient says nothing about the rate.
                # The KL grows with the square of the rate. An unchanged ceiling would undo the guard's lower rate.
                ceiling = section.max_update_kl * orders.factors.learning_rate**2
                self.rate_factor = next_rate_factor(self.rate_factor, kl, ceiling)
            totals = {name: total + sums[name] for name, total in totals.items()}
            num_tokens += share.num_tokens
            num_completions += share.num_completions
        totals["gap"] = gap * num_tokens
        if section.kl.is_in_reward:
            totals["kl"] = step.kl_sum * max(1, num_tokens) / sum(share.num_tokens for share in orders.updates)
        if num_tokens and section.kl.target is not None:
            error = min(max(totals["kl"] / num_tokens / section.kl.target - 1, -MAX_ERROR), MAX_ERROR)
            self.kl_coefficient *= 1 + error * min(num_completions / section.kl.horizon, 1.0)
        return StepSums(
            num_updates=len(losses),
            num_skipped=len(shares) - len(losses),
            num_tokens=num_tokens,
            loss=float(np.mean(losses)) if losses else 0.0,
            grad_norm=float(np.mean(norms)) if norms else 0.0,
            learning_rate=rate,
            kl_coefficient=step.kl_weight,
            sums=totals,
            left_out=tuple(sorted(left_out)),
            update_kl=float(np.mean(kls)) if kls else 0.0,
            lost_share=self._rounding.take_share(),
            expert_metrics=expert_metrics,
        )

    def _new_expert_metrics(self) -> ExpertMetrics | None:
        if self.models.routing is None:
            return None
        return ExpertMetrics(self.models.routing, self.device, is_replayed=self.section.replay_routing)

    def _prepare(self, orders: RankBatchPlan, groups: Mapping[int, RolloutGroup]) -> _Step:
        models, section = self.models, self.section
        wanted = {
            "policy": models.policy if self.has_policy_pass else None,
            "reference": models.reference if section.kl.is_in_reward else None,
            "values": models.critic,
        }
        forwards = {name: forward for name, forward in wanted.items() if forward is not None}
        rows = [row for share in orders.updates for row in share.rows]
        if section.replay_routing:
            _require_routes(rows, groups)
        with self.spans.span("passes before the update"):
            passes = run_passes(orders, groups, forwards, self.on_progress)
        rollout = {row.key: groups[row.group].completions[row.completion].rollout_logprobs for row in rows}
        arrays = {"policy": rollout, **passes, "rollout": rollout}
        kl_weight = self.kl_coefficient * orders.factors.kl
        arrays["advantages"], arrays["returns"], kl_sum = step_advantages(
            section, orders.table, arrays, kl_weight if section.kl.is_in_reward else 0.0, self.device
        )
        if section.covariance.mode != "off":
            old = arrays["policy" if section.old_source == "recompute" else "rollout"]
            held: TokenArrays = {}
            for index, share in enumerate(orders.updates):
                rng = np.random.default_rng([self.config.run.seed, orders.step, index])
                held |= select_covariance_tokens(
                    orders.table, share, old, arrays["advantages"], section.covariance, rng, self.device
                )
            arrays["held"] = held
        return _Step(orders, groups, arrays, kl_weight, kl_sum)

    def _update(
        self, step: _Step, share: UpdateShare, rate: float, critic_rate: float, experts: ExpertMetrics | None
    ) -> tuple[float, float, float, dict[str, float]] | None:
        """Run one optimizer update on the micro-batches in `share`.

        `rate` and `critic_rate` are the learning rates of the policy and the critic. The result is (loss, gradient
        norm, the update's KL, summed token statistics by name), or None if a non-finite loss or gradient made the
        learner skip the update. `experts`, if given, counts each micro-batch.
        """
        table = step.orders.table
        weights = token_weights(table, self.section, self.config.rollout.max_completion_tokens, share)
        weights = weights * table.loss_weights
        local = LocalSums(len(table.group_ids), self.device)
        kl = UpdateKL(share.kl_sample, table, self.device)
        with self.engine.accumulation():
            for index, (micro_batch, row_tokens) in enumerate(zip(share.micro_batches, share.row_tokens, strict=True)):
                batch, is_last = collate(micro_batch, step.groups, row_tokens), index == len(share.micro_batches) - 1
                with torch.set_grad_enabled(index >= share.num_without_gradient):
                    logprobs = self._backward(step, batch, weights, local, is_last=is_last)
                kl.record(batch, logprobs)
                if experts is not None:
                    experts.add(batch, logprobs, step.arrays["rollout"])
                self._critic_backward(step, batch, share.num_tokens, local, is_last=is_last)
                trim_heap_if_short(self.device.type, CRITICAL_MEMORY_FRACTION)
                self.on_progress("update")
        try:
            loss, sums = local.reduced(table.group_ids)
            if share.skips_optimizer:
                self.engine.discard()
                return loss, 0.0, 0.0, sums
            with self.spans.span("optimizer"), self._rounding.watching():
                norm = self._step(rate, critic_rate)
        except NonFiniteLoss as error:
            self._handle_non_finite(step, share, error)
            return None
        self.on_progress("step")
        with self.spans.span("update KL"):
            measured = kl.measure(self.models.policy, step.groups)
        self.engine.release()
        return loss, norm, measured, sums

    def _step(self, rate: float, critic_rate: float) -> float:
        """Apply the optimizer steps of the policy and the critic, and return the policy's gradient norm.

        If either gradient is not finite, neither model is updated.

        `rate` and `critic_rate` are the learning rates of the two models.
        """
        critic = self.models.critic_engine
        if critic is not None:
            # Each check is a collective operation, so run both without short-circuiting.
            is_finite = [engine.has_finite_gradient() for engine in (self.engine, critic)]
            if not all(is_finite):
                raise NonFiniteLoss(f"the gradient of the policy or the critic is not finite; {STEP_SKIPPED_HINT}")
            critic.step(critic_rate)
        return self.engine.step(rate)

    def _handle_non_finite(self, step: _Step, share: UpdateShare, error: NonFiniteLoss) -> None:
        """Discard the gradients, then raise `error` or skip the update, according to `learner.non_finite`.

        All ranks take the same action, because the loss and the gradient were checked across all ranks.
        """
        for engine in (self.engine, self.models.critic_engine):
            if engine is not None:
                engine.discard()
        if self.section.non_finite == "stop":
            names = format_group_ids([step.orders.table.group_ids[position] for position in share.positions])
            what = str(error).removesuffix(f"; {STEP_SKIPPED_HINT}")
            raise NonFiniteLoss(f"{what}, in the update on groups {names}; {STEP_SKIPPED_HINT}") from error
        self.on_progress("skipped an update")

    def _backward(
        self, step: _Step, batch: Collated, weights: NDArray[np.float64], local: LocalSums, *, is_last: bool
    ) -> Tensor:
        """Accumulate the policy's gradient on one micro-batch, and return its log-probabilities without copies."""
        section, models, table = self.section, self.models, step.orders.table
        with self.spans.span("forward"):
            outputs = models.policy(batch, want_entropy_gradient=bool(section.entropy_coefficient))
        logprobs, entropies = map(batch.per_completion, outputs)
        reference = None
        if models.reference is not None and not section.kl.is_in_reward:
            with self.spans.span("reference"):
                reference = batch.per_completion(models.reference(batch)[0])
        if not batch.micro_batch:
            self._run_backward(batch, logprobs.sum() * 0.0, is_last=is_last)
            return outputs[0].detach()
        rollout, old = self._joined(step, batch, "rollout"), logprobs.detach()
        if section.old_source != "current":
            old = self._joined(step, batch, "policy") if section.old_source == "recompute" else rollout
        rows = batch.completions
        row_of_token = np.repeat(np.arange(len(rows)), [row.completion_tokens for row in rows])
        groups, completions = np.array([row.key for row in rows])[row_of_token].T
        tokens = MicroBatchTokens(
            logprobs=logprobs,
            old_logprobs=old,
            advantages=self._joined(step, batch, "advantages"),
            rows=self._on_device(row_of_token),
            num_rows=len(rows),
            entropies=entropies,
            rollout_logprobs=rollout,
            weights=self._on_device(weights[groups, completions].astype(np.float32)),
            metric_weights=self._on_device(table.metric_weights[groups, completions]),
            has_kl=self._on_device(table.has_kl[groups].astype(np.float32)),
            reference=reference,
            is_held=self._joined(step, batch, "held").bool() if "held" in step.arrays else None,
        )
        losses, sums = self._objective(tokens, step.kl_weight)
        self._run_backward(batch, losses.sum(), is_last=is_last)
        local.add_losses(losses.detach(), self._on_device(groups))
        local.add(sums)
        return outputs[0].detach()

    def _run_backward(self, batch: Collated, loss: Tensor, *, is_last: bool) -> None:
        with self.spans.span("backward"), routed(self.models.routing, batch, self.device):
            self.engine.backward(loss, is_last=is_last)

    def _critic_backward(
        self, step: _Step, batch: Collated, num_tokens: int, local: LocalSums, *, is_last: bool
    ) -> None:
        if self.models.critic is None or self.models.critic_engine is None:
            return
        with self.spans.span("forward"):
            values = batch.per_completion(self.models.critic(batch)[0])
        old, returns = (self._joined(step, batch, name) for name in ("values", "returns"))
        losses, is_clipped = value_losses(values, old, returns, self.section.critic.clip)
        with self.spans.span("backward"):
            self.models.critic_engine.backward(losses.sum() / num_tokens, is_last=is_last)
        local.add({"value_loss": losses.detach().double().sum(), "value_clipped": is_clipped.double().sum()})

    def _joined(self, step: _Step, batch: Collated, name: str) -> Tensor:
        return self._on_device(batch.joined(step.arrays[name]))

    def _on_device(self, array: NDArray[Any]) -> Tensor:
        return to_device(array, self.device)


def _require_routes(rows: Iterable[Row], groups: Mapping[int, RolloutGroup]) -> None:
    """Raise LearnerError if a completion that is trained on has no routes."""
    for row in rows:
        if groups[row.group].completions[row.completion].routes is None:
            raise LearnerError(
                f"learner.replay_routing=true needs the samplers' routes, but completion {row.completion} of the "
                f"batch's prompt {row.group} has none. Set learner.replay_routing=false."
            )


def learning_rate(section: LearnerSection, num_updates: int, peak: float) -> float:
    """Return the scheduled learning rate for the next optimizer update, after `num_updates` earlier ones.

    The rate rises linearly to `peak` over the first `section.warmup_steps` updates. A linear or cosine schedule then
    moves it to `section.min_learning_rate`, which it reaches after `section.decay_updates` updates in total and then
    keeps. That minimum does not apply during warm-up.
    """
    lowest = section.min_learning_rate
    if num_updates < section.warmup_steps:
        return peak * min(1.0, (num_updates + 1) / section.warmup_steps)
    if section.schedule == "constant":
        return peak
    assert section.decay_updates is not None, "Configuration validation requires decay_updates for this schedule."
    share = min(1.0, (num_updates - section.warmup_steps) / (section.decay_updates - section.warmup_steps))
    if section.schedule == "linear":
        return peak + (lowest - peak) * share
    return lowest + (peak - lowest) * (1 + math.cos(math.pi * share)) / 2
