"""Proposes configurations that may be faster than the user's, and that train the same up to rounding."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from quorum.configs.choices import Choice
from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import LearnerSection, RunConfig
from quorum.configs.sections import changed
from quorum.learner.micro_batches import micro_batch_tokens
from quorum.orchestration.cluster.diagnostics import usable_cores
from quorum.orchestration.cluster.resources import ResourcePlan, make_plan
from quorum.orchestration.cluster.running_cluster import total_resources
from quorum.orchestration.planning.capacity import estimate_process_memory, total_bytes
from quorum.orchestration.planning.estimate import SPREAD, Planner
from quorum.orchestration.planning.fit_suggestions import (
    ENGINE_OPTIONS,
    GB,
    HOST_HEADROOM,
    Hardware,
    memory_shortfalls,
)
from quorum.orchestration.planning.kv_cache import KvCache
from quorum.orchestration.planning.memory import GIB
from quorum.orchestration.planning.shape import ModelShape, find_device
from quorum.utils.trees import flattened

from ..errors import ResourceError
from ..host.machine import memory_bytes
from .run import WORKLOAD

_SAMPLERS, _RANKS = "rollout.num_samplers", "learner.num_ranks"
_WIDTH, _MICRO_BATCH = "rollout.tensor_parallel_size", "learner.max_tokens_per_micro_batch"
_CHECKPOINTING = "learner.gradient_checkpointing"
_THREADS = {_SAMPLERS: "cluster.cpus_per_sampler", _RANKS: "cluster.cpus_per_rank"}
_LAYOUT = {"cpu": (*_THREADS, *_THREADS.values()), "cuda": ("cluster.colocate", _SAMPLERS, _WIDTH, _RANKS)}
"""The settings whose defaults depend on each other, by device."""
_MEMORY = ("learner.zero_stage", "learner.offload", _MICRO_BATCH, _CHECKPOINTING)
TUNED = {
    *_LAYOUT["cpu"],
    *_LAYOUT["cuda"],
    *_MEMORY,
    "cluster.kv_cache_gib",
    "learner.fused_kernels",
    "rollout.dispatch.max_completions_per_sampler",
    "rollout.dispatch.split_groups",
    "rollout.engine.options.enforce_eager",
    "rollout.engine.options.max_num_seqs",
    "sync.lora",
}
"""The only settings that tuning may change.

Not every setting that may change on resume qualifies. `learner.sequence_parallel_size` and `learner.skip` change the
sample from which `learner.max_update_kl` sets the learning rate. `sync.kv_cache` changes the sampled distribution.
"""
NUM_LAYOUTS = 3
"""The number of the planner's GPU layouts that are measured."""

Change = dict[str, Any]


@dataclass(frozen=True, slots=True)
class SearchSpace:
    """The variants of one configuration that its machine or cluster can run."""

    base: RunConfig
    """The user's configuration with all automatic settings filled in."""
    plan: ResourcePlan
    shape: ModelShape
    longest_prompt: int
    hardware: Hardware | None = None
    """The GPUs, or None if there are none or their size is unknown."""
    nodes: Sequence[Mapping[str, float]] | None = None
    """The resources of the cluster's nodes, or None for a local run."""

    def changes(self, config: RunConfig) -> Change:
        """Return the settings in which `config` differs from the user's configuration."""
        before = dict(flattened(self.base.model_dump()))
        return {name: value for name, value in flattened(config.model_dump()) if before.get(name) != value}

    def overrides(self, config: RunConfig) -> list[str]:
        """Return the overrides with which `quorum train` runs `config`.

        They also fix the settings that Quorum could choose differently after a change. For example, it could
        choose another batch size for another layout.
        """
        fixed = [*_LAYOUT[self.plan.device], *_MEMORY, *WORKLOAD]
        if config.rollout.fleet:
            fixed = [name for name in fixed if name not in (_SAMPLERS, _WIDTH)]
        return as_overrides({name: attrgetter(name)(config) for name in fixed} | self.changes(config))

    def first_guesses(self, mean_tokens: float) -> list[RunConfig]:
        """Return the most promising layouts, each without the restrictions that its memory does not require."""
        if self.plan.device == "cuda":
            return self._planned_layouts(mean_tokens) or [self._relaxed(self.base)]
        config = self.base
        if self.nodes is None:  # Processes on one machine would each read a copy of the weights.
            for side in self._sides():
                config = self._first_allowed(config, [self._resized(side, 1)])
        return [self._relaxed(config)]

    def neighbors(self, config: RunConfig, *, is_learner_slower: bool) -> Iterator[RunConfig]:
        """Yield the allowed variants of `config` that differ in one respect, the more promising ones first."""
        yield from (self._first_allowed(config, options) for options in self._relaxations(config))
        sides = self._sides()[:: -1 if is_learner_slower else 1]
        moves = self._cpu_moves(config, sides) if self.plan.device == "cpu" else self._gpu_moves(config, sides)
        for move in (*moves, *self._learner_moves(config)):
            if self.allows(other := changed(config, move)):
                yield other

    @property
    def knows_memory(self) -> bool:
        """Whether candidates can be checked against the available memory."""
        return self.hardware is not None if self.plan.device == "cuda" else self.nodes is None

    def allows(self, config: RunConfig) -> bool:
        """Return whether `config` trains the same, is valid, and fits even with completions of maximum length."""
        changes = self.changes(config)
        # Each tensor-parallel worker quantizes its shard separately, so another size gives other weights.
        is_quantized = any(config.rollout.engine.options.get(name) for name in ("quantization", "quantization_config"))
        if not changes.keys() <= TUNED or (is_quantized and _WIDTH in changes) or config.problems(is_final=True):
            return False
        try:
            plan = make_plan(
                config,
                with_learner=bool(self.plan.num_ranks),
                cluster=total_resources(self.nodes),
                num_teachers=len(self.plan.teachers),
            )
            if self.nodes is not None and not plan.can_grow:
                plan.check_nodes(self.nodes)
        except ResourceError:
            return False
        if plan.device == "cuda":
            is_too_large = self.hardware and memory_shortfalls(with_safe_mode(config), self.shape, self.hardware)
            return plan.total_gpus <= self.plan.total_gpus and not is_too_large
        if self.nodes is not None:
            return not plan.can_grow or plan.total_cpus <= self.plan.total_cpus
        needed = total_bytes(estimate_process_memory(config, plan, self.shape, self.longest_prompt))
        return needed <= HOST_HEADROOM * memory_bytes()[0]

    def _first_allowed(self, config: RunConfig, options: Sequence[Change]) -> RunConfig:
        return next(filter(self.allows, (changed(config, option) for option in options)), config)

    def _sides(self) -> list[str]:
        """Return the settings for the numbers of samplers and ranks, as far as they apply to the run."""
        return ([] if self.base.rollout.fleet else [_SAMPLERS]) + ([_RANKS] if self.plan.num_ranks else [])

    def _planned_layouts(self, mean_tokens: float) -> list[RunConfig]:
        if self.base.rollout.fleet:
            return []
        # The data sheet only decides which layouts are measured, so any will do for an unknown GPU.
        assumed, gpus = find_device("h100"), self.plan.total_gpus
        hardware = self.hardware or Hardware(gpus=gpus, gpu_bytes=GB * assumed.memory_gb)
        hardware = replace(hardware, gpus=gpus, device=hardware.device or assumed)
        planner = Planner(self.shape, hardware, mean_tokens=mean_tokens)
        found: list[RunConfig] = []
        for layout in planner.balanced_layouts(self.base):
            ranks = layout.num_ranks if self.plan.num_ranks else self.base.learner.num_ranks
            config = layout._replace(num_ranks=ranks).apply(self.base)
            if config not in found and self.allows(config):
                found.append(config)
        return sorted(map(self._relaxed, found), key=lambda config: planner.step(config).seconds)[:NUM_LAYOUTS]

    def _relaxed(self, config: RunConfig) -> RunConfig:
        for options in list(self._relaxations(config)):
            config = self._first_allowed(config, options)
        return config

    def _relaxations(self, config: RunConfig) -> Iterator[list[Change]]:
        """Yield the faster alternatives to each setting that usually costs time, with the fastest one first."""
        if self.plan.num_ranks:
            yield from self._learner_relaxations(config.learner)
        rollout, options = config.rollout, config.rollout.engine.options
        in_flight = (1 + rollout.max_off_policy_steps) * rollout.prompts_per_step * rollout.completions_per_prompt
        running = math.ceil(in_flight / rollout.num_started)
        if rollout.num_started > 1 and rollout.dispatch.split_groups != "spread":
            yield [SPREAD]
        if rollout.dispatch.max_completions_per_sampler < running:
            yield [{"rollout.dispatch.max_completions_per_sampler": running}]
        faster: Change = {"max_num_seqs": running} if (options.get("max_num_seqs") or running) < running else {}
        if self.plan.device == "cuda" and options.get("enforce_eager"):
            faster["enforce_eager"] = False
        if faster:
            yield [{ENGINE_OPTIONS: {**options, **faster}}]
        if self.plan.device == "cpu" and rollout.uses_vllm:
            tokens = running * (self.longest_prompt + rollout.max_completion_tokens)
            needed = tokens * KvCache.of(config, self.shape.mixers).bytes_per_token / GIB
            sizes = _halvings(needed, config.cluster.kv_cache_gib)
            yield [{"cluster.kv_cache_gib": float(math.ceil(size))} for size in sizes]

    def _learner_relaxations(self, learner: LearnerSection) -> Iterator[list[Change]]:
        if learner.offload != "none":
            yield [{"learner.offload": "none"}]
        usual = micro_batch_tokens(LearnerSection(), self.plan.device, self.longest_prompt)
        yield [{_MICRO_BATCH: int(tokens)} for tokens in _halvings(usual, learner.max_tokens_per_micro_batch)]
        if learner.gradient_checkpointing and "learner" not in self.base.safe_parts:
            yield [{_CHECKPOINTING: False}, *([{_CHECKPOINTING: True}] if self.plan.device == "cuda" else [])]
        if learner.stage == 3:
            yield [{"learner.zero_stage": 2}]
        if self.plan.device == "cuda" and not learner.fused_kernels:
            yield [{"learner.fused_kernels": True}]

    def _resized(self, side: str, count: int) -> Change:
        """Set the number of samplers or ranks. In a local run, they divide the cores, and must each get one."""
        if self.nodes is not None:
            return {side: count}
        rollout = self.base.rollout
        cores = max(1, usable_cores() // (2 if rollout.max_off_policy_steps else 1))
        workers = (count + len(self.plan.teachers)) * rollout.tensor_parallel_size if side == _SAMPLERS else count
        return {side: count, _THREADS[side]: cores // workers} if workers <= cores else {}

    def _cpu_moves(self, config: RunConfig, sides: Sequence[str]) -> Iterator[Change]:
        for side in sides:
            count, threads = attrgetter(side, _THREADS[side])(config)
            yield self._resized(side, count) if self.nodes is None else {_THREADS[side]: 2 * threads}
            yield from (self._resized(side, other) for other in (2 * count, count // 2) if other)
        for side in sides:  # Small models are faster with fewer threads.
            yield {_THREADS[side]: max(1, attrgetter(_THREADS[side])(config) // 2)}
        if config.rollout.tensor_parallel_size > 1:
            threads = config.cluster.cpus_per_sampler * config.rollout.tensor_parallel_size
            yield {_WIDTH: 1, _THREADS[_SAMPLERS]: threads}

    def _gpu_moves(self, config: RunConfig, sides: Sequence[str]) -> Iterator[Change]:
        """Yield the move of one sampler's GPUs to the slower side, which is the first of `sides`."""
        if len(sides) == 2 and not config.cluster.colocate:
            added = 1 if sides[0] == _SAMPLERS else -1
            ranks = config.learner.num_ranks - added * config.rollout.tensor_parallel_size
            if min(samplers := config.rollout.num_samplers + added, ranks) > 0:
                yield {_SAMPLERS: samplers, _RANKS: ranks}

    def _learner_moves(self, config: RunConfig) -> Iterator[Change]:
        learner = config.learner
        if not self.plan.num_ranks:
            return
        if learner.lora.rank:
            yield {"sync.lora": "adapters" if config.sync.lora == "merged" else "merged"}
        if learner.stage in (1, 2):
            yield {"learner.zero_stage": learner.stage - 1}
        tokens = micro_batch_tokens(learner, self.plan.device, self.longest_prompt)
        if self.plan.device == "cuda":
            yield {_MICRO_BATCH: 2 * tokens}
        if tokens // 2 >= self.longest_prompt + config.rollout.max_completion_tokens:
            yield {_MICRO_BATCH: tokens // 2}


def as_overrides(values: Change) -> list[str]:
    """Format settings as a user would write them on the command line."""
    return [Choice(name, value, "").override for name, value in values.items()]


def _halvings(start: float, floor: float) -> Iterator[float]:
    """Yield `start`, its half and so on, while the value exceeds `floor`."""
    while start > floor:
        yield start
        start /= 2
