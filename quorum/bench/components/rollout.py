"""`quorum bench rollout`: the generation throughput of 1, 2, 4 or more real samplers, without a learner.

The engines are restarted for each number of samplers, and the first step is a warm-up. Each later step is timed from
its first request until its last completion. The prompts and seeds are always the same, so only the time should change
with the number of samplers. Each sampler has one core, so throughput stops growing once there are more samplers than
cores.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import RunConfig
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.loading import load_prompts
from quorum.data.prompts.order import PromptOrder
from quorum.orchestration.cluster.actors import ActorsRequest, RunActors
from quorum.orchestration.cluster.resources import make_plan
from quorum.orchestration.cluster.scaling import sampler_count
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.setup.sampling import train_key, train_sampling
from quorum.rollout.pool import FinishedGroup, SamplerPool

from ...errors import StageError
from ...types import GroupRequest, group_seed
from ..harness import report_progress, run_alternating, sampler_dtype
from ..models import prepare, save_shape, small
from ..results import Figures, Median

STEP_SECONDS = 600.0
DEFAULT_MODEL = "3m-spread"
"""The name of the default model. It has 3.2M parameters, and its completions average 77 tokens."""
Step = tuple[float, int]
"""The duration of a step in seconds and its number of completion tokens."""


def run(root: Path, repeats: int, seed: int, samplers: Sequence[int], model: str) -> Figures:
    """Measure the generated tokens per second with each number of samplers in `samplers`.

    `model` is `DEFAULT_MODEL`, or the name of a model architecture for which vLLM creates random weights.
    """
    words = ["run.mode=rollout_only", f"rollout.dtype={sampler_dtype()}", f"run.dir={root / 'run'}"]
    if model != DEFAULT_MODEL:
        words += [f"model.path={save_shape(root / 'shape', model)}", "rollout.engine.options.load_format=dummy"]
    words = [*prepare(root, small(256, 4), 32 * (repeats + 1), seed), *words]
    steps: dict[int, list[Step]] = {}
    for number in samplers:
        report_progress(f"starting {sampler_count(number)}")
        steps[number] = _steps(load_run_config("bench", [*words, f"rollout.num_samplers={number}"]), repeats)
        report_progress(f"{sampler_count(number)}: {Median(seconds for seconds, _ in steps[number]):.2f} s per step")
    return figures(steps)


def _steps(config: RunConfig, repeats: int) -> list[Step]:
    # The preflight checks are skipped. They require weight files, which an engine with random weights does not have.
    plan, order = make_plan(config, with_learner=False), load_prompt_order(config)
    actors = RunActors.start(ActorsRequest(with_safe_mode(config), plan, f"quorum-bench-{uuid.uuid4().hex[:12]}"))
    firsts = count(0, config.rollout.prompts_per_step)

    def step() -> Step:
        assert actors.pool is not None, "the plan has samplers"
        requests = build_step_requests(config, order, next(firsts), config.run.seed)
        began = time.monotonic()
        groups = generate_groups(actors.pool, requests)
        return time.monotonic() - began, sum(group.receipt.num_tokens for group in groups if group.receipt is not None)

    try:
        return [measured for (measured,) in run_alternating(repeats, step)]
    finally:
        actors.stop()


def load_prompt_order(config: RunConfig) -> PromptOrder:
    """Load the training prompts in the order in which a run would use them."""
    section, tokenizer = config.data, load_tokenizer(config.model)
    prompts = load_prompts(section.train, section, tokenizer, max_prompt_tokens=section.max_prompt_tokens)
    return prompts.order(config.run.seed, section.shuffle)


def build_step_requests(config: RunConfig, order: PromptOrder, first: int, seed: int) -> list[GroupRequest]:
    """Build one step's generation requests, one per prompt, starting at position `first` in `order`.

    The requests ask for the initial weights (version 0).
    """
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


def generate_groups(pool: SamplerPool, requests: Sequence[GroupRequest]) -> list[FinishedGroup]:
    """Send the requests to the samplers, and return each prompt's completions in the order in which they finish.

    Raises StageError after a timeout, or if a request is dropped because its samplers kept failing.
    """
    began = time.monotonic()
    pool.submit(*requests)
    groups: list[FinishedGroup] = []
    while len(groups) < len(requests):
        if time.monotonic() - began > STEP_SECONDS:
            raise StageError(
                f"Only {len(groups)} of {len(requests)} groups finished in {STEP_SECONDS:.0f} s. Use a smaller --model."
            )
        groups += pool.poll(0.2)
        if lost := [group.request.key.group_id for group in groups if group.receipt is None]:
            raise StageError(
                f"The request for prompt {lost[0]} was dropped after repeated sampler failures, so the timing is "
                "invalid. Fix the cause of the failures and run the benchmark again."
            )
    return groups


def figures(steps: Mapping[int, Sequence[Step]]) -> Figures:
    """Compute the median throughput and the scaling efficiency for each number of samplers.

    `steps` maps each number of samplers to the (seconds, tokens) of its measured steps. An efficiency of 1 means that
    throughput grows in proportion to the number of samplers.
    """
    rates = {number: Median(tokens / seconds for seconds, tokens in drawn) for number, drawn in steps.items()}
    least = min(steps)
    values: dict[str, object] = {}
    for number, rate in rates.items():
        values[f"tokens_per_second_{number}"] = rate
        values[f"linear_share_{number}"] = float(rate) / (float(rates[least]) * number / least)
    tokens = [[one for _, one in drawn] for drawn in steps.values()]
    return values | {"tokens_equal": all(drawn == tokens[0] for drawn in tokens)}
