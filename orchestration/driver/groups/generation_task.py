"""Counts the completions and tokens that the samplers generate while the driver waits for groups."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence

from quorum.rollout.pool import SamplerPool
from quorum.types import GroupKey, GroupRequest
from quorum.utils.progress import Task
from quorum.utils.terminal import counted


class GenerationTask(Task):
    """The progress of a set of requests, taken from the samplers' health checks and finished groups."""

    def __init__(self, requests: Sequence[GroupRequest], pools: Sequence[SamplerPool]) -> None:
        self._sizes = {request.key: request.sampling.num_completions for request in requests}
        super().__init__(sum(self._sizes.values()), "completions")
        self._pools = pools
        self._max_tokens = sum(one.sampling.num_completions * one.sampling.max_completion_tokens for one in requests)
        self._counted = {sampler: sampler.num_tokens for pool in pools for sampler in pool.samplers}
        self._num_tokens = 0
        self.refreshed_at = time.monotonic()
        self.last_token_at = self.refreshed_at
        """The monotonic time at which any sampler last reported new tokens."""

    def refresh(self, pending: Collection[GroupKey]) -> None:
        """Read the samplers' counters. `pending` holds the groups that are not finished."""
        self.refreshed_at = time.monotonic()
        done = sum(size for key, size in self._sizes.items() if key not in pending)
        has_other_work = False
        for sampler in (sampler for pool in self._pools for sampler in pool.samplers):
            self._num_tokens += sampler.num_tokens - self._counted.get(sampler, 0)
            self._counted[sampler] = sampler.num_tokens
            self.last_token_at = max(self.last_token_at, sampler.last_token_at)
            if all(work.request.key in pending for work in sampler.calls.values()):
                done += sampler.num_completed
            else:
                has_other_work = True
        done = min(max(done, self.done), self.total)
        # Completions of one batch end at nearly the same time. Until then, only the tokens show how far it is.
        # The first token of each completion says nothing about the speed, because it waits for the prompts.
        is_measured = not has_other_work and self._num_tokens > self.total
        token_share = self._num_tokens / max(1, self._max_tokens) if is_measured else 0.0
        self.is_upper_bound = token_share > done / max(1, self.total)
        self.update(done, token_share if self.is_upper_bound else None)
        self.note = counted(self._num_tokens, "token") if self._num_tokens else "waiting for the first token"
