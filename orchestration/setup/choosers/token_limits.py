"""Fits the prompt and completion limits to the model's context, the data and the model's need to think."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from quorum.configs.choices import Choice, with_choices
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError, QuorumError
from quorum.utils.reasoning import MARKERS, trailing_opening

from ...planning.auto_defaults import if_unset, unset_settings
from ..evaluation_passes import evaluation_sources
from ..inputs import load_run_prompts

PROMPT, COMPLETION = "data.max_prompt_tokens", "rollout.max_completion_tokens"
ANSWER_TOKENS = {"cpu": 256, "cuda": 1024}
THINKING_TOKENS = {"cpu": 2048, "cuda": 4096}
MAX_PROMPT_TOKENS = 8192
"""The highest automatic prompt limit. It keeps a few huge rows from deciding the memory of the whole run."""
ROUNDING_TOKENS = 64


@dataclass(frozen=True, slots=True)
class PromptSurvey:
    """The properties of a run's prompts on which automatic choices depend. The defaults stand for unreadable data."""

    num_prompts: int = 0
    longest: int = 0
    thinks: bool = False


def expects_thinking(config: RunConfig, prompts: PromptSet, tokenizer: Any) -> bool:
    """Return whether the first prompt or the chat template shows that the model reasons before it answers."""
    if not prompts.prompts:
        return False
    text = prompts.prompts[0].text.rstrip()
    if text.endswith(tuple(MARKERS.values())):  # A template turns thinking off with an empty reasoning block.
        return False
    template = str(tokenizer.chat_template) if config.data.chat_template == "auto" else ""
    return bool(trailing_opening(text)) or any(marker in template for marker in MARKERS)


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


def survey_prompts(config: RunConfig, context: int, *, with_training: bool) -> PromptSurvey:
    """Measure the prompts that leave room for a completion in a context of `context` tokens."""
    limits = [config.data.max_prompt_tokens]
    if unset_settings(config, [PROMPT]):
        most = min(MAX_PROMPT_TOKENS, _prompt_room(config, context))
        # The usual limit comes first, so that the run can reuse the cached prompts.
        limits = sorted({min(limits[0], most), most})
    sources = [config.data.train] if with_training else []
    sources += [tuple(evaluation_sources(config))] if config.evaluation.data else []
    survey = PromptSurvey()
    for limit in limits if sources else ():
        with suppress(QuorumError):  # The checks report unreadable data.
            tokenizer = load_tokenizer(config.model)
            sets = [load_run_prompts(changed(config, {PROMPT: limit}), one, tokenizer) for one in sources]
            thinks = expects_thinking(config, sets[0], tokenizer)
            survey = PromptSurvey(len(sets[0].prompts), max(one.longest for one in sets), thinks)
            if not any(one.num_dropped_too_long for one in sets):
                break
    return survey


def _prompt_room(config: RunConfig, context: int) -> int:
    """Return the most tokens that a prompt may have. An unset completion limit reserves a quarter of the context."""
    if unset_settings(config, [COMPLETION]):
        config = changed(config, {COMPLETION: context // 4})
    return max(1, context - config.longest_completion[1])


def limit_choices(config: RunConfig, context: int, survey: PromptSurvey, device: str) -> list[Choice]:
    """Choose the unset token limits, which together stay within `context` tokens.

    The prompt limit falls below its default only in a short context, so that other data can be evaluated later.
    """
    needed = usual = config.data.max_prompt_tokens
    if unset_settings(config, [PROMPT]):
        rounded = ROUNDING_TOKENS * math.ceil(survey.longest / ROUNDING_TOKENS)
        needed = min(rounded or usual, _prompt_room(config, context))
    short_context = f"a prompt and its completion must fit in the context of {context:,} tokens"
    completion, reason = ANSWER_TOKENS[device], "the model answers without a thinking phase"
    if survey.thinks:
        completion, reason = THINKING_TOKENS[device], "the model thinks before it answers"
    if 0 < context - needed < completion:
        completion, reason = context - needed, short_context
    choices = if_unset(config, {COMPLETION: completion}, reason)
    prompt = min(max(usual, needed), _prompt_room(with_choices(config, choices), context))
    reason = f"the longest usable prompt has {survey.longest:,} tokens" if prompt > usual else short_context
    choices += if_unset(config, {PROMPT: prompt}, reason) if prompt > 1 else []
    after = with_choices(config, choices)
    limits = {PROMPT: after.data.max_prompt_tokens, COMPLETION: after.rollout.max_completion_tokens}
    if problems := changed(after, limits).problems():  # Conflicts are reported only once both limits are set.
        raise ConfigError(problems)
    return choices
