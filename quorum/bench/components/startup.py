"""`quorum bench startup`: measure how long each phase of starting `quorum train` takes, up to the first update.

Each repeat is a new process that starts Ray, two vLLM samplers, two learner ranks with a reference model, and the
voting service. Files may already be in the page cache.

The reported `startup_over_slowest` is the actual startup time divided by the ideal startup time:

- The actual time runs until every sampler has the initial weights.
- The ideal time is the time to start Ray plus the time to start the slowest component (samplers, learner or voting
  service). Only the slowest component counts, because the components start in parallel.

The components are timed within the same run, not alone, because competing for CPU cores slows their start.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quorum.orchestration.records.start_times import RAY, read_start

from ...errors import StageError
from ..harness import report_progress
from ..models import prepare, small
from ..results import Figures, Median

RUN_SECONDS = 600.0
SETTINGS = (
    "run.num_steps=1",
    "rollout.num_samplers=2",
    "rollout.prompts_per_step=8",
    "rollout.completions_per_prompt=4",
    "rollout.max_completion_tokens=32",
    "learner.num_ranks=2",
    "learner.kl.coefficient=0.01",
)
"""Overrides of the `bench` preset: one short step, and a KL penalty so that the ranks load a reference model."""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Start `quorum train` `repeats` times, and return the median duration of each startup phase."""
    starts = []
    words = prepare(root, small(256, 4), 16, seed)
    for repeat in range(repeats):
        report_progress(f"cold start {repeat + 1} of {repeats}")
        _train([*SETTINGS, *words, f"run.dir={root / f'run-{repeat}'}"])
        starts.append(read_start(root / f"run-{repeat}"))
        report_progress(f"the first update finished after {starts[-1]['seconds']:.1f} s")
    return figures(starts)


def _train(words: Sequence[str]) -> None:
    command = [sys.executable, "-m", "quorum", "train", "bench", *words]
    try:
        done = subprocess.run(
            command, env=os.environ | {"HF_HUB_OFFLINE": "1"}, capture_output=True, text=True, timeout=RUN_SECONDS
        )
    except subprocess.TimeoutExpired as error:
        raise StageError(f"`quorum train` did not finish in {RUN_SECONDS:.0f} s. Retry on an idle machine.") from error
    if done.returncode:
        said = " | ".join(done.stderr.strip().splitlines()[-3:])
        raise StageError(f"`quorum train` exited with code {done.returncode}. Its last output was: {said}")


def figures(starts: Sequence[Mapping[str, Any]]) -> Figures:
    """Compute the median duration of each startup phase. `starts` holds the contents of each run's start.json.

    The result also has the median start time of each component, such as the samplers or the learner.
    """
    values: dict[str, object] = {
        "startup_over_slowest": Median(
            start["ready_seconds"] / (start["phases"][RAY] + max(start["parts"].values())) for start in starts
        ),
        "ready_seconds": Median(start["ready_seconds"] for start in starts),
        "to_first_update_seconds": Median(start["seconds"] for start in starts),
    }
    for kind in ("phases", "parts"):
        for name in dict.fromkeys(name for start in starts for name in start[kind]):
            values[f"{name.replace(' ', '_')}_seconds"] = Median(start[kind].get(name, 0.0) for start in starts)
    return values
