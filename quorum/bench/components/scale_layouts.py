"""`quorum bench scale --layouts`: simulate the preset `srt` on 8 to 64 GPUs, and under the autoscaler.

Nothing here runs on a GPU. The speeds are the planner's estimates for Qwen2.5-7B on H100 GPUs, and completion lengths
are log-normal. Time is virtual, so the results do not depend on the machine or its load.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from itertools import product
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from quorum.configs.rollout_sections import AutoscaleSection
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.planning.capacity import gpu_limit
from quorum.orchestration.planning.estimate import Planner
from quorum.orchestration.planning.fit_suggestions import GB, Hardware
from quorum.orchestration.planning.layout import usual_layout
from quorum.orchestration.planning.shape import DEVICES, PUBLISHED, make_shape
from quorum.orchestration.setup.choosers.draft import Draft
from quorum.orchestration.setup.choosers.hardware import choose_gpu_layout
from quorum.orchestration.setup.choosers.memory import choose_memory_settings
from quorum.orchestration.setup.choosers.speed import choose_fastest_layout
from quorum.orchestration.setup.machine import Machine
from quorum.rollout.cost import sample_lengths

from ..harness import report_progress
from ..results import Figures, Median
from ..virtual_run import Scenario

GPUS = (8, 16, 32, 64)
MEAN_TOKENS, STEPS = 900, 48
MAX_SAMPLERS, AUTOSCALED_RANKS, NOISE = 64, 16, 0.05
AUTOSCALED_STEPS, SETTLED_STEPS = 160, 32
"""The length of an autoscaled run, and the number of its last steps that are judged."""
NEAR_BEST = 1.05
WORK = (
    "data",
    "learner.kl",
    "rollout.prompts_per_step",
    "rollout.completions_per_prompt",
    "rollout.max_completion_tokens",
)
"""The settings that a run with the defaults takes from `srt`, so that both do the same work."""


class Settled(NamedTuple):
    """The outcome of an autoscaled run, averaged over its last steps."""

    samplers: float
    fewest: int
    """The fewest samplers whose step takes at most `NEAR_BEST` times the shortest step."""
    step_over_best: float


def run(root: Path, repeats: int, seed: int) -> Figures:
    """Simulate each layout and each autoscaled run with `repeats` seeds."""
    shape, device = make_shape("Qwen2.5-7B", PUBLISHED["qwen2.5-7b"]), DEVICES["h100"]
    # The planner draws its own lengths with the seed 0.
    config, seeds = load_run_config("srt", []), range(seed + 1, seed + 1 + repeats)
    figures: dict[str, object] = {"simulated": True}
    for gpus in GPUS:
        report_progress(f"simulating {gpus} GPUs")
        planner = Planner(shape, Hardware(gpus=gpus, gpu_bytes=GB * device.memory_gb, device=device), None, MEAN_TOKENS)
        figures |= {f"{name}_{gpus}": value for name, value in compare_layouts(config, planner, seeds).items()}
        if gpus == GPUS[0]:
            figures |= compare_auto(config, planner, seeds)
    limits = AutoscaleSection(max_samplers=MAX_SAMPLERS)
    config = changed(config, {"rollout.autoscale": limits, "learner.num_ranks": AUTOSCALED_RANKS})
    for split, staleness in product(("spread", "never"), (0, 1)):
        report_progress(f"autoscaling with split_groups={split} and staleness {staleness}")
        scaled = changed(config, {"rollout.dispatch.split_groups": split, "rollout.max_off_policy_steps": staleness})
        runs = [one for at in seeds for one in settle(replace(make_scenario(scaled, planner, at), noise=NOISE))]
        report_progress(
            "; ".join(f"{one.samplers:.1f} samplers, {one.step_over_best:.3f} of the best step" for one in runs)
        )
        name = f"autoscale_{split}_staleness_{staleness}"
        figures[f"{name}_samplers"] = Median(one.samplers for one in runs)
        figures[f"{name}_samplers_over_fewest"] = Median(one.samplers / one.fewest for one in runs)
        figures[f"{name}_step_over_best"] = Median(one.step_over_best for one in runs)
    return figures


def compare_layouts(config: RunConfig, planner: Planner, seeds: range) -> dict[str, object]:
    """Simulate a sampler and a rank on every GPU, the recommended layout, and any faster asynchronous layouts."""
    gpus, fastest = planner.hardware.gpus, planner.fastest_layout(config)
    assert fastest is not None, "the model fits on eight GPUs"
    layouts = {"default": usual_layout(config, gpus).settings, "recommended": fastest[0]}
    for values, _ in planner.staler_layouts(config, fastest[1].seconds):
        layouts[f"staleness_{values['rollout.max_off_policy_steps']}"] = values
    figures: dict[str, object] = {}
    for name, values in layouts.items():
        other = changed(config, values)
        count, width = other.rollout.num_samplers, other.rollout.tensor_parallel_size
        figures[f"{name}_layout"] = (
            f"{count} samplers x {width} GPUs, {other.learner.num_ranks} ranks, {other.rollout.dispatch.split_groups}"
        )
        figures[f"{name}_step_seconds"] = Median(make_scenario(other, planner, at).step_seconds(count) for at in seeds)
        figures[f"{name}_planned_seconds"] = planner.step(other).seconds
    return figures


def compare_auto(work: RunConfig, planner: Planner, seeds: range) -> dict[str, Median]:
    """Simulate the defaults on the batch of `work`, when it only fits the memory and with its chosen layout."""
    shape, hardware = planner.shape, planner.hardware
    config = load_run_config(None, ["run.dir=unused", "model.path=unused", "data.train.0.path=unused.jsonl"])
    draft = Draft(changed(config, {name: attrgetter(name)(work) for name in WORK}), Machine.of(hardware))
    draft.limit = gpu_limit(shape, hardware, "train")  # The simulated model has no files.
    choose_gpu_layout(draft)
    choose_memory_settings(draft)
    fitted = draft.config
    choose_fastest_layout(draft)
    before, after = (
        [make_scenario(one, planner, at).step_seconds(one.rollout.num_samplers) for at in seeds]
        for one in (fitted, draft.config)
    )
    return {
        "auto_fitted_step_seconds": Median(before),
        "auto_step_seconds": Median(after),
        "auto_speedup": Median(slow / fast for slow, fast in zip(before, after, strict=True)),
    }


def make_scenario(config: RunConfig, planner: Planner, seed: int) -> Scenario:
    """Describe a simulated run of `config` with the planner's speeds and new random lengths."""
    rollout, step, model = config.rollout, planner.step(config), planner.rates(config).rollout_model(config)
    assert model is not None
    size = STEPS, rollout.prompts_per_step, rollout.completions_per_prompt
    lengths = sample_lengths(size, MEAN_TOKENS, rollout.max_completion_tokens, seed=seed)
    return Scenario(rollout, model.cost, lengths, step.learn_seconds, step.sync_seconds, model.prompt_tokens, seed=seed)


def settle(scenario: Scenario, num_steps: int = AUTOSCALED_STEPS) -> list[Settled]:
    """Autoscale from the fewest and from the most samplers, and judge both runs against fixed numbers.

    The fixed numbers are simulated without noise, because the shortest of many noisy times would be a lucky one.
    """
    limits, exact = scenario.section.autoscale, replace(scenario, noise=0.0)
    assert limits is not None
    seconds, counts = cache(exact.step_seconds), range(limits.min_samplers, limits.max_samplers + 1)
    ends = [scenario.autoscale(start, num_steps)[-SETTLED_STEPS:] for start in (counts[0], counts[-1])]
    best = min(map(seconds, [counts[-1], counts[len(counts) // 2], *ends[0], *ends[1]]))
    fewest = next(count for count in counts if seconds(count) <= NEAR_BEST * best)
    return [Settled(fmean(end), fewest, fmean(map(seconds, end)) / best) for end in ends]
