"""Fits the prompt and completion limits to the model's context, the data and the model's need to think."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from quorum.configs.choices import Choice
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError

from ...cluster.resources import started_teacher
from ...planning.capacity import is_negligible
from ...planning.kv_cache import KvCache
from ...planning.memory import GIB
from ..checks.model_checks import check_same_rope
from ..prompt_survey import expects_thinking
from ..stored_groups import stored_completion_limit
from .draft import COMPLETION, PROMPT, Draft

ANSWER_TOKENS = {"cpu": 256, "cuda": 1024}
THINKING_TOKENS = {"cpu": 2048, "cuda": 4096}
ROUNDING_TOKENS = 64
GROWTH = 3
"""The factor by which completions can grow during training."""
EVALUATION_LIMIT = "evaluation.max_completion_tokens"
UNTIL_PILOT = "this upper limit fits, and the pilot may lower it"
"""The reason of a provisional limit. A run that resumes before its pilot recognizes the limit by this text."""


def thinking_notes(config: RunConfig, prompts: PromptSet, tokenizer: Any) -> list[str]:
    """Warn if a thinking model has a short completion limit."""
    limit = config.rollout.max_completion_tokens
    if limit >= min(THINKING_TOKENS.values()) or not expects_thinking(config, prompts, tokenizer):
        return []
    can_switch = "enable_thinking" in str(tokenizer.chat_template)
    switch = ", or set data.chat_template_kwargs.enable_thinking=false" if can_switch else ""
    return [
        f"The model seems to think before it answers, so {COMPLETION}={limit} may cut off most completions. The vote "
        f"then rewards short reasoning. Raise the limit, for example to {THINKING_TOKENS['cuda']}{switch}."
    ]


def choose_token_limits(draft: Draft) -> None:
    """Choose the token limits, which together stay within the context.

    The prompt limit falls below its default only in a short context, so that other data can be evaluated later.
    """
    context, survey, device = draft.context, draft.survey, draft.machine.device
    needed = usual = draft.config.data.max_prompt_tokens
    if draft.are_unset(PROMPT):
        rounded = ROUNDING_TOKENS * math.ceil(survey.longest / ROUNDING_TOKENS)
        needed = min(rounded or usual, draft.prompt_room)
    short_context = f"a prompt and its completion must fit in the context of {context:,} tokens"
    completion, reason = ANSWER_TOKENS[device], "the model answers without a thinking phase"
    if survey.thinks:
        completion, reason = THINKING_TOKENS[device], "the model thinks before it answers"
    if 0 < context - needed < completion:
        completion, reason = context - needed, short_context
    if draft.with_learner and (stored := stored_completion_limit(draft.config)):
        completion, reason = stored, "the stored groups were generated with that limit"
    draft.propose({COMPLETION: completion}, reason)
    prompt = min(max(usual, needed), context - draft.config.longest_completion[1])
    if prompt > 1:
        reason = f"the longest usable prompt has {survey.longest:,} tokens" if prompt > usual else short_context
        draft.propose({PROMPT: prompt}, reason)


def choose_upper_limit(draft: Draft) -> None:
    """Raise the completion limit as far as the other choices allow, so that the pilot only ever has to lower it."""
    config = draft.config
    if not draft.are_unset(COMPLETION, EVALUATION_LIMIT) or not has_pilot(config) or _workers_use_limit(config):
        return
    if config.rollout.tools:  # Tool output counts against the limit, but the pilot measures only generated tokens.
        return
    if config.voting.truncated == "vote":  # The answer comes first, and the completions may never end.
        return
    for factor in range(GROWTH, 1, -1):
        values = {COMPLETION: factor * config.rollout.max_completion_tokens}
        if _fits(draft, changed(config, values)):
            draft.propose(values, UNTIL_PILOT)
            return


def has_pilot(config: RunConfig) -> bool:
    return config.run.auto and config.run.mode == "train" and bool(config.evaluation.data)


def _workers_use_limit(config: RunConfig) -> bool:
    """Return whether the loss or a teacher depends on the limit, which then cannot change once the workers run."""
    learner = config.learner
    scales_loss = learner.aggregation == "sequence_constant" and not learner.aggregation_length
    return scales_loss or learner.overlong.penalty_tokens > 0 or started_teacher(config) is not None


def _fits(draft: Draft, longer: RunConfig) -> bool:
    """Return whether `longer` fits the context and the memory, without changing the position encoding."""
    if longer.data.max_prompt_tokens + longer.rollout.max_completion_tokens > draft.context:
        return False
    try:
        check_same_rope(draft.config, longer, "train")
    except ConfigError:
        return False
    if draft.limit is None:
        return draft.machine.described is not None or is_negligible(draft.model.num_parameters)
    if draft.machine.device == "cpu":
        in_float32 = changed(longer, {"rollout.dtype": "float32"})
        per_token = KvCache.of(in_float32, draft.limit.shape.mixers).bytes_per_token
        if (longer.max_model_len + ROUNDING_TOKENS) * per_token > longer.cluster.kv_cache_gib * GIB:
            return False
    return draft.limit.fits(longer)


def limits_after_pilot(upper: int, lengths: Sequence[int], device: str) -> list[Choice]:
    """Choose the final limits from the lengths of the pilot's completions. A few endless ones do not count."""
    length = sorted(lengths)[math.ceil(0.9 * len(lengths)) - 1]
    unit = ANSWER_TOKENS[device]
    limit = min(upper, unit * max(1, math.ceil(GROWTH * length / unit)))
    choices = [Choice(COMPLETION, limit, f"90% of the pilot's completions have at most {length:,} tokens")]
    if limit < upper:  # This also gives the engines of a resumed run the context that they have now.
        choices.append(Choice(EVALUATION_LIMIT, upper, "evaluations keep the upper limit"))
    return choices
