"""Finds the phases of a run that do not fit in memory, and suggests the settings that fix this with least slowdown."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed

from .gpu_budget import (
    HEADROOM,
    bytes_beside_engine,
    host_bytes_per_node,
    is_colocated,
    learner_gpu_bytes,
    offloaded_bytes,
    sampler_memory,
    share_left,
)
from .layout import LAYOUT_SETTINGS, MAX_AUTO_GPUS, layouts, num_gpus, tensor_parallel_sizes
from .memory import learner_memory, untraced_note
from .shape import Device, ModelShape

GB = 1e9
MAY_NOT_FIT = "The learner's estimated activations exceed the memory, so the run may fail on long completions."
NETWORK = 50e9
"""The assumed bandwidth between nodes in bytes per second and GPU (400 Gbit/s)."""
TCP_NETWORK = 25e9 / 8
"""The assumed bandwidth of a whole node without RDMA, in bytes per second (25 Gbit/s)."""
HOST_HEADROOM = 0.95
"""The fraction of a machine's memory that a run may fill. Ray kills processes above it."""
LORA_RATE = 5e-5
LORA_RANK = 16
"""The learning rate and the rank of LoRA that Quorum chooses and that messages recommend."""
ENGINE_OPTIONS = "rollout.engine.options"
_ENGINE_LIMITS = ("gpu_memory_utilization", "kv_cache_memory_bytes")


@dataclass(frozen=True, slots=True, kw_only=True)
class Hardware:
    """The GPUs and host memory that are available to a run."""

    gpus: int
    gpu_bytes: float
    """The memory of each GPU."""
    gpus_per_node: int = 8
    device: Device | None = None
    """The GPU type's specifications, such as FLOPS and bandwidth. They are needed only to estimate speed."""
    price: float | None = None
    """The price of one GPU-hour."""
    host_bytes: float = math.inf
    """The host memory of each node, in bytes. Infinite if it is unknown."""
    network: float | None = None
    """The bytes per second that a node can send to other nodes. None assumes `NETWORK` for each of its GPUs."""
    nvlink_gpus: int | None = None
    """The detected size of the groups of GPUs that NVLink connects, or 1 if none was found. None trusts `device`."""

    def has_nvlink_for(self, width: int) -> bool:
        """Return whether NVLink connects the GPUs of every sampler with the tensor parallel size `width`."""
        assumed = self.gpus_per_node if self.device is not None and self.device.nvlink else 1
        return (self.nvlink_gpus or assumed) % width == 0

    def link_between(self, gpus: int) -> float:
        """Return the bytes per second of a collective operation among `gpus` GPUs."""
        assert self.device is not None, "Time estimates need the GPU's data sheet."
        if gpus <= self.gpus_per_node:
            return self.device.link
        return min(self.device.link, self.network or NETWORK * self.gpus_per_node)

    @property
    def usable(self) -> float:
        """The bytes of each GPU that a run may plan to use. The rest is left for CUDA's overhead and fragmentation."""
        return HEADROOM * self.gpu_bytes


def memory_shortfalls(config: RunConfig, shape: ModelShape, room: Hardware) -> list[str]:
    """Return a message for each way in which the run exceeds the GPU or host memory of the hardware `room`."""
    problems = list(_learner_problems(config, shape, room)) if config.run.mode != "rollout_only" else []
    if config.run.mode != "train_only":
        sizes = {one.tensor_parallel_size for one in config.rollout.fleet if one.device != "cpu"}
        for size in sorted(sizes) if config.rollout.fleet else [config.rollout.tensor_parallel_size]:
            problems += _sampler_problems(changed(config, {"rollout.tensor_parallel_size": size}), shape, room)
    return problems


def fits_in_memory(config: RunConfig, shape: ModelShape, room: Hardware) -> bool:
    """Return whether the run has no `memory_shortfalls`. A rank's state is checked first, because it needs no trace."""
    if config.run.mode != "rollout_only" and learner_gpu_bytes(config, shape.without_activations) > room.usable:
        return False
    return not memory_shortfalls(config, shape, room)


def _learner_problems(config: RunConfig, shape: ModelShape, room: Hardware) -> Iterator[str]:
    if (needed := learner_gpu_bytes(config, shape)) > room.usable:
        phase, parts = learner_memory(config, shape, on_gpu=True).at_peak("device")
        largest = max(parts, key=lambda part: part.num_bytes)
        who = "A learner rank and its sleeping engine need" if is_colocated(config) else "A learner rank needs"
        yield (
            f"{who} {needed / GB:.1f} GB in the {phase} phase, but only {room.usable / GB:.1f} GB of the GPU are "
            f"usable (largest part: {largest.name}, {largest.num_bytes / GB:.1f} GB)."
        )
    if (needed := required_host_bytes(config, shape, room)) > room.host_bytes:
        offloaded = offloaded_bytes(config, shape, room.gpu_bytes)
        reason = f" Each rank offloads {offloaded / GB:.1f} GB while the samplers generate." if offloaded else ""
        yield (
            f"The processes of one node need {needed / GB:.1f} GB of host memory, but the node has "
            f"{room.host_bytes / GB:.1f} GB.{reason}"
        )


def required_host_bytes(config: RunConfig, shape: ModelShape, room: Hardware) -> float:
    """Return the CPU memory, in bytes, that a node with learner ranks needs, including a safety margin."""
    return host_bytes_per_node(config, shape, room.gpu_bytes, room.gpus_per_node) / HOST_HEADROOM


def _sampler_problems(config: RunConfig, shape: ModelShape, room: Hardware) -> Iterator[str]:
    sampler = sampler_memory(config, shape, device_bytes=room.gpu_bytes)
    beside = bytes_beside_engine(config, shape, offloads=sampler.offloads_learner)
    requested = max(sampler.limit_bytes, sampler.gpu_share * room.gpu_bytes)
    if not sampler.fits:
        yield (
            f"A sampler has {sampler.memory.bytes_of_part('KV cache') / GB:.1f} GB per GPU for its KV cache beside "
            f"{sampler.memory.bytes_of_part('weights') / GB:.1f} GB of weights, "
            f"but one sequence of {config.max_model_len:,} "
            f"tokens needs {sampler.least_cache_bytes / GB:.2f} GB."
        )
    # A dedicated GPU has one CUDA context and no learner, so a user's limit may reach into the headroom.
    elif beside + requested > (room.usable if is_colocated(config) else room.gpu_bytes):
        other = "the colocated learner rank" if is_colocated(config) else "the weight transfer"
        yield (
            f"The engine takes {requested / GB:.1f} GB and {other} needs {beside / GB:.1f} GB more, but only "
            f"{room.usable / GB:.1f} GB of the GPU are usable."
        )


# ---- Suggested settings


def explain_memory_shortfall(config: RunConfig, shape: ModelShape, room: Hardware) -> str | None:
    """Return a message that says why the run does not fit in memory and what to change, or None if it fits."""
    problems = " ".join(memory_shortfalls(config, shape, room))
    if not problems:
        return None
    found, opening = _find_overrides(config, shape, room), f"{problems} To make it fit,"
    lora = _lora_advice(config, shape, room) if found is None or "learner.offload" in found else None
    if lora:
        opening += f" {lora}. To train all weights instead,"
    if found is not None:
        return f"{opening} set {format_overrides(config, found)}"
    if (found := _find_overrides(config, shape, replace(room, host_bytes=math.inf))) is None:
        return (
            f"{opening} use more GPUs."
            if lora
            else f"{problems} No setting makes it fit. Use a smaller model or more GPUs."
        )
    needed = math.ceil(required_host_bytes(changed(config, found), shape, room) / GB)
    settings = f", and set {words}" if (words := format_overrides(config, found)) else "."
    return f"{opening} use nodes with at least {needed} GB of host memory{settings}"


def is_refused(config: RunConfig, shape: ModelShape, room: Hardware) -> bool:
    """Return whether the run does not fit even without its activations, whose size is only an estimate."""
    return not fits_in_memory(config, shape.without_activations, room)


def memory_warnings(config: RunConfig, shape: ModelShape, too_large: str | None) -> list[str]:
    """Return the warnings for a GPU run that may start. `too_large` is the result of `explain_memory_shortfall`."""
    untraced = untraced_note(config, shape, on_gpu=True)
    warnings = [untraced] if untraced else []
    return [*warnings, f"{MAY_NOT_FIT} {too_large}"] if too_large else warnings


def _lora_advice(config: RunConfig, shape: ModelShape, room: Hardware) -> str | None:
    """Return advice to turn on LoRA, with all necessary settings, or None if that does not make the run fit."""
    lora = {"learner.lora.rank": LORA_RANK, "learner.learning_rate": max(LORA_RATE, config.learner.learning_rate)}
    found = None if config.learner.lora.rank else _find_overrides(changed(config, lora), shape, room)
    return None if found is None else f"use LoRA ({format_overrides(config, lora | found)})"


def _find_overrides(config: RunConfig, shape: ModelShape, room: Hardware) -> dict[str, Any] | None:
    """Return a minimal set of setting overrides that makes the run fit in memory, or None if there is none.

    The search starts with the configured division of the GPUs and tries CPU offload last. It may use all available
    GPUs. If the configuration already asks for more GPUs than are available, it may use that larger number.
    """
    most = max(room.gpus, num_gpus(config))
    sizes = [] if config.rollout.fleet else sorted({min(room.gpus, MAX_AUTO_GPUS), room.gpus})
    others = [layout.settings for gpus in sizes for layout in layouts(config, shape, gpus)]
    places = [{}, *_engine_overrides(config, shape, room.gpu_bytes), *others]

    def fits(values: dict[str, Any]) -> bool:
        after = changed(config, values)
        return num_gpus(after) <= most and fits_in_memory(after, shape, room)

    stage = max(1, config.learner.zero_stage)
    on_host = ({"learner.zero_stage": at, "learner.offload": what} for what, at in (("optimizer", stage), ("all", 3)))
    for offload in ({}, *on_host):
        for layout in places:
            given = layout | offload
            values = given
            for one in ({}, *_rank_overrides(changed(config, given))):
                values = values | one
                if fits(values):
                    for name in [name for name in values if name not in given]:
                        without = {other: value for other, value in values.items() if other != name}
                        values = without if fits(without) else values
                    return values
    return None


def _engine_overrides(config: RunConfig, shape: ModelShape, gpu_bytes: float) -> Iterator[dict[str, Any]]:
    """Yield setting overrides that may make a sampler fit on its GPUs: a new memory limit, or more GPUs per sampler."""
    options = config.rollout.engine.options
    cleared = {**options, **dict.fromkeys(options.keys() & _ENGINE_LIMITS)}

    def limited_to(share: float) -> dict[str, Any]:
        return {ENGINE_OPTIONS: cleared | {"gpu_memory_utilization": share}}

    if cleared != options:
        planned = sampler_memory(changed(config, {ENGINE_OPTIONS: cleared}), shape, device_bytes=gpu_bytes)
        yield limited_to(planned.gpu_share)
    if is_colocated(config):  # A smaller engine needs no offload, and therefore less host memory.
        yield limited_to(share_left(config, shape, gpu_bytes, offloads=False))
    elif not config.rollout.fleet:
        size = config.rollout.tensor_parallel_size
        yield from ({"rollout.tensor_parallel_size": width} for width in tensor_parallel_sizes(shape) if width > size)


def _rank_overrides(config: RunConfig) -> Iterator[dict[str, Any]]:
    """Yield overrides that reduce a rank's memory, starting with those that slow training least.

    Each override is meant to be applied on top of the previous ones.
    """
    tokens = config.learner.max_tokens_per_micro_batch
    while tokens > config.max_training_len:  # Halve the micro-batch, down to one sequence of maximum length.
        yield {"learner.max_tokens_per_micro_batch": (tokens := max(config.max_training_len, tokens // 2))}
    yield {"learner.gradient_checkpointing": config.learner.gradient_checkpointing or True}
    yield from ({"learner.zero_stage": stage} for stage in range(config.learner.zero_stage + 1, 4))
    if not config.cluster.colocate:
        yield from ({"learner.num_ranks": config.learner.num_ranks * factor} for factor in (2, 4, 8, 16, 32))


def format_overrides(config: RunConfig, values: Mapping[str, Any]) -> str:
    """Format `values` as command-line overrides, leaving out those that would not change `config`.

    A number of samplers or ranks comes with the whole layout, because setting one turns off the automatic layout.
    """
    settings: dict[str, Any] = {}
    if values.keys() & {"rollout.num_samplers", "learner.num_ranks"}:
        names = [name for name in LAYOUT_SETTINGS if not (config.rollout.fleet and name.startswith("rollout."))]
        settings = {name: attrgetter(name)(config) for name in names}
    for name, value in values.items():
        if name == ENGINE_OPTIONS:
            settings |= {f"{name}.{limit}": value[limit] for limit in _ENGINE_LIMITS if limit in value}
        elif changed(config, {name: value}) != config:
            settings[name] = value
    return " ".join(f"{name}={'null' if value is None else str(value).lower()}" for name, value in settings.items())
