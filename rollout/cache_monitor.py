"""Computes the metrics of the samplers' KV caches, and warns if the caches limit generation."""

from __future__ import annotations

import logging

from quorum.types import Device
from quorum.types.cache_use import CacheUse

_LOG = logging.getLogger(__name__)
WARNING_PASSES = 500
"""The smallest number of passes on which a warning is based."""
WARNING_SHARE = 0.5
"""The caches limit generation if completions wait for them in more than this fraction of passes."""
FIXES: dict[Device, str] = {
    "cpu": "Raise cluster.kv_cache_gib if the machine has free memory",
    "cuda": "Add samplers, or raise rollout.tensor_parallel_size or rollout.engine.options.gpu_memory_utilization",
}


class CacheMonitor:
    """Adds up the cache counters that samplers send with their finished groups."""

    def __init__(self) -> None:
        self._step = self._recent = CacheUse()
        self._has_warned = False

    def add(self, use: CacheUse, device: Device) -> None:
        """Count a sampler's latest passes. Warn once if most recent passes were limited by the cache."""
        self._step, self._recent = self._step.plus(use), self._recent.plus(use)
        if self._recent.num_passes < WARNING_PASSES:
            return
        share, self._recent = self._recent.num_limited / self._recent.num_passes, CacheUse()
        if share > WARNING_SHARE and not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                f"The KV cache limits generation: completions waited for it in {share:.0%} of recent passes. "
                f"{FIXES[device]}."
            )

    def take_metrics(self) -> dict[str, float]:
        """Return the metrics of the passes since the last call. There are none if no engine reported a pass."""
        use, self._step = self._step, CacheUse()
        if not use.num_passes:
            return {}
        return {
            "rollout/num_passes": float(use.num_passes),
            "rollout/cache_used_share": use.used / use.num_passes,
            "rollout/cache_limited_share": use.num_limited / use.num_passes,
            "rollout/num_preemptions": float(use.num_preemptions),
        }
