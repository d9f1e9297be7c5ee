"""Computes hardware utilization: idle time, batch sizes, throughput per device and model FLOPs utilization (MFU)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from quorum.configs.schema import RunConfig
from quorum.learner.batching import StepTable
from quorum.rollout.cost import DecodeCost, RequestTiming
from quorum.rollout.engines.vllm_options import DEVICE_DEFAULTS
from quorum.rollout.handle import SamplerHandle
from quorum.types import ScoreReceipt

from ...cluster.actors import RunActors
from ...cluster.forecast import StepLoad
from ...cluster.gpus import ACCELERATOR
from ...cluster.resources import ResourcePlan
from ...planning.shape import count_parameters, known_device

FORWARD_FLOPS = 2
"""FLOP per parameter and token of a forward pass."""
NODE_QUERY_SECONDS = 60.0
"""The seconds to wait for the learner ranks to report which cluster nodes they run on."""


def training_flops(config: RunConfig) -> int:
    """Return the FLOP that a forward and backward pass cost together, per parameter and token.

    The forward pass, the activation gradients and the weight gradients cost 2 FLOP each, for a total of 6. LoRA
    computes no gradients for the frozen base weights, so its total is 4. The adapters are small and are not counted.
    """
    return FORWARD_FLOPS * (2 if config.learner.lora.rank else 3)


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


def peak_seconds_per_token(config: RunConfig, accelerators: Sequence[str]) -> float | None:
    """Return the seconds that training on one token would take at the peak FLOP/s of the learner's GPUs.

    `accelerators` holds the GPU type of each rank. The result is None if a GPU's peak or the model's size is unknown.
    """
    peaks = [device.flops if (device := known_device(kind)) else 0.0 for kind in accelerators]
    if not peaks or not all(peaks) or (num_parameters := count_parameters(config.model)) is None:
        return None
    return training_flops(config) * num_parameters * config.learner.epochs_per_step / sum(peaks)


def count_devices(plan: ResourcePlan, num_samplers: int) -> int:
    """Count the GPUs that a run uses with `num_samplers` samplers. A GPU shared by a sampler and a rank counts once.

    On CPUs, each tensor-parallel worker of a sampler or teacher and each learner rank counts as one device.
    """
    samplers = tuple(plan.sampler(index) for index in range(max(1, num_samplers)))
    num_workers = sum(sampler.tensor_parallel_size for sampler in (*samplers, *plan.teachers))
    return replace(plan, samplers=samplers).total_gpus or num_workers + plan.num_ranks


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


def trained_tokens(config: RunConfig, receipts: Sequence[ScoreReceipt]) -> float:
    """Count the tokens of an update, for computing the model FLOPs utilization (MFU).

    The prompt's tokens are counted once per completion. With `learner.skip`, identical completions count once, and
    completions without a gradient do not count. Otherwise, a completion without a gradient needs only a forward pass,
    so each of its tokens counts as one third of a token, or one half with LoRA.
    """
    table = StepTable.of(receipts, config.learner.overlong, config.rollout.max_completion_tokens)
    has_gradient = table.has_gradient(config.learner)
    if config.learner.skip.enabled:
        rows = table.rows(table.trained_groups(), has_gradient, merges_copies=True)
        return float(sum(row.num_tokens for row in rows))
    tokens = np.array(table.prompt_tokens)[:, None] + table.num_tokens + table.observation_tokens
    shares = np.where(has_gradient, 1.0, FORWARD_FLOPS / training_flops(config))
    return float((shares * tokens)[table.is_trained].sum())
