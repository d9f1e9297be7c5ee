"""Chooses the batch, the optimizer's settings and the equivalence."""

from __future__ import annotations

from quorum.configs.choices import Choice, choices_of, with_choices
from quorum.registry import built_in_name
from quorum.utils.terminal import counted
from quorum.voting.balance import MIN_GROUPS, is_balanced
from quorum.voting.extract import strict_options
from quorum.voting.resolve import check as check_voting

from ...planning.fit_suggestions import LORA_RATE
from ...planning.layout import MAX_AUTO_GPUS, num_gpus
from ..checks.adaptive_checks import adaptive_problems
from .draft import Draft
from .hardware import SMALL_BATCH
from .memory import overfills_caches

PROMPTS = "rollout.prompts_per_step"
PROMPTS_PER_GPU = 2
_VALUE_EXTRACTORS = ("auto", "boxed", "boxed_raw", "answer_tags", "final_answer", "last_number", "json_field", "chain")
"""The extractors whose answers can be numbers or formulas."""


def choose_implied_settings(draft: Draft) -> None:
    for values, reason in draft.config.implied_settings():
        for choice in choices_of(values, reason):
            draft.fix(choice)


def choose_large_batch(draft: Draft) -> None:
    """Grow the batch with the GPUs, because the default batch cannot keep more than eight of them busy."""
    gpus = num_gpus(draft.config)
    generates_steps = draft.with_learner and draft.config.run.mode != "train_only"
    if draft.machine.device == "cuda" and generates_steps and gpus > MAX_AUTO_GPUS:
        reason = f"each of the {gpus} GPUs needs {PROMPTS_PER_GPU} prompts to stay busy"
        draft.propose({PROMPTS: PROMPTS_PER_GPU * gpus}, reason)


def choose_small_batch(draft: Draft) -> None:
    """Reduce the batch if the samplers' KV caches hold only a small part of it, or if the data has fewer prompts."""
    config, limit = draft.config, draft.limit
    if limit and overfills_caches(config, limit):
        kept = {PROMPTS: config.rollout.prompts_per_step} if num_gpus(config) > MAX_AUTO_GPUS else {}
        draft.propose(SMALL_BATCH | kept, "the samplers' KV caches hold only a small part of the usual batch")
    if 0 < (num_prompts := draft.survey.num_prompts) < draft.config.rollout.prompts_per_step:
        size = max(num_prompts, MIN_GROUPS if is_balanced(config.voting) else 1)
        draft.propose({PROMPTS: size}, f"the data has only {counted(num_prompts, 'prompt')}")


def choose_learning_rate(draft: Draft) -> None:
    if draft.config.learner.lora.rank:
        draft.propose({"learner.learning_rate": LORA_RATE}, "LoRA needs a higher rate than full training")


def choose_dithering(draft: Draft) -> None:
    if draft.config.exports_dither:
        draft.propose({"learner.dither": False}, "the samplers would keep its offsets at this ZeRO stage")


def choose_equivalence(draft: Draft) -> None:
    """Choose to compare answers by value, unless they cannot be numbers or a setting needs them compared as text."""
    config = draft.config
    names = {source.extractor or config.voting.extractor.name for source in config.data.train}
    has_values = any(built_in_name("extractor", name) in _VALUE_EXTRACTORS for name in names)
    if not has_values or config.rollout.stop_decided or not draft.are_unset("voting.equivalence.name"):
        return
    choices = [Choice("voting.equivalence.name", "value", "equal numbers and formulas should vote together")]
    after = with_choices(config, choices)
    if not check_voting(after.voting) and not adaptive_problems(after):
        draft.add(choices)


def choose_strict_extraction(draft: Draft) -> None:
    """Add the option `strict` to the user's other options, unless the user has named the extractor."""
    if draft.are_unset("voting.extractor.name") and (options := strict_options(draft.config.voting.extractor)):
        draft.extend(Choice("voting.extractor.options", options, "opposite claims should not vote together"))
