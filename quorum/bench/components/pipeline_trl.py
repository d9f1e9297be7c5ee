"""`quorum bench pipeline --against trl`: whole training steps of Quorum and of TRL's GRPOTrainer.

Both trainers use the same model, prompt order, group size, length limit, temperature, majority-vote reward, optimizer
(AdamW in float32) and CPU cores. Each trainer generates its own completions, so the times are compared only if the mean
completion lengths agree. The benchmark first tries several TRL settings and then uses the fastest.

The preset `bench` turns `learner.skip` off, so that Quorum computes every completion, as TRL does. Only the workload
`pretrained-adaptive` lets Quorum skip work. The pretrained workloads also compare the time to reach the same accuracy.

Both trainers generate with vLLM. TRL uses its colocated mode.

Quorum and TRL normally alternate, one step each. With a large model, they do not fit in memory together, so TRL takes
all its steps before Quorum starts.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any

from quorum.orchestration.cluster.diagnostics import detect_device, usable_cores
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.planning.shape import Sizes

from ...errors import ConfigError, StageError
from ...experiments.costs import CostCurve, cost_ratio
from ..harness import (
    BenchProcess,
    report_progress,
    run_alternating,
    sample_memory,
    sampler_dtype,
    take_step,
    training_loop,
    user_hub_mode,
)
from ..models import SHAPES, prepare, small
from ..results import Figures, Median
from .pipeline_natural import WORKLOADS as NATURAL_WORKLOADS
from .pipeline_natural import baseline_environment
from .pretrained import Task, greedy_completions, prepare_task
from .trl_engine import TrlEngine
from .trl_side import TrlWork, serve_trl

TRY_SECONDS = 1800.0
"""The timeout for TRL to try all of its candidate settings."""
SAME_LENGTH = 0.1
"""The largest accepted relative difference between the two trainers' mean completion lengths."""


@dataclass(frozen=True, slots=True)
class Workload:
    """The model size and batch size on which Quorum and TRL are compared."""

    sizes: Sizes | str
    """The shape of a model with random weights, or the name of a preset with a pretrained model and its prompts."""
    prompts: int
    k: int
    max_tokens: int
    rows: tuple[int, ...]
    """The micro-batch sizes that TRL tries."""
    ours: tuple[str, ...] = ()
    """Additional overrides for Quorum's run."""
    is_large: bool = False
    """Whether the model is so large that Quorum and TRL do not fit in memory together.

    If so, the two trainers run one after the other, and all completions run to the length limit.
    """

    @property
    def is_toy(self) -> bool:
        """Whether the model is a small one with random weights."""
        return not isinstance(self.sizes, str) and not self.is_large


_ONE_OF_EACH = ("rollout.num_samplers=1", "learner.num_ranks=1", "learner.max_tokens_per_micro_batch=16384")
_SKIPPING = (
    "learner.skip.enabled=true",
    "rollout.adaptive={first_wave: 3, full_share: 0.125}",
    "voting.elect.tie=seeded",  # Ties that depend on the order of the completions make the loss weights noisier.
)
WORKLOADS = {
    "spread": Workload(small(256, 4), 32, 16, 192, (16, 64)),
    "short": Workload(small(128, 3), 64, 16, 4, (256, 1024), ("learner.max_tokens_per_micro_batch=8192",)),
    "real": Workload(SHAPES["qwen2.5-0.5b"], 2, 4, 48, (8,), _ONE_OF_EACH, is_large=True),
    "pretrained": Workload("short/sums-in-words", 32, 8, 3, (32, 64), _ONE_OF_EACH),
    "pretrained-adaptive": Workload("short/sequences", 24, 16, 4, (32, 64), (*_ONE_OF_EACH, *_SKIPPING)),
}
"""The model and batch sizes that the option `--workload` can select, by name.

The workload `spread` has a 3.2M-parameter model and completions that average 77 tokens. The workload `short` has a
0.6M-parameter model and very short completions, so communication between processes takes most of its time.
"""
REAL_ON_GPU = Workload(
    SHAPES["qwen2.5-1.5b"], 64, 8, 512, (16,), (*_ONE_OF_EACH, "learner.precision=bfloat16"), is_large=True
)


def run(root: Path, repeats: int, seed: int, workload: str) -> Figures:
    """Time training steps of Quorum and of TRL, and return the measurements by name.

    `workload` is a key of `WORKLOADS`, and selects the model and batch size. Raises ConfigError if it is unknown.
    """
    if workload not in WORKLOADS:
        known = ", ".join([*WORKLOADS, *NATURAL_WORKLOADS])
        raise ConfigError(f"Unknown --workload {workload!r}. Choose one of: {known}.")
    device = detect_device()
    work = REAL_ON_GPU if workload == "real" and device == "cuda" else WORKLOADS[workload]
    return measure(work, root, device, repeats, seed)


def measure(work: Workload, root: Path, device: str, repeats: int, seed: int) -> Figures:
    """Time `repeats` training steps of Quorum and of TRL on "cpu" or "cuda", and return the measurements by name.

    Raises StageError if the two trainers' completions differ too much in length for a fair comparison.
    """
    dtype = "bfloat16" if device == "cuda" or not work.is_large else "float32"
    num_prompts = work.prompts * (repeats + 2)
    env = baseline_environment() if device == "cpu" else {}
    if isinstance(work.sizes, str):
        task = prepare_task(work.sizes, root, num_prompts, seed)
        words = list(task.overrides)
        env |= user_hub_mode()  # TRL starts first, so it downloads the model.
    else:
        task = None
        words = prepare(root, work.sizes, num_prompts, seed, dtype=dtype, ends=not work.is_large, device=device)
    config = load_run_config("bench", [*quorum_overrides(work, device), *words, f"run.dir={root / 'run'}"])
    data, rate = str(config.data.train[0].path), config.learner.learning_rate
    trl_work = TrlWork(config.model.path, work.prompts, work.k, rate, data, work.max_tokens, device)
    trl_work = replace(trl_work, seed=seed, temperature=config.rollout.temperature, engine=TrlEngine(config, device))
    extra: Figures = {}
    report_progress("starting TRL and trying its settings to find the fastest")
    trial = trl_work if task is None else replace(trl_work, prompts=max(1, max(work.rows) // work.k))
    with BenchProcess("TRL", serve_trl, trl_work, candidates(work, device), trial, env=env) as trl:
        best, tried = trl.wait_for_reply(TRY_SECONDS)
        report_progress(f"TRL will use the settings {best!r}. Seconds per step with each candidate: {tried}")
        if work.is_large:
            with sample_memory(trl.pid) as held_by_trl:
                theirs = run_alternating(repeats, trl.ask)
        else:
            with training_loop(config) as loop:
                if task is None:
                    steps = run_alternating(repeats, partial(take_step, loop), trl.ask)
                else:
                    steps, extra = _train_and_evaluate(task, loop, trl, repeats)
    if work.is_large:
        with sample_memory(os.getpid()) as held, training_loop(config) as loop:
            ours = run_alternating(repeats, partial(take_step, loop))
        steps = [(*mine, *other) for mine, other in zip(ours, theirs, strict=True)]
        extra = {"peak_gib": max(held), "trl_peak_gib": max(held_by_trl)}
    return {**figures(steps), **extra, "trl_tried_seconds": tried[best], "trl_settings": best}


def _train_and_evaluate(
    task: Task, loop: TrainingLoop, trl: BenchProcess, repeats: int
) -> tuple[list[tuple[Any, ...]], Figures]:
    """Let Quorum and TRL take steps in turn, and measure both models' greedy accuracy around every step.

    If Quorum is behind after TRL's last step, it continues until it reaches TRL's accuracy or TRL's training time.

    Returns:
        One pair (Quorum's metrics, TRL's metrics) for each step after the warm-up, and the `accuracy_figures`.
    """
    ours, theirs = [(0.0, task.accuracy(greedy_completions(loop)))], [(0.0, task.accuracy(trl.ask(task.test_prompts)))]

    def quorum_step() -> Any:
        metrics = take_step(loop)
        ours.append((ours[-1][0] + metrics["time/step_seconds"], task.accuracy(greedy_completions(loop))))
        return metrics

    def trl_step() -> Any:
        metrics = trl.ask()
        theirs.append((theirs[-1][0] + metrics["seconds"], task.accuracy(trl.ask(task.test_prompts))))
        return metrics

    steps = run_alternating(1 + repeats, quorum_step, trl_step, warm_up=0)  # The warm-up step also trains the models.
    trl_seconds, target = theirs[-1]
    while ours[-1][0] < trl_seconds and all(accuracy < target for _, accuracy in ours):
        report_progress(f"Quorum is at {ours[-1][1]:.1%} accuracy and TRL at {target:.1%}, so Quorum continues")
        quorum_step()
    return steps[1:], accuracy_figures(ours, theirs)


def accuracy_figures(ours: CostCurve, theirs: CostCurve) -> Figures:
    """Compare how soon Quorum and TRL reach TRL's final accuracy. Evaluations do not count toward the times.

    The speedup `to_accuracy_over_trl` is omitted if TRL did not improve or if Quorum never reached its accuracy.
    """
    ratio = cost_ratio(ours, theirs)
    return {
        **({} if ratio is None else {"to_accuracy_over_trl": ratio}),
        "base_accuracy": ours[0][1],
        "final_accuracy": ours[-1][1],
        "trl_final_accuracy": theirs[-1][1],
        "num_steps": len(ours) - 1,
        "trl_num_steps": len(theirs) - 1,
    }


def figures(steps: Sequence[tuple[Any, ...]]) -> Figures:
    """Compute the median step time, completion length and reward of Quorum and of TRL, and Quorum's speedup.

    `steps` holds one pair (Quorum's metrics, TRL's metrics) for each step.

    Raises:
        StageError: The mean completion lengths differ too much for the times to be compared.
    """
    tokens = [ours["rollout/completion_tokens_mean"] for ours, _ in steps]
    trl_tokens = [trl["completions/mean_length"] for _, trl in steps]
    if abs(mean(tokens) - mean(trl_tokens)) > SAME_LENGTH * mean(trl_tokens):
        raise StageError(
            f"Completions average {mean(tokens):.1f} tokens with Quorum and {mean(trl_tokens):.1f} with TRL, so the "
            "times cannot be compared. Raise --repeats to average over more completions."
        )
    return {
        "over_trl": Median(trl["seconds"] / ours["time/step_seconds"] for ours, trl in steps),
        "step_seconds": Median(ours["time/step_seconds"] for ours, _ in steps),
        "trl_step_seconds": Median(trl["seconds"] for _, trl in steps),
        "completion_tokens_mean": Median(tokens),
        "trl_completion_tokens_mean": Median(trl_tokens),
        "reward_mean": Median(ours["vote/reward_mean"] for ours, _ in steps),
        "trl_reward_mean": Median(trl["reward"] for _, trl in steps),
    }


def quorum_overrides(work: Workload, device: str) -> list[str]:
    """Return the overrides that make the `bench` preset run this workload in Quorum.

    For a fair comparison, Quorum's generation and its update may each use as many CPU cores as TRL does.
    """
    cores = max(1, usable_cores() // 2) if work.is_toy else usable_cores()
    return [
        f"cluster.cpus_per_sampler={cores}",
        f"cluster.cpus_per_rank={cores}",
        "data.shuffle=false",  # TRL reads the prompts in file order.
        f"rollout.prompts_per_step={work.prompts}",
        f"rollout.completions_per_prompt={work.k}",
        f"rollout.max_completion_tokens={work.max_tokens}",
        f"rollout.dtype={sampler_dtype(device)}",
        *((*_ONE_OF_EACH, "cluster.colocate=true") if device == "cuda" else ()),
        *work.ours,
    ]


def candidates(work: Workload, device: str) -> dict[str, dict[str, Any]]:
    """Return the TRL configurations to try in search of the fastest, as {description: settings}."""
    is_half = device == "cuda" and work.is_large
    return {f"vllm, {rows} rows": {"rows": rows, "bf16": is_half} for rows in work.rows}
