"""Measures the properties of a run's prompts on which automatic choices depend."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.loading import PromptSet
from quorum.errors import QuorumError
from quorum.text.reasoning import MARKERS, trailing_opening
from quorum.text.template_reasoning import reasoning_format

from .inputs import count_trained_prompts, load_evaluation_prompts, load_run_prompts


@dataclass(frozen=True, slots=True)
class PromptSurvey:
    """The result of `survey_prompts`. The defaults stand for unreadable data."""

    num_prompts: int = 0
    longest: int = 0
    thinks: bool = False
    num_held_out: int = 0
    """The number of evaluation prompts."""
    num_shared: int = 0
    """The number of evaluation prompts that the run or its ancestors train on."""


def expects_thinking(config: RunConfig, prompts: PromptSet, tokenizer: Any) -> bool:
    """Return whether the first prompt or the chat template shows that the model reasons before it answers."""
    if not prompts.prompts:
        return False
    text = prompts.prompts[0].text.rstrip()
    if text.endswith(tuple(MARKERS.values())):  # A template turns thinking off with an empty reasoning block.
        return False
    template = str(tokenizer.chat_template) if config.data.chat_template == "auto" else ""
    if template and (form := reasoning_format(tokenizer)):
        return not form.begins_answer(text)
    return bool(trailing_opening(text)) or any(marker in template for marker in MARKERS)


def survey_prompts(config: RunConfig, limits: Sequence[int], *, with_training: bool) -> PromptSurvey:
    """Measure the prompts at the first of the token `limits` that keeps all of them, or else at the last one."""
    survey = PromptSurvey()
    for limit in limits if with_training or config.evaluation.data else ():
        with suppress(QuorumError):  # The checks report unreadable data.
            tokenizer = load_tokenizer(config.model)
            limited = changed(config, {"data.max_prompt_tokens": limit})
            train = load_run_prompts(limited, config.data.train, tokenizer) if with_training else None
            held_out = load_evaluation_prompts(limited, tokenizer, train) if config.evaluation.data else None
            sets = [one for one in (train, held_out) if one is not None]
            thinks = expects_thinking(config, sets[0], tokenizer)
            num_held_out = len(held_out.prompts) if held_out else 0
            num_shared = count_trained_prompts(config, train, held_out)
            longest = max(one.longest for one in sets)
            survey = PromptSurvey(len(sets[0].prompts), longest, thinks, num_held_out, num_shared)
            if not any(one.num_dropped_too_long for one in sets):
                break
    return survey
