"""`quorum bench pipeline --schedule`: strict against overlapped, where generation and learning take known times.

On two cores both would share the same cores and overlapping could gain nothing, so the engine and the learner are
simulated: a step's groups take G seconds on the samplers, an update L seconds, a swap of weights S. Driver, pool,
voters, durable log and weight sync are real. Strict steps should take G + L + S, overlapped ones max(G, L) + S.
"""

from __future__ import annotations

from pathlib import Path
from statistics import mean

from quorum.benchmarks.harness import report_progress
from quorum.benchmarks.models import prepare, small
from quorum.benchmarks.results import Figures
from quorum.benchmarks.simulated import SimulatedLearner, simulated_run

PROMPTS, K, SAMPLERS = 16, 4, 2
SYNC_SECONDS = 0.1
WARM_UP = 2
"""Steps until the overlap is under way."""
OVERLAP = ("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate")
CASES = {"rollout_bound": (2.0, 1.6), "learner_bound": (1.6, 2.0)}
"""Seconds of generation and of an update."""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure `repeats` steps of each kind."""
    figures: dict[str, object] = {}
    over_max, over_sum = [], []
    words = prepare(root, small(64, 2), 4 * PROMPTS * (repeats + WARM_UP), seed)
    for name, (generate, learn) in CASES.items():
        report_progress(f"{name}: simulating {generate:g} s of rollout and {learn:g} s of learning per step")
        strict = _step_seconds(generate, learn, repeats, *words, f"run.dir={root / name}-strict")
        ahead = _step_seconds(generate, learn, repeats, *words, f"run.dir={root / name}", *OVERLAP)
        over_max.append(ahead / (max(generate, learn) + SYNC_SECONDS))
        over_sum.append(strict / (generate + learn + SYNC_SECONDS))
        figures |= {f"{name}_step_seconds": ahead, f"{name}_strict_step_seconds": strict}
        report_progress(f"{name}: {ahead:.2f} s per asynchronous step, {strict:.2f} s per synchronous step")
    return {"overlap_over_max": max(over_max), "strict_over_sum": max(over_sum), **figures}


def _step_seconds(generate: float, learn: float, repeats: int, *words: str) -> float:
    """Mean of the steps after the warm-up: with two steps' groups in the samplers at once, one step may find its groups
    early and the next one late. All of a step's completions run at once."""
    words = (
        f"rollout.num_samplers={SAMPLERS}",
        f"rollout.prompts_per_step={PROMPTS}",
        f"rollout.completions_per_prompt={K}",
        f"rollout.engine.options.seconds_per_group={generate}",
        f"rollout.engine.options.sync_seconds={SYNC_SECONDS}",
        f"rollout.engine.options.max_running={PROMPTS * K // SAMPLERS}",
        *words,
    )
    with simulated_run(SimulatedLearner(learn), *words) as loop:
        return mean([loop.step()["time/step_seconds"] for _ in range(repeats + WARM_UP)][WARM_UP:])
