"""Measure how much of a synchronous step simulated samplers spend idle, with and without adaptive sampling.

    python -m scripts.benchmarks.adaptive_idle

Each sampler generates four completions at a time, and every completion takes equally long. With full sampling, the work
divides evenly among the samplers, so that run shows the idle time that the driver's own overhead causes.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from statistics import fmean

from quorum.bench.harness import folder
from quorum.bench.models import write_prompts
from quorum.bench.simulated import SimulatedLearner, simulated_run
from quorum.utils.result_line import print_result_line

MODEL = Path(__file__).parents[2] / "data/demo/base"
SAMPLERS, PROMPTS, COMPLETIONS, FIRST_WAVE = 8, 16, 32, 4
ENGINE = {"answers": ["\\boxed{1}", "\\boxed{2}"], "weights": [0.9, 0.1], "seconds_per_group": 0.5, "max_running": 4}
METRICS = {"idle_share": "rollout/idle_share", "seconds": "time/step_seconds", "tokens": "rollout/num_generated_tokens"}


def main() -> None:
    """Print the mean idle fraction, duration and generated tokens of a step as JSON, for both ways of sampling."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=8, help="measured steps per run")
    steps = parser.parse_args().steps
    figures = {}
    with folder() as root:
        write_prompts(root / "prompts.jsonl", PROMPTS * (steps + 1), seed=0)
        for name, adaptive in (("full", "null"), ("adaptive", f"{{first_wave: {FIRST_WAVE}}}")):
            overrides = (*_overrides(root), f"run.dir={root / name}", f"rollout.adaptive={adaptive}")
            with simulated_run(SimulatedLearner(0.0), *overrides) as loop:
                loop.step()  # The first step is a warm-up.
                rows = [loop.step() for _ in range(steps)]
            figures |= {f"{name}_{label}": fmean(row[metric] for row in rows) for label, metric in METRICS.items()}
    print_result_line("adaptive_idle", figures, repeats=steps)


def _overrides(root: Path) -> list[str]:
    return [
        f"model.path={MODEL}",
        f"data.train.0.path={root / 'prompts.jsonl'}",
        f"rollout.engine.options={json.dumps(ENGINE)}",
        f"rollout.num_samplers={SAMPLERS}",
        f"rollout.prompts_per_step={PROMPTS}",
        f"rollout.completions_per_prompt={COMPLETIONS}",
        "rollout.max_completion_tokens=16",
        "voting.equivalence=exact",
    ]


if __name__ == "__main__":
    main()
