"""Measures how far an optimizer update moves the policy, and limits the learning rate accordingly."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from quorum.configs.schema import RunConfig
from quorum.types import RolloutGroup

from .batching import KLSample, StepTable
from .model.attention import data_group
from .model.packed import Collated, collate
from .model.policy import Forward
from .objective import kl_per_token
from .zero import ZeroEngine

FIRST_RATE_FACTOR = 0.25
"""The fraction of the learning rate that `learner.max_update_kl` allows the first update, whose KL is unknown."""
MIN_RATE_FACTOR = 1 / 32
"""The lowest fraction of the learning rate. In bfloat16, rounding keeps the measured KL above zero at any rate."""
MAX_RISE, MAX_FALL = 2.0, 4.0
"""The largest factors by which one measurement may raise or lower the learning rate."""


def next_rate_factor(factor: float, kl: float, limit: float) -> float:
    """Return the fraction of the scheduled learning rate for the next update, which is at most 1.

    The KL of an update grows with the square of its learning rate.

    Args:
        factor: the fraction that the last update used.
        kl: the KL of that update, in nats per token.
        limit: the value of `learner.max_update_kl`.
    """
    change = MAX_RISE if kl <= 0 else math.sqrt(limit / kl) if math.isfinite(kl) else 0.0
    return min(max(factor * min(max(change, 1 / MAX_FALL), MAX_RISE), MIN_RATE_FACTOR), 1.0)


class UpdateKL:
    """Estimates the KL divergence of one update from the policy before it, on a sample of the update's completions.

    The update's own forward passes provide the old log-probabilities, so only the new ones cost a forward pass.
    """

    def __init__(self, sample: KLSample, table: StepTable, device: torch.device) -> None:
        self._sample, self._table, self._device = sample, table, device
        lengths = [row.completion_tokens for row in sample.rows]
        ends = np.cumsum(lengths).tolist()
        self._places = {row.key: slice(end - n, end) for row, n, end in zip(sample.rows, lengths, ends, strict=True)}
        # Row 0 holds the old log-probabilities and row 1 the new ones. A rank fills in those that it computes.
        self._logprobs = torch.zeros(2, sum(lengths), device=device)

    def record(self, batch: Collated, logprobs: Tensor, *, is_new: bool = False) -> None:
        """Keep the log-probabilities [N] of those completions in `batch` that belong to the sample."""
        start = 0
        for row in batch.micro_batch:
            if place := self._places.get(row.key):
                self._logprobs[int(is_new), place] = logprobs[start : start + row.completion_tokens]
            start += row.completion_tokens

    @torch.no_grad()
    def measure(self, policy: Forward, groups: Mapping[int, RolloutGroup]) -> float:
        """Return KL(old policy || new policy) in nats per token, by the k3 estimator. This is a collective call."""
        if not self._sample.rows:
            return 0.0
        for micro_batch in self._sample.micro_batches:
            batch = collate(micro_batch, groups, self._sample.row_tokens)
            self.record(batch, policy(batch)[0], is_new=True)
        dist.all_reduce(self._logprobs, group=data_group())
        old, new = self._logprobs.double().cpu()
        rows = self._sample.rows
        by_row = [self._table.metric_weights[row.key] * (1 + len(row.copies)) for row in rows]
        weights = np.repeat(by_row, [row.completion_tokens for row in rows])
        return float(np.average(kl_per_token(new, old, "k3").numpy(), weights=weights))


class RoundingLoss:
    """Measures the fraction of the master weights' change that is lost when they are rounded to 16 bits."""

    def __init__(self, config: RunConfig, engine: ZeroEngine) -> None:
        used = {config.learner.precision, config.rollout.dtype}
        coarsest = next((name for name in ("bfloat16", "float16") if name in used), None)
        # With LoRA, the loss occurs in the merge instead, and `model/lora_lag.py` estimates it before the run.
        self._dtype = None if coarsest is None or config.learner.lora.rank else getattr(torch, coarsest)
        self._engine = engine
        self._kept = self._total = 0.0

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Measure the optimizer step inside the `with` block. All ranks must do this together."""
        if self._dtype is None:
            yield
            return
        before = self._engine.sample_masters()
        yield
        after = self._engine.sample_masters()
        change, rounded = (after - before).double(), after.to(self._dtype).double() - before.to(self._dtype).double()
        sums = torch.stack([rounded @ change, change @ change]).to(self._engine.device)
        dist.all_reduce(sums)
        kept, total = sums.tolist()
        self._kept, self._total = self._kept + kept, self._total + total

    def take_share(self) -> float | None:
        """Return the lost fraction since the last call, or None if nothing is rounded or no weight has changed."""
        kept, total, self._kept, self._total = self._kept, self._total, 0.0, 0.0
        return max(0.0, 1 - kept / total) if total else None
