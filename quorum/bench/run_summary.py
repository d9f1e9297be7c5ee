"""Summarizes the measurements of `quorum bench run` as a table and a chart, and advises on the bottleneck.

This module imports neither torch nor Ray. A user's machine can therefore draw the chart of a benchmark that ran on a
cluster.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from statistics import fmean
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.orchestration.cluster.forecast import Forecast
from quorum.orchestration.monitoring.metrics import handover_seconds
from quorum.orchestration.planning.estimate import assumed_rollouts
from quorum.orchestration.planning.measured_steps import MeasuredSteps
from quorum.orchestration.planning.tradeoffs import tradeoff_lines
from quorum.rollout.cost import DecodeCost

from ..analysis.charts import Series, line_chart, number
from ..analysis.report import report_page
from ..analysis.report.report_page import card, page, section, tradeoff_section
from ..errors import ConfigError
from ..utils.terminal import counted, format_table
from .results import Figures

PHASES = ("rollout", "vote", "learn", "sync", "wait")
"""The parts of a step's wall time. `sync` is the whole handover, and `wait` is the driver's time outside the others."""
STARVED_SHARE = 0.1
"""The fraction of a step that an asynchronous learner may wait before the samplers count as the bottleneck."""
HOST_SHARE = 0.25
"""The fraction of a step that the learner may wait for the host before the host counts as the bottleneck."""
FLAT_SHARE = 0.5
"""The threshold for advising the user to add samplers, as a fraction of the ideal gain in generation speed.

For example, doubling the samplers would ideally raise the speed by 100%. With a threshold of 0.5, the benchmark does
not suggest more samplers if the measured gain was below 50%.
"""


def phase_seconds(row: Mapping[str, Any], phase: str) -> float:
    """Return the time of one of `PHASES` in the step whose metrics are `row`."""
    return handover_seconds(row) if phase == "sync" else float(row[f"time/{phase}_seconds"])


@dataclass(frozen=True, slots=True, kw_only=True)
class Point:
    """The step times and throughput that the benchmark measured with one number of samplers."""

    samplers: int
    ranks: int
    devices: int
    """The number of GPUs that the run uses. On CPUs, each sampler worker and each learner rank counts as one."""
    overrides: tuple[str, ...]
    """The setting overrides to pass to `quorum train` to get the measured configuration."""
    first_step: int
    """Zero-based index of the first measured step in its run."""
    step_seconds: tuple[float, ...]
    """Wall time of each measured step."""
    phase_seconds: Mapping[str, float]
    """Mean wall time of each phase of a step, such as "rollout" or "learn"."""
    tokens_per_second: float
    """Completion tokens generated per second of the whole step."""
    sampler_tokens_per_second: float
    """Completion tokens per second of one sampler while it has work."""
    learner_tokens_per_second: float | None
    """The learner's throughput during updates, in completion tokens over all ranks. None if there was no update."""
    completion_tokens_mean: float
    mfu: float | None
    """Model FLOP/s utilization of the update. None on CPUs and on GPUs whose peak is unknown."""
    host_wait_seconds: float = 0.0
    """The mean of `time/host_wait_seconds`, which overlaps the phases."""
    batch_fill: float | None = None
    """The fraction of the samplers' batch capacity that was in use."""
    cost: Mapping[str, float] | None = None
    """The fitted cost of a decode pass and the longest completion's length, as `measured_cost` returns them."""
    sample: MeasuredSteps | None = None
    """The lengths and votes of the measured steps, or None if they are too few for advice."""


def summarize(config: RunConfig, points: Sequence[Point], *, device: str, is_colocated: bool) -> Figures:
    """Combine the measurements for all numbers of samplers into the result of `quorum bench run`.

    The result also names the bottleneck and gives the sampler and learner speeds for `quorum plan --rates`. Both come
    from the measurement with the most samplers.
    """
    points = sorted(points, key=lambda point: point.samplers)
    largest = points[-1]
    bottleneck = find_bottleneck(largest, is_async=config.rollout.max_off_policy_steps > 0)
    sample, can_overlap = largest.sample, not (is_colocated or _shares_cores(config, device))
    figures: dict[str, object] = {
        "bottleneck": bottleneck,
        "advice": list(_advise(config, points, bottleneck, device=device, is_colocated=is_colocated)),
        "tradeoffs": sample.tradeoffs(config, can_overlap=can_overlap) if sample else [],
        "device": device,
        "prompts_per_step": config.rollout.prompts_per_step,
        "points": [_describe_point(point, points[0]) for point in points],
    }
    for point in points:  # `--against` compares top-level numbers. Phase times are too noisy to fail a comparison.
        figures[f"tokens_per_second_{point.samplers}"] = point.tokens_per_second
        figures[f"step_seconds_{point.samplers}"] = fmean(point.step_seconds)
    if largest.learner_tokens_per_second:
        limit = sample.length_limit(config) if sample else None
        figures["rates"] = {
            "sampler_tokens_per_second": largest.sampler_tokens_per_second,
            "learner_tokens_per_second": largest.learner_tokens_per_second / largest.ranks,
            "mean_completion_tokens": largest.completion_tokens_mean,
            "sync_seconds": largest.phase_seconds["sync"],
            **({} if config.rollout.fleet else {"tensor_parallel_size": config.rollout.tensor_parallel_size}),
            **(largest.cost or {}),
            **({"length_limit": limit.model_dump()} if limit else {}),
        }
    return figures


def _describe_point(point: Point, smallest: Point) -> dict[str, object]:
    speedup = point.tokens_per_second / smallest.tokens_per_second
    values = {
        "samplers": point.samplers,
        "ranks": point.ranks,
        "devices": point.devices,
        "step_seconds": fmean(point.step_seconds),
        "step_seconds_min": min(point.step_seconds),
        "step_seconds_max": max(point.step_seconds),
        **{f"{phase}_seconds": point.phase_seconds[phase] for phase in PHASES},
        "host_seconds": point.host_wait_seconds,
        "tokens_per_second": point.tokens_per_second,
        "tokens_per_second_per_device": point.tokens_per_second / point.devices,
        "scaling_efficiency": speedup / (point.samplers / smallest.samplers),
        "sampler_tokens_per_second": point.sampler_tokens_per_second,
        "completion_tokens_mean": point.completion_tokens_mean,
        **({} if point.mfu is None else {"mfu": point.mfu}),
        **({} if point.batch_fill is None else {"batch_fill": point.batch_fill}),
        "first_step": point.first_step,
        "overrides": list(point.overrides),
    }
    return {name: round(value, 4) if isinstance(value, float) else value for name, value in values.items()}


def find_bottleneck(point: Point, *, is_async: bool) -> str:
    """Return the name of the phase that limits training speed, such as "rollout" or "learn".

    This is normally the longest phase. In asynchronous training, the measured rollout time is only the time that the
    learner waits for completions. A long wait (above `STARVED_SHARE` of the step) means that the samplers were also
    busy during the update. The update's time is then added to the rollout time. The result is "host" if the
    learner waits long for the driver, whose work is spread over all phases.
    """
    seconds = dict(point.phase_seconds)
    if is_async and seconds["rollout"] > STARVED_SHARE * fmean(point.step_seconds):
        seconds["rollout"] += seconds.pop("learn")
    longest = max(seconds, key=seconds.__getitem__)
    waits_for_host = point.host_wait_seconds > HOST_SHARE * fmean(point.step_seconds)
    return "host" if waits_for_host and longest not in ("vote", "wait") else longest


def _advise(
    config: RunConfig, points: Sequence[Point], bottleneck: str, *, device: str, is_colocated: bool
) -> Iterator[str]:
    """Yield sentences that name the settings most likely to shorten the step."""
    largest, shares_cores = points[-1], _shares_cores(config, device)
    if largest.ranks and largest.learner_tokens_per_second is None:
        yield "No measured step updated the policy, so these times leave out learning and weight sync. Raise --steps."
    if bottleneck == "rollout":
        futile = _forecast(config, largest).advice(largest.samplers, on_gpus=device == "cuda")
        yield futile or _advise_on_rollout(points, shares_cores=shares_cores, is_colocated=is_colocated)
    elif bottleneck == "learn":
        yield from _advise_on_learning(config, largest, shares_cores=shares_cores, is_colocated=is_colocated)
    elif bottleneck == "sync":
        if config.learner.lora.rank and config.sync.lora == "merged":
            yield "Set sync.lora=adapters to send only the LoRA matrices."
        if config.sync.verify_every == 1:
            yield "Set sync.verify_every=10 to compare checksums less often."
        yield "Raise rollout.prompts_per_step, so that each weight sync serves more tokens."
    elif bottleneck == "vote":
        yield "Raise voting.service.num_replicas or voting.service.num_workers to compare more answers in parallel."
    elif bottleneck == "host":
        yield "Raise voting.service.num_replicas, put run.dir on a faster disk, or give the driver a faster CPU."
    else:
        yield "Put run.dir on a faster disk, or raise rollout.prompts_per_step to spread the driver's cost per step."


def _shares_cores(config: RunConfig, device: str) -> bool:
    return device == "cpu" and config.cluster.address == "local"


def _forecast(config: RunConfig, point: Point) -> Forecast:
    """Return the cost model of a measurement. Without a fitted cost, assume the best case for more samplers."""
    fit, mean, phases = point.cost, point.completion_tokens_mean, point.phase_seconds
    if fit:
        cost, longest = DecodeCost(fit["pass_seconds"], fit["token_seconds"]), fit["longest_completion_tokens"]
    else:
        cost, longest = DecodeCost(0.0, 1 / point.sampler_tokens_per_second), mean
    learn = phases["vote"] + phases["learn"] + phases["wait"]
    return Forecast(assumed_rollouts(config, cost, mean, longest), learn, phases["sync"])


def _advise_on_rollout(points: Sequence[Point], *, shares_cores: bool, is_colocated: bool) -> str:
    last = points[-1]
    if len(points) > 1:
        previous, ideal = points[-2], last.samplers / points[-2].samplers
        gain = ideal * last.sampler_tokens_per_second / previous.sampler_tokens_per_second
        if gain - 1 < FLAT_SHARE * (ideal - 1):
            found = f"{last.samplers} samplers generate only {gain:.2f} times as fast as {previous.samplers}."
            if shares_cores:
                return f"{found} They share this machine's cores. Add nodes."
            return f"{found} Raise rollout.prompts_per_step to keep them busy."
    return f"Raise rollout.num_samplers above {last.samplers}{', with learner.num_ranks' if is_colocated else ''}."


def _advise_on_learning(config: RunConfig, point: Point, *, shares_cores: bool, is_colocated: bool) -> Iterator[str]:
    if is_colocated:
        yield f"Raise learner.num_ranks above {point.ranks}, with rollout.num_samplers."
    elif not shares_cores:
        yield f"Raise learner.num_ranks above {point.ranks}. More samplers will help little."
    if config.learner.gradient_checkpointing:
        yield "If memory allows, set learner.gradient_checkpointing=false."
    if not config.learner.lora.rank and shares_cores:
        yield "Set learner.lora.rank to train adapters instead of all weights."
    trained = config.voting.train.num_completions or config.rollout.completions_per_prompt
    yield f"Set voting.train.num_completions below {trained} to vote with all completions but train on fewer."


def read_stored_rates(path: Path) -> dict[str, Any] | None:
    """Read the sampler and learner speeds from a result file of `quorum bench run --json`.

    `quorum plan --rates` uses these speeds. The result is None if the file is not a benchmark result.

    Raises:
        ConfigError: The file is a benchmark result that has no rates.
    """
    try:
        document = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return None
    if not isinstance(document, dict) or not isinstance(figures := document.get("figures"), dict):
        return None
    if not isinstance(rates := figures.get("rates"), dict):
        raise ConfigError(
            f"--rates {path} is a benchmark result without sampler and learner rates. Measure them with "
            "`quorum bench run CONFIG --json FILE`, using a configuration that updates the policy."
        )
    return rates


# ---- Table and chart. Both are built from the figures alone, which may come from a job's RESULT line.

# The columns of the result table. Each measurement's name maps to its heading and number format.
_COLUMNS = {
    "samplers": ("samplers", "d"),
    "ranks": ("ranks", "d"),
    "step_seconds": ("step s", ".2f"),
    **{f"{phase}_seconds": (f"{phase} s", ".2f") for phase in PHASES},
    "tokens_per_second": ("tokens/s", ",.1f"),
    "tokens_per_second_per_device": ("per device", ",.1f"),
    "scaling_efficiency": ("efficiency", ".0%"),
    "batch_fill": ("batch fill", ".1%"),
    "mfu": ("MFU", ".1%"),
}
_BOTTLENECKS = {
    "rollout": "rollout (generating completions)",
    "vote": "voting",
    "learn": "learning (the policy update)",
    "sync": "weight sync",
    "wait": "the driver's own work between phases",
    "host": "the host (the driver, the write-ahead log and voting)",
}


def format_summary(figures: Mapping[str, Any]) -> str:
    """Return a table with one row per number of samplers, followed by the bottleneck and the advice."""
    lines = [format_table(_table_rows(figures["points"]), of_numbers=True), "", _describe_bottleneck(figures)]
    lines += [f"  {sentence}" for sentence in figures["advice"]]
    lines += tradeoff_lines(figures["tradeoffs"])
    if "whole_run" in figures:
        lines += ["", *_describe_whole_run(figures["whole_run"])]
    return "\n".join(lines)


def _describe_whole_run(run: Mapping[str, Any]) -> Iterator[str]:
    gpu_hours = f" and {run['gpu_hours']:,.2f} GPU-hours" if run["gpu_hours"] else ""
    yield (
        f"At these speeds, the whole run takes {run['hours']:,.2f} hours{gpu_hours}, for "
        f"{counted(run['num_steps'], 'step')} with a limit of {run['max_completion_tokens']:,} tokens."
    )
    yield "  " + ", ".join(f"{name} {seconds / 60:,.1f} min" for name, seconds in run["seconds"].items())
    yield f"  A restart of the learner from a checkpoint takes {run['restart_seconds']:,.0f} s."
    memory = run["peak_memory"]
    on_gpu = ""
    if "rank_gpu_bytes" in memory:
        on_gpu = f"{memory['rank_gpu_bytes'] / 1e9:.1f} GB of its GPU ({memory['rank_gpu_share']:.0%}) and "
    yield (
        f"  With sequences of {run['longest_tokens']:,} tokens, a learner rank's peak memory is {on_gpu}"
        f"{memory['rank_host_bytes'] / 1e9:.1f} GB of its host."
    )


def format_chart_page(figures: Mapping[str, Any], title: str, machine: str) -> str:
    """Return a self-contained HTML page with throughput and phase times against the number of samplers."""
    points = figures["points"]
    counts = [point["samplers"] for point in points]

    def series(name: str, field: str) -> Series:
        return Series(name, counts, [point[field] for point in points])

    def chart(*lines: Series) -> str:
        return line_chart(lines, x_name="samplers", span=(0.0,))

    linear = Series("linear scaling", counts, [points[0]["tokens_per_second"] * n / counts[0] for n in counts])
    throughput = chart(series("measured", "tokens_per_second"), linear)
    per_device = chart(series("measured", "tokens_per_second_per_device"))
    phases = chart(*(series(phase, f"{phase}_seconds") for phase in PHASES))
    cards = [
        card("Throughput", throughput, "Completion tokens per second of the whole step."),
        card("Throughput per device", per_device, "The same, divided by the devices of samplers and learner."),
        card("Seconds per phase", phases, "Mean over the measured steps. The phases add up to the step."),
    ]
    head, *rows = _table_rows(points)
    advice = "".join(f"<li>{escape(sentence)}</li>" for sentence in figures["advice"])
    body = (
        f'<h1>{escape(title)}</h1><p class="sub">Device: {escape(figures["device"])}. Driver: {escape(machine)}.</p>'
        f'<p class="lead">{escape(_describe_bottleneck(figures))}</p><ul>{advice}</ul>'
        f'<div class="plots">{"".join(cards)}</div>'
        + section("Measurements", report_page.table(head, rows, set(range(len(head)))))
        + tradeoff_section(figures.get("tradeoffs", ()))
    )
    return page(title, body)


def _table_rows(points: Sequence[Mapping[str, Any]]) -> list[list[str]]:
    columns = {field: column for field, column in _COLUMNS.items() if any(field in point for point in points)}
    rows = [[format(p[field], spec) if field in p else "" for field, (_, spec) in columns.items()] for p in points]
    return [[heading for heading, _ in columns.values()], *rows]


def _describe_bottleneck(figures: Mapping[str, Any]) -> str:
    phase, point = figures["bottleneck"], figures["points"][-1]
    samplers = counted(point["samplers"], "sampler")
    return (
        f"Bottleneck with {samplers}: {_BOTTLENECKS[phase]}. Each step of {number(point['step_seconds'])} s waits "
        f"{number(point[f'{phase}_seconds'])} s for it."
    )
