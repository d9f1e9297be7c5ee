"""Batch planning: assigns the completions of a training step to optimizer updates, ranks and micro-batches.

Planning is pure and deterministic. It needs only a few numbers per completion, such as the length and the reward, so
the driver never loads tokens.

The plan avoids two kinds of wasted work (`learner.skip`). Identical completions of a prompt share one sequence.
Completions without a gradient are left out, except for a sample that represents them in the metrics.

Every rank receives the lengths and rewards of all completions in the step, and computes advantages and loss weights
from them. The loss therefore does not depend on how completions are split across ranks and micro-batches.

This module also defines the plan that the driver sends to each rank and the statistics that the ranks return.
"""

from __future__ import annotations

import functools
import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, compress, pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from quorum.configs.learner_sections import KLSection, OverlongSection
from quorum.configs.schema import LearnerSection, RunConfig
from quorum.types import ScoreReceipt, TrainingBatch

from .algorithms import ALGORITHMS, LOSSES, Algorithm
from .micro_batches import (
    MicroBatch,
    Row,
    Segment,
    common_prefixes,
    computed_tokens,
    micro_batch_tokens,
    plan_rows,
    should_share,
    with_copies,
)

KL_SAMPLE_SHARE, MIN_KL_SAMPLE_TOKENS = 1 / 16, 128
"""The size of the sample on which an update's KL is measured, as a fraction of its tokens and as a minimum.

A forward pass costs a third of a forward and a backward pass, so this fraction adds 2% to the update's computation.
"""


@dataclass(frozen=True, slots=True)
class StepTable:
    """Rewards, lengths and masks of all completions in a training step, as arrays of shape [P, K] or [P].

    P is the number of groups, where a group is one prompt with its completions. K is the size of the largest group.
    Smaller groups are padded with zero-length completions that are not trained on.
    """

    group_ids: tuple[int, ...]
    """[P] the ID of each group (one prompt with its completions) in the step."""
    prompt_tokens: tuple[int, ...]
    """The length in tokens of each prompt in the step."""
    rewards: NDArray[np.float64]
    """[prompts, completions] the reward of each completion, minus any penalty for excessive length."""
    is_trained: NDArray[np.bool_]
    """[prompts, completions] whether each completion is included in the loss."""
    num_tokens: NDArray[np.int64]
    """[prompts, completions] the number of sampled tokens in each completion."""
    observation_tokens: NDArray[np.int64]
    """[prompts, completions] the number of tokens of tool output in each completion."""
    has_kl: NDArray[np.bool_]
    """For each prompt in the step, whether the KL penalty applies to its completions."""
    weights: NDArray[np.float64]
    """A weight for each prompt. Its completions are trained with `weight * (advantage - penalty)`.

    Voting sets the weight, for example to reduce the influence of a prompt whose majority answer changes often.
    """
    penalties: NDArray[np.float64]
    """For each prompt, an amount that is subtracted from the advantages of all its completions.

    A vote rule may set it to penalize a prompt whose answers disagree.
    """
    originals: NDArray[np.int64]
    """[prompts, completions] the index of the prompt's first completion that has the same tokens as this one."""
    loss_weights: NDArray[np.float64]
    """[prompts, completions] a factor on all loss terms of each completion.

    It starts as the group's `ScoreReceipt.loss_weight`. `plan_step` sets it to 0 for skipped completions.
    """
    metric_weights: NDArray[np.float64]
    """[prompts, completions] how many times each completion's tokens count in metrics such as the mean entropy.

    The initial weight is the group's `ScoreReceipt.loss_weight`. `plan_step` scales each update's weights to a mean of
    1. It then raises the weights of the sampled completions, which also stand for the skipped ones.
    """

    @classmethod
    def of(cls, receipts: Sequence[ScoreReceipt], overlong: OverlongSection, limit: int) -> StepTable:
        """Build the table from `receipts`, each of which holds the rewards and lengths of one prompt's completions.

        `limit` is the maximum completion length in tokens. `overlong` says how to penalize or mask completions that
        approach or reach that limit.
        """
        shape = (len(receipts), max((len(receipt.trained) for receipt in receipts), default=0))
        by_group = np.array([receipt.loss_weight for receipt in receipts], dtype=np.float64)
        loss_weights = by_group[:, None].repeat(shape[1], axis=1)
        table = cls(
            group_ids=tuple(receipt.group_id for receipt in receipts),
            prompt_tokens=tuple(receipt.prompt_tokens for receipt in receipts),
            rewards=np.zeros(shape),
            is_trained=np.zeros(shape, dtype=np.bool_),
            num_tokens=np.zeros(shape, dtype=np.int64),
            observation_tokens=np.zeros(shape, dtype=np.int64),
            has_kl=np.array([receipt.kl_mask for receipt in receipts], dtype=np.bool_),
            weights=np.array([receipt.weight for receipt in receipts], dtype=np.float64),
            penalties=np.array([receipt.penalty for receipt in receipts], dtype=np.float64),
            originals=np.tile(np.arange(shape[1]), (shape[0], 1)),
            loss_weights=loss_weights,
            metric_weights=loss_weights.copy(),
        )
        for position, receipt in enumerate(receipts):
            own = slice(0, len(receipt.trained))
            tokens = np.asarray(receipt.completion_tokens, dtype=np.int64)
            is_left_out = np.asarray(receipt.truncated) & overlong.mask
            table.num_tokens[position, own] = tokens
            table.observation_tokens[position, own] = receipt.observation_tokens or 0
            lengths = tokens + table.observation_tokens[position, own]  # Tool output counts toward the limit.
            if receipt.observation_tokens:  # Output that exceeds the limit ends the episode and is not stored.
                lengths[np.asarray(receipt.truncated)] = limit
            table.originals[position, : len(receipt.originals)] = receipt.originals
            table.is_trained[position, own] = np.asarray(receipt.trained) & (tokens > 0) & ~is_left_out
            table.rewards[position, own] = np.asarray(receipt.rewards) - overlong_penalty(lengths, overlong, limit)
        return table

    @property
    def is_weighted(self) -> bool:
        """Whether the advantages need adjusting, because some prompt has a weight other than 1 or a nonzero penalty."""
        return bool((self.weights != 1.0).any() or self.penalties.any())

    def trained_groups(self) -> list[int]:
        """Return the batch indices of the prompts that have at least one completion to train on."""
        return [int(position) for position in np.flatnonzero(self.is_trained.any(axis=1))]

    def advantages(
        self, section: LearnerSection, rewards: NDArray[np.float64], positions: Iterable[int] | None = None
    ) -> NDArray[np.float64]:
        """Compute one advantage per completion from `rewards`. Both arrays have the shape [prompts, completions].

        `section.algorithm` selects the estimator. It must work on whole completions, like RLOO, and not on tokens, like
        PPO. If `positions` is given, the other groups get zeros.
        """
        entry = ALGORITHMS[section.algorithm.name]
        options = entry.options.model_validate(section.algorithm.options)
        found = np.zeros(rewards.shape)
        for group in range(len(rewards)) if positions is None else positions:
            found[group] = entry.target.estimate(rewards[group], self.is_trained[group], options)
        return found

    def has_gradient(self, section: LearnerSection) -> NDArray[np.bool_]:
        """Return whether each completion may contribute to the gradient, as an array of shape [prompts, completions].

        A completion contributes nothing if its advantage is zero and no KL penalty or entropy bonus applies to it.
        If `learner.skip.enabled` is false, the result is true for all completions of a prompt or for none of them.
        """
        if not _can_predict_gradient(section):
            return np.ones_like(self.is_trained)
        advantages, penalties = self.advantages(section, self.rewards), self.penalties[:, None]
        is_regularized = self.has_kl[:, None] & (section.kl.coefficient > 0) | bool(section.entropy_coefficient)
        if not section.skip.enabled:
            by_group = advantages.any(axis=1, keepdims=True) | (penalties != 0) | is_regularized
            return np.broadcast_to(by_group, self.is_trained.shape)
        has_advantage = self.is_trained & (self.weights[:, None] * (advantages - penalties) != 0)
        if section.skip.waive_regularizers:
            is_regularized &= has_advantage.any(axis=1, keepdims=True)
        return has_advantage | is_regularized

    def rows(
        self,
        positions: Iterable[int],
        where: NDArray[np.bool_] | bool = True,
        *,
        merges_copies: bool = False,
        prefixes: Sequence[tuple[Segment, ...]] = (),
    ) -> list[Row]:
        """Return a `Row` for each completion to train on.

        Args:
            positions: selects the prompts by their batch index.
            where: [prompts, completions] selects among their completions.
            merges_copies: whether identical completions of a prompt get one row, which lists the others as `copies`.
            prefixes: `Row.prefix` for each prompt of the step.
        """
        chosen = list(positions)
        columns = (self.is_trained & where, self.originals, self.num_tokens, self.observation_tokens)
        rows: list[Row] = []
        for group, is_used, originals, sampled, observed in zip(
            chosen, *(one[chosen].tolist() for one in columns), strict=True
        ):
            prompt, prefix = self.prompt_tokens[group], prefixes[group] if prefixes else ()
            distinct: dict[int, Row] = {}
            for index in compress(range(len(is_used)), is_used):
                identity = originals[index] if merges_copies else index
                if first := distinct.get(identity):
                    distinct[identity] = first._replace(copies=(*first.copies, index))
                else:
                    total = prompt + sampled[index] + observed[index]
                    distinct[identity] = Row(group, index, total, prompt, False, (), observed[index], prefix)
            rows += distinct.values()
        return rows


def _can_predict_gradient(section: LearnerSection) -> bool:
    """Return whether the configured objective lets the driver tell from the rewards which completions have no gradient.

    The driver cannot tell with token-level or standardized advantages, Clip-Cov or KL-Cov, which depend on all tokens
    of the batch. Nor can it tell with plug-ins: a custom loss may have a gradient at zero advantage, and a custom
    estimator may be importable only on the ranks.
    """
    algorithm: Algorithm = ALGORITHMS[section.algorithm.name].target
    functions = algorithm.estimate, LOSSES[section.loss.name].target
    is_builtin = all(function.__module__.startswith(f"{__package__}.algorithms.") for function in functions)
    is_per_group = algorithm.level == "completion" and not algorithm.is_standardized
    return is_builtin and is_per_group and section.covariance.mode == "off"


def overlong_penalty(num_tokens: NDArray[np.int64], section: OverlongSection, limit: int) -> NDArray[np.float64]:
    """Return the length penalty to subtract from each completion's reward (DAPO, arXiv 2503.14476, equation 13).

    `limit` is the maximum completion length. The penalty applies only within the last `section.penalty_tokens` tokens
    before that limit. Over those tokens, it rises linearly from 0 to `section.penalty`.
    """
    if not section.penalty_tokens:
        return np.zeros(len(num_tokens))
    over = num_tokens - (limit - section.penalty_tokens)
    return section.penalty * np.clip(over / section.penalty_tokens, 0.0, 1.0)


def needs_critic(section: LearnerSection) -> bool:
    """Return whether the advantage estimator needs a critic."""
    algorithm: Algorithm = ALGORITHMS[section.algorithm.name].target
    return algorithm.needs_critic


def needs_reference(section: KLSection) -> bool:
    """Return whether the learner must load a reference model, either to penalize the KL or to log it."""
    return section.coefficient > 0 or section.measure


def keeps_logit_gradient(section: LearnerSection) -> bool:
    """Return whether the fused output layer computes its logits only once. See `FusedHead.keeps_gradient`."""
    return section.fused_kernels and not section.gradient_checkpointing and not section.entropy_coefficient


def allows_compiled_layers(section: LearnerSection) -> bool:
    """Return whether the settings allow compiled layers.

    Recomputation, ZeRO-3 and sequence parallelism run their own code in each layer.
    """
    has_own_code = section.gradient_checkpointing or section.stage == 3 or section.sequence_parallel_size > 1
    return section.fused_kernels and not has_own_code


class KLSample(NamedTuple):
    """The completions that the model runs on again after an update, to measure the update's KL divergence."""

    rows: MicroBatch = ()
    """The sample of all ranks. It does not depend on the number of ranks."""
    micro_batches: tuple[MicroBatch, ...] = ()
    """This rank's part of the sample."""
    row_tokens: int = 0
    """The largest number of tokens that any rank processes in one of these forward passes."""


@dataclass(frozen=True, slots=True)
class UpdateShare:
    """The micro-batches that one rank processes in one optimizer update, with the update's totals over all ranks."""

    micro_batches: tuple[MicroBatch, ...]
    """This rank's micro-batches. The first `num_without_gradient` of them need no gradient."""
    row_tokens: tuple[int, ...]
    """For each forward pass, the largest number of tokens that any rank processes in that pass.

    All ranks must compute their logits in equally many chunks, so they derive the number of chunks from this common
    value. Under ZeRO-3, every entry is raised to the maximum over all passes.
    """
    positions: tuple[int, ...]
    """The batch indices of the prompts that this optimizer update trains on, across all ranks."""
    num_tokens: int
    """Number of trained completion tokens in the update, across all ranks."""
    num_completions: int
    """Number of trained completions in the update, across all ranks."""
    num_computed_tokens: int
    """Number of completion tokens that the model runs on, across all ranks. Skipped and repeated ones do not count."""
    num_without_gradient: int = 0
    """How many micro-batches at the start of `micro_batches` skip the backward pass and only provide metrics."""
    kl_sample: KLSample = KLSample()
    skips_optimizer: bool = False
    """Whether `learner.skip.zero_gradient` applies, so that the update only computes metrics."""

    @property
    def rows(self) -> list[Row]:
        """One row for each completion in this rank's micro-batches, including the copies of identical completions."""
        return with_copies(row for micro_batch in self.micro_batches for row in micro_batch)


def token_weights(table: StepTable, section: LearnerSection, limit: int, share: UpdateShare) -> NDArray[np.float64]:
    """Return the weight of each completion's tokens in the loss, which is the weighted sum of all token losses.

    The weight depends on `learner.aggregation`:

    - "token_mean": 1 / (number of tokens in the update).
    - "sequence_mean": 1 / (number of completions in the update * this completion's length).
    - "sequence_constant": 1 / (number of completions in the update * a fixed length). The fixed length is
      `learner.aggregation_length`, which defaults to `limit`, the maximum completion length.

    Returns:
        Weights of shape [P, K]. Entries for completions outside this update are meaningless.
    """
    if section.aggregation == "token_mean":
        return np.full(table.num_tokens.shape, 1.0 / share.num_tokens)
    if section.aggregation == "sequence_mean":
        return 1.0 / (share.num_completions * np.maximum(table.num_tokens, 1))
    return np.full(table.num_tokens.shape, 1.0 / (share.num_completions * (section.aggregation_length or limit)))


@dataclass(frozen=True, slots=True)
class StepFactors:
    """Multipliers that the collapse guard applies to a step's learning rate and KL coefficient."""

    learning_rate: float = 1.0
    kl: float = 1.0


@dataclass(frozen=True, slots=True)
class RankBatchPlan:
    """The work that the driver assigns to one learner rank for one training step."""

    step: int
    table: StepTable
    updates: tuple[UpdateShare, ...]
    """This rank's part of each optimizer update in one epoch. Every epoch repeats the same updates."""
    num_epochs: int = 1
    factors: StepFactors = StepFactors()
    groups: Any = field(default_factory=dict)
    """Ray references to this rank's groups by their batch index, or one reference to a mapping of `GroupTokens`."""


@dataclass(frozen=True, slots=True)
class StepSums:
    """Statistics of one training step, reduced across ranks. Every rank returns the same values."""

    num_updates: int
    """Number of optimizer updates that were applied."""
    num_skipped: int
    """Number of updates skipped because the loss or gradient was not finite."""
    num_tokens: int
    """Number of trained completion tokens, summed over the applied updates."""
    loss: float
    """Mean loss of the applied updates."""
    grad_norm: float
    """Mean gradient norm of the applied updates, before clipping."""
    learning_rate: float
    """Learning rate of the step's last update."""
    kl_coefficient: float
    """KL coefficient used in this step."""
    sums: Mapping[str, float]
    """Statistics such as "entropy" and "kl", summed over all trained tokens. `objective.SUMS` lists the keys."""
    left_out: tuple[int, ...] = ()
    """The batch indices of the prompts that were not trained on.

    This happens if every optimizer update that included a prompt was skipped for a non-finite loss or gradient.
    """
    update_kl: float = 0.0
    """Mean KL divergence that an applied update caused, in nats per token."""
    lost_share: float | None = None
    """Fraction of the master weights' change that rounding to 16 bits removed, or None if it was not measured."""
    expert_metrics: Mapping[str, float] = field(default_factory=dict)
    """The metrics of a mixture of experts by their full names, measured in the step's first update."""

    def mean(self, name: str) -> float:
        """Return the statistic `name` from `sums`, averaged over the trained tokens."""
        return self.sums[name] / max(1, self.num_tokens)


def plan_step(
    batch: TrainingBatch, config: RunConfig, device: str = "cpu", *, may_share: bool = True
) -> list[RankBatchPlan]:
    """Split a step's batch into optimizer updates, and split each update across ranks and micro-batches.

    Groups that have completions to train on are divided evenly among the updates of an epoch, in group order.

    Args:
        batch: the step's rewarded groups.
        config: the run's configuration.
        device: "cpu" or "cuda". The device limits the size of a micro-batch.
        may_share: whether the model can compute a prompt once for several completions. Sequence parallelism always
            disables this.

    Returns:
        One plan per rank, with `groups` left empty for the caller to fill. The list is empty if there is no completion
            to train on.
    """
    section = config.learner
    table = StepTable.of(batch.receipts, section.overlong, config.rollout.max_completion_tokens)
    trained = table.trained_groups()
    if not trained:
        return []
    has_gradient = table.has_gradient(section)
    together, max_tokens = section.sequence_parallel_size, micro_batch_tokens(section, device, max(table.prompt_tokens))
    may_share = may_share and together == 1
    distribute = functools.partial(
        plan_rows, num_ranks=section.num_ranks // together, max_tokens=max_tokens, may_share=may_share, device=device
    )
    prefixes = common_prefixes([receipt.prompt_hashes for receipt in batch.receipts])
    updates: list[list[UpdateShare]] = [[] for _ in range(section.num_ranks)]
    for index, part in enumerate(np.array_split(trained, section.updates_per_step // section.epochs_per_step)):
        if not len(part):
            continue
        positions = tuple(part.tolist())
        trained_tokens = table.num_tokens[part] * table.is_trained[part]
        num_tokens = int(trained_tokens.sum())
        # Metrics are later divided by the plain token count. This scaling turns them into weighted means.
        table.metric_weights[part] *= num_tokens / (table.metric_weights[part] * trained_tokens).sum()
        select_rows = functools.partial(table.rows, positions, merges_copies=section.skip.enabled, prefixes=prefixes)
        measured, learned = select_rows(~has_gradient), select_rows(has_gradient)
        if section.skip.enabled:
            table.loss_weights[part] *= has_gradient[part]
            rng = np.random.default_rng([config.run.seed, batch.step, index, 1])  # Clip-Cov uses the seed without 1.
            measured = _sample_for_metrics(table, measured, section, rng)
        sample = _sample_for_kl(measured + learned, section, may_share, [config.run.seed, batch.step, index, 2])
        sample_plan = distribute(sample)
        sample_tokens = max(computed_tokens(part) for parts in sample_plan for part in parts)
        is_idle = section.skip.zero_gradient and not learned
        if section.stage == 3:
            # ZeRO-3 prefetches parameters only if all passes make the same module calls, so every pass gets a gradient.
            measured, learned = [], sorted(measured + learned)
        without_gradient, with_gradient = distribute(measured), distribute(learned)
        # Each update needs at least one backward pass, so add a dummy if no micro-batch has a gradient.
        plan = [one + (other or ((),)) for one, other in zip(without_gradient, with_gradient, strict=True)]
        # The rank with the most tokens determines the number of logit chunks for all ranks.
        row_tokens = [max(map(computed_tokens, parts)) for parts in zip(*plan, strict=True)]
        if section.stage == 3:
            row_tokens = [max(row_tokens)] * len(row_tokens)
            sample_tokens = max(sample_tokens, row_tokens[0])
        num_computed = sum(row.completion_tokens for row in measured + learned)
        counts = num_tokens, int(table.is_trained[part].sum()), num_computed, len(without_gradient[0])
        for rank, shares in enumerate(updates):
            own = KLSample(sample, sample_plan[rank // together], sample_tokens)
            shares.append(UpdateShare(plan[rank // together], tuple(row_tokens), positions, *counts, own, is_idle))
    return [RankBatchPlan(batch.step, table, tuple(shares), section.epochs_per_step) for shares in updates]


def _sample_for_kl(rows: Sequence[Row], section: LearnerSection, may_share: bool, seed: Sequence[int]) -> MicroBatch:
    """Choose at least one of an update's sequences at random, to measure the update's KL divergence on them.

    If the completions of a prompt share its computation, they are chosen together, which makes the sample cheaper.
    """
    rng, is_shared = np.random.default_rng(seed), may_share and should_share(rows)
    shuffled = [rows[index] for index in rng.permutation(len(rows)).tolist()]
    sizes = [row.num_tokens for row in shuffled]
    if is_shared:
        place = rng.permutation(max(row.group for row in rows) + 1).tolist()
        shuffled.sort(key=lambda row: place[row.group])
        # Each prompt counts once and in full. Otherwise, a long prefix of all prompts would use up the whole budget.
        sizes = [shuffled[0].num_tokens]
        sizes += [row.num_tokens - row.prompt_tokens * (row.group == last.group) for last, row in pairwise(shuffled)]
    totals = list(accumulate(sizes))
    limit = max(MIN_KL_SAMPLE_TOKENS, KL_SAMPLE_SHARE * totals[-1])
    count = bisect_right(totals, min(limit, section.max_kl_sample_tokens or limit))
    return tuple(sorted(shuffled[: max(1, count)]))


def _sample_for_metrics(
    table: StepTable, skipped: list[Row], section: LearnerSection, rng: np.random.Generator
) -> list[Row]:
    """Choose which of the `skipped` sequences still get a forward pass, to estimate metrics such as the mean entropy.

    The function raises the chosen sequences' `table.metric_weights`, so that a weighted sum over them is an unbiased
    estimate of the sum over all of `skipped`. It uses systematic sampling: the skipped tokens are laid end to end, and
    a sequence is chosen wherever one of several equally spaced points falls. The first point is random.
    """
    count = max(section.skip.min_sample, math.ceil(section.skip.sample_share * len(skipped)))
    # An adaptive KL coefficient depends on the measured KL, so an estimate would change later gradients.
    needs_exact_kl = section.kl.target is not None and not section.skip.waive_regularizers
    if count >= len(skipped) or needs_exact_kl:
        return skipped
    weights = table.metric_weights[[row.group for row in skipped], [row.completion for row in skipped]]
    sizes = weights * [row.completion_tokens for row in skipped] * [1 + len(row.copies) for row in skipped]
    ends = np.cumsum(sizes)
    spacing = ends[-1] / count
    drawn = np.searchsorted(ends[:-1], spacing * (rng.random() + np.arange(count)), side="right")
    sample = []
    for index, num_draws in zip(*np.unique(drawn, return_counts=True), strict=True):
        row = skipped[index]
        table.metric_weights[row.group, [row.completion, *row.copies]] *= num_draws * spacing / sizes[index]
        sample.append(row)
    return sample


MAX_COALESCED_BYTES = 1 << 28
"""Up to this total size of float32 gradients, ZeRO-2 reduces gradients across ranks only once per optimizer update.

Until that reduction, every rank holds the full gradient. Above this size, gradients are reduced and sharded after every
micro-batch to save memory. The gradients of bfloat16 weights are always added to float32 sums after every micro-batch,
because summing them in bfloat16 would round away small contributions.
"""
MAX_BUCKET_ELEMENTS, MIN_BUCKET_ELEMENTS = 500_000_000, 1 << 24
"""Bounds on the number of elements in the bucket (buffer) through which ZeRO reduces gradients across ranks.

The upper bound is DeepSpeed's default (2 GB in float32). A bucket below the lower bound would need so many collective
calls that their overhead becomes noticeable.
"""


def bucket_elements(trained: int, largest: int, section: LearnerSection) -> int:
    """Return the number of elements in the bucket (buffer) through which ZeRO reduces gradients across ranks.

    The default is one eighth of the trained elements, clamped to [MIN_BUCKET_ELEMENTS, MAX_BUCKET_ELEMENTS]. The bucket
    is never smaller than the largest parameter. If a gradient did not fit, ZeRO would reduce it in place, in memory to
    which the backward pass may already be writing.

    Args:
        trained: the total number of elements in all trained parameters.
        largest: the number of elements in the largest parameter. Under ZeRO-3, the caller may pass 0.
        section: the learner settings. A `reduce_bucket_size` in `learner.deepspeed` replaces the default size.
    """
    wanted = int(section.deepspeed.get("zero_optimization", {}).get("reduce_bucket_size", 0))
    return max(largest, wanted or min(MAX_BUCKET_ELEMENTS, max(MIN_BUCKET_ELEMENTS, trained // 8)))
