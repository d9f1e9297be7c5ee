"""Chooses how a run with `run.auto` evaluates, stops and selects its model.

The schedule follows from counts of tokens, never from timing, so it is fixed before the run starts.
"""

from __future__ import annotations

import math
from collections import Counter
from itertools import islice
from statistics import fmean
from typing import Any

from quorum.configs.schema import Plugin, RunConfig
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.loading import PromptSet
from quorum.errors import QuorumError
from quorum.registry import built_in_name

from ..evaluation_passes import evaluation_passes, evaluation_sources, greedy_sampling, needs_greedy_pass
from ..inputs import load_run_prompts
from .draft import Draft

BUDGET = 1 / 4
"""The fraction of a run's work that its evaluations may take."""
MIN_EVALUATIONS, WANTED_EVALUATIONS, MAX_EVALUATIONS = 2, 5, 11
"""Numbers of evaluations, including that of the base model."""
MIN_PROMPTS = 100
"""No evaluation set is reduced below this size, because a loss of 5 points would then be lost in the noise."""
NUM_COMPLETIONS = 4
"""The completions per held-out prompt. At equal cost, more prompts reduce the noise more than larger groups do."""
DETECTORS = ("health", "diversity", "vote_support")
"""The signs that end a run. They compare answers to the same prompts, so an unusual batch cannot trigger them."""
DECODE_COST, TRAINING_COST = 3, 4
"""The costs of generating a token and of training on it, as multiples of the cost of reading a prompt token."""


def choose_evaluation(draft: Draft) -> None:
    """Choose the unset settings of evaluation, the guard and the checkpoints. The batch must already be chosen."""
    config = draft.config
    if not draft.with_learner or config.run.mode != "train" or not config.evaluation.data:
        return
    try:
        prompts = load_run_prompts(config, evaluation_sources(config), load_tokenizer(config.model))
    except QuorumError:  # The checks report unreadable data.
        return
    size = {"evaluation.completions_per_prompt": NUM_COMPLETIONS}
    draft.propose(size, "small groups are enough to compare models")
    # The rule `balanced` is meant to move away from the base model's answers, which the others read as a collapse.
    is_balanced = built_in_name("rule", config.voting.rule.name) == "balanced"
    detectors = tuple(Plugin(name=name) for name in (("diversity",) if is_balanced else DETECTORS))
    guard = {"guard.detectors": detectors, "guard.on_alarm": ("stop",)}
    draft.propose(guard, "training should end at a sign of collapse")
    _choose_schedule(draft, prompts)
    selection: dict[str, Any] = {"checkpoint.export": "best", "checkpoint.best_metric": "auto"}
    if draft.config.evaluation.every_steps:
        selection["checkpoint.keep_best"] = 1
    draft.propose(selection, "the last model can be worse than an earlier one or the base model")


def _choose_schedule(draft: Draft, prompts: PromptSet) -> None:
    """Choose how many prompts are evaluated and how often, within the budget if possible."""
    config = draft.config
    num_steps, skip = config.run.num_steps, config.evaluation.skip_prompts
    sizes = [max(1, size - skip) for size in Counter(prompts.column("data_source")).values()]
    cost = _prompt_cost(config, fmean(map(len, islice(prompts.column("token_ids"), 1000))))
    affordable = BUDGET / (1 - BUDGET) * num_steps / cost
    most = max(MIN_PROMPTS, int(affordable / WANTED_EVALUATIONS / len(sizes)))
    if most < max(sizes):
        reason = f"evaluating all {sum(sizes):,} held-out prompts often enough would take over a quarter of the run"
        draft.propose({"evaluation.max_prompts": most}, reason)
    limit = draft.config.evaluation.max_prompts
    num_prompts = sum(min(size, limit or size) for size in sizes)
    count = min(MAX_EVALUATIONS, max(MIN_EVALUATIONS, round(affordable / num_prompts)))
    updates = config.learner.updates_per_step
    every = max(1, math.ceil(num_steps * updates / (count - 1)) / updates)
    count = int((num_steps - 1) / every) + 2
    work = count * num_prompts * cost
    reason = f"{count} evaluations of {num_prompts:,} prompts take about {work / (work + num_steps):.0%} of the run"
    draft.propose({"evaluation.every_steps": every if every % 1 else int(every)}, reason)


def _prompt_cost(config: RunConfig, prompt_tokens: float) -> float:
    """Return the cost of evaluating one prompt, in training steps. A completion is assumed to use half of its limit."""
    rollout = config.rollout
    passes = [*evaluation_passes(config).sampling.values()]
    passes += [greedy_sampling(config)] if needs_greedy_pass(config, 0, 0) else []
    evaluation = sum(
        prompt_tokens + DECODE_COST * one.num_completions * one.max_completion_tokens / 2 for one in passes
    )
    generated = rollout.completions_per_prompt * rollout.max_completion_tokens / 2
    group = prompt_tokens + DECODE_COST * generated + TRAINING_COST * (prompt_tokens + generated)
    return evaluation / (rollout.prompts_per_step * group)
