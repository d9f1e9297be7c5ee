"""`quorum bench pipeline`: a whole training step, compared with plain vLLM and a plain training loop.

The baseline is a single process with vLLM and a torch loop, without Ray. Quorum and the baseline use the same model,
prompts and seeds, and take their steps in turn. Both compute every update in full, but with a learning rate of 0. Their
weights therefore stay equal, and they keep generating the same tokens.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from quorum.orchestration.config_loader import load_run_config

from ..harness import (
    BenchProcess,
    report_progress,
    run_alternating,
    sampler_dtype,
    take_step,
    training_loop,
)
from ..models import prepare, small
from ..results import Figures, Median
from .plain_script import ENVIRONMENT, LoopSettings, serve_plain_script, step_prompts

MICRO_BATCH_ROWS = 16
"""Sequences per micro-batch in the baseline's loop. On CPUs, 16 is faster than 32 and as fast as 8."""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Time training steps of Quorum and of plain vLLM with a plain torch loop, and return the measurements."""
    words = prepare(root, small(256, 4), 32 * (repeats + 2), seed)
    words += [f"run.dir={root / 'run'}", f"rollout.dtype={sampler_dtype()}", "learner.learning_rate=0"]
    config = load_run_config("bench", words)
    with training_loop(config) as loop:
        report_progress("starting plain vLLM and a plain training loop")
        settings = [LoopSettings(MICRO_BATCH_ROWS)]
        with BenchProcess("the plain script", serve_plain_script, config, settings, env=ENVIRONMENT) as bare:
            # The requests are built in advance, so both implementations get the same groups in either call order.
            orders = [step_prompts(loop, step) for step in range(repeats + 1)]
            steps = run_alternating(repeats, partial(take_step, loop), lambda: bare.ask(orders.pop(0)))
    parts = {
        part: [(ours[f"time/{part}_seconds"], other[part]) for ours, other in steps]
        for part in ("step", "rollout", "learn")
    }
    return {
        **{f"{part}_over_bare": Median(ours / bare for ours, bare in seconds) for part, seconds in parts.items()},
        "step_seconds": Median(ours for ours, _ in parts["step"]),
        "bare_seconds": Median(bare for _, bare in parts["step"]),
        "tokens_equal": all(ours["learn/num_tokens"] == other["tokens"] for ours, other in steps),
    }
