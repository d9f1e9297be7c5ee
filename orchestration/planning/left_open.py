"""What a configuration leaves open and the machine decides: settled once as a run begins, then part of its settings.

From configuration, processors and the number of GPUs alone, never from timing: a run that is made again on such a
machine has the same.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import ConfigError, ResourceError
from quorum.orchestration.cluster.machine import has_bfloat16_units, usable_cores
from quorum.orchestration.cluster.plan import resolve_device, started_teacher
from quorum.orchestration.cluster.running_cluster import in_all, nodes_at, processors_of
from quorum.ray_job import is_ray_job, refuse_run_dir_in_upload

_TYPES = ("rollout.dtype", "learner.precision")
_CORES = ("cluster.cpus_per_sampler", "cluster.cpus_per_rank")
_NUMBERS = ("rollout.num_samplers", "rollout.fleet", "learner.num_ranks")
_LAYOUT = (*_NUMBERS, "rollout.tensor_parallel_size", "cluster.colocate")
MOST_GPUS = 8
"""That a run takes unasked: on a cluster others want some too."""
SAMPLERS_SHARE = 1 / 4
"""Of the GPUs, where samplers and ranks have their own: an update takes about three times as long as its drawing."""
_ON_CPUS = {
    "rollout.prompts_per_step": 8,
    "rollout.completions_per_prompt": 8,
    "rollout.max_completion_tokens": 256,
    "learner.learning_rate": 5e-6,
}
"""Steps that a CPU does in a minute, each of which teaches the small models that it can hold something."""
_NAMES = (*_TYPES, *_CORES, *_ON_CPUS)


def settled(config: RunConfig, *, with_learner: bool = True) -> RunConfig:
    """With everything left open decided.

    On GPUs these are the numbers of samplers and ranks: see `laid_out`. On CPUs types are float32 where this machine,
    or any node of the cluster, would emulate bfloat16; on this machine alone, and where samplers and learner take
    turns, each have all its cores; steps are small, unless that contradicts what the configuration says.

    Args:
        config: of a run that begins.
        with_learner: False for samplers alone, whatever `run.mode` says.

    Raises:
        ConfigError: the numbers that follow contradict other settings.
    """
    refuse_run_dir_in_upload(config.run_path)
    config = _on_job_cluster(config)
    return settled_as(config, _decided(config, with_learner=with_learner))


def settled_as(config: RunConfig, run: RunConfig) -> RunConfig:
    """With what is left open as `run` has it, whose settings were stored.

    Raises:
        ConfigError: the numbers of samplers and ranks contradict other settings.
    """
    config = _on_job_cluster(config)
    found = changed(config, {name: _get(run, name) for name in _left_open(config, (*_NAMES, *_LAYOUT))})
    if problems := found.problems():
        raise ConfigError(problems)
    return found


def _on_job_cluster(config: RunConfig) -> RunConfig:
    """Inside a Ray job, point an unset `cluster.address` at the job's cluster."""
    if is_ray_job() and _left_open(config, ("cluster.address",)):
        return changed(config, {"cluster.address": "auto"})
    return config


def laid_out(config: RunConfig, num_gpus: int) -> RunConfig:
    """With samplers and ranks for so many GPUs, unless the configuration has a number of either."""
    if _is_laid_out(config):
        return config
    return changed(config, layout_for(config, num_gpus, may_share=bool(_left_open(config, ("cluster.colocate",)))))


def layout_for(config: RunConfig, num_gpus: int, *, may_share: bool = True) -> dict[str, Any]:
    """Settings with which a run takes so many GPUs, at most `MOST_GPUS`: samplers and ranks take turns on all of them,
    or, where they cannot, the samplers have a quarter. Unless it `may_share`, `cluster.colocate` stays as it is."""
    rollout, width, part = config.rollout, config.rollout.tensor_parallel_size, config.learner.sequence_parallel_size
    draws, learns = config.run.mode != "train_only", config.run.mode != "rollout_only"
    num_gpus = max(1, min(num_gpus, MOST_GPUS) - teacher_gpus(config))
    shares = config.cluster.colocate
    if may_share and draws and learns:
        shares = not (rollout.max_off_policy_steps or rollout.autoscale or config.sync.backend == "nccl")
    samplers, ranks = num_gpus // width, num_gpus - num_gpus % part
    if draws and learns and shares:
        both = math.lcm(part, width)
        ranks = max(both, num_gpus - num_gpus % both)
        samplers = ranks // width
    elif draws and learns:
        fewest = max(rollout.min_samplers, rollout.autoscale.min_samplers if rollout.autoscale else 1)
        samplers = max(fewest, int(SAMPLERS_SHARE * num_gpus / width))
        ranks = num_gpus - samplers * width
        ranks -= ranks % part
    numbers = {"rollout.num_samplers": max(1, samplers), "learner.num_ranks": max(part, ranks)}
    return {"cluster.colocate": shares} | numbers


def teacher_gpus(config: RunConfig) -> int:
    """GPUs of the samplers that only make labels: they are taken whatever the split."""
    teacher = started_teacher(config)
    return 0 if teacher is None else teacher.num_samplers * config.rollout.tensor_parallel_size


def num_gpus(config: RunConfig) -> int:
    """Of a run on GPUs, as its settings say."""
    rollout = config.rollout
    samplers = sum(kind.num_samplers * kind.tensor_parallel_size for kind in rollout.fleet if kind.device != "cpu")
    if not rollout.fleet:
        samplers = rollout.num_samplers * rollout.tensor_parallel_size
    sides = samplers * (config.run.mode != "train_only"), config.learner.num_ranks * (config.run.mode != "rollout_only")
    return (max(sides) if config.cluster.colocate else sum(sides)) + teacher_gpus(config)


def _decided(config: RunConfig, *, with_learner: bool) -> RunConfig:
    if _is_laid_out(config) and (config.cluster.device == "cuda" or not _left_open(config, _NAMES)):
        return config
    try:
        num_gpus = _num_gpus(config)
    except ResourceError:
        return config  # the checks that follow say what is wrong
    if not num_gpus:
        return _on_cpus(config)
    return laid_out(config if with_learner else changed(config, {"run.mode": "rollout_only"}), num_gpus)


def _is_laid_out(config: RunConfig) -> bool:
    return len(_left_open(config, _NUMBERS)) < len(_NUMBERS)


def _num_gpus(config: RunConfig) -> int:
    """That there are for the run; 0 where it computes on CPUs. Raises ResourceError: nobody knows."""
    cluster = config.cluster
    if cluster.device == "cpu":
        return 0
    if cluster.can_grow:
        return MOST_GPUS
    there = in_all(nodes_at(cluster.address))
    device, num_here = resolve_device(config, there)
    if device == "cpu":
        return 0
    return num_here if there is None else int(there["GPU"])


def _on_cpus(config: RunConfig) -> RunConfig:
    values: dict[str, Any] = {}
    if (types := _left_open(config, _TYPES)) and _emulates(config):
        values |= dict.fromkeys(types, "float32")
    values |= {name: _share(config)[name] for name in _left_open(config, _CORES)}
    small = {name: _ON_CPUS[name] for name in _left_open(config, _ON_CPUS)}
    is_on_cpus = config.cluster.address == "local" or config.cluster.device == "cpu"
    return changed(config, values | (small if is_on_cpus and not changed(config, small).problems() else {}))


def _emulates(config: RunConfig) -> bool:
    """Whether a node that would compute the run has no units for bfloat16."""
    address, device = config.cluster.address, config.cluster.device
    if address == "local":
        return not has_bfloat16_units()
    try:
        return not all(has_bfloat16_units(text) for text in processors_of(address, beside_gpus=device == "cpu"))
    except ResourceError:
        return False  # the checks that follow say what is wrong with the cluster


def _share(config: RunConfig) -> dict[str, int]:
    """Cores of each sampler's workers and of each rank, by setting."""
    rollout, teacher = config.rollout, started_teacher(config)
    takes_turns = config.cluster.address == "local" and not rollout.max_off_policy_steps
    if not takes_turns or rollout.engine.name != "vllm":
        return {name: _get(config, name) for name in _CORES}
    num_samplers = rollout.num_started + (teacher.num_samplers if teacher is not None else 0)
    counts = num_samplers * rollout.tensor_parallel_size, config.learner.num_ranks
    return {name: max(1, usable_cores() // count) for name, count in zip(_CORES, counts, strict=True)}


def _left_open(config: RunConfig, names: Iterable[str]) -> list[str]:
    parts = {name: name.split(".") for name in names}
    return [name for name, (section, field) in parts.items() if field not in getattr(config, section).model_fields_set]


def _get(config: RunConfig, name: str) -> Any:
    section, _, field = name.partition(".")
    return getattr(getattr(config, section), field)
