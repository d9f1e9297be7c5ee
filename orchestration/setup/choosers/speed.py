"""Chooses the fastest layout of a run with `run.auto`. Its choices change the training only by rounding."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice, product

from quorum.configs.choices import Choice, choices_of, with_choices
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed

from ...planning.auto_defaults import final_problems, num_gpus, teacher_gpus, unset_settings
from ...planning.estimate import Planner, splits
from ...planning.fit_suggestions import CHECKPOINTING, memory_shortfalls, tensor_parallel_sizes
from .memory import pass_choices

WIDTH, STAGE = "rollout.tensor_parallel_size", "learner.zero_stage"
_PLACES = (WIDTH, "rollout.num_samplers", "learner.num_ranks")
_RANK_SETTINGS = (STAGE, CHECKPOINTING.setting, "learner.max_tokens_per_micro_batch")
FASTEST = "the planner predicts the shortest step for this layout"
MIN_WIDTH_SPEEDUP = 1.15
"""The predicted speedup that tensor parallelism needs, because it adds ways to fail."""
MIN_STAGE_SPEEDUP = 1.1
"""The predicted speedup that another ZeRO stage needs over stage 2, because of costs that the planner omits.

Stages 0 and 1 convert float32 weights in every pass, and stage 3 runs Python hooks for every layer.
"""


def with_fastest_layout(
    config: RunConfig, choices: Sequence[Choice], planner: Planner, *, keep_placement: bool = False
) -> list[Choice]:
    """Return `choices` with the fastest split of the run's GPUs, tensor parallel size, ZeRO stage and micro-batches.

    Args:
        config: the configuration before any of `choices`. The settings that it has set are kept.
        choices: the choices that make the run fit. The search keeps their batch, LoRA and offload.
        keep_placement: True to also keep their split of the GPUs and their tensor parallel size.
    """
    fitted = with_choices(config, choices)
    if planner.hardware.device is None or config.rollout.fleet or config.run.mode != "train" or num_gpus(fitted) == 1:
        return list(choices)
    kept = [choice for choice in choices if choice.setting not in _RANK_SETTINGS]
    base = with_choices(config, kept)

    def fits(candidate: list[Choice]) -> bool:
        variants = [with_choices(base, candidate)]
        if variants[0].rollout.tensor_parallel_size > base.rollout.tensor_parallel_size == 1:  # The fallback must fit.
            variants.append(with_choices(variants[0], single_gpu_samplers(variants[0], "")))
        return not any(
            memory_shortfalls(one, planner.shape, planner.hardware) or final_problems(one) for one in variants
        )

    def busy_seconds(candidate: list[Choice]) -> float:
        """Add up the phases, so that an asynchronous run gets a fast learner even if its samplers limit it."""
        step = planner.step(after := with_choices(config, candidate))
        margin = 1.0 if after.learner.zero_stage == 2 else MIN_STAGE_SPEEDUP
        return margin * (step.rollout_seconds + step.learn_seconds + step.sync_seconds)

    def step_seconds(candidate: list[Choice]) -> float:
        after = with_choices(config, candidate)
        margin = MIN_WIDTH_SPEEDUP if after.rollout.tensor_parallel_size > base.rollout.tensor_parallel_size else 1.0
        return margin * planner.step(after).seconds

    places: list[list[Choice]] = [[]]
    if unset_settings(config, [WIDTH]) and not keep_placement:
        places += _other_places(base, planner)
    best_of_places = []
    for place in places:
        candidates = list(filter(fits, [[*choices, *place]]))  # On a tie, the earlier choices keep their reasons.
        for stage, sizes in product(_stages(base), _micro_batch_sizes(base)):
            candidates += islice(filter(fits, ([*kept, *place, *stage, *size] for size in sizes)), 1)
        if candidates:
            best_of_places.append(min(candidates, key=busy_seconds))
    return min(best_of_places, key=step_seconds, default=list(choices))


def single_gpu_samplers(config: RunConfig, reason: str) -> list[Choice]:
    """Return the choices that replace each tensor-parallel sampler by one sampler on each of its GPUs."""
    count = config.rollout.num_samplers * config.rollout.tensor_parallel_size
    return choices_of({WIDTH: 1, "rollout.num_samplers": count}, reason)


def _other_places(config: RunConfig, planner: Planner) -> Iterator[list[Choice]]:
    """Yield the other ways to put samplers and ranks on the same number of GPUs, with the same colocation."""
    rollout, cluster, hardware, gpus = config.rollout, config.cluster, planner.hardware, num_gpus(config)
    has_labels = not cluster.colocate and (cluster.sampler_labels or cluster.learner_labels)
    if rollout.autoscale or has_labels or teacher_gpus(config):  # These settings were written for the usual samplers.
        return
    widths = {rollout.tensor_parallel_size}
    # Each worker quantizes its shard separately, so another size would give other weights.
    if not config.is_safe and not any(name.startswith("quantization") for name in rollout.engine.options):
        widths.update(filter(hardware.has_nvlink_for, tensor_parallel_sizes(planner.shape)))
    for width in sorted(widths):
        for numbers in splits(changed(config, {WIDTH: width}), gpus, hardware.gpus_per_node):
            values = dict(zip(_PLACES, (width, *numbers), strict=True))
            place = [choice for choice in choices_of(values, FASTEST) if not choice.holds_in(config)]
            if place and num_gpus(with_choices(config, place)) == gpus:
                yield place


def _stages(config: RunConfig) -> list[list[Choice]]:
    """Return the ZeRO stages to try, lowest first. A user's DeepSpeed options may hold for only one stage."""
    if not unset_settings(config, [STAGE]) or config.learner.deepspeed:
        return [[]]
    return [[Choice(STAGE, stage, FASTEST)] for stage in range(4)]


def _micro_batch_sizes(config: RunConfig) -> list[list[list[Choice]]]:
    """Return the allowed micro-batch sizes without and with gradient checkpointing, each from large to small."""
    unset = unset_settings(config, _RANK_SETTINGS)
    allowed = [
        {choice.setting: choice.value for choice in choices}
        for choices in pass_choices(config)
        if all(choice.setting in unset for choice in choices)
    ]
    return [
        [choices_of(values, FASTEST) for values in allowed if (CHECKPOINTING.setting in values) == recomputes]
        for recomputes in (False, True)
    ]
