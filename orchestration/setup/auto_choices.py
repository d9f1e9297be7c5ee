"""Chooses the unset settings of a new run with `run.auto`, from its model, its data and its hardware."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace

from quorum.configs.choices import Choice, latest_choices, with_choices
from quorum.configs.schema import RunConfig
from quorum.data.model_files import check_model_dir
from quorum.registry import built_in_name
from quorum.utils.terminal import counted
from quorum.voting.balance import MIN_GROUPS, is_balanced
from quorum.voting.resolve import check as check_voting

from ..cluster.diagnostics import Gpu
from ..cluster.resources import ResourcePlan
from ..planning.auto_defaults import SMALL_BATCH, if_unset, unset_settings
from ..planning.capacity import MemoryLimit, memory_limit, supported_dtypes
from ..planning.estimate import Planner
from ..planning.fit_suggestions import Hardware, memory_shortfalls
from ..planning.shape import ModelShape, read_model_config
from .checks.adaptive_checks import adaptive_problems
from .choosers.memory import cpu_cache_choices, gpu_batch_choices, memory_choices, rate_choices
from .choosers.speed import with_fastest_layout
from .choosers.token_limits import PromptSurvey, limit_choices, survey_prompts

_VALUE_EXTRACTORS = ("auto", "boxed", "boxed_raw", "answer_tags", "final_answer", "last_number", "json_field", "chain")
"""The extractors whose answers can be numbers or formulas."""


def auto_choices(
    config: RunConfig, plan: ResourcePlan, gpus: Sequence[Gpu], *, keep_placement: bool = False
) -> list[Choice]:
    """Return the choices for a run that is about to start with the resources of `plan`."""
    model = check_model_dir(config.model)
    context = _context_of(config, model.max_positions)
    survey = survey_prompts(config, context, with_training=bool(plan.num_ranks) or config.run.mode == "rollout_only")
    types = if_unset(config, supported_dtypes(config, plan, gpus, model.model_type), "the GPUs have no bfloat16")
    limit = memory_limit(config, plan, model, survey.longest or config.data.max_prompt_tokens, gpus)
    if limit is not None and not plan.num_ranks:  # An evaluation has no training step to make faster.
        limit = replace(limit, hardware=None)
    return types + _fitted_choices(with_choices(config, types), context, survey, plan.device, limit, keep_placement)


def planned_choices(
    config: RunConfig, shape: ModelShape, room: Hardware, *, keep_placement: bool = False
) -> list[Choice]:
    """Return the choices that a run would get on the GPUs of `room`. The weights and the data may be absent."""
    positions = getattr(read_model_config(config.model).get_text_config(), "max_position_embeddings", None)
    context = _context_of(config, positions)
    survey = survey_prompts(config, context, with_training=True)
    room = replace(room, network=None)  # A run does not know the network's speed.
    limit = MemoryLimit(shape, room.gpu_bytes, lambda one: not memory_shortfalls(one, shape, room), room)
    return _fitted_choices(config, context, survey, "cuda", limit, keep_placement)


def _context_of(config: RunConfig, max_positions: int | None) -> int:
    """Return the most tokens that the model and the settings allow in one sequence."""
    return min(config.rollout.max_model_len or sys.maxsize, max_positions or sys.maxsize)


def _fitted_choices(
    config: RunConfig, context: int, survey: PromptSurvey, device: str, limit: MemoryLimit | None, keep_placement: bool
) -> list[Choice]:
    """Choose the token limits, the batch, the memory settings, the learning rate, the equivalence and the layout.

    Args:
        context: the result of `_context_of`.
        limit: the memory in which the run must fit, or None if it is unknown.
        keep_placement: True to change the split of the GPUs and the tensor parallel size only if memory requires it.
    """
    choices = limit_choices(config, context, survey, device)

    def so_far() -> RunConfig:
        return with_choices(config, choices)

    if device == "cpu":
        choices += if_unset(so_far(), SMALL_BATCH, "a run on CPUs needs small steps")
    if limit is not None:
        choices += cpu_cache_choices(so_far(), limit.shape) if device == "cpu" else []
        choices += memory_choices(so_far(), limit.shape, device, limit.fits)
        choices += gpu_batch_choices(so_far(), limit.shape, limit.num_bytes) if device == "cuda" else []
    if 0 < survey.num_prompts < so_far().rollout.prompts_per_step:
        size = max(survey.num_prompts, MIN_GROUPS if is_balanced(config.voting) else 1)
        reason = f"the data has only {counted(survey.num_prompts, 'prompt')}"
        choices += if_unset(config, {"rollout.prompts_per_step": size}, reason)
    choices += rate_choices(so_far()) + _equivalence_choices(so_far())
    if limit is not None and limit.hardware is not None:
        choices = with_fastest_layout(
            config, choices, Planner(limit.shape, limit.hardware), keep_placement=keep_placement
        )
    return [choice for choice in latest_choices(choices) if not choice.holds_in(config)]


def _equivalence_choices(config: RunConfig) -> list[Choice]:
    """Choose to compare answers by value, unless they cannot be numbers or a setting needs them compared as text."""
    names = {source.extractor or config.voting.extractor.name for source in config.data.train}
    has_values = any(built_in_name("extractor", name) in _VALUE_EXTRACTORS for name in names)
    if not has_values or config.rollout.stop_decided or not unset_settings(config, ["voting.equivalence"]):
        return []
    choices = [Choice("voting.equivalence.name", "value", "equal numbers and formulas should vote together")]
    after = with_choices(config, choices)
    return [] if check_voting(after.voting) or adaptive_problems(after) else choices
