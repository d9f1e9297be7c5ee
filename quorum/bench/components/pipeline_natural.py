"""`quorum bench pipeline --workload natural`: whole steps of a pretrained model that answers word problems.

Quorum and the plain script use the same prompts, seeds, precision and cores, and take their steps in turn. The learning
rate is 0, so both keep generating the same tokens. The workload `natural` trains on every completion. With
`natural-defaults`, Quorum uses its default vote and `learner.skip`, so it leaves out groups without a majority.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.orchestration.cluster.diagnostics import detect_device, usable_cores
from quorum.orchestration.config_loader import load_run_config

from ...errors import ConfigError
from ...host.machine import FRESH_MEMORY, KEPT_MEMORY, enable_thread_spinning
from ..harness import (
    BenchProcess,
    report_progress,
    run_alternating,
    sample_memory,
    sampler_dtype,
    take_step,
    training_loop,
)
from ..results import Figures, Median
from .learn import matmul_rate
from .plain_script import ENVIRONMENT, LoopSettings, serve_plain_script, step_prompts

MODEL, NUM_PARAMETERS, HIDDEN_SIZE = "HuggingFaceTB/SmolLM2-135M-Instruct", 134_515_008, 576
PROMPTS, COMPLETIONS, MAX_TOKENS = 8, 8, 192
_TRAIN_ALL = ("learner.algorithm=reinforce",)  # Without a baseline, even a unanimous group has a gradient.
_DEFAULTS = ("learner.skip={}", "voting={}")
WORKLOADS = {"natural": _TRAIN_ALL, "natural-defaults": _DEFAULTS, "gsm8k": _TRAIN_ALL, "gsm8k-defaults": _DEFAULTS}
"""The overrides of the `bench` preset for each workload."""
CANDIDATES = (LoopSettings(2), LoopSettings(4), LoopSettings(8), LoopSettings(4, "eager"))
_PROBLEMS = (
    "{name} had {a} {things}. {name} gave {b} of them to a friend and then bought {c} more. How many {things} does "
    "{name} have now?",
    "A shop packs {things} in boxes of {c}. It sold {b} boxes on Monday and {a} boxes on Tuesday. How many {things} "
    "did the shop sell on the two days?",
    "{name} needs {a} {things} for a school fair and already has {b}. Each one costs {c} dollars. How much will the "
    "missing {things} cost?",
    "There are {a} {things} on one shelf and {b} on another. {name} takes {c} from the first shelf. How many more "
    "{things} are on the first shelf than on the second?",
)
_NAMES, _THINGS = ("Mia", "Omar", "Lena", "Ravi", "Tom"), ("pencils", "apples", "stamps", "candles", "notebooks")


def word_problems(count: int, seed: int) -> list[str]:
    """Return `count` arithmetic word problems of two steps each."""
    rng, problems = random.Random(seed), []
    for index in range(count):
        numbers = {"a": rng.randint(50, 99), "b": rng.randint(10, 39), "c": rng.randint(2, 9)}
        template = _PROBLEMS[index % len(_PROBLEMS)]
        problems.append(template.format(name=rng.choice(_NAMES), things=rng.choice(_THINGS), **numbers))
    return problems


def natural_config(root: Path, num_steps: int, seed: int, workload: str) -> RunConfig:
    """Write the prompts below `root`, and return the configuration of Quorum's run."""
    if workload not in WORKLOADS:
        raise ConfigError(f"Unknown --workload {workload!r}. Choose {' or '.join(WORKLOADS)}, or add --against trl.")
    root.mkdir(parents=True, exist_ok=True)
    prompts = root / "prompts.jsonl"
    prompts.write_text("".join(f"{json.dumps({'prompt': one})}\n" for one in word_problems(PROMPTS * num_steps, seed)))
    settings = {
        "model.path": MODEL,
        "data.train.0.path": str(prompts),
        "data.max_prompt_tokens": 128,
        "rollout.max_completion_tokens": MAX_TOKENS,
    }
    return step_config(root, seed, settings, WORKLOADS[workload])


def step_config(root: Path, seed: int, task: Mapping[str, object], overrides: Sequence[str]) -> RunConfig:
    """Configure one sampler and one rank that each use all cores. `task` has the settings of the model and data."""
    settings = {
        **task,
        "run.dir": str(root / "run"),
        "run.seed": seed,
        "cluster.cpus_per_sampler": usable_cores(),
        "cluster.cpus_per_rank": usable_cores(),
        "rollout.num_samplers": 1,
        "rollout.prompts_per_step": PROMPTS,
        "rollout.completions_per_prompt": COMPLETIONS,
        "rollout.dtype": sampler_dtype(),
        "learner.precision": sampler_dtype(),
        "learner.num_ranks": 1,
        "learner.learning_rate": 0,
    }
    words = [f"{name}={json.dumps(value)}" for name, value in settings.items()]
    return load_run_config("bench", [*words, *overrides])


def require_cpu(workload: str) -> None:
    """Raise ConfigError on a machine with a GPU, which the baselines of these workloads do not support."""
    if detect_device() != "cpu":
        raise ConfigError(
            f"The baseline of --workload {workload} runs only on CPUs, but this machine has a GPU. "
            "Use `quorum bench pipeline --against trl --workload real`."
        )


def baseline_environment() -> dict[str, str]:
    """Return the variables that give a baseline Quorum's CPU platform, allocator and thread settings."""
    env = ENVIRONMENT | KEPT_MEMORY | FRESH_MEMORY | {"ACCELERATE_USE_CPU": "true", "VLLM_NO_USAGE_STATS": "1"}
    env["GLIBC_TUNABLES"] = "glibc.malloc.hugetlb=1"
    enable_thread_spinning(env)
    return env


def start_script(config: RunConfig, candidates: Sequence[LoopSettings], skipped: Collection[int] = ()) -> BenchProcess:
    return BenchProcess("the plain script", serve_plain_script, config, candidates, skipped, env=baseline_environment())


def run(root: Path, repeats: int, seed: int, workload: str) -> Figures:
    """Time training steps of Quorum and of the plain script, and return the measurements by name."""
    config = natural_config(root, repeats + 2, seed, workload)
    require_cpu(workload)
    with training_loop(config) as loop:
        prompts = [step_prompts(loop, step) for step in range(repeats + 1)]
        report_progress("taking Quorum's warm-up step")
        with sample_memory(os.getpid()) as memory:
            take_step(loop)
        report_progress("starting the plain script and trying its settings to find the fastest")
        with start_script(config, CANDIDATES) as plain:
            plain.ask(prompts[0])
            pending, rate = iter(prompts[1:]), partial(matmul_rate, HIDDEN_SIZE, config.learner.precision)
            sides = partial(take_step, loop), rate, lambda: plain.ask(next(pending))
            steps = run_alternating(repeats, *sides, warm_up=0)
    return {**figures(steps), "first_step_peak_gib": max(memory), "precision": config.learner.precision}


def figures(steps: Sequence[tuple[Any, ...]], num_parameters: int = NUM_PARAMETERS) -> Figures:
    """Summarize the steps, each of which is (Quorum's metrics, the matrix rate in FLOP/s, the plain script's reply).

    `share_of_matrix_rate` counts 6 FLOPs per parameter and trained completion token. It gives the learner no credit for
    prompts, attention or the optimizer.
    """
    found: dict[str, object] = {
        "over_loop": Median(plain["step"] / ours["time/step_seconds"] for ours, _, plain in steps)
    }
    for part in ("step", "rollout", "learn"):
        found[f"{part}_seconds"] = Median(ours[f"time/{part}_seconds"] for ours, _, _ in steps)
        found[f"bare_{part}_seconds"] = Median(plain[part] for _, _, plain in steps)
    trained = [ours.get("learn/num_tokens", 0) * (1 - ours.get("learn/skipped_token_share", 0)) for ours, _, _ in steps]
    if not all(trained):
        report_progress(
            f"Quorum found nothing to train on in {trained.count(0)} of {len(steps)} steps and skipped their updates, "
            "so over_loop does not compare equal work. Use --workload natural or gsm8k for that."
        )
    settings = steps[0][2]["settings"]
    return found | {
        "share_of_matrix_rate": Median(
            tokens and 6 * num_parameters * tokens / ours["time/learn_seconds"] / rate
            for tokens, (ours, rate, _) in zip(trained, steps, strict=True)
        ),
        "matrix_gflops": Median(rate / 1e9 for _, rate, _ in steps),
        "completion_tokens_mean": Median(ours["rollout/completion_tokens_mean"] for ours, _, _ in steps),
        "trained_tokens": Median(trained),
        "bare_trained_tokens": Median(plain["tokens"] for _, _, plain in steps),
        "bare_settings": f"{settings.rows} rows, {settings.attention}, {steps[0][2]['threads']} threads",
    }
