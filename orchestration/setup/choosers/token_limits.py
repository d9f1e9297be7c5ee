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
from quorum.rollout.cost import sample_lengths

from ...cluster.resources import started_teacher
from ...planning.capacity import is_negligible
from ...planning.kv_cache import KvCache
from ...planning.memory import GIB
from ..checks.model_checks import check_same_rope
from ..prompt_survey import expects_thinking
from ..stored_groups import stored_completion_limit
from .draft import COMPLETION, PROMPT, Draft
from .memory import first_fit

ANSWER_TOKENS = {"cpu": 256, "cuda": 1024}
THINKING_TOKENS = {"cpu": 2048, "cuda": 4096}
LONG_THINKING_TOKENS = (32768, 24576, 16384, 12288, 8192)
"""The limits from which the pilot of a thinking model on GPUs can start. It takes the first that fits."""
ROUNDING_TOKENS = 64
GROWTH = 3
"""The factor by which completions can grow during training."""
SPARE = 4
"""The factor by which `quorum eval` and `quorum label` exceed the usual limit, so that few answers are cut off."""
_ASSUMED_PILOTS = (64, 16, 2)
"""The numbers of pilots, of prompts and of completions per prompt whose pooled lengths give a plan's limit."""
EVALUATION_LIMIT = "evaluation.max_completion_tokens"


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


def choose_thinking_limit(draft: Draft) -> None:
    """Give a thinking model on GPUs as long a limit as its context and the memory allow, until the pilot lowers it.

    To make room, this may change the micro-batches, checkpointing, the ZeRO stage and the tensor parallel size. They
    change the training only by rounding. The batch, LoRA and offload stay as they were chosen for the usual limit.
    """
    if draft.machine.device != "cuda" or not _may_raise_limit(draft) or not draft.survey.thinks:
        return
    config, unit = draft.config, ANSWER_TOKENS["cuda"]
    room = (draft.context - config.data.max_prompt_tokens) // unit * unit
    for tokens in dict.fromkeys(min(one, room) for one in LONG_THINKING_TOKENS):
        if tokens <= config.rollout.max_completion_tokens:
            return
        longer = changed(config, {COMPLETION: tokens})
        if (choices := _room_for(draft, longer)) is not None:
            draft.add(choices)
            _raise_limit(draft, tokens)
            return


def _room_for(draft: Draft, longer: RunConfig) -> list[Choice] | None:
    """Return the changes with which `longer` fits, or None if there are none."""
    if draft.limit is None:
        return [] if _fits(draft, longer) else None
    return first_fit(draft, longer, draft.limit) if _suits_model(draft, longer) else None


def choose_upper_limit(draft: Draft) -> None:
    """Raise the completion limit as far as the other choices allow, so that the pilot only ever has to lower it."""
    if draft.usual_limit is not None or not _may_raise_limit(draft):
        return
    config = draft.config
    growth = GROWTH if draft.with_learner else SPARE
    for factor in range(growth, 1, -1):
        tokens = factor * config.rollout.max_completion_tokens
        if _fits(draft, changed(config, {COMPLETION: tokens})):
            _raise_limit(draft, tokens)
            return


def _raise_limit(draft: Draft, tokens: int) -> None:
    usual = draft.config.rollout.max_completion_tokens
    if draft.with_learner:
        draft.propose({COMPLETION: tokens}, "this upper limit fits, and the pilot may lower it", "provisional")
    else:
        draft.propose({COMPLETION: tokens}, "this upper limit fits")
    if draft.config.rollout.max_completion_tokens != usual:
        draft.usual_limit = usual


def _may_raise_limit(draft: Draft) -> bool:
    """Return whether a high limit costs only time, because the run has no learner or a pilot that can lower it."""
    config = draft.config
    has_pilot = draft.with_pilot and config.run.mode == "train"
    if not draft.are_unset(COMPLETION, EVALUATION_LIMIT) or (draft.with_learner and not has_pilot):
        return False
    if config.rollout.tools:  # Tool output counts against the limit, but the pilot measures only generated tokens.
        return False
    if config.voting.truncated == "vote":  # The answer comes first, and the completions may never end.
        return False
    return not _workers_use_limit(config)


def _workers_use_limit(config: RunConfig) -> bool:
    """Return whether the loss or a teacher depends on the limit, which then cannot change once the workers run."""
    learner = config.learner
    scales_loss = learner.aggregation == "sequence_constant" and not learner.aggregation_length
    return scales_loss or learner.overlong.penalty_tokens > 0 or started_teacher(config) is not None


def _suits_model(draft: Draft, longer: RunConfig) -> bool:
    """Return whether `longer` fits the context, without changing the position encoding."""
    if longer.data.max_prompt_tokens + longer.rollout.max_completion_tokens > draft.context:
        return False
    try:
        check_same_rope(draft.config, longer, "train")
    except ConfigError:
        return False
    return True


def _fits(draft: Draft, longer: RunConfig) -> bool:
    """Return whether `longer` suits the model and fits in memory."""
    if not _suits_model(draft, longer):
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


def expected_limits(upper: int, mean: float) -> list[Choice]:
    """Return the limits that a pilot on GPUs would choose, if completions had the planner's assumed lengths."""
    lengths = sample_lengths(_ASSUMED_PILOTS, min(mean, upper), upper)
    return limits_after_pilot(upper, [math.ceil(length) for length in lengths.flat], "cuda")
