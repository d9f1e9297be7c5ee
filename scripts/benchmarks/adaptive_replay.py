"""Replay a run's stored groups through adaptive sampling, and compare the tokens saved with the noise added.

    python scripts/benchmarks/adaptive_replay.py RUN [--completions 8] [--from-step 0]

RUN must have been trained without adaptive sampling. The script prints one line per combination of settings:

- `tokens`: the run's completion tokens divided by those that adaptive sampling would generate.
- `variance`: the variance of the weighted gradient divided by that of the run's gradient. No gradients are computed.
  The script assumes that tokens contribute independently, so a group's variance is the sum over its completions of
  length times squared advantage.
- `net`: `tokens` divided by `variance`. It is the saving that remains if gradient noise alone limits learning.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np

from quorum.configs.rollout_sections import AdaptiveSection
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.orchestration.records.group_table import read_groups, tally_at
from quorum.orchestration.records.run_config import stored_config
from quorum.types import GroupKey, Role, Tally
from quorum.voting.adaptive import expected_answer, history_lag, plan_group, sampling_weight, updated_streaks
from quorum.voting.resolve import Streak, resolve

NUM_SEEDS = 2
Stored = tuple[int, str, Tally, np.ndarray, float]
"""A group's step, prompt ID, answers, completion lengths and gradient variance."""


def first(tally: Tally, size: int) -> Tally:
    """Return the tally of a group's first `size` completions."""
    cluster = tally.cluster[:size]
    sizes = tuple(cluster.count(number) for number in range(len(tally.sizes)))
    own = {name: getattr(tally, name)[:size] for name in ("answers", "outcomes", "weights", "ineligible")}
    return replace(tally, cluster=cluster, sizes=sizes, **own)


def replay(config: RunConfig, groups: list[Stored], from_step: int) -> np.ndarray:
    """Return the full tokens, the adaptive tokens, the full variance and the adaptive variance from `from_step` on."""
    section, totals = config.rollout.adaptive, np.zeros(4)
    assert section is not None
    history: dict[str, tuple[Streak, ...]] = {}
    for step, prompt_id, tally, lengths, variance in groups:
        streaks = history.get(prompt_id, ())
        plan = plan_group(config, GroupKey(0, Role.TRAIN, tally.group_id), streaks)
        is_open = expected_answer(config, plan, tally) is None
        size = len(lengths) if is_open or plan.is_full_size else 0 if plan.is_skipped else section.first_wave
        if size and section.skip_after:
            seen = first(tally, size)
            [result] = resolve([seen], config.voting)
            history[prompt_id] = updated_streaks(streaks, seen, result, lengths[:size].mean(), history_lag(config))
        if step >= from_step:
            # A group of weight w is trained on with probability 1 / w, which multiplies its variance by w.
            totals += lengths.sum(), lengths[:size].sum(), variance, variance * sampling_weight(config, plan, tally)
    return totals


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=Path)
    parser.add_argument("--completions", type=int, help="Use only the first completions of each group.")
    parser.add_argument("--from-step", type=int, default=0, help="Use earlier steps only as history.")
    arguments = parser.parse_args()
    config, rows = stored_config(arguments.run), read_groups(arguments.run)
    k = arguments.completions or config.rollout.completions_per_prompt
    groups: list[Stored] = []
    for index, row in enumerate(rows.select(["step", "prompt_id", "completions"]).to_pylist()):
        if len(row["completions"]) < k or (tally := tally_at(rows, index)) is None:
            parser.error(f"A group of step {row['step']} lacks {k} voted completions. Use a run with full groups.")
        lengths = np.array([len(one["token_ids"]) for one in row["completions"][:k]])
        tally = first(tally, k)
        [result] = resolve([tally], config.voting)
        rewards = np.array([number == result.label_cluster >= 0 for number in tally.cluster], dtype=float)
        groups.append((row["step"], row["prompt_id"], tally, lengths, float(lengths @ (rewards - rewards.mean()) ** 2)))
    unanimous = [max(tally.sizes, default=0) == k for step, _, tally, *_ in groups if step >= arguments.from_step]
    print(f"{len(unanimous)} groups of {k} completions, {np.mean(unanimous):.0%} unanimous")
    print("first_wave  full_share  skip_after  tokens  variance   net")
    repeats = len({prompt_id for _, prompt_id, *_ in groups}) < len(groups)
    for size, share, after in product((2, 3, 4, 6, 8), (0.125, 0.25, 0.5), (None, k, 2 * k) if repeats else (None,)):
        if 2 * size > k:
            continue
        section = AdaptiveSection(first_wave=size, full_share=share, skip_after=after)
        seeded = (changed(config, {"rollout.adaptive": section, "run.seed": seed}) for seed in range(NUM_SEEDS))
        totals = np.sum([replay(one, groups, arguments.from_step) for one in seeded], axis=0)
        tokens, variance = totals[0] / totals[1], totals[3] / totals[2]
        print(f"{size:10}  {share:10}  {after or '-':>10}  {tokens:6.2f}  {variance:8.2f}  {tokens / variance:4.2f}")


if __name__ == "__main__":
    main()
