"""The KV cache counters that samplers report to the driver."""

from __future__ import annotations

from typing import NamedTuple


class CacheUse(NamedTuple):
    """Counters of an engine's KV cache, summed over forward passes."""

    num_passes: int = 0
    used: float = 0.0
    """The sum of the fractions of the cache that were in use."""
    num_limited: int = 0
    """The number of passes in which completions waited for space in the cache."""
    num_preemptions: int = 0

    def plus(self, other: CacheUse) -> CacheUse:
        return CacheUse._make(mine + theirs for mine, theirs in zip(self, other, strict=True))

    def minus(self, other: CacheUse) -> CacheUse:
        return CacheUse._make(mine - theirs for mine, theirs in zip(self, other, strict=True))
