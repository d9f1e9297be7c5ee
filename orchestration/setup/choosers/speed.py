"""Chooses the fastest layout of a run. These choices change the training only by rounding."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import cache
from itertools import islice, product
from operator import attrgetter
from typing import Any

from quorum.configs.choices import choices_of
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed

from ...planning.estimate import Planner
from ...planning.layout import COUNT_SETTINGS, WIDTH, Layout, cheapest_split, layouts, num_gpus, splits, teacher_gpus
from .draft import Draft
from .memory import CHECKPOINTING, pass_choices

STAGE = "learner.zero_stage"
_RANK_SETTINGS = (STAGE, CHECKPOINTING.setting, "learner.max_tokens_per_micro_batch")
FASTEST = "the planner predicts the shortest step for this layout"
MIN_WIDTH_SPEEDUP = 1.15
"""The predicted speedup that tensor parallelism needs, because it adds ways to fail."""
MIN_STAGE_SPEEDUP = 1.1
"""The predicted speedup that another ZeRO stage needs over stage 2, because of costs that the planner omits.

Stages 0 and 1 convert float32 weights in every pass, and stage 3 runs Python hooks for every layer.
"""


def choose_fastest_layout(draft: Draft) -> None:
    """Choose the fastest split of the run's GPUs, tensor parallel size, ZeRO stage and micro-batches."""
    config, limit = draft.config, draft.limit
    if limit is None or limit.hardware is None or limit.hardware.device is None:
        return
    if config.rollout.fleet or config.run.mode != "train" or not draft.with_learner or num_gpus(config) == 1:
        return
    planner = Planner(limit.shape, limit.hardware)
    current = Layout.of(config)
    rank_settings = list(_rank_settings(draft))

    def fits(candidate: RunConfig) -> bool:
        variants = [candidate]
        if (layout := Layout.of(candidate)).width > current.width == 1:  # The fallback after a failure must fit too.
            variants.append(layout.without_tensor_parallelism().apply(candidate))
        return all(limit.fits(one) and not one.problems(is_final=True) for one in variants)

    def busy_seconds(candidate: RunConfig) -> float:
        """Add up the phases, so that an asynchronous run gets a fast learner even if its samplers limit it."""
        step = planner.step(candidate)
        margin = 1.0 if candidate.learner.zero_stage == 2 else MIN_STAGE_SPEEDUP
        return margin * (step.rollout_seconds + step.learn_seconds + step.sync_seconds)

    @cache
    def fastest_with(layout: Layout) -> RunConfig | None:
        placed = layout.apply(config)
        candidates = list(filter(fits, [placed]))  # The earlier choices win a tie.
        for sizes in rank_settings:
            candidates += islice(filter(fits, (changed(placed, values) for values in sizes)), 1)
        return min(candidates, key=busy_seconds, default=None)

    @cache
    def step_seconds(layout: Layout) -> float:
        margin = MIN_WIDTH_SPEEDUP if layout.width > current.width else 1.0
        return margin * planner.step(best).seconds if (best := fastest_with(layout)) else math.inf

    others = [cheapest_split(candidates, step_seconds) for candidates in _splits_by_width(draft, planner) if candidates]
    if best := fastest_with(min([current, *others], key=step_seconds)):
        values = Layout.of(best).settings | {name: attrgetter(name)(best) for name in _RANK_SETTINGS}
        draft.add(choices_of(draft.unset(values), FASTEST))


def _splits_by_width(draft: Draft, planner: Planner) -> Iterator[list[Layout]]:
    """Yield the splits of the run's GPUs for each allowed tensor parallel size, with the same colocation."""
    config, hardware = draft.config, planner.hardware
    rollout, cluster, gpus = config.rollout, config.cluster, num_gpus(config)
    if draft.keep_placement or not draft.are_unset(WIDTH, *COUNT_SETTINGS):
        return
    has_labels = not cluster.colocate and (cluster.sampler_labels or cluster.learner_labels)
    if rollout.autoscale or has_labels or teacher_gpus(config):  # These settings were written for the usual samplers.
        return
    # Each worker quantizes its shard separately, so another size would give other weights.
    may_resize = not config.is_safe and not any(name.startswith("quantization") for name in rollout.engine.options)
    for usual in layouts(config, planner.shape, gpus, cluster.colocate):
        if usual.width == rollout.tensor_parallel_size or (may_resize and hardware.has_nvlink_for(usual.width)):
            candidates = splits(usual.apply(config), gpus, hardware.gpus_per_node)
            yield [layout for layout in candidates if num_gpus(layout.apply(config)) == gpus]


def _rank_settings(draft: Draft) -> Iterator[list[dict[str, Any]]]:
    """Yield a list for each ZeRO stage, without and with checkpointing. Each goes from large to small micro-batches."""
    given = {name: attrgetter(name)(draft.given) for name in _RANK_SETTINGS}
    sizes = [{one.setting: one.value for one in choices} for choices in pass_choices(changed(draft.config, given))]
    sizes = [values for values in sizes if draft.are_unset(*values)]
    # A user's DeepSpeed options may hold for only one stage.
    stages = range(4) if draft.are_unset(STAGE) and not draft.config.learner.deepspeed else [given[STAGE]]
    for stage, recomputes in product(stages, (False, True)):
        yield [given | {STAGE: stage} | values for values in sizes if (CHECKPOINTING.setting in values) == recomputes]
