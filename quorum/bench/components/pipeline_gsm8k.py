"""`quorum bench pipeline --workload gsm8k`: whole steps of a model that reasons, compared with the plain script.

Quorum and the script do not fit in 24 GiB together. In each repeat, Quorum therefore starts, warms up, takes one timed
step and exits. The script then does the same with the same prompts and seeds.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import compress
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.orchestration.records.group_table import read_groups

from ..harness import BenchProcess, report_progress, sample_memory, take_step, training_loop
from ..results import Figures, Median
from .learn import matmul_rate
from .pipeline_natural import CANDIDATES, WORKLOADS, figures, require_cpu, start_script, step_config
from .plain_script import step_prompts

MODEL, NUM_PARAMETERS, HIDDEN_SIZE = "ibm-granite/granite-4.0-350m", 352_379_904, 1024
HUB_DATA = "openai/gsm8k:main"
MAX_PROMPT_TOKENS, MAX_TOKENS = 384, 320
SEARCH_PROMPTS = 2
"""The number of prompts on whose completions the script warms up and looks for its fastest settings."""
RATE_TRIES = 5
"""The matrix rate is the best of this many tries, because a single short try can be far too low."""
STEP_TIMEOUT_SECONDS = 3600.0


def gsm8k_config(root: Path, seed: int, workload: str, data: Sequence[str] | None) -> RunConfig:
    """Return the configuration of Quorum's run on the files `data`, or on the Hub's GSM8K if there are none."""
    settings = {
        "run.num_steps": 2,
        "model.path": MODEL,
        "data.train": [{"path": path} for path in data or [HUB_DATA]],
        "data.max_prompt_tokens": MAX_PROMPT_TOKENS,
        "rollout.max_completion_tokens": MAX_TOKENS,
        "voting.extractor": "auto",
    }
    return step_config(root, seed, settings, WORKLOADS[workload])


def run(root: Path, repeats: int, seed: int, workload: str, data: Sequence[str] | None) -> Figures:
    """Time steps of Quorum and of the plain script in turn, and return the measurements by name."""
    require_cpu(workload)
    steps, peaks = [], []
    for repeat in range(repeats):
        config = gsm8k_config(root / f"repeat-{repeat}", seed + repeat, workload, data)
        with training_loop(config) as loop:
            warm_up, timed = step_prompts(loop, 0), step_prompts(loop, 1)
            with sample_memory(os.getpid()) as memory:  # Sampling takes CPU time, so it omits the timed step.
                take_step(loop)
            ours = take_step(loop)
        peaks.append(max(memory))
        skipped = groups_without_gradient(config.run_path, 1) if config.learner.skip.enabled else set()
        with start_script(config, CANDIDATES, skipped) as script:
            report_progress("trying the plain script's settings to find the fastest")
            _script_step(script, warm_up[:SEARCH_PROMPTS])
            report_progress(f"taking the plain script's step, which skips {len(skipped)} of {len(timed)} groups")
            plain = _script_step(script, timed)
        rate = max(matmul_rate(HIDDEN_SIZE, config.learner.precision) for _ in range(RATE_TRIES))
        steps.append((ours, rate, plain))
        report_progress(
            f"repeat {repeat + 1} of {repeats}: Quorum took {ours['time/step_seconds']:.1f} s, "
            f"and the script {plain['step']:.1f} s"
        )
    return {
        **figures(steps, NUM_PARAMETERS),
        "first_step_peak_gib": Median(peaks),
        "precision": config.learner.precision,
    }


def groups_without_gradient(run_dir: Path, step: int) -> set[int]:
    """Return the positions of a step's groups that were filtered out or whose rewards are all equal."""
    groups = read_groups(run_dir, step).sort_by("group_id").select(["rewards", "train_mask"])
    return {
        position
        for position, group in enumerate(groups.to_pylist())
        if len(set(compress(group["rewards"] or (), group["train_mask"] or ()))) < 2
    }


def _script_step(script: BenchProcess, prompts: Sequence[tuple[list[int], int]]) -> Any:
    script.send_request(prompts)
    return script.wait_for_reply(STEP_TIMEOUT_SECONDS)
