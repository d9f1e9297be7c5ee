"""Fits the prompt and completion limits to the model's context, the data and the model's need to think."""

from __future__ import annotations

import math
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.data.prompts.loading import PromptSet

from ..prompt_survey import expects_thinking
from .draft import COMPLETION, PROMPT, Draft

ANSWER_TOKENS = {"cpu": 256, "cuda": 1024}
THINKING_TOKENS = {"cpu": 2048, "cuda": 4096}
ROUNDING_TOKENS = 64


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
    draft.propose({COMPLETION: completion}, reason)
    prompt = min(max(usual, needed), context - draft.config.longest_completion[1])
    if prompt > 1:
        reason = f"the longest usable prompt has {survey.longest:,} tokens" if prompt > usual else short_context
        draft.propose({PROMPT: prompt}, reason)
