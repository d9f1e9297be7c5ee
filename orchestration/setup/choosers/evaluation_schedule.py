"""Chooses on how many prompts a run evaluates, and when.

The schedule follows from counts of tokens, never from timing, so it is fixed before the run starts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import islice
from statistics import fmean

from quorum.configs.schema import EvaluationSection, RunConfig
from quorum.configs.sections import changed
from quorum.data.model_files import load_tokenizer
from quorum.types import SamplingSettings

from ..evaluation_passes import evaluation_passes, evaluation_sources, greedy_sampling, needs_greedy_pass
from ..inputs import load_run_prompts
from .draft import Draft
from .length import UNKNOWN_LENGTH, has_open_end

BUDGET = 1 / 4
"""The fraction of a run's work that its evaluations may take."""
MIN_EVALUATIONS = 2
MAX_EVALUATIONS = 7
"""Numbers of evaluations, including that of the base model. `scripts/replay_selection.py` compares schedules."""
LONG_RUN_STEPS = 50
NUM_EVEN = 10
EVEN_BUDGET = 1 / 10
"""A long run adds up to `NUM_EVEN` even intervals, while all its evaluations stay under this fraction of its tokens."""
MIN_PROMPTS = 100
"""No evaluation set is reduced below this size, because a loss of 5 points would then be lost in the noise."""
NUM_COMPLETIONS = 4
"""The completions per held-out prompt. At equal cost, more prompts reduce the noise more than larger groups do."""
FEW_PROMPTS = 200
LARGER_GROUPS = range(64, 0, -8)
"""With fewer than `FEW_PROMPTS` held-out prompts, a run takes the first of these sizes that its budget allows."""
DECODE_COST, TRAINING_COST = 3, 4
"""The costs of generating a token and of training on it, as multiples of the cost of reading a prompt token."""


def choose_evaluation_size(draft: Draft) -> None:
    if _is_evaluated(draft):
        size = {"evaluation.completions_per_prompt": NUM_COMPLETIONS}
        draft.propose(size, "small groups are enough to compare models")
        if draft.survey.thinks:
            draft.propose({"evaluation.greedy": "never"}, "a thinking model is meant to be sampled")


def _is_evaluated(draft: Draft) -> bool:
    return draft.with_learner and draft.config.run.mode == "train" and draft.survey.num_held_out > 0


def choose_evaluation_schedule(draft: Draft) -> None:
    """Choose how many prompts are evaluated and how often, within the budget if possible.

    The intervals double, because a model changes most in its first steps. A long run also gets even intervals,
    because it can collapse at any time.
    """
    if not _is_evaluated(draft):
        return
    config = draft.config
    prompts = load_run_prompts(config, evaluation_sources(config), load_tokenizer(config.model))
    num_steps = max(1, config.run.num_steps - draft.progress.origin_step)
    skip = config.evaluation.skip_prompts
    sizes = [max(1, size - skip) for size in Counter(prompts.column("data_source")).values()]
    prompt_tokens = fmean(map(len, islice(prompts.column("token_ids"), 1000)))
    cost = _prompt_cost(config, prompt_tokens)
    affordable = BUDGET / (1 - BUDGET) * num_steps / cost
    most = max(MIN_PROMPTS, int(affordable / MAX_EVALUATIONS / len(sizes)))
    if most < max(sizes):
        reason = f"evaluating all {sum(sizes):,} held-out prompts often enough would take over a quarter of the run"
        draft.propose({"evaluation.max_prompts": most}, reason)
    limit = draft.config.evaluation.max_prompts
    num_prompts = sum(min(size, limit or size) for size in sizes)
    schedule = {}
    if draft.are_unset("evaluation.every_steps", "evaluation.doubling_from"):
        count = min(MAX_EVALUATIONS, max(MIN_EVALUATIONS, round(affordable / num_prompts)))
        first = schedule["evaluation.doubling_from"] = first_evaluation(num_steps, count)
        tokens = num_prompts * _token_ratio(config, prompt_tokens)
        most_evaluations = EVEN_BUDGET / (1 - EVEN_BUDGET) * num_steps / tokens
        if interval := even_interval(num_steps, first, most_evaluations):
            schedule["evaluation.every_steps"] = interval
    count = changed(config, schedule).evaluation.num_scheduled(num_steps - 1) + 2

    def share_of_run(config: RunConfig) -> float:
        work = count * num_prompts * _prompt_cost(config, prompt_tokens)
        return work / (work + num_steps)

    # A time limit can end the run early, when the doubling intervals have already spent most of the budget.
    if num_prompts < FEW_PROMPTS and not draft.survey.num_shared and not has_open_end(draft):
        _choose_larger_groups(draft, share_of_run)
    reason = f"a run of this length gets {count} evaluations of {num_prompts:,} prompts"
    draft.propose(schedule, UNKNOWN_LENGTH if has_open_end(draft) else reason)


def _choose_larger_groups(draft: Draft, share_of_run: Callable[[RunConfig], float]) -> None:
    """Spend the rest of the budget on more completions per prompt, because there are no more prompts."""
    if not draft.config.evaluation.temperature:
        return
    for size in LARGER_GROUPS:
        larger = {"evaluation.completions_per_prompt": size}
        if share_of_run(changed(draft.config, larger)) <= BUDGET:
            draft.propose(larger, "more samples show a smaller gain on few held-out prompts")
            return


def even_interval(num_steps: int, first: float, most_evaluations: float) -> float:
    """Return the value of `evaluation.every_steps` that a run adds to `doubling_from=first`, or 0 for none."""
    if num_steps < LONG_RUN_STEPS:
        return 0
    for count in range(NUM_EVEN, 2, -1):
        interval = num_steps / count if num_steps % count else num_steps // count
        if _count_evaluations(num_steps, first, interval) < most_evaluations:
            return interval
    return 0


def _count_evaluations(num_steps: int, first: float, interval: float) -> int:
    return EvaluationSection(doubling_from=first, every_steps=interval).num_scheduled(num_steps - 1) + 2


def first_evaluation(num_steps: int, count: int) -> float:
    """Return the value of `evaluation.doubling_from` that gives a run at most `count` evaluations."""
    first = max(1, num_steps / 2 ** (count - 2))
    return first if first % 1 else int(first)


def _prompt_cost(config: RunConfig, prompt_tokens: float) -> float:
    """Return the cost of evaluating one prompt, in training steps. A completion is assumed to use half of its limit."""
    rollout = config.rollout
    evaluation = sum(
        prompt_tokens + DECODE_COST * one.num_completions * one.max_completion_tokens / 2 for one in _passes(config)
    )
    generated = rollout.completions_per_prompt * rollout.max_completion_tokens / 2
    group = prompt_tokens + DECODE_COST * generated + TRAINING_COST * (prompt_tokens + generated)
    return evaluation / (rollout.prompts_per_step * group)


def _token_ratio(config: RunConfig, prompt_tokens: float) -> float:
    """Return the tokens of one evaluated prompt's sequences, divided by those of one training step."""
    rollout = config.rollout
    evaluation = sum(one.num_completions * (prompt_tokens + one.max_completion_tokens / 2) for one in _passes(config))
    group = rollout.completions_per_prompt * (prompt_tokens + rollout.max_completion_tokens / 2)
    return evaluation / (rollout.prompts_per_step * group)


def _passes(config: RunConfig) -> list[SamplingSettings]:
    greedy = [greedy_sampling(config)] if needs_greedy_pass(config, 0, 0) else []
    return [*evaluation_passes(config).sampling.values(), *greedy]
