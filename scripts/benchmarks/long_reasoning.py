"""Simulate runs of Qwen3-8B on H100 GPUs with real groups: `python -m scripts.benchmarks.long_reasoning FOLDER`.

FOLDER holds the JSON files of Qwen3-8B from github.com/zhengkid/AutoTTS, with 128 completions for each of 90
competition problems. The replay takes its speeds from the planner, but counts each token at its true position and skips
the groups without a gradient. Its engine knows all lengths, so its tail is a lower bound.
"""

from __future__ import annotations

import argparse
import json
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from quorum.learner.micro_batches import Row, plan_rows
from quorum.rollout.cost import spread_parts

Ints = NDArray[np.int64]

LIMIT, PROMPT_TOKENS, NO_ANSWER = 32_768, 150, -1
STEPS, UPDATES, GROUP_SIZE, HELD_OUT_PROMPTS, EVALUATED_COMPLETIONS = 25, 4, 16, 200, 5
SAMPLER_GPUS, PROMPTS_PER_GPU, MAX_RUNNING, MICRO_BATCH_TOKENS = 8, 8, 1024, 16_384
TICK_TOKENS = 128
"""The engine is simulated in ticks of this many decode passes."""

# These follow from `quorum plan` for one sampler on eight GPUs, and for one rank.
PASS_SECONDS, TOKEN_SECONDS, SCHEDULER_SECONDS = 4.40e-3, 7.3e-6, 24e-6
LEARN_SECONDS, LEARN_POSITION_SECONDS = 8 * 23.5e-6, 8 * 9.5e-10
FIXED_SECONDS = 160 + STEPS * 3.96
"""The start and the weight syncs."""
SKIPPED_COST = 1 / 32
"""The cost of a completion without a gradient, relative to a trained one. An eighth of them gets a forward pass."""


class Setup(NamedTuple):
    """The choices of a run, and the costs that follow from them."""

    num_evaluations: int = 7
    cached_tokens: int = 2_169_536
    read_seconds: float = 18_432 / (0.9 * 3.35e12)
    learning_factor: float = 1.0


TODAY = Setup()
SETUPS = {
    "defaults": TODAY,
    # The planner's learner takes 24% longer with the forward pass of the importance weights.
    "FP8 cache": Setup(
        cached_tokens=2 * TODAY.cached_tokens, read_seconds=0.54 * TODAY.read_seconds, learning_factor=1.24
    ),
}


class Groups(NamedTuple):
    """The lengths and the numbered answers of completions, each as [prompts, completions]."""

    lengths: Ints
    answers: Ints

    def draw(self, rng: np.random.Generator, num_groups: int, size: int) -> Groups:
        """Return groups of distinct completions, with all prompts equally often."""
        num_prompts, num_completions = self.lengths.shape
        rows = rng.permutation(np.resize(rng.permutation(num_prompts), num_groups))[:, None]
        columns = rng.random((num_groups, num_completions)).argsort(axis=1)[:, :size]
        return Groups(self.lengths[rows, columns], self.answers[rows, columns])


def read_groups(folder: Path) -> Groups:
    """Read the published completions. One that exceeds the limit is truncated, and has no answer."""
    branches = [one["each_branch"] for path in sorted(folder.glob("*.json")) for one in json.loads(path.read_text())]
    lengths = np.array([[length for _, length, _ in own] for own in branches])
    texts = np.array([[str(answer) for *_, answer in own] for own in branches])
    answers = np.unique(texts, return_inverse=True)[1].reshape(texts.shape)
    answers[np.isin(texts, ["ERR", ""]) | (lengths > LIMIT)] = NO_ANSWER
    return Groups(np.minimum(lengths, LIMIT), answers)


def has_gradient(answers: Ints) -> bool:
    """Return whether a group has a single most common answer, which some of its completions lack."""
    counts = sorted(Counter(answers[answers != NO_ANSWER].tolist()).values())
    return bool(counts) and counts.count(counts[-1]) == 1 and counts[-1] < len(answers)


def engine_seconds(lengths: Ints, setup: Setup) -> float:
    """Return one sampler's time. It starts each completion as soon as the cache can carry it to its end."""
    ticks = -(-lengths // TICK_TOKENS)
    cached = np.zeros(ticks.sum() + 1)
    running = np.zeros_like(cached)
    start = 0
    for count in ticks:
        own = PROMPT_TOKENS + TICK_TOKENS * (np.arange(count) + 0.5)
        while (cached[start : start + count] + own).max() > setup.cached_tokens or running[start] >= MAX_RUNNING:
            start += 1
        cached[start : start + count] += own
        running[start : start + count] += 1
    on_gpu = PASS_SECONDS + TOKEN_SECONDS * running + setup.read_seconds * cached
    passes = np.maximum(on_gpu, SCHEDULER_SECONDS * running)[running > 0]
    return float(passes.sum() * lengths.sum() / running.sum())


def rollout_seconds(lengths: Ints, num_samplers: int, setup: Setup) -> float:
    """Return the time of the slowest sampler. Each part of a group goes to the sampler with the fewest completions."""
    num_groups, size = lengths.shape
    num_parts = spread_parts(num_groups, num_samplers, size * lengths.mean(), PROMPT_TOKENS)
    shares: list[list[int]] = [[] for _ in range(num_samplers)]
    for group in lengths:
        for part in np.array_split(group, min(size, num_parts)):
            min(shares, key=len).extend(part)
    return max(engine_seconds(np.array(share), setup) for share in shares)


def update_seconds(groups: Groups, num_ranks: int) -> float:
    """Return the time of one update, in which the ranks wait for each other after every micro-batch."""
    lengths = groups.lengths
    seconds = lengths * (LEARN_SECONDS + LEARN_POSITION_SECONDS * (PROMPT_TOKENS + lengths / 2))
    is_trained = np.array([has_gradient(one) for one in groups.answers])
    places = [(group, index) for group, index in np.ndindex(lengths.shape) if is_trained[group]]
    rows = [Row(group, index, int(lengths[group, index]) + PROMPT_TOKENS, PROMPT_TOKENS) for group, index in places]
    plan = plan_rows(rows, num_ranks, MICRO_BATCH_TOKENS, device="cuda") if rows else [[]]
    table = np.array([[sum(seconds[row.key] for row in batch) for batch in own] for own in plan])
    return float(table.max(axis=0).sum() + SKIPPED_COST * seconds[~is_trained].sum() / num_ranks)


def run_hours(groups: Groups, num_gpus: int, setup: Setup, seed: int) -> float:
    """Return the duration of a run, from the mean of a few steps."""
    rng = np.random.default_rng(seed)
    num_samplers = num_gpus // SAMPLER_GPUS
    totals = []
    for _ in range(64 // num_gpus + 3):
        batch = groups.draw(rng, PROMPTS_PER_GPU * num_gpus, GROUP_SIZE)
        held_out = groups.draw(rng, HELD_OUT_PROMPTS, EVALUATED_COMPLETIONS)
        updates = map(Groups, np.split(batch.lengths, UPDATES), np.split(batch.answers, UPDATES))
        learning = setup.learning_factor * sum(update_seconds(one, num_gpus) for one in updates)
        step = rollout_seconds(batch.lengths, num_samplers, setup) + learning
        totals.append(STEPS * step + setup.num_evaluations * rollout_seconds(held_out.lengths, num_samplers, setup))
    return float(FIXED_SECONDS + np.mean(totals)) / 3600


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    hard = read_groups(options.folder)
    shorter = hard.lengths.mean(axis=1).argsort()[: len(hard.lengths) // 2]
    for name, groups in {"hard": hard, "easier": Groups(hard.lengths[shorter], hard.answers[shorter])}.items():
        for num_gpus in (8, 64):
            hours = {title: run_hours(groups, num_gpus, setup, options.seed) for title, setup in SETUPS.items()}
            before = next(iter(hours.values()))
            cells = ", ".join(f"{title} {own:.2f} h ({before / own:.3f})" for title, own in hours.items())
            print(f"{name}, mean {groups.lengths.mean():,.0f} tokens, {num_gpus} GPUs (simulated): {cells}")


if __name__ == "__main__":
    main()
