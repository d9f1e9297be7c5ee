"""Formats the result of `quorum plan` as text or as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from textwrap import fill
from typing import Any

from quorum.configs.sections import changed
from quorum.utils.terminal import counted

from .disk import DiskNeed, planned_need
from .estimate import Estimate, Step
from .fit_suggestions import GB, format_overrides
from .gpu_budget import HEADROOM, learner_gpu_bytes
from .operations import recomputed_layers
from .routes import route_bytes
from .tradeoffs import tradeoff_lines
from .whole_run import WholeRun, estimate_whole_run


def render(plan: Estimate) -> str:
    """Format the plan for a terminal. One GB is 10^9 bytes."""
    lines = [*_model(plan), "", *_learner(plan), "", *_sampler(plan), "", *_disk(plan), "", *_steps(plan)]
    if plan.config.run.mode == "train":
        lines += ["", *_whole_run(plan)]
    if plan.advice:
        lines += ["", fill(plan.advice, 120)]
    if note := plan.fp8_note:
        lines += ["", note]
    lines += tradeoff_lines(plan.tradeoffs)
    if plan.tradeoffs and not plan.is_measured:
        lines += ["", "  Advice on the length limit needs measured votes. Pass a run or a benchmark result to --rates."]
    for warning in plan.warnings:
        lines += ["", f"warning: {warning}"]
    if plan.problems:
        lines += ["", "does not fit:"] + [f"  - {problem}" for problem in plan.problems]
    return "\n".join(lines)


def _number(value: float) -> str:
    """Format a number with two decimals, or with two significant digits if it is below 0.1."""
    return f"{value:,.2f}" if value >= 0.1 or not value else f"{value:.2g}"


def _model(plan: Estimate) -> Iterator[str]:
    shape, hardware = plan.shape, plan.hardware
    yield (
        f"{shape.name}: {_number(shape.num_parameters / 1e9)} B parameters, {shape.layers} layers, hidden size "
        f"{shape.hidden}, vocabulary {shape.vocabulary:,}"
    )
    yield f"{counted(hardware.gpus, 'GPU')} of {hardware.gpu_bytes / GB:.0f} GB, {hardware.gpus_per_node} per node"


def _size(name: str, num_bytes: float, note: str = "") -> str:
    return f"  {name:<38}{_number(num_bytes / GB):>9} GB  {note}".rstrip()


def _learner(plan: Estimate) -> Iterator[str]:
    section, memory, room = plan.config.learner, plan.learner, plan.hardware.usable
    offload = f", offload {section.offload}" if section.offload != "none" else ""
    yield f"learner rank (1 of {section.num_ranks}, ZeRO-{section.stage}{offload}, {section.precision})"
    for part in memory.parts:
        when = "" if part.phase == "always" else f"phase: {part.phase}"
        yield _size(part.name, part.num_bytes, f"{'host  ' if part.place == 'host' else ''}{when}")
    peak = learner_gpu_bytes(plan.config, plan.shape)
    if not plan.sampler.sleeps:
        peak = memory.peak("device") + plan.sampler.limit_bytes
        yield _size("engine, which stays awake", plan.sampler.limit_bytes)
    elif sleeping := peak - memory.peak("device"):
        yield _size("sleeping engine", sleeping)
    verdict = "fits" if peak <= room else "DOES NOT FIT"
    yield _size("peak on the device", peak, f"{verdict} in {room / GB:.1f} GB ({HEADROOM:.0%} of the device)")
    if section.gradient_checkpointing:
        recomputed = recomputed_layers(plan.config, plan.shape, plan.hardware.gpu_bytes)
        others = "; the others keep activations in free memory" if recomputed < plan.shape.layers else ""
        yield f"  {recomputed} of {plan.shape.layers} layers are recomputed{others}"
    if plan.config.cluster.colocate:
        yield _size("offloaded while samplers generate", plan.offloaded_bytes)
    yield _size("peak on the host, for a whole node", plan.host_bytes_per_node)
    yield _size("sent to other ranks in each step", plan.zero_bytes)
    routes = route_bytes(plan.config, plan.shape)
    if routes.per_step:
        yield _size("routes of a step, at most", routes.per_step, "in Ray's object store")


def _disk_need(plan: Estimate) -> DiskNeed:
    num_steps = estimate_whole_run(plan.config, plan.planner).num_steps
    return planned_need(changed(plan.config, {"run.num_steps": num_steps}), plan.shape)


def _disk(plan: Estimate) -> Iterator[str]:
    need = _disk_need(plan)
    yield "disk of the run directory"
    if need.num_checkpoints:
        yield _size("a checkpoint on disk", need.checkpoint, f"up to {need.num_checkpoints} on disk at a time")
        yield _size("exported model", need.export, f"up to {need.num_models} on disk at a time")
    yield _size("completions, at most", need.groups, "if all reach the length limit")
    if need.routes:
        yield _size("routes on disk, at most", need.routes, "deleted after each checkpoint")
    yield _size("whole run, at most", need.total)


def _sampler(plan: Estimate) -> Iterator[str]:
    sampler = plan.sampler
    yield f"sampler worker (1 of {plan.config.rollout.num_started * plan.config.rollout.tensor_parallel_size})"
    yield from (_size(part.name, part.num_bytes) for part in sampler.memory.parts)
    yield _size("engine memory limit", sampler.limit_bytes)
    yield f"  KV cache: {sampler.kv_bytes_per_token / 1e3:.1f} kB per token, {sampler.cached_tokens:,} tokens"
    yield (
        f"  concurrent completions: {sampler.concurrent_full:,} at the maximum length of "
        f"{plan.config.max_model_len:,} tokens, {sampler.concurrent_mean:,} at the mean length of "
        f"{plan.rates.mean_completion_tokens:,.0f}"
    )


def _steps(plan: Estimate) -> Iterator[str]:
    rates, best = plan.rates, plan.recommended
    yield f"rates: {rates.source}"
    yield (
        f"  {rates.sampler_tokens_per_second:,.0f} completion tokens/s per sampler, "
        f"{rates.learner_tokens_per_second:,.0f} per rank"
    )
    if rates.cost is None:
        yield "  these rates have no pass_seconds, so the times ignore long completions and overrate more samplers"
    else:
        yield (
            f"  a decode pass takes {_number(1e3 * rates.cost.pass_seconds)} ms, plus "
            f"{_number(1e3 * rates.token_seconds)} ms per running completion; lengths are assumed to be log-normal"
        )
    parts = "".join(part.rjust(10) for part in ("rollout", "learn", "sync", "step"))
    yield f"  {'':<11}{'samplers':>11}{'ranks':>7}{'GPUs':>6}{parts}  GPU-h"
    yield _step_line(plan, "configured", plan.configured)
    if plan.configured.host_seconds >= 0.1:
        yield f"  the step includes {_number(plan.configured.host_seconds)} s in which the GPUs wait for the host"
    yield f"  {plan.prompts_per_hour(plan.configured):,.0f} prompts per hour (simulated)"
    if likely := plan.seconds_range(plan.configured):
        yield f"  expect {_number(likely[0])} to {_number(likely[1])} s per step, judging by other trainers' runs"
        if plan.shape.num_in_experts:
            yield "  this mixture-of-experts model may be slower, because Quorum has no expert parallelism"
    if best is None:
        yield "  no split of these GPUs fits"
    else:
        yield _step_line(plan, "best split" if plan.fastest else "recommended", best)
        split = {"rollout.num_samplers": best.num_samplers, "learner.num_ranks": best.num_ranks}
        yield f"  with {format_overrides(plan.config, split)}"
    if plan.fastest:
        settings, step = plan.fastest
        yield _step_line(plan, "recommended", step)
        yield f"  with {settings}"


def _whole_run(plan: Estimate) -> Iterator[str]:
    config = plan.config
    run = estimate_whole_run(config, plan.planner)
    updates = counted(run.num_steps * config.learner.updates_per_step, "update")
    yield f"whole run: {60 * run.hours:,.1f} min for {updates} in {counted(run.num_steps, 'step')} (simulated)"
    if run.num_steps < config.run.num_steps:
        yield f"  run.max_hours={config.run.max_hours:g} ends the run"
    yield "  " + ", ".join(f"{name} {seconds / 60:,.1f} min" for name, seconds in run.parts._asdict().items())
    totals = _run_totals(plan, run)
    cost = f", cost {totals['cost']:,.2f}" if "cost" in totals else ""
    yield f"  {_number(totals['gpu_hours'])} GPU-hours{cost}"
    if plan.by_length:
        yield "  the time depends on the completions' length, from which the pilot chooses the limit:"
        yield f"  {'mean tokens':>14}{'limit':>9}{'whole run':>14}{'steps':>9}"
    for mean, limit, seconds, num_steps in plan.by_length:
        yield f"  {mean:>14,.0f}{limit:>9,}{seconds / 60:>10,.1f} min{num_steps:>9,}"


def _run_totals(plan: Estimate, run: WholeRun) -> dict[str, float]:
    gpu_hours = plan.hardware.gpus * run.hours
    cost = {"cost": gpu_hours * plan.hardware.price} if plan.hardware.price else {}
    return {"num_steps": run.num_steps, "hours": run.hours, "gpu_hours": gpu_hours, **cost}


def _step_line(plan: Estimate, name: str, step: Step) -> str:
    hours = plan.gpu_hours(step)
    cost = f"  cost {hours * plan.hardware.price:,.2f}" if plan.hardware.price else ""
    seconds = (step.rollout_seconds, step.learn_seconds, step.sync_seconds, step.seconds)
    return (
        f"  {name:<11}{step.num_samplers:>11}{step.num_ranks:>7}{step.gpus:>6}"
        + "".join(f"{_number(one)}s".rjust(10) for one in seconds)
        + f"  {hours:.3f}{cost}  slower: {step.limited_by}, {'asynchronous' if step.overlaps else 'synchronous'}"
    )


def as_json(plan: Estimate) -> dict[str, Any]:
    """Return the plan as JSON-compatible values, with sizes in bytes and times in seconds."""
    sampler, learner = plan.sampler, plan.learner
    run = estimate_whole_run(plan.config, plan.planner)
    trains = plan.config.run.mode == "train"
    counts = ("kv_bytes_per_token", "cached_tokens", "concurrent_full", "concurrent_mean", "max_sequences")
    return {
        "model": plan.shape.name,
        "num_parameters": plan.shape.num_parameters,
        "gpus": plan.hardware.gpus,
        "gpu_bytes": plan.hardware.gpu_bytes,
        "learner": {
            "parts": [
                {"name": p.name, "bytes": round(p.num_bytes), "place": p.place, "phase": p.phase} for p in learner.parts
            ],
            "device_bytes": round(learner.peak("device")),
            "host_bytes": round(learner.peak("host") + plan.offloaded_bytes),
            "offloaded_bytes": round(plan.offloaded_bytes),
            "host_bytes_per_node": round(plan.host_bytes_per_node),
            "sent_bytes_per_step": round(plan.zero_bytes),
        },
        "sampler": {
            "parts": [{"name": p.name, "bytes": round(p.num_bytes)} for p in sampler.memory.parts],
            **{name: getattr(sampler, name) for name in counts},
        },
        "route_bytes": route_bytes(plan.config, plan.shape)._asdict(),
        "disk_bytes": round(_disk_need(plan).total),
        "simulated": True,
        "rates": plan.rates.model_dump(),
        "configured": _step_json(plan, plan.configured),
        "run_seconds": {**run.parts._asdict(), "total": sum(run.parts)} if trains else None,
        "whole_run": _run_totals(plan, run) if trains else None,
        "max_completion_tokens": plan.config.rollout.max_completion_tokens,
        "by_length": [row._asdict() for row in plan.by_length],
        "recommended": None if plan.recommended is None else _step_json(plan, plan.recommended),
        "alternatives": [{"settings": settings, **_step_json(plan, step)} for settings, step in plan.alternatives],
        "fastest": plan.fastest and {"settings": plan.fastest[0], **_step_json(plan, plan.fastest[1])},
        "advice": plan.advice,
        "tradeoffs": list(plan.tradeoffs),
        "problems": list(plan.problems),
        "warnings": list(plan.warnings),
    }


def _step_json(plan: Estimate, step: Step) -> dict[str, Any]:
    hours = plan.gpu_hours(step)
    values = {**asdict(step), "seconds": step.seconds, "limited_by": step.limited_by, "gpu_hours": hours}
    values["prompts_per_hour"] = plan.prompts_per_hour(step)
    values["seconds_range"] = plan.seconds_range(step)
    return values | ({"cost": hours * plan.hardware.price} if plan.hardware.price else {})
