"""`quorum bench pipeline --schedule`: compare the step times of synchronous and asynchronous training.

On a small machine, real rollout and learning compete for the same cores and cannot gain from overlapping. The engine
and the learner are therefore simulated: generation takes G seconds per step, an update L seconds and a weight sync S
seconds. The driver, sampler pool, voting workers and log are real. Ideally, a synchronous step takes G + L + S, and an
asynchronous step takes max(G, L) + S.
"""

from __future__ import annotations

from pathlib import Path
from statistics import mean

from ..harness import report_progress
from ..models import prepare, small
from ..results import Figures
from ..simulated import SimulatedLearner, simulated_run

PROMPTS, K, SAMPLERS = 16, 4, 2
SYNC_SECONDS = 0.1
WARM_UP = 2
"""The number of steps discarded while the asynchronous pipeline fills."""
OVERLAP = ("rollout.max_off_policy_steps=1", "learner.importance.mode=truncate")
CASES = {"rollout_bound": (2.0, 1.6), "learner_bound": (1.6, 2.0)}
"""The simulated durations of each benchmark case, as (generation seconds, update seconds) per step."""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure the step time of synchronous and of asynchronous training with simulated samplers and learner.

    Each time is the mean of `repeats` steps. Generation is the slower phase in one case, and the update in another.
    """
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
    """Return the mean step time of a simulated run in which generation and the update take the given seconds.

    `words` are setting overrides. Warm-up steps are excluded. The mean is used instead of the median, because
    asynchronous steps can alternate between short and long.
    """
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
