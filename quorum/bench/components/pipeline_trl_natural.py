"""`quorum bench pipeline --against trl` with a pretrained model and completions of natural length.

In each repeat, Quorum starts, trains on one rollout and exits. TRL then does the same with the same prompts and seeds.
Ray's processes therefore slow down only Quorum. Neither side warms up, because a rollout takes minutes.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.orchestration.setup.resolve import resolve

from ...errors import ConfigError
from ..harness import BenchProcess, report_progress, sample_memory, take_step, training_loop
from ..models import SyntheticBatch
from ..results import Figures, Median
from .pipeline_gsm8k import STEP_TIMEOUT_SECONDS, gsm8k_config
from .pipeline_natural import baseline_environment, natural_config, require_cpu
from .pipeline_trl import TRY_SECONDS, figures
from .plain_script import step_prompts
from .trl_engine import TrlEngine
from .trl_side import TrlWork, serve_trl, work_of_run

ROWS = {"natural": (4, 8, 16), "gsm8k": (2, 4)}
"""The micro-batch sizes that TRL tries in each workload. The model for GSM8K needs more memory for each row."""
MEMORY_SECONDS = 15.0
"""The interval between memory samples. It is long because they are taken during the timed work."""
NUM_BATCHES = 8
"""The number of batches of generated word problems. A run with the defaults needs enough of them to fill a rollout."""


def run(root: Path, repeats: int, seed: int, workload: str, data: Sequence[str] | None) -> Figures:
    """Time one rollout with its updates in Quorum and in TRL, `repeats` times, and return the measurements by name."""
    require_cpu(workload)
    pairs = []
    rows: Sequence[int] = ROWS[workload.removesuffix("-defaults")]
    for repeat in range(repeats):
        report_progress(f"repeat {repeat + 1} of {repeats}")
        config = quorum_config(root / f"repeat-{repeat}", seed + repeat, workload, data)
        ours, theirs = measure_pair(config, rows)
        rows = [theirs["rows"]]
        pairs.append((ours, theirs))
    found = dict(figures(pairs))
    for name in ("rollout_seconds", "start_seconds", "peak_gib"):
        found[name] = Median(ours[name] for ours, _ in pairs)
        found[f"trl_{name}"] = Median(theirs[name] for _, theirs in pairs)
    updates = config.learner.updates_per_step
    return found | {
        "num_updates": Median(ours["learn/num_updates"] for ours, _ in pairs),
        "passes_per_update": Median(ours["rollout/num_passes"] / updates for ours, _ in pairs),
        "trl_settings": f"vllm, {rows[0]} rows",
        "precision": config.learner.precision,
    }


def quorum_config(root: Path, seed: int, workload: str, data: Sequence[str] | None) -> RunConfig:
    """Return the configuration of Quorum's run. A workload that ends in "-defaults" gets the default settings."""
    if workload.startswith("gsm8k"):
        config = gsm8k_config(root, seed, workload, data)
    elif data:
        raise ConfigError(f"--workload {workload} generates its prompts. Remove --data, or use --workload gsm8k.")
    else:
        config = natural_config(root, NUM_BATCHES, seed, workload)
    if not workload.endswith("-defaults"):
        return config
    task = {
        "run.dir": config.run.dir,
        "run.seed": seed,
        "model.path": config.model.path,
        "data.train": [{"path": source.path} for source in config.data.train],
        "data.max_prompt_tokens": config.data.max_prompt_tokens,
        "rollout.max_completion_tokens": config.rollout.max_completion_tokens,
        "evaluation.data": [],
    }
    resolved = resolve("auto", [f"{name}={json.dumps(value)}" for name, value in task.items()])
    resolved.require_complete()
    return resolved.config


def measure_pair(config: RunConfig, rows: Sequence[int]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the measurements of Quorum and of TRL, which uses the fastest of the micro-batch sizes `rows`."""
    report_progress("starting Quorum")
    began = time.monotonic()
    with sample_memory(os.getpid(), MEMORY_SECONDS) as memory, training_loop(config) as loop:
        ours = {"start_seconds": time.monotonic() - began}
        prompts = step_prompts(loop, 0)
        ours |= take_step(loop)
    ours |= {"peak_gib": max(memory), "rollout_seconds": ours["time/rollout_seconds"]}
    _report("Quorum", ours["time/step_seconds"], ours)
    engine = TrlEngine(config, "cpu", [seed for _, seed in prompts])
    work = work_of_run(config, [tokens for tokens, _ in prompts], engine, "cpu")
    candidates = {str(size): {"rows": size, "bf16": config.learner.precision == "bfloat16"} for size in rows}
    best = _fastest(work, candidates) if len(rows) > 1 else str(rows[0])
    theirs = _measure_trl(work, candidates[best])
    _report("TRL", theirs["seconds"], theirs)
    return ours, theirs


def _report(trainer: str, seconds: float, measured: Mapping[str, Any]) -> None:
    report_progress(
        f"{trainer} took {seconds:.1f} s, including {measured['rollout_seconds']:.1f} s for the rollout, "
        f"and used {measured['peak_gib']:.1f} GiB"
    )


def _fastest(work: TrlWork, candidates: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the name of the settings with which TRL trains fastest on a small batch of random completions."""
    report_progress("trying TRL's settings to find the fastest")
    prompts = math.ceil(max(settings["rows"] for settings in candidates.values()) / work.k)
    given = SyntheticBatch(prompts, work.k, tokens=work.max_tokens // 2)
    trial = replace(work, prompts=prompts, updates=1, given=given)
    with BenchProcess("TRL", serve_trl, trial, candidates, env=baseline_environment()) as trl:
        best, tried = trl.wait_for_reply(TRY_SECONDS)
    report_progress(f"TRL's seconds per update, by micro-batch size: {tried}")
    return str(best)


def _measure_trl(work: TrlWork, settings: Mapping[str, Any]) -> dict[str, Any]:
    report_progress("starting TRL")
    began, updates = time.monotonic(), []
    with (
        BenchProcess("TRL", serve_trl, work, {"best": settings}, env=baseline_environment()) as trl,
        sample_memory(trl.pid, MEMORY_SECONDS) as memory,
    ):
        trl.wait_for_reply()
        start_seconds = time.monotonic() - began
        for _ in range(work.updates):
            trl.send_request()
            updates.append(trl.wait_for_reply(STEP_TIMEOUT_SECONDS))
    seconds = sum(update["seconds"] for update in updates)
    return {**updates[0], **settings, "seconds": seconds, "start_seconds": start_seconds, "peak_gib": max(memory)}
