"""`quorum bench run`: rehearse a user's job, and time its training steps with several numbers of samplers.

The benchmark uses the settings and the training loop of `quorum train`, without guard actions or experiment trackers.

If possible, a single run measures every number of samplers. It starts with the largest number and removes samplers
after each measurement. This is faster than adding samplers, which take time to start. It also shows immediately whether
the cluster is too small.
"""

from __future__ import annotations

import shutil
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import Any

from quorum.configs.choices import Choice, describe_choices
from quorum.configs.run_sections import OPEN_END
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.model_files import check_model_dir
from quorum.orchestration.cluster.resources import ResourcePlan
from quorum.orchestration.cluster.scaling import CALL_SECONDS, RunControl, sampler_count
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.driver.loop import TrainingLoop
from quorum.orchestration.driver.reporting.utilization import count_devices
from quorum.orchestration.planning.disk import check_disk_space
from quorum.orchestration.planning.estimate import busy_rate, measured_cost
from quorum.orchestration.planning.fit_suggestions import format_overrides
from quorum.orchestration.planning.measured_steps import sample_run
from quorum.orchestration.planning.tradeoffs import STEP_SIZE
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.choosers.draft import COMPLETION
from quorum.orchestration.setup.preflight import of_known_length
from quorum.orchestration.setup.resolve import resolve

from ..errors import ConfigError, StageError
from ..utils.progress import track
from .harness import open_attempts, report_progress, training_loop
from .rehearsal import Rehearsal
from .results import Figures
from .run_summary import PHASES, Point, phase_seconds, summarize

FIXED_SAMPLERS = ("rollout.autoscale=null", "rollout.min_samplers=1")
"""Overrides that let the benchmark decide the number of samplers."""
_WITHOUT_SIDE_EFFECTS: Mapping[str, Any] = {
    "checkpoint.every_steps": 0,
    "checkpoint.every_minutes": 0.0,
    "checkpoint.keep_best": 0,
    "checkpoint.max_models_gb": 0.0,
    "guard.on_warning": (),
    "guard.on_alarm": (),
    "report.sinks": (),
    "report.profile_steps": (),
    "run.copy_to": "",
    "run.baseline_dir": "",
    "run.num_epochs": None,
    "run.max_hours": None,
    "learner.schedule": "constant",  # A benchmark can take more steps than the schedule covers.
}
_FOLLOW_LENGTH = ("evaluation.max_prompts", "evaluation.completions_per_prompt", "checkpoint.export")
"""Settings that Quorum must not choose again for the benchmark's few steps."""
WORKLOAD = (*STEP_SIZE, "rollout.completions_per_prompt", "learner.lora.rank")
"""Settings that Quorum must not choose differently for a smaller layout."""
POLL_SECONDS = 0.05

StepMetrics = Mapping[str, float]


@dataclass(frozen=True, slots=True)
class Layout:
    """One variant of the benchmarked configuration, with a specific number of samplers."""

    job: RunConfig
    """The settings with which `quorum train` would start."""
    overrides: tuple[str, ...]
    """The setting overrides to pass to `quorum train` to get this configuration."""
    provisional: tuple[Choice, ...] = ()
    """The limits that the pilot may lower."""

    @property
    def config(self) -> RunConfig:
        """The settings of the benchmark's run."""
        return without_side_effects(self.job)

    @property
    def num_samplers(self) -> int:
        return self.config.rollout.num_started


def without_side_effects(job: RunConfig) -> RunConfig:
    """Turn off a job's scheduled saves, guard actions, limits and writes to outside services."""
    return changed(job, {name: attrgetter(name)(job) for name in _FOLLOW_LENGTH} | dict(_WITHOUT_SIDE_EFFECTS))


def measure(
    config: str | None,
    overrides: Sequence[str],
    samplers: Sequence[int],
    steps: int,
    warm_up: int,
    keep: Path | None = None,
) -> Figures:
    """Benchmark a configuration, and return the measurements and advice that `quorum bench run` prints.

    Args:
        config: Preset name or YAML file.
        overrides: Settings as `section.field=value`.
        samplers: Numbers of samplers to measure. If empty, the configuration's own number is measured.
        steps: Measured steps for each number of samplers.
        warm_up: Unmeasured first steps. Asynchronous training also discards the steps that could use groups
            generated before the number of samplers changed.
        keep: Folder for the run directories. By default they are written next to `run.dir` and then deleted.

    Raises:
        ConfigError, DataError, ResourceError: The configuration cannot run with one of these numbers of samplers.
        StageError: A stage failed, or a sampler was lost during the measured steps.
    """
    report_progress("checking the configuration, model and data")
    rehearsal = Rehearsal()
    layouts = plan_layouts(config, overrides, samplers)
    largest = layouts[0]
    if staleness := largest.job.rollout.max_off_policy_steps:
        warm_up += staleness + 1
    is_rehearsed = largest.job.run.mode == "train"
    points: list[Point] = []
    plans: list[ResourcePlan] = []
    limit: dict[str, int] = {}
    with scratch_folder(largest.job.run_path, keep) as root:
        runs = []
        for group in group_by_run(layouts):
            # The extra steps are never taken. They keep asynchronous samplers busy during the last measured step.
            num_steps = len(group) * (warm_up + steps) + staleness
            run_dir = root / f"samplers-{group[0].num_samplers}"
            runs.append((group, changed(group[0].config, {"run.dir": str(run_dir), "run.num_steps": num_steps})))
        # A late refusal would discard the earlier measurements. The first run is checked when it starts.
        for group, run_config in runs[1:]:
            report_progress(f"checking the run with {sampler_count(group[0].num_samplers)}")
            check_run(run_config)
        if is_rehearsed:
            check_disk_space(of_known_length(largest.job), check_model_dir(largest.job.model))
        for group, run_config in track(runs, "runs", lambda run: run[1].run.num_steps):
            report_progress(f"starting a run with {sampler_count(group[0].num_samplers)}")
            is_first = is_rehearsed and group[0] is largest
            with _open_loop(changed(run_config, limit), rehearsal if is_first else None, largest.provisional) as loop:
                points += [_measure_layout(loop, layout, steps, warm_up) for layout in group]
                plans.append(loop.actors.plan)
                limit = {COMPLETION: loop.config.rollout.max_completion_tokens}
    figures = summarize(changed(largest.config, limit), points, device=plans[0].device, is_colocated=plans[0].colocate)
    if not is_rehearsed:
        return figures
    whole_run = rehearsal.figures(largest.job, fmean(points[0].step_seconds), plans[0].total_gpus)
    return {**figures, "whole_run": {**whole_run, "max_completion_tokens": limit[COMPLETION]}}


@contextmanager
def _open_loop(config: RunConfig, rehearsal: Rehearsal | None, provisional: Sequence[Choice]) -> Iterator[TrainingLoop]:
    if rehearsal is None:
        with training_loop(config) as loop:
            yield loop
    else:
        with open_attempts(config) as attempts, rehearsal.open(attempts, provisional) as loop:
            yield loop


def refuse_train_only(source: str | None, overrides: Sequence[str]) -> None:
    if load_run_config(source, overrides).run.mode == "train_only":
        raise ConfigError("run.mode=train_only has no samplers to benchmark. Set run.mode to train or rollout_only.")


def step_choices(choices: Sequence[Choice]) -> list[Choice]:
    """Print the automatic choices that affect a training step, and return them without the pilot's upper limit."""
    others = ("evaluation.", "guard.", "checkpoint.", "cluster.cpus_per_")  # Each layout divides the cores anew.
    kept = [one for one in choices if not one.setting.startswith(others)]
    for line in describe_choices(kept):
        report_progress(line)
    return [one for one in kept if one.kind != "provisional"]


def provisional_choices(choices: Sequence[Choice]) -> tuple[Choice, ...]:
    return tuple(one for one in choices if one.kind == "provisional")


def plan_layouts(source: str | None, overrides: Sequence[str], samplers: Sequence[int]) -> list[Layout]:
    """Load the preset or YAML file `source` once for each number in `samplers`, from largest to smallest.

    The number of learner ranks stays fixed, unless samplers and ranks are colocated. In that case, both change
    together.

    Raises:
        ConfigError: The configuration is invalid, or its number of samplers cannot be varied.
    """
    refuse_train_only(source, overrides)
    # With wider samplers, the requested numbers would need more GPUs.
    run = resolve(source, overrides, keep_placement=bool(samplers), with_pilot=True)
    base = run.config
    # Every layout gets the settings that training would choose, so that all do the same work.
    fixed = [f"{name}={attrgetter(name)(base)}" for name in WORKLOAD]
    chosen = [one.override for one in step_choices(run.choices) if one.value != OPEN_END]
    if not samplers:
        counts = {"rollout.num_samplers": base.rollout.num_samplers, "learner.num_ranks": base.learner.num_ranks}
        words = () if base.rollout.fleet else tuple(format_overrides(base, counts).split())
        job = changed(base, {"rollout.autoscale": None, "rollout.min_samplers": 1})
        return [Layout(job, words, provisional_choices(run.choices))]
    if base.rollout.fleet:
        raise ConfigError(
            "--samplers cannot be used, because the setting rollout.fleet already fixes the number of samplers of "
            "each kind. Leave out --samplers to measure those samplers, or set rollout.fleet=[]."
        )
    is_colocated = base.cluster.colocate and run.machine is not None and run.machine.device == "cuda"
    ranks = base.learner.num_ranks
    if base.cluster.num_gpus and any(choice.setting == "learner.num_ranks" for choice in run.choices):
        ranks = max(1, min(ranks, base.cluster.num_gpus - max(samplers) * base.rollout.tensor_parallel_size))
    layouts = []
    for count in sorted(set(samplers), reverse=True):
        num_ranks = count * base.rollout.tensor_parallel_size if is_colocated else ranks
        words = tuple(format_overrides(base, {"rollout.num_samplers": count, "learner.num_ranks": num_ranks}).split())
        resized = resolve(source, [*overrides, *chosen, *fixed, *FIXED_SAMPLERS, *words], with_pilot=True)
        layouts.append(Layout(resized.config, words, provisional_choices(resized.choices)))
    return layouts


def group_by_run(layouts: Sequence[Layout]) -> list[list[Layout]]:
    """Group the configurations so that one training run can measure each group, by removing samplers as it goes.

    Consecutive configurations share a run if they differ only in the number of samplers. Any other difference needs a
    new run, such as a different number of learner ranks or of CPU cores per sampler.
    """
    groups: list[list[Layout]] = []
    for layout in layouts:
        resized = changed(groups[-1][0].config, {"rollout.num_samplers": layout.num_samplers}) if groups else None
        if resized is not None and resized.model_dump() == layout.config.model_dump():
            groups[-1].append(layout)
        else:
            groups.append([layout])
    return groups


@contextmanager
def scratch_folder(run_path: Path, keep: Path | None) -> Iterator[Path]:
    """Provide a folder for the benchmark's runs: `keep` if given, or else a temporary folder next to `run.dir`.

    The temporary folder shares the storage of `run.dir`, because disk speed affects the step time and learner ranks
    on other nodes must be able to reach it.
    """
    if keep is not None:
        yield keep.absolute()
        return
    root = run_path.absolute().parent / f".bench-{uuid.uuid4().hex[:12]}"
    try:
        yield root
    finally:
        shutil.rmtree(root, ignore_errors=True)


def _measure_layout(loop: TrainingLoop, layout: Layout, steps: int, warm_up: int) -> Point:
    count = layout.num_samplers
    _scale_down(loop, count)
    report_progress(f"{sampler_count(count)}: warming up")
    for _ in range(warm_up):
        loop.step()
    first_step, rows = loop.state.step, []
    for number in range(1, steps + 1):
        report_progress(f"{sampler_count(count)}: measuring step {number} of {steps}")
        rows.append(loop.step())
    loop.log.flush()
    sample = sample_run(RunReader(loop.run_dir.path), range(first_step, loop.state.step))
    return replace(make_point(layout, loop.actors.plan, first_step, rows), sample=sample)


def _scale_down(loop: TrainingLoop, count: int) -> None:
    """Scale the run down to `count` samplers as `quorum scale` does, and wait until the surplus samplers have left."""
    pool, scaling = loop.actors.pool, loop.run.scaling
    assert pool is not None and scaling is not None, "run.mode=train_only was refused"
    if pool.supervisor.num_wanted == count:
        return
    report_progress(f"scaling the run down to {sampler_count(count)}")
    RunControl(loop.run_dir.path, scaling.control).scale(count)
    timeout = CALL_SECONDS + loop.config.deadlines.stop_seconds
    deadline = time.monotonic() + timeout
    while len(pool.samplers) > count:
        if time.monotonic() > deadline:
            raise StageError(
                f"Scaling down to {count} samplers did not finish within {timeout:g} s. "
                f"The run still has {len(pool.samplers)} samplers. "
                "Raise deadlines.stop_seconds, or benchmark each number of samplers separately."
            )
        loop.rollout.poll(POLL_SECONDS)
        time.sleep(POLL_SECONDS)  # The call above does not block while no group is being generated.


def check_undisturbed(rows: Sequence[StepMetrics], count: int, first_step: int) -> None:
    """Raise StageError unless `count` samplers generated each of the steps `rows` without a failure."""
    for step, row in enumerate(rows, first_step + 1):
        if row["rollout/num_lost"] or row["rollout/num_samplers"] != count or "rollout/tokens_per_second" not in row:
            raise StageError(
                f"Step {step} cannot be used for the benchmark, because generation was disturbed. "
                f"Ready samplers: {row['rollout/num_samplers']:g} (expected {count}). "
                f"Failed samplers: {row['rollout/num_lost']:g} (expected 0). "
                f"Finished prompts: {row['rollout/num_groups']:g} (expected at least 1). "
                "See the run's output for the cause, and run the benchmark again."
            )


def make_point(layout: Layout, plan: ResourcePlan, first_step: int, rows: Sequence[StepMetrics]) -> Point:
    """Average the metrics of the steps (`rows`) that were measured with one number of samplers.

    Means are used instead of medians, so that the times of the phases add up to the step time. Asynchronous steps can
    also alternate between short and long, which would bias a median.

    Raises:
        StageError: A step did not run with the intended number of samplers.
    """
    count, is_async = layout.num_samplers, layout.config.rollout.max_off_policy_steps > 0
    check_undisturbed(rows, count, first_step)

    def mean_of(metric: str) -> float | None:
        values = [row[metric] for row in rows if metric in row]
        return fmean(values) if values else None

    generating = "time/step_seconds" if is_async else "time/rollout_seconds"
    seconds = [row["time/step_seconds"] for row in rows]
    return Point(
        samplers=count,
        ranks=plan.num_ranks,
        devices=count_devices(plan, count),
        overrides=layout.overrides,
        first_step=first_step,
        step_seconds=tuple(seconds),
        phase_seconds={phase: fmean(phase_seconds(row, phase) for row in rows) for phase in PHASES},
        host_wait_seconds=fmean(row.get("time/host_wait_seconds") or 0.0 for row in rows),
        tokens_per_second=sum(row["rollout/tokens_per_second"] * row[generating] for row in rows) / sum(seconds),
        sampler_tokens_per_second=fmean(busy_rate(dict(row), overlaps=is_async) for row in rows),
        learner_tokens_per_second=mean_of("learn/tokens_per_second"),
        completion_tokens_mean=fmean(row["rollout/completion_tokens_mean"] for row in rows),
        mfu=mean_of("learn/mfu_share"),
        batch_fill=mean_of("rollout/batch_fill_share"),
        cost=measured_cost(rows),
    )
