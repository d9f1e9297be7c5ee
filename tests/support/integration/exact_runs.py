"""The fault-free baseline run, and assertions that a run with kills, resumes or restarts is identical to it."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from functools import cache
from pathlib import Path

from quorum.orchestration.monitoring.metrics import METRICS, read_metrics
from tests.support.integration.demo_data import write_data
from tests.support.integration.run_helpers import history

STEPS, PROMPTS, K, SAVED_EVERY = 8, 32, 8, 2
OF_THE_AUDIT = {f"eval/{name}_accuracy" for name in ("average", "majority", "pass", "greedy")} | {
    "eval/generation_verification_gap",
    "eval/num_prompts",
    "eval/completion_tokens_mean",
}
"""The evaluation metrics that depend on the ground truth."""
FAST = ("deadlines.rollout_seconds=30", "deadlines.probe_seconds=5", "rollout.restart.max_backoff_seconds=2")
"""Short timeouts for runs whose processes are killed."""
OF_THIS_RUN_ALONE = {
    "rollout/num_recovered",
    "rollout/prefilled_ratio",
    "rollout/num_samplers",
    "rollout/num_lost",
    "rollout/num_requeued",
    "rollout/idle_share",
    "rollout/batch_size_mean",
    "rollout/batch_fill_share",
    "rollout/length_bias_ratio",
    "rollout/num_passes",
    "rollout/cache_used_share",
    "rollout/cache_limited_share",
    "rollout/num_preemptions",
    "rollout/peak_memory_bytes",
    "learn/peak_memory_bytes",
    "learn/peak_memory_share",
    "learn/idle_share",
    "learn/mfu_share",
    "time/bubble_share",
    "sync/num_checked_tensors",
    "vote/num_replicas",
}
"""Metrics that may differ between identical runs: prefill counts after a resume, sampler events and time fractions."""


@cache
def data_folder(*, corrupted: bool = False) -> Path:
    """Return a temporary folder with train.jsonl, which these runs read four times, and test.jsonl.

    Corrupted files have the same prompts, but every ground-truth answer is wrong.
    """
    folder = Path(tempfile.mkdtemp(prefix="quorum-test-prompts-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return write_data(folder, corrupted=corrupted, num_train=2 * PROMPTS)


def data(*, corrupted: bool = False) -> tuple[str, str]:
    """Return the overrides that select the files of `data_folder`."""
    folder = data_folder(corrupted=corrupted)
    return f"data.train=[{{path: {folder / 'train.jsonl'}}}]", f"evaluation.data=[{{path: {folder / 'test.jsonl'}}}]"


def plain_arguments(run: Path, *overrides: str) -> list[str]:
    """Return `quorum` arguments for a short run of the demo's model with two samplers and two ranks."""
    return [
        "train",
        "demo",
        f"run.dir={run}",
        f"run.num_steps={STEPS}",
        f"rollout.prompts_per_step={PROMPTS}",
        f"rollout.completions_per_prompt={K}",
        "learner.learning_rate=3e-4",
        *data(),
        "evaluation.completions_per_prompt=8",
        f"checkpoint.every_steps={SAVED_EVERY}",
        *overrides,
    ]


def arguments(run: Path, *overrides: str) -> list[str]:
    """Return arguments for the same run with less monitoring, fault injection in ranks, and one sampler by default."""
    return plain_arguments(
        run,
        "run.plugins=[tests.support.integration.saboteur]",
        "learner.algorithm=sabotaged",
        "rollout.num_samplers=1",
        "report.tensorboard=false",
        "report.audit=false",
        *overrides,
    )


def environment(folder: Path) -> dict[str, str]:
    """Return an environment that names the folder whose files trigger faults."""
    folder.mkdir(exist_ok=True)
    return os.environ | {"SABOTAGE": str(folder)}  # The ranks read this in tests.support.integration.saboteur.


def assert_same(run: Path, other: Path) -> None:
    """Assert that two runs have the same canonical ledger, groups, weights and metrics, except for timings."""
    ours, theirs = history(run), history(other)
    assert ours.ledger == theirs.ledger
    assert ours.groups == theirs.groups
    assert ours.weights == theirs.weights
    assert measured(run) == measured(other)


def measured(run: Path) -> list[dict[str, float]]:
    """Return a run's reproducible metrics by step, without those that depend on the ground truth."""
    timed = {name for name, spec in METRICS.items() if spec.unit in ("seconds", "tokens/s") or name.startswith("gpu/")}
    audited = {name for name in METRICS if name.startswith("audit/")} | OF_THE_AUDIT
    kept = {"step", *METRICS} - audited - timed - OF_THIS_RUN_ALONE
    rows = read_metrics(run).to_pylist()
    return [{name: value for name, value in row.items() if name in kept and value is not None} for row in rows]
