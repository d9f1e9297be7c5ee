"""Chooses the batch, the optimizer's settings and the equivalence."""

from __future__ import annotations

from quorum.configs.choices import Choice, choices_of
from quorum.utils.terminal import counted
from quorum.voting.balance import MIN_GROUPS, is_balanced
from quorum.voting.default_equivalence import default_equivalence

from ...planning.fit_suggestions import LORA_RATE
from ...planning.layout import MAX_AUTO_GPUS, num_gpus
from .draft import Draft
from .hardware import SMALL_BATCH
from .length import DECAY
from .memory import overfills_caches

PROMPTS = "rollout.prompts_per_step"
PROMPTS_PER_GPU = 2


def choose_implied_settings(draft: Draft) -> None:
    for values, reason in draft.config.implied_settings():
        for choice in choices_of(values, reason):
            if choice.setting == DECAY:  # `choose_length` replaces it once the number of updates is final.
                draft.add([choice])
            else:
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
    config = draft.config
    extractors = [source.extractor for source in config.data.train]
    name = default_equivalence(config.voting, extractors, stop_decided=config.rollout.stop_decided)
    reason = "the extractor reads no numbers, or a setting needs the answers compared as text"
    if draft.are_unset("voting.equivalence.name"):
        draft.add([Choice("voting.equivalence.name", name, reason)])
