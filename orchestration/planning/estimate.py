"""Estimates the time of a training step, finds the fastest split of the GPUs, and formats the plan."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Annotated, Any

from pydantic import Field, ValidationError

from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import RunConfig
from quorum.configs.sections import Section, changed
from quorum.configs.validation import describe
from quorum.errors import ConfigError

from ..monitoring.metrics import read_metrics
from ..records.run_config import stored_config
from ..records.run_dir import resolve_run
from .auto_defaults import num_gpus, teacher_gpus
from .fit_suggestions import (
    ENGINE_OPTIONS,
    GB,
    Hardware,
    explain_memory_shortfall,
    format_overrides,
    layouts,
    memory_shortfalls,
)
from .gpu_budget import (
    HEADROOM,
    SamplerMemory,
    host_bytes_per_node,
    kv_bytes_per_token,
    learner_gpu_bytes,
    offloaded_bytes,
    sampler_memory,
)
from .memory import FLOAT, HALF, Memory, checkpoint_bytes, learner_memory, max_checkpoints_on_disk
from .operations import learner_flops_per_token, recomputed_layers
from .shape import ModelShape

DECODE_EFFICIENCY = 0.6
"""The fraction of the GPU's memory bandwidth that decoding is assumed to reach."""
PREFILL_EFFICIENCY = 0.5
"""The fraction of the GPU's peak FLOPS that prefill is assumed to reach."""
LEARNER_EFFICIENCY = 0.4
"""The fraction of the GPU's peak FLOPS that an update is assumed to reach."""
FP8_SPEEDUP = 2.0
"""The assumed best-case speedup of weight reads and matrix products in FP8. It does not apply to the KV cache."""
NETWORK = 50e9
"""The assumed bandwidth between nodes in bytes per second (400 Gbit/s per GPU)."""
TENSOR_SECONDS = 0.7e-3
"""The time that vLLM spends per tensor when it loads new weights, regardless of the tensor's size.

It was measured on a CPU with a mixture-of-experts model.
"""
PUBLISH_SECONDS = 0.1
"""The assumed fixed overhead of one weight sync, for the Ray calls to the learner ranks and the samplers."""


class Rates(Section):
    """The throughput of one sampler and of one learner rank."""

    sampler_tokens_per_second: Annotated[float, Field(gt=0, allow_inf_nan=False)]
    """Completion tokens that one busy sampler generates per second, over all its tensor-parallel workers."""
    learner_tokens_per_second: Annotated[float, Field(gt=0, allow_inf_nan=False)]
    """Completion tokens that one rank trains on per second."""
    mean_completion_tokens: Annotated[float, Field(gt=0, allow_inf_nan=False)]
    sync_seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None
    """The time of one weight sync. If None, it is estimated from the size of the weights."""
    source: str = "given"
    """A description of where the rates come from, printed in the plan."""


# ---- Rates estimated from a data sheet: a hardware limit times an assumed efficiency. Nothing here is measured.


def estimate_rates(config: RunConfig, shape: ModelShape, hardware: Hardware, mean: float) -> Rates:
    """Estimate the tokens per second of one sampler and of one learner rank from the GPU's specifications.

    `mean` is the mean completion length in tokens.

    A decoding pass reads the weights once, plus the KV cache of every running completion. The learner's rate follows
    from the FLOPs that `learner_flops_per_token` counts.
    """
    device, rollout, prompt = hardware.device, config.rollout, config.data.max_prompt_tokens / 2
    assert device is not None, "Time estimates need the GPU's data sheet."
    workers, width = rollout.tensor_parallel_size, FLOAT if rollout.dtype == "float32" else HALF
    sampler = sampler_memory(config, shape, device_bytes=hardware.gpu_bytes, mean_completion_tokens=mean)
    asked = (1 + rollout.max_off_policy_steps) * rollout.prompts_per_step * rollout.completions_per_prompt
    running = max(1, min(sampler.concurrent_mean, -(-asked // rollout.num_started)))
    speedup = FP8_SPEEDUP if _is_fp8(config) else 1.0
    read = width * shape.num_parameters / workers / speedup
    read += running * (prompt + mean / 2) * kv_bytes_per_token(shape, workers, width)
    per_token = 2 * shape.num_active / (workers * device.flops * speedup * PREFILL_EFFICIENCY)
    prefill = per_token * prompt / rollout.completions_per_prompt
    decoding = max(read / (device.bandwidth * DECODE_EFFICIENCY), running * per_token)
    learning = learner_flops_per_token(config, shape, mean, recomputed_layers(config, shape, hardware.gpu_bytes))
    return Rates(
        sampler_tokens_per_second=mean / (mean * decoding / running + prefill),
        learner_tokens_per_second=LEARNER_EFFICIENCY * device.flops / learning,
        mean_completion_tokens=mean,
        source=f"estimated from the data sheet of {device.name}: decoding at {DECODE_EFFICIENCY:.0%} of memory "
        f"bandwidth with {running:,} concurrent completions, updates at {LEARNER_EFFICIENCY:.0%} of peak FLOPS",
    )


def _is_fp8(config: RunConfig) -> bool:
    return str(config.rollout.engine.options.get("quantization")).startswith("fp8")


def sync_seconds(config: RunConfig, shape: ModelShape, hardware: Hardware) -> float:
    """Estimate the time of one weight sync from the bytes sent and a fixed cost per tensor.

    The learner ranks gather their shards of the weights and broadcast the result to the samplers. Gathering and
    broadcasting overlap, so only the slower of the two counts. If the samplers share the learner's GPUs, nothing is
    broadcast. The estimate then includes any time to offload the learner's state to the host and load it back.
    """
    device, colocate, num_ranks = hardware.device, config.cluster.colocate, config.learner.num_ranks
    assert device is not None, "Time estimates need the GPU's data sheet."
    whole = (FLOAT if config.rollout.dtype == "float32" else HALF) * shape.num_parameters
    if config.learner.lora.rank and config.sync.lora == "adapters":
        whole = FLOAT * shape.adapter_parameters(config.learner.lora)
    sent = max(0.0 if colocate else whole, whole * (num_ranks - 1) / num_ranks)
    link = NETWORK if hardware.gpus > hardware.gpus_per_node else device.link
    offloading = 2 * offloaded_bytes(config, shape, hardware.gpu_bytes) / device.host_link
    return sent / link + PUBLISH_SECONDS + TENSOR_SECONDS * shape.num_published + offloading


# ---- Measured rates


def read_rates(source: str) -> Rates:
    """Read measured sampler and learner throughput from `source`, which names a JSON file of `Rates` or a past run.

    Raises:
        ConfigError: the source is neither of these, or a value is missing.
    """
    path = Path(source)
    if not path.is_file():
        return rates_of_run(resolve_run(source))
    try:
        return changed(Rates.model_validate_json(path.read_bytes()), {"source": str(path)})
    except ValidationError as error:
        problems = [problem.removeprefix(": ") for problem in describe(error, root=Rates)]
        raise ConfigError([f"--rates {path}: {problem}" for problem in problems]) from error


def rates_of_run(path: Path) -> Rates:
    """Return the median sampler and learner throughput of the run at `path`, from its logged metrics.

    The first step is ignored. The samplers' idle time is excluded if the run recorded it.

    Raises:
        ConfigError: the run has too few steps.
    """
    rows: list[dict[str, Any]] = read_metrics(path).to_pylist()
    rows = [row for row in rows[1:] if row.get("rollout/tokens_per_second") and row.get("learn/tokens_per_second")]
    if not rows:
        raise ConfigError(
            f"--rates {path}: the run has no usable step to take rates from. The first step is ignored, and a step "
            "must include both generation and training. Train the run for at least two steps."
        )
    config = stored_config(path)
    overlaps = config.rollout.max_off_policy_steps > 0
    return Rates(
        sampler_tokens_per_second=median(busy_rate(row, overlaps=overlaps) for row in rows),
        learner_tokens_per_second=median(row["learn/tokens_per_second"] / config.learner.num_ranks for row in rows),
        mean_completion_tokens=median(row["rollout/completion_tokens_mean"] for row in rows),
        sync_seconds=median(row.get("time/sync_seconds") or 0.0 for row in rows),
        source=f"measured by {path}: medians of {len(rows)} steps",
    )


def busy_rate(row: dict[str, Any], *, overlaps: bool) -> float:
    """Return the tokens per second that one sampler generates while it is busy.

    `row` holds the logged metrics of one step. `overlaps` says whether the run was asynchronous.
    """
    counted = row["time/step_seconds" if overlaps else "time/rollout_seconds"]
    tokens, idle = row["rollout/tokens_per_second"] * counted, row.get("rollout/idle_share")
    busy = counted if idle is None else row["time/step_seconds"] * max(1e-3, 1.0 - idle)
    return float(tokens / busy / max(1.0, row.get("rollout/num_samplers") or 1.0))


# ---- Steps and splits

MEAN_SHARE = 0.5
"""The assumed mean completion length as a fraction of the maximum, if no measurement is available."""
OVERLAPPED = {
    "cluster.colocate": False,
    "rollout.max_off_policy_steps": 1,
    "learner.importance.mode": "truncate",
    "sync.kv_cache": "keep",
}
MIN_SUGGESTED_SPEEDUP = 4 / 3
"""Another GPU layout is suggested before a run only if it is estimated to be at least this many times as fast."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """The estimated duration of one training step, for given numbers of samplers and learner ranks."""

    num_samplers: int
    num_ranks: int
    gpus: int
    """The number of GPUs that the run occupies, which can be fewer than are available."""
    rollout_seconds: float
    learn_seconds: float
    sync_seconds: float
    overlaps: bool
    """Whether training is asynchronous, so that the samplers generate while the learner trains."""

    @property
    def seconds(self) -> float:
        """The time of one step, including the weight sync.

        Rollout and update add up in synchronous training. In asynchronous training, only the slower one counts.
        """
        sides = self.rollout_seconds, self.learn_seconds
        return (max(sides) if self.overlaps else sum(sides)) + self.sync_seconds

    @property
    def limited_by(self) -> str:
        """The slower side of a step: "samplers" (generation) or "learner" (training)."""
        return "samplers" if self.rollout_seconds >= self.learn_seconds else "learner"


def expected_step(config: RunConfig, rates: Rates, sync: float) -> Step:
    """Estimate the step time for the configured numbers of samplers and ranks.

    The rollout time is the step's tokens divided by the combined rate of all samplers. No extra time is added for
    waiting on the longest completions. Voting overlaps with generation and is ignored.

    `rates` gives the throughput of one sampler and of one rank. `sync` is the duration of a weight sync in seconds, and
    is used only if `rates` has none.
    """
    rollout, num_ranks = config.rollout, config.learner.num_ranks
    tokens = rollout.prompts_per_step * rollout.completions_per_prompt * rates.mean_completion_tokens
    subset = config.voting.train.num_completions or rollout.completions_per_prompt
    trained = tokens * min(1.0, subset / rollout.completions_per_prompt)
    return Step(
        num_samplers=rollout.num_started,
        num_ranks=num_ranks,
        gpus=num_gpus(config),
        rollout_seconds=tokens / (rollout.num_started * rates.sampler_tokens_per_second),
        learn_seconds=trained / (num_ranks * rates.learner_tokens_per_second),
        sync_seconds=sync if rates.sync_seconds is None else rates.sync_seconds,
        overlaps=rollout.max_off_policy_steps > 0,
    )


Layout = tuple[dict[str, Any], Step]
"""A division of the GPUs between samplers and learner, as (setting overrides, estimated step times)."""


def splits(config: RunConfig, most_gpus: int, gpus_per_node: int) -> Iterator[tuple[int, int]]:
    """Yield the ways to divide the GPUs, as pairs (number of samplers, number of learner ranks).

    GPUs reserved for a teacher model are set aside first. All GPUs of one sampler must be on the same node. The number
    of ranks is a multiple of the sequence parallel size.
    """
    most_gpus -= teacher_gpus(config)
    workers, part = config.rollout.tensor_parallel_size, config.learner.sequence_parallel_size
    if config.cluster.colocate:
        both = math.lcm(part, workers)
        yield from ((ranks // workers, ranks) for ranks in range(both, most_gpus + 1, both))
        return
    nodes, rest = divmod(most_gpus, gpus_per_node)
    most = nodes * (gpus_per_node // workers) + rest // workers
    for ranks in range(part, most_gpus, part):
        samplers = min((most_gpus - ranks) // workers, most)
        if samplers >= config.rollout.min_samplers:
            yield samplers, ranks


@dataclass(frozen=True, slots=True)
class Planner:
    """Estimates step times for one model on fixed hardware, and searches for the fastest configuration."""

    shape: ModelShape
    hardware: Hardware
    given: Rates | None = None
    """Measured sampler and learner throughput. If None, throughput is estimated from the GPU's specifications."""
    mean_tokens: float | None = None
    """The expected mean completion length. If None, the measured mean or half of the maximum length is used."""

    def rates(self, config: RunConfig) -> Rates:
        if self.given is not None:
            return changed(
                self.given, {"mean_completion_tokens": self.mean_tokens or self.given.mean_completion_tokens}
            )
        mean = self.mean_tokens or MEAN_SHARE * config.rollout.max_completion_tokens
        return estimate_rates(config, self.shape, self.hardware, mean)

    def step(self, config: RunConfig) -> Step:
        """Estimate the duration of one training step, with the numbers of samplers and ranks that `config` sets."""
        return expected_step(config, self.rates(config), sync_seconds(config, self.shape, self.hardware))

    def best_split(self, config: RunConfig) -> Step | None:
        """Find the numbers of samplers and learner ranks that give the shortest step and fit in memory.

        Return the estimate for that choice, or None if nothing fits. Of equally fast choices, the one with fewer ranks
        wins.
        """
        most = config.rollout.prompts_per_step * config.rollout.completions_per_prompt
        candidates = [
            changed(config, {"rollout.num_samplers": samplers, "rollout.fleet": (), "learner.num_ranks": ranks})
            for samplers, ranks in splits(config, self.hardware.gpus, self.hardware.gpus_per_node)
            if ranks <= most
        ]
        # More ranks need less memory each, so a binary search finds the first split that fits.
        fits = bisect_left(candidates, True, key=lambda one: not memory_shortfalls(one, self.shape, self.hardware))
        return min(map(self.step, candidates[fits:]), key=lambda one: (one.seconds, one.num_ranks), default=None)

    def fastest_layout(self, config: RunConfig) -> Layout | None:
        """Return the fastest GPU layout that fits in memory, or None if no layout fits.

        The search never makes a synchronous run asynchronous. If the planner was given measured rates, the search also
        keeps the configured tensor parallel size, because the rates hold only for that size.
        """
        found, width = [], config.rollout.tensor_parallel_size
        for values in layouts(config, self.shape, self.hardware.gpus):
            other = changed(config, values)
            is_known = self.given is None or other.rollout.tensor_parallel_size == width
            has_gpus = num_gpus(other) <= self.hardware.gpus
            if is_known and has_gpus and not memory_shortfalls(other, self.shape, self.hardware):
                found.append((values, self.step(other)))
        return min(found, key=lambda one: one[1].seconds, default=None)

    def overlapped(self, config: RunConfig) -> Layout | None:
        """Return the setting overrides and step time of the fastest asynchronous version of a synchronous run.

        Return None if the run is already asynchronous, or if no asynchronous version is valid and fits in memory.
        """
        is_strict = not config.rollout.max_off_policy_steps
        best = self.best_split(changed(config, OVERLAPPED)) if is_strict else None
        if best is None:
            return None
        values = OVERLAPPED | {"rollout.num_samplers": best.num_samplers, "learner.num_ranks": best.num_ranks}
        return None if changed(config, values).problems() else (values, best)


def faster_layout(config: RunConfig, shape: ModelShape, hardware: Hardware) -> str | None:
    """Return a note for the user if another division of the GPUs between samplers and learner is much faster."""
    planner = Planner(shape, hardware)
    best, now = None if config.rollout.fleet else planner.fastest_layout(config), planner.step(config).seconds
    if best is None or now < MIN_SUGGESTED_SPEEDUP * best[1].seconds:
        return None
    return (
        f"`quorum plan` estimates {now:.0f} s per step, "
        f"but only {best[1].seconds:.0f} s with {format_overrides(config, best[0])}"
    )


def fp8_note(config: RunConfig, planner: Planner) -> str | None:
    """Return a warning if generating in FP8 forces the learner to run an extra forward pass.

    A KL penalty in the reward normally uses the samplers' log-probabilities. Those of an FP8 sampler differ from the
    policy's, so the learner must recompute them. The warning gives the estimated step time with and without FP8.
    """
    options = {name: value for name, value in config.rollout.engine.options.items() if name != "quantization"}
    unquantized = changed(config, {ENGINE_OPTIONS: options})
    if not _is_fp8(config) or planner.given is not None or config.has_policy_pass == unquantized.has_policy_pass:
        return None
    return (
        "FP8 generation costs the learner an extra forward pass in this run, which can cancel its gain. A step takes "
        f"at best {planner.step(config).seconds:.0f} s with FP8 and about {planner.step(unquantized).seconds:.0f} s "
        f"without it. Measure both before you keep {ENGINE_OPTIONS}.quantization."
    )


# ---- The complete plan


@dataclass(frozen=True, slots=True, kw_only=True)
class Estimate:
    """The result of `quorum plan`: memory use, problems with their fixes, and step times for several GPU splits."""

    config: RunConfig
    shape: ModelShape
    hardware: Hardware
    learner: Memory
    sampler: SamplerMemory
    rates: Rates
    configured: Step
    recommended: Step | None
    """The fastest division of the GPUs between samplers and learner that fits in memory, or None if none fits."""
    problems: tuple[str, ...]
    """Messages that say why the run does not fit on the hardware and how to fix that. Empty if it fits."""
    alternatives: tuple[tuple[str, Step], ...]
    """Configurations that are faster than `recommended`, as pairs (command-line overrides, estimated step times)."""

    fp8_note: str | None = None

    @property
    def offloaded_bytes(self) -> float:
        return offloaded_bytes(self.config, self.shape, self.hardware.gpu_bytes)

    @property
    def host_bytes_per_node(self) -> float:
        return host_bytes_per_node(self.config, self.shape, self.hardware.gpu_bytes, self.hardware.gpus_per_node)

    def gpu_hours(self, step: Step) -> float:
        """Return the GPU-hours of one step, including idle GPUs."""
        return self.hardware.gpus * step.seconds / 3600


def make_estimate(config: RunConfig, planner: Planner) -> Estimate:
    """Estimate the memory and step time of a run, and search for faster layouts."""
    config, shape, hardware = with_safe_mode(config), planner.shape, planner.hardware
    rates, configured, recommended = planner.rates(config), planner.step(config), planner.best_split(config)
    problems = [explain_memory_shortfall(config, shape, hardware)]
    if configured.gpus > hardware.gpus:
        problems.append(
            f"The configuration needs {configured.gpus} GPUs, but only {hardware.gpus} are available. Use the "
            "recommended split or raise --gpus."
        )
    if (workers := config.rollout.tensor_parallel_size) > hardware.gpus_per_node:
        problems.append(
            f"rollout.tensor_parallel_size is {workers}, but a sampler must fit on one node, which has "
            f"{hardware.gpus_per_node} GPUs. Lower it or raise --gpus-per-node."
        )
    others = [other for other in (planner.fastest_layout(config), planner.overlapped(config)) if other is not None]
    longest = math.inf if recommended is None else recommended.seconds
    return Estimate(
        config=config,
        shape=shape,
        hardware=hardware,
        learner=learner_memory(config, shape, on_gpu=True),
        sampler=sampler_memory(
            config, shape, device_bytes=hardware.gpu_bytes, mean_completion_tokens=rates.mean_completion_tokens
        ),
        rates=rates,
        configured=configured,
        recommended=recommended,
        problems=tuple(problem for problem in problems if problem),
        alternatives=tuple(
            (format_overrides(config, values), step) for values, step in others if step.seconds < longest
        ),
        fp8_note=fp8_note(config, planner),
    )


# ---- Text and JSON output


def render(plan: Estimate) -> str:
    """Format the plan for a terminal. One GB is 10^9 bytes."""
    lines = [*_model(plan), "", *_learner(plan), "", *_sampler(plan), "", *_steps(plan)]
    if note := plan.fp8_note:
        lines += ["", note]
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
    yield f"{hardware.gpus} GPUs of {hardware.gpu_bytes / GB:.0f} GB, {hardware.gpus_per_node} per node"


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
    if sleeping := peak - memory.peak("device"):
        yield _size("sleeping engine", sleeping)
    verdict = "fits" if peak <= room else "DOES NOT FIT"
    yield _size("peak on the device", peak, f"{verdict} in {room / GB:.1f} GB ({HEADROOM:.0%} of the device)")
    if section.gradient_checkpointing:
        recomputed = recomputed_layers(plan.config, plan.shape, plan.hardware.gpu_bytes)
        others = "; the others keep activations in free memory" if recomputed < plan.shape.layers else ""
        yield f"  {recomputed} of {plan.shape.layers} layers are recomputed{others}"
    if plan.config.cluster.colocate:
        yield _size("offloaded while samplers generate", plan.offloaded_bytes)
    yield _size("peak on the host, all ranks of a node", plan.host_bytes_per_node)
    one = checkpoint_bytes(plan.config, plan.shape.num_parameters, plan.shape.num_trained(section.lora))
    yield _size("a checkpoint on disk", one, f"up to {max_checkpoints_on_disk(plan.config)} on disk at once")


def _sampler(plan: Estimate) -> Iterator[str]:
    sampler = plan.sampler
    yield f"sampler worker (1 of {plan.config.rollout.tensor_parallel_size})"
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
    parts = "".join(part.rjust(10) for part in ("rollout", "learn", "sync", "step"))
    yield f"  {'':<11}{'samplers':>11}{'ranks':>7}{'GPUs':>6}{parts}  GPU-h"
    yield _step_line(plan, "configured", plan.configured)
    if best is None:
        yield "  no split of these GPUs fits"
    else:
        yield _step_line(plan, "recommended", best)
        shared = "cluster.colocate=true " if plan.config.cluster.colocate else ""
        settings = f"{shared}rollout.num_samplers={best.num_samplers} learner.num_ranks={best.num_ranks}"
        yield f"  with {settings} (GPUs per sampler: {plan.config.rollout.tensor_parallel_size})"
    for settings, step in plan.alternatives:
        yield _step_line(plan, "or", step)
        yield f"  with {settings}"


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
    counts = ("kv_bytes_per_token", "cached_tokens", "concurrent_full", "concurrent_mean")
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
        },
        "sampler": {
            "parts": [{"name": p.name, "bytes": round(p.num_bytes)} for p in sampler.memory.parts],
            **{name: getattr(sampler, name) for name in counts},
        },
        "rates": plan.rates.model_dump(),
        "configured": _step_json(plan, plan.configured),
        "recommended": None if plan.recommended is None else _step_json(plan, plan.recommended),
        "alternatives": [{"settings": settings, **_step_json(plan, step)} for settings, step in plan.alternatives],
        "problems": list(plan.problems),
    }


def _step_json(plan: Estimate, step: Step) -> dict[str, Any]:
    hours = plan.gpu_hours(step)
    values = {**asdict(step), "seconds": step.seconds, "limited_by": step.limited_by, "gpu_hours": hours}
    return values | ({"cost": hours * plan.hardware.price} if plan.hardware.price else {})
