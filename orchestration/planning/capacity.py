"""Checks before a run starts that it has enough memory."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.model_files import ModelFacts
from quorum.errors import DataError, ResourceError
from quorum.host.machine import memory_bytes

from ..cluster.gpus import BFLOAT16_CAPABILITY, Gpu
from ..cluster.resources import ResourcePlan, SamplerPlan, started_teacher
from .estimate import Planner, faster_layout, fp8_note
from .fit_suggestions import (
    GB,
    HOST_HEADROOM,
    LORA_RANK,
    LORA_RATE,
    MAY_NOT_FIT,
    TCP_NETWORK,
    Hardware,
    explain_memory_shortfall,
    fits_in_memory,
    format_overrides,
    is_refused,
    memory_warnings,
)
from .gpu_budget import (
    ENGINE_BYTES,
    RANK_BYTES,
    REST_BYTES,
    SAFE_DEDICATED_SHARE,
    learner_gpu_bytes,
    offloaded_bytes,
    sampler_memory,
)
from .layout import MAX_AUTO_GPUS
from .memory import (
    FLOAT,
    GIB,
    HALF,
    MicroBatchSize,
    learner_memory,
    long_prompt_micro_batch,
    untraced_note,
)
from .shape import ModelShape, known_device, read_shape

SMALL_MODEL = 50e6
"""The memory estimate ignores the model if it has at most this many parameters.

Such a model needs little memory, and ignoring it saves the time to read its dimensions.
"""


def is_negligible(num_parameters: int | None) -> bool:
    return (num_parameters or math.inf) <= SMALL_MODEL


def check_memory(
    config: RunConfig, plan: ResourcePlan, model: ModelFacts, longest_prompt: int, gpus: Sequence[Gpu] = ()
) -> tuple[list[str], list[str]]:
    """Check that a vLLM run fits in the memory of its GPUs or, for a local CPU run, of this machine.

    Returns:
        Lines that describe each process's memory, and warnings. One is given if only the activations do not fit.

    Raises:
        ResourceError: the run does not fit even without activations. The message says which settings would help.
    """
    is_small = is_negligible(model.num_parameters)
    if config.rollout.uses_vllm and plan.device == "cuda" and not is_small:
        return _check_gpus(config, plan, gpus)
    if not config.rollout.uses_vllm or plan.device == "cuda" or config.cluster.address != "local":
        return [], []
    shape = None if is_small else read_shape(config.model)
    found, there = estimate_process_memory(config, plan, shape, longest_prompt), memory_bytes()[0]
    needed = total_bytes(found)
    lines = [*(one.describe() for one in found), f"total {needed / GB:.1f} GB of {there / GB:.1f} GB"]
    untraced = untraced_note(config, shape, on_gpu=False) if shape and plan.num_ranks else None
    notes = [untraced] if untraced else []
    if needed <= HOST_HEADROOM * there:
        return lines, notes
    too_large = (
        f"The run needs about {needed / GB:.1f} GB of memory: {'; '.join(lines[:-1])}. This machine has "
        f"{there / GB:.1f} GB, and Ray kills processes above {HOST_HEADROOM:.0%} of that. {LESS_MEMORY}."
    )
    if shape is None or not _fits_on_host(plan, longest_prompt, there, config, shape.without_activations):
        raise ResourceError(too_large)
    return lines, [*notes, f"{MAY_NOT_FIT} {too_large}"]


def _fits_on_host(
    plan: ResourcePlan, longest_prompt: int, host_bytes: float, config: RunConfig, shape: ModelShape
) -> bool:
    return total_bytes(estimate_process_memory(config, plan, shape, longest_prompt)) <= HOST_HEADROOM * host_bytes


@dataclass(frozen=True, slots=True)
class MemoryLimit:
    """The memory that is available to a model, against which many configurations can be tested quickly."""

    shape: ModelShape
    num_bytes: float
    """The memory of each GPU, or of the machine in a CPU run."""
    has_room: Callable[[RunConfig, ModelShape], bool]
    hardware: Hardware | None = None
    """The GPUs, or None in a CPU run."""

    def fits(self, config: RunConfig) -> bool:
        return self.has_room(config, self.shape)

    def without_activations(self) -> MemoryLimit:
        """Return the limit that a run must meet in order to start at all."""
        return replace(self, shape=self.shape.without_activations)


def memory_limit(
    config: RunConfig, plan: ResourcePlan, model: ModelFacts, longest_prompt: int, gpus: Sequence[Gpu] = ()
) -> MemoryLimit | None:
    """Return the memory that is available to a run, or None if it is unknown or the model's size is negligible."""
    if not config.rollout.uses_vllm or is_negligible(model.num_parameters):
        return None
    if plan.device == "cuda":
        if (known := _largest(config, plan, gpus)) is None:
            return None
        return gpu_limit(*known, _with_mode_of(config, plan).run.mode)
    if config.cluster.address != "local":
        return None
    shape, there = read_shape(config.model), memory_bytes()[0]
    return MemoryLimit(shape, there, partial(_fits_on_host, plan, longest_prompt, there))


def gpu_limit(shape: ModelShape, room: Hardware, mode: str) -> MemoryLimit:
    """Return the GPU memory limit of a run. `mode` replaces `run.mode` in the estimate."""

    def has_room(config: RunConfig, model: ModelShape) -> bool:
        return fits_in_memory(changed(config, {"run.mode": mode}), model, room)

    return MemoryLimit(shape, room.gpu_bytes, has_room, room)


def _check_gpus(config: RunConfig, plan: ResourcePlan, gpus: Sequence[Gpu]) -> tuple[list[str], list[str]]:
    """Check that the run fits on the largest available GPUs. Return lines about memory use, and warnings.

    Both lists are empty if the size of the GPUs or of the model is unknown.
    """
    known = _largest(config, plan, gpus)
    if known is None:
        return [], []
    config, (shape, room) = _with_mode_of(config, plan), known
    room = replace(room, gpus=config.cluster.num_gpus or room.gpus)
    too_large = explain_memory_shortfall(config, shape, room)
    if too_large and plan.can_grow and (plan.selectors or len(gpus) < plan.total_gpus):
        return [], [f"The run fits only if new nodes have GPUs larger than {room.gpu_bytes / GB:.1f} GB. {too_large}"]
    if too_large and is_refused(config, shape, room):
        raise ResourceError(f"The run does not fit on GPUs of {room.gpu_bytes / GB:.1f} GB. {too_large}")
    lines = [f"GPUs of {room.gpu_bytes / GB:.1f} GB"]
    if plan.num_ranks:
        lines.append(f"learner rank: {learner_gpu_bytes(config, shape) / GB:.1f} GB at its peak")
        if offloaded := offloaded_bytes(config, shape, room.gpu_bytes):
            lines.append(f"each rank offloads {offloaded / GB:.1f} GB to the host while the samplers generate")
    notes = memory_warnings(config, shape, too_large)
    if too_large or room.device is None or config.run.mode != "train":
        return lines, notes
    if room.network and plan.total_gpus > room.gpus_per_node:
        lines.append(f"the nodes have no RDMA devices, so the plan assumes {8 * room.network / GB:.0f} Gbit/s per node")
    room = replace(room, gpus=plan.total_gpus)  # Another note reports unused GPUs.
    on_speed = faster_layout(config, shape, room), fp8_note(config, Planner(shape, room))
    return lines, [*notes, *filter(None, on_speed)]


def _with_mode_of(config: RunConfig, plan: ResourcePlan) -> RunConfig:
    """Return `config` with `run.mode` changed to say whether `plan` starts samplers, a learner or both.

    Memory estimates depend on `run.mode`, but the configured value can mislead. For example, a standalone evaluation
    starts no learner even if the mode is "train".
    """
    mode = "train" if plan.num_ranks and plan.num_samplers else "rollout_only" if plan.num_samplers else "train_only"
    return changed(config, {"run.mode": mode})


def _largest(config: RunConfig, plan: ResourcePlan, gpus: Sequence[Gpu]) -> tuple[ModelShape, Hardware] | None:
    """Return the model's dimensions and the hardware that the run would have on the largest available GPUs.

    Return None if there are too few GPUs, or if the size of the GPUs or of the model is unknown.
    """
    by_size = sorted(gpus, key=_size, reverse=True)
    if plan.can_grow:  # The nodes that an autoscaler adds are assumed to be like the largest existing one.
        by_size = by_size[:1] * (plan.total_gpus - len(gpus)) + by_size
    if not 0 < plan.total_gpus <= len(by_size) or (smallest := _size(by_size[plan.total_gpus - 1])) == math.inf:
        return None
    try:
        shape = read_shape(config.model)
    except DataError:
        return None
    usable = [gpu for gpu in by_size if _size(gpu) >= smallest]
    device = known_device(by_size[plan.total_gpus - 1].name)
    if device is not None and any(gpu.has_nvlink is False for gpu in usable):
        device = replace(device, nvlink=0.0)
    return shape, Hardware(
        gpus=len(usable),
        gpu_bytes=smallest,
        gpus_per_node=max(gpu.gpus_on_host or MAX_AUTO_GPUS for gpu in usable),
        device=device,
        host_bytes=max(gpu.host_bytes or math.inf for gpu in usable),
        network=TCP_NETWORK if any(gpu.has_rdma is False for gpu in usable) else None,
        # Ray can put a sampler on any node, so its size must suit all of them.
        nvlink_gpus=math.gcd(*((gpu.gpus_on_host or 1) if gpu.has_nvlink else 1 for gpu in gpus)),
    )


def _size(gpu: Gpu) -> float:
    """Return a GPU's memory in bytes, as reported or else as looked up by its name. Return infinity if unknown."""
    device = known_device(gpu.name)
    return gpu.num_bytes or (math.inf if device is None else device.memory_gb * GB)


def with_gpu_budget(config: RunConfig, plan: ResourcePlan, gpus: Sequence[Gpu]) -> ResourcePlan:
    """Return `plan` with each sampler's GPU memory fraction and KV cache size filled in.

    The result also says whether the learner must offload its state to the CPU while the samplers generate. The cache
    size stays unset if a sampler might be placed on a smaller GPU than expected. If the size of the GPUs or of the
    model is unknown, only safe mode changes `plan`.
    """
    known = _largest(config, plan, gpus) if plan.device == "cuda" and plan.samplers else None
    if known is None:
        if "memory" not in config.safe_parts or plan.colocate:
            return plan
        return replace(plan, samplers=tuple(replace(one, gpu_share=SAFE_DEDICATED_SHARE) for one in plan.samplers))
    config, (shape, room) = _with_mode_of(config, plan), known
    is_size_certain = not config.cluster.can_grow and room.gpus == len(gpus)

    def limited(sampler: SamplerPlan, *, colocate: bool) -> SamplerPlan:
        if sampler.device != "cuda":
            return sampler
        alike = changed(
            config, {"rollout.tensor_parallel_size": sampler.tensor_parallel_size, "cluster.colocate": colocate}
        )
        budget = sampler_memory(alike, shape, device_bytes=room.gpu_bytes, is_size_certain=is_size_certain)
        cache = budget.kv_cache_bytes if is_size_certain else None
        wakes = budget.wake_bytes if colocate and is_size_certain else 0.0
        return replace(
            sampler,
            gpu_share=budget.gpu_share,
            kv_cache_bytes=cache,
            sleeps=budget.sleeps,
            wake_bytes=wakes,
            max_sequences=budget.max_sequences if budget.fits else None,
        )

    teacher = started_teacher(config)
    receives_weights = teacher is not None and teacher.is_average  # Other teachers keep vLLM's default limits.
    shared = sampler_memory(config, shape, device_bytes=room.gpu_bytes, is_size_certain=is_size_certain)
    return replace(
        plan,
        samplers=tuple(limited(one, colocate=plan.colocate) for one in plan.samplers),
        teachers=tuple(limited(one, colocate=False) if receives_weights else one for one in plan.teachers),
        offloads_learner=shared.offloads_learner,
        rank_gpu_share=shared.rank_share if is_size_certain else None,
    )


_OVERFLOWS_FLOAT16 = ("gemma", "glm4", "plamo2")
"""Prefixes of the model types whose activations exceed the range of float16."""


def supported_dtypes(config: RunConfig, plan: ResourcePlan, gpus: Sequence[Gpu], model_type: str) -> dict[str, str]:
    """Return a replacement for each setting that asks for bfloat16, if no GPU supports that type."""
    if not gpus or not all(gpu.lacks_bfloat16 for gpu in gpus):
        return {}
    on_gpus = {
        "rollout.dtype": config.rollout.dtype if any(one.device == "cuda" for one in plan.samplers) else None,
        "learner.precision": config.learner.precision if plan.num_ranks and plan.device == "cuda" else None,
    }
    engine = "float32" if model_type.startswith(_OVERFLOWS_FLOAT16) else "float16"
    supported = {"rollout.dtype": engine, "learner.precision": "float32"}
    return {name: supported[name] for name, dtype in on_gpus.items() if dtype == "bfloat16"}


def check_gpu_dtypes(config: RunConfig, plan: ResourcePlan, gpus: Sequence[Gpu], model_type: str = "") -> None:
    """Raise ResourceError if the run computes in bfloat16 and no GPU supports it."""
    if supported := supported_dtypes(config, plan, gpus, model_type):
        raise ResourceError(
            f"The GPU {gpus[0].name} has compute capability {gpus[0].capability}, but bfloat16 needs "
            f"{BFLOAT16_CAPABILITY} or newer. Set {format_overrides(config, supported)}"
        )


# ---- Memory of a CPU run on one machine

LESS_MEMORY = (
    "Lower rollout.num_samplers, learner.num_ranks or cluster.kv_cache_gib, set learner.gradient_checkpointing=true or "
    f"learner.lora.rank={LORA_RANK} learner.learning_rate={LORA_RATE:g}, or use a smaller model"
)


@dataclass(frozen=True, slots=True)
class ProcessMemory:
    """The estimated memory of all processes of one kind, such as the samplers."""

    name: str
    count: int
    num_bytes: float
    """The memory of each process."""
    parts: tuple[tuple[str, float], ...] = ()
    """The largest allocations of each process, as (name, bytes)."""

    def describe(self) -> str:
        parts = [f"{name} {size / GB:.1f}" for name, size in self.parts if size >= 0.05 * GB]
        return f"{self.count} x {self.name} {self.num_bytes / GB:.1f} GB" + (f" ({', '.join(parts)})" if parts else "")


def estimate_process_memory(
    config: RunConfig, plan: ResourcePlan, shape: ModelShape | None, longest_prompt: int
) -> list[ProcessMemory]:
    """Estimate the peak memory of each kind of process. Pass `shape=None` for a model of negligible size."""
    found = []
    if num_samplers := len(plan.samplers) + len(plan.teachers):
        parts = (("weights", _engine_weights(config, shape)), ("KV cache", config.cluster.kv_cache_gib * GIB))
        found.append(ProcessMemory("sampler", num_samplers, ENGINE_BYTES + sum(size for _, size in parts), parts))
    if plan.num_ranks and shape is None:
        found.append(ProcessMemory("learner rank", plan.num_ranks, RANK_BYTES))
    elif plan.num_ranks and shape is not None:
        memory = learner_memory(config, shape, on_gpu=False, load=largest_step_micro_batch(config, longest_prompt))
        largest = sorted(((part.name, part.num_bytes) for part in memory.parts), key=lambda part: -part[1])
        found.append(
            ProcessMemory(
                "learner rank", plan.num_ranks, RANK_BYTES + memory.peak("device", "host"), tuple(largest[:3])
            )
        )
    return [*found, ProcessMemory("Ray, driver, voters", 1, REST_BYTES)]


def total_bytes(found: list[ProcessMemory]) -> float:
    """Return the memory of all processes together."""
    return sum(one.count * one.num_bytes for one in found)


def largest_step_micro_batch(config: RunConfig, longest_prompt: int) -> MicroBatchSize:
    """Estimate the token counts of the largest micro-batch that a learner rank on a CPU will process.

    `longest_prompt` is the length in tokens of the longest prompt in the data. The estimate is capped at the number of
    tokens that one rank trains on in a whole step.
    """
    prompt, rollout = max(1, min(longest_prompt, config.data.max_prompt_tokens)), config.rollout
    load = long_prompt_micro_batch(changed(config, {"data.max_prompt_tokens": prompt}), "cpu")
    rows = -(-rollout.prompts_per_step * rollout.completions_per_prompt // config.learner.num_ranks)
    whole = rows * (rollout.max_completion_tokens + prompt / rollout.completions_per_prompt)
    share = min(1.0, whole / load.num_tokens)
    num_tokens, num_completion_tokens = (math.ceil(share * n) for n in (load.num_tokens, load.num_completion_tokens))
    return MicroBatchSize(num_tokens, num_completion_tokens, load.sequence_tokens)


def _engine_weights(config: RunConfig, shape: ModelShape | None) -> float:
    """Return the bytes of model weights in one vLLM worker on a CPU.

    The embedding and output matrices count twice, because the CPU engine keeps two copies of them.
    """
    if shape is None:
        return 0.0
    width = FLOAT if config.rollout.dtype == "float32" else HALF
    twice = sum(math.prod(size) for _, size in shape.parameters if shape.vocabulary in size)
    return width * (shape.num_parameters + twice) / config.rollout.tensor_parallel_size
