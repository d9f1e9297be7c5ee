"""Lists the ways to divide GPUs between samplers and learner ranks. Every search takes its candidates from here."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from operator import attrgetter
from typing import Any, NamedTuple

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed

from ..cluster.resources import started_teacher
from .shape import ModelShape

WIDTH = "rollout.tensor_parallel_size"
LAYOUT_SETTINGS = ("cluster.colocate", "rollout.num_samplers", "learner.num_ranks", WIDTH)
COUNT_SETTINGS = ("rollout.num_samplers", "rollout.fleet", "learner.num_ranks")
"""A user who sets any of these turns off the automatic layout."""
MAX_AUTO_GPUS = 8
"""The most GPUs that a run takes by default, so that it leaves the rest of a shared cluster to others."""
SAMPLERS_SHARE = 1 / 4
"""The fraction of the GPUs that goes to the samplers if they do not share GPUs with the learner.

The learner gets the larger part because an update takes about three times as long as generating its batch.
"""
SEARCH_POINTS = 8
"""The number of splits that each round of the search compares, before it narrows the range."""


class Layout(NamedTuple):
    """A division of GPUs between samplers and learner ranks. The fields are the values of `LAYOUT_SETTINGS`."""

    colocate: bool
    num_samplers: int
    num_ranks: int
    width: int
    """The tensor parallel size of each sampler."""

    @classmethod
    def of(cls, config: RunConfig) -> Layout:
        return cls(*attrgetter(*LAYOUT_SETTINGS)(config))

    @property
    def settings(self) -> dict[str, Any]:
        return dict(zip(LAYOUT_SETTINGS, self, strict=True))

    def apply(self, config: RunConfig) -> RunConfig:
        return changed(config, self.settings)

    def without_tensor_parallelism(self) -> Layout:
        """Return the layout with one sampler on each of the samplers' GPUs."""
        return self._replace(num_samplers=self.num_samplers * self.width, width=1)


def usual_layout(config: RunConfig, gpus: int, colocate: bool | None = None) -> Layout:
    """Divide `gpus` GPUs at the configured tensor parallel size, without estimating any speed.

    Samplers and ranks share all GPUs, unless the run is asynchronous, autoscales or syncs weights with NCCL. A value of
    `colocate` overrides that rule.
    """
    rollout, width, part = config.rollout, config.rollout.tensor_parallel_size, config.learner.sequence_parallel_size
    has_both = config.run.mode == "train"
    gpus = max(1, gpus - teacher_gpus(config))
    if colocate is None:
        can_share = not (rollout.max_off_policy_steps or rollout.autoscale or config.sync.backend == "nccl")
        colocate = can_share if has_both else config.cluster.colocate
    samplers, ranks = gpus // width, gpus - gpus % part
    if has_both and colocate:
        both = math.lcm(part, width)
        ranks = max(both, gpus - gpus % both)
        samplers = ranks // width
    elif has_both:
        fewest = max(rollout.min_samplers, rollout.autoscale.min_samplers if rollout.autoscale else 1)
        samplers = max(fewest, int(SAMPLERS_SHARE * gpus / width))
        ranks = gpus - samplers * width
        ranks -= ranks % part
    return Layout(colocate, max(1, samplers), max(part, ranks), width)


def layouts(config: RunConfig, shape: ModelShape, gpus: int, colocate: bool | None = None) -> list[Layout]:
    """Return the usual layout of `gpus` GPUs for each tensor parallel size, smallest first.

    Unless `colocate` is given, the colocated layouts are followed by those with separate GPUs.
    """
    kinds = product((None, False) if colocate is None else (colocate,), tensor_parallel_sizes(shape))
    return list(dict.fromkeys(usual_layout(changed(config, {WIDTH: width}), gpus, kind) for kind, width in kinds))


def splits(config: RunConfig, most_gpus: int, gpus_per_node: int) -> Iterator[Layout]:
    """Yield the layouts with the configured colocation and tensor parallel size, from the fewest ranks to the most.

    GPUs reserved for a teacher model are set aside first. All GPUs of one sampler must be on the same node. The number
    of ranks is a multiple of the sequence parallel size.
    """
    most_gpus -= teacher_gpus(config)
    workers, part = config.rollout.tensor_parallel_size, config.learner.sequence_parallel_size
    if config.cluster.colocate:
        both = math.lcm(part, workers)
        yield from (Layout(True, ranks // workers, ranks, workers) for ranks in range(both, most_gpus + 1, both))
        return
    nodes, rest = divmod(most_gpus, gpus_per_node)
    most = nodes * (gpus_per_node // workers) + rest // workers
    for ranks in range(part, most_gpus, part):
        samplers = min((most_gpus - ranks) // workers, most)
        if samplers >= config.rollout.min_samplers:
            yield Layout(False, samplers, ranks, workers)


def cheapest_split(candidates: Sequence[Layout], cost: Callable[[Layout], float]) -> Layout:
    """Compare evenly spaced results of `splits`, and repeat the search around the one with the lowest cost."""
    stride = math.ceil(len(candidates) / SEARCH_POINTS)
    best = min([*range(0, len(candidates), stride), len(candidates) - 1], key=lambda index: cost(candidates[index]))
    if stride == 1:
        return candidates[best]
    return cheapest_split(candidates[max(0, best - stride + 1) : best + stride], cost)


def tensor_parallel_sizes(shape: ModelShape) -> list[int]:
    """Return the sizes at which vLLM can split the model. It either splits or replicates the key-value heads."""
    even = [width for width in (1, 2, 4, 8) if shape.heads % width == shape.intermediate % width == 0]
    return [width for width in even if shape.kv_heads % width == 0 or width % shape.kv_heads == 0]


def teacher_gpus(config: RunConfig) -> int:
    """Return the number of GPUs reserved for the teacher model, which the policy's samplers and ranks cannot use."""
    teacher = started_teacher(config)
    return 0 if teacher is None else teacher.num_samplers * config.rollout.tensor_parallel_size


def num_gpus(config: RunConfig) -> int:
    """Return the total number of GPUs that a GPU run with this configuration uses."""
    rollout = config.rollout
    samplers = sum(kind.num_samplers * kind.tensor_parallel_size for kind in rollout.fleet if kind.device != "cpu")
    if not rollout.fleet:
        samplers = rollout.num_samplers * rollout.tensor_parallel_size
    sides = samplers * (config.run.mode != "train_only"), config.learner.num_ranks * (config.run.mode != "rollout_only")
    return (max(sides) if config.cluster.colocate else sum(sides)) + teacher_gpus(config)
