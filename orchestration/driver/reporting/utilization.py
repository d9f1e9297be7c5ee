"""Computes hardware utilization: idle time, batch sizes, throughput per device and model FLOPs utilization (MFU)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from quorum.configs.schema import RunConfig
from quorum.errors import DataError
from quorum.rollout.cost import DecodeCost, RequestTiming
from quorum.rollout.engines.vllm_options import DEVICE_DEFAULTS
from quorum.rollout.handle import SamplerHandle
from quorum.types import UpdateStats

from ...cluster.actors import RunActors
from ...cluster.forecast import StepLoad
from ...cluster.gpus import ACCELERATOR
from ...cluster.resources import ResourcePlan
from ...planning.flops import count_flops
from ...planning.shape import ModelShape, known_device, read_shape

NODE_QUERY_SECONDS = 60.0
"""The seconds to wait for the learner ranks to report which cluster nodes they run on."""


def find_rank_accelerators(actors: RunActors) -> list[str]:
    """Return the GPU type of each learner rank, as Ray names it.

    The list is empty on CPUs, or if a rank does not reply in time.
    """
    if actors.plan.device != "cuda" or actors.learner is None:
        return []
    import ray

    calls = [
        actor.__ray_call__.remote(lambda _: ray.get_runtime_context().get_node_id()) for actor in actors.learner.actors
    ]
    try:
        node_ids = ray.get(calls, timeout=NODE_QUERY_SECONDS)
    except ray.exceptions.RayError:  # The next update reports a failed rank and restarts it.
        return []
    kinds = {
        node["NodeID"]: name.removeprefix(ACCELERATOR)
        for node in ray.nodes()
        for name in node["Resources"]
        if name.startswith(ACCELERATOR)
    }
    return [kinds.get(node_id, "") for node_id in node_ids]


@dataclass(frozen=True, slots=True)
class PeakSpeed:
    """Computes how long an update would take at the peak FLOP/s of the learner's GPUs."""

    config: RunConfig
    shape: ModelShape
    flops_per_second: float

    @classmethod
    def of(cls, config: RunConfig, accelerators: Sequence[str]) -> PeakSpeed | None:
        """Return None if a GPU's peak or the model's size is unknown. `accelerators` holds each rank's GPU type."""
        peaks = [device.flops if (device := known_device(kind)) else 0.0 for kind in accelerators]
        if not peaks or not all(peaks):
            return None
        try:
            return cls(config, read_shape(config.model), sum(peaks))
        except DataError:
            return None

    def seconds(self, stats: UpdateStats) -> float:
        """Return the seconds that the policy's forward and backward passes of a step would take."""
        section = self.config.learner
        is_lora = section.lora.rank > 0
        adapters = self.shape.adapter_parameters(section.lora) if is_lora else 0
        trained = count_flops(self.shape, stats.trained.ranges, stats.trained.num_scored, adapters)
        measured = count_flops(self.shape, stats.measured.ranges, stats.measured.num_scored, adapters)
        per_epoch = trained.with_backward(is_lora=is_lora) + measured.forward
        return per_epoch * section.epochs_per_step / self.flops_per_second


def with_samplers(plan: ResourcePlan, num_samplers: int) -> ResourcePlan:
    """Return the plan of a run that has been scaled to `num_samplers` samplers, but at least one."""
    return replace(plan, samplers=tuple(plan.sampler(index) for index in range(max(1, num_samplers))))


def count_devices(plan: ResourcePlan, num_samplers: int) -> int:
    """Count the GPUs that a run uses with `num_samplers` samplers. A GPU shared by a sampler and a rank counts once.

    On CPUs, each tensor-parallel worker of a sampler or teacher and each learner rank counts as one device.
    """
    scaled = with_samplers(plan, num_samplers)
    num_workers = sum(sampler.tensor_parallel_size for sampler in (*scaled.samplers, *plan.teachers))
    return scaled.total_gpus or num_workers + plan.num_ranks


def device_throughput(plan: ResourcePlan, values: Mapping[str, float], generating_seconds: float) -> dict[str, float]:
    """Compute the completion tokens per second per device, averaged over the whole step.

    `values` holds the step's metrics, in which `rollout/tokens_per_second` is an average over `generating_seconds`
    only. This function spreads the same tokens over the full step time. The result is empty if no tokens were
    generated.
    """
    if not plan.samplers or "rollout/tokens_per_second" not in values:
        return {}
    num_tokens = values["rollout/tokens_per_second"] * generating_seconds
    num_devices = count_devices(plan, int(values["rollout/num_samplers"]))
    return {"time/tokens_per_second_per_device": num_tokens / values["time/step_seconds"] / num_devices}


def utilization_metrics(plan: ResourcePlan, values: Mapping[str, float], needed: float | None) -> dict[str, float]:
    """Compute the idle fractions of the learner and of all devices, and the model FLOPs utilization (MFU).

    A metric that cannot be measured is omitted. `values` holds the step's `time/`, `rollout/` and `learn/` metrics.
    `needed` is the seconds that the update would take at the peak FLOP/s of the ranks' GPUs, or None if unknown.
    """
    if not plan.num_ranks:
        return {}
    seconds = values["time/learn_seconds"]
    idle = max(0.0, 1 - (seconds + values["time/sync_seconds"]) / values["time/step_seconds"])
    found = {"learn/idle_share": idle}
    sampler_idle = values.get("rollout/idle_share")
    num_samplers = values.get("rollout/num_samplers", 0.0)
    if sampler_idle is not None and num_samplers and not plan.colocate:
        all_idle = num_samplers * sampler_idle + plan.num_ranks * idle
        found["time/bubble_share"] = all_idle / (num_samplers + plan.num_ranks)
    if needed is not None and values.get("learn/num_updates"):
        found["learn/mfu_share"] = needed / seconds
    return found


def batch_metrics(config: RunConfig, timings: Mapping[SamplerHandle, Sequence[RequestTiming]]) -> dict[str, float]:
    """Compute how full the samplers' batches were, from the requests that each sampler finished in a step.

    A sampler's batch size is averaged over the passes of its longest request. A sampler without work counts as 0.
    """
    rollout = config.rollout
    sizes = []
    shares = []
    dispatched = max(rollout.dispatch.max_completions_per_sampler, rollout.completions_per_prompt)
    for sampler, finished in timings.items():
        if not finished and not sampler.is_idle:
            continue
        defaults = DEVICE_DEFAULTS[sampler.settings.device] if rollout.uses_vllm else {}
        if sampler.settings.max_sequences:
            defaults = {"max_num_seqs": sampler.settings.max_sequences}
        options = {**defaults, **sampler.settings.engine_options}
        capacity = min(dispatched, options.get("max_num_seqs") or options.get("max_running") or dispatched)
        longest = max(finished, default=RequestTiming(1, 0, 0.0))
        sizes.append(min(capacity, longest.tokens / longest.passes))
        shares.append(sizes[-1] / capacity)
    if not any(sizes):
        return {}
    return {"rollout/batch_size_mean": float(np.mean(sizes)), "rollout/batch_fill_share": float(np.mean(shares))}


def cost_metrics(load: StepLoad, cost: DecodeCost | None) -> dict[str, float]:
    """Return the inputs of the cost model that `quorum plan --rates` and `quorum bench run` read from a run."""
    longest = max((length for group in load.lengths for length in group), default=0)
    values = {"rollout/completion_tokens_max": float(longest)} if longest else {}
    if cost is not None:
        values |= {"rollout/pass_seconds": cost.pass_seconds, "rollout/token_seconds": cost.token_seconds}
    return values
