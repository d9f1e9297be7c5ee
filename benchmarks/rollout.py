"""`quorum bench rollout`: a step's groups drawn by 1, 2, 4 ... real samplers, as a run draws them, without a learner.

For every number of samplers the engines start anew; the first step warms up, every further one is timed from its first
request to its last finished group. All samplers draw the same prompts from the same seeds, so the tokens are the same
and the step's time is what changes with their number. Samplers have `cluster.cpus_per_sampler` cores each (1): beyond
the cores of the machine the curve must go flat.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

from quorum.benchmarks.harness import in_turns, report_progress, sampler_dtype
from quorum.benchmarks.models import prepare, save_shape, small
from quorum.benchmarks.results import Figures, Median
from quorum.configs.schema import RunConfig
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts import PromptOrder, load_prompts
from quorum.errors import StageError
from quorum.orchestration.cluster.plan import make_plan
from quorum.orchestration.cluster.stack import Stack, StackRequest
from quorum.orchestration.driver.generation import train_key, train_sampling
from quorum.orchestration.elastic.control import sampler_count
from quorum.orchestration.planning.registries import load_run_config
from quorum.rollout.pool import FinishedGroup, SamplerPool
from quorum.types import GroupRequest, group_seed

STEP_SECONDS = 600.0
OWN_MODEL = "3m-spread"
"""The 3.2 M-parameter model whose completions have 77 tokens in the mean."""
Step = tuple[float, int]
"""Seconds, and completion tokens."""


def run(root: Path, repeats: int, seed: int, samplers: Sequence[int], model: str) -> Figures:
    """Measure with so many samplers each. `model` is OWN_MODEL, or a shape whose random weights the engine makes."""
    words = ["run.mode=rollout_only", f"rollout.dtype={sampler_dtype()}", f"run.dir={root / 'run'}"]
    if model != OWN_MODEL:
        words += [f"model.path={save_shape(root / 'shape', model)}", "rollout.engine.options.load_format=dummy"]
    words = [*prepare(root, small(256, 4), 32 * (repeats + 1), seed), *words]
    steps: dict[int, list[Step]] = {}
    for number in samplers:
        report_progress(f"starting {sampler_count(number)}")
        steps[number] = _steps(load_run_config("bench", [*words, f"rollout.num_samplers={number}"]), repeats)
        report_progress(f"{sampler_count(number)}: {Median(seconds for seconds, _ in steps[number]):.2f} s per step")
    return figures(steps)


def _steps(config: RunConfig, repeats: int) -> list[Step]:
    # Not the checks of a run: they ask for weights, which an engine that makes its own needs not.
    plan, order = make_plan(config, with_learner=False), prompts_of(config)
    stack = Stack.start(StackRequest(config, plan, f"quorum-bench-{uuid.uuid4().hex[:12]}"))
    firsts = count(0, config.rollout.prompts_per_step)

    def step() -> Step:
        assert stack.pool is not None, "the plan has samplers"
        requests = requests_of(config, order, next(firsts), config.run.seed)
        began = time.monotonic()
        groups = draw(stack.pool, requests)
        return time.monotonic() - began, sum(group.receipt.num_tokens for group in groups if group.receipt is not None)

    try:
        return [measured for (measured,) in in_turns(repeats, step)]
    finally:
        stack.stop()


def prompts_of(config: RunConfig) -> PromptOrder:
    """Of a run, in its order."""
    section, tokenizer = config.data, load_tokenizer(config.model)
    prompts = load_prompts(section.train, section, tokenizer, max_prompt_tokens=section.max_prompt_tokens)
    return prompts.order(config.run.seed, section.shuffle)


def requests_of(config: RunConfig, order: PromptOrder, first: int, seed: int) -> list[GroupRequest]:
    """For the groups of a step from number `first` on, as a run without a learner has them."""
    sampling = train_sampling(config)
    keys = [train_key(0, number) for number in range(first, first + config.rollout.prompts_per_step)]
    return [
        GroupRequest(
            key=key,
            prompt=order.prompt_at(key.group_id),
            sampling=sampling,
            seed=group_seed(seed, key),
            required_version=0,
        )
        for key in keys
    ]


def draw(pool: SamplerPool, requests: Sequence[GroupRequest]) -> list[FinishedGroup]:
    """Groups as they finish. Raises StageError: one was given up, or they did not end in time."""
    began = time.monotonic()
    pool.submit(*requests)
    groups: list[FinishedGroup] = []
    while len(groups) < len(requests):
        if time.monotonic() - began > STEP_SECONDS:
            raise StageError(f"{len(groups)} of {len(requests)} groups came back within {STEP_SECONDS:.0f} s")
        groups += pool.pump(0.2)
        if lost := [group.request.key.group_id for group in groups if group.receipt is None]:
            raise StageError(f"group {lost[0]} was given up")
    return groups


def figures(steps: Mapping[int, Sequence[Step]]) -> Figures:
    """Medians by number of samplers; shares are of what so many times the fewest samplers' rate would be."""
    rates = {number: Median(tokens / seconds for seconds, tokens in drawn) for number, drawn in steps.items()}
    least = min(steps)
    values: dict[str, object] = {}
    for number, rate in rates.items():
        values[f"tokens_per_second_{number}"] = rate
        values[f"linear_share_{number}"] = float(rate) / (float(rates[least]) * number / least)
    tokens = [[one for _, one in drawn] for drawn in steps.values()]
    return values | {"tokens_equal": all(drawn == tokens[0] for drawn in tokens)}
