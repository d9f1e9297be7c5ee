"""`quorum bench startup`: a cold start of `quorum train`, from the command to the first update, phase by phase.

Every repeat is a process of its own that nothing was started for: Ray, two samplers with vLLM, two learner ranks with a
reference model, the voting service. `startup_over_slowest` is the time until everything is READY (all actors up, every
sampler holding the first weights; the command's own imports and checks included) over what no order of things could
save: Ray's start plus the slowest part that comes up beside the others. Both are of the same start, for parts
that share cores slow each other down. Files may be in the page cache: cold are the processes.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quorum.benchmarks.harness import report_progress
from quorum.benchmarks.models import prepare, small
from quorum.benchmarks.results import Figures, Median
from quorum.errors import StageError
from quorum.orchestration.records.start_times import RAY, read_start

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
"""Beside the preset `bench`: one short step, and a KL, so that the ranks load a reference too."""


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Measure."""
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
        raise StageError(f"`quorum train` took no step within {RUN_SECONDS:.0f} s") from error
    if done.returncode:
        said = " | ".join(done.stderr.strip().splitlines()[-3:])
        raise StageError(f"`quorum train` ended with code {done.returncode}: {said}")


def figures(starts: Sequence[Mapping[str, Any]]) -> Figures:
    """Medians over the repeats of what RUN/start.json tells: seconds of every phase, and of the parts of `actors`,
    which come up side by side."""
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
