"""Collects the workers' GPU samples, and computes the `gpu/` metrics of each phase from them."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress

import numpy as np

from quorum.host.gpu_load import GpuSample, take_samples

from ...cluster.actors import RunActors
from ...monitoring.metrics import HANDOVER_PARTS
from ...monitoring.trace import Span

REPLY_SECONDS = 0.5
"""A worker that takes longer to reply is left out of the step's `gpu/` metrics."""
_FETCH_SECONDS = 0.1


def collect_samples(actors: RunActors) -> list[GpuSample]:
    """Return the samples of the run's GPUs since the previous call, with times on the driver's monotonic clock.

    A worker starts sampling when it is first asked. A GPU that several workers share counts once.
    """
    if not actors.plan.total_gpus:
        return []
    import ray

    ranks = [] if actors.learner is None else actors.learner.actors
    methods = [rank.__ray_call__.options(concurrency_group="probe") for rank in ranks]
    samplers = [one for pool in actors.pools for one in pool.alive if one.settings.device == "cuda"]
    methods += [sampler.actor.__ray_call__ for sampler in samplers]
    asked_at = time.monotonic()
    calls = [method.remote(take_samples) for method in methods]
    replied = ray.wait(calls, num_returns=len(calls), timeout=REPLY_SECONDS)[0] if calls else []
    by_gpu: dict[str, list[GpuSample]] = {}
    for call in replied:
        with suppress(ray.exceptions.RayError, TimeoutError):  # The worker's next real call reports its failure.
            for name, samples in ray.get(call, timeout=_FETCH_SECONDS).items():
                by_gpu[name] = max(samples, by_gpu.get(name, []), key=len)
    return [one._replace(at=asked_at + one.at) for samples in by_gpu.values() for one in samples]


def gpu_metrics(samples: Sequence[GpuSample], spans: Iterable[Span]) -> dict[str, float]:
    """Return each phase's mean utilization over all GPUs, and the peak memory of its fullest GPU.

    The phases of the handover count as one. A phase without a sample is omitted.
    """
    at, utilization, used_bytes = np.array(samples, dtype=np.float64).reshape(-1, 3).T
    in_phase: defaultdict[str, np.ndarray] = defaultdict(lambda: np.zeros(len(at), dtype=np.bool_))
    for span in spans:
        phase = "handover" if span.name in HANDOVER_PARTS else span.name
        in_phase[phase] |= (span.began <= at) & (at < span.ended)
    values = {}
    for phase, is_inside in in_phase.items():
        if len(shares := utilization[is_inside & ~np.isnan(utilization)]):
            values[f"gpu/{phase}_utilization_share"] = float(shares.mean())
        if len(sizes := used_bytes[is_inside & ~np.isnan(used_bytes)]):
            values[f"gpu/{phase}_memory_bytes"] = float(sizes.max())
    return values
