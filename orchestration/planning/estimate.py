"""Estimates the time of a training step, and finds the fastest layout of the GPUs."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache
from itertools import product
from pathlib import Path
from statistics import median
from typing import Annotated, Any, NamedTuple

import numpy as np
from pydantic import Field, ValidationError

from quorum.configs.schema import RunConfig
from quorum.configs.sections import Section, changed
from quorum.configs.validation import describe
from quorum.errors import ConfigError
from quorum.rollout.cost import (
    MEASURED_PROMPT_VARIANCE_SHARE,
    SAMPLE_COMPLETIONS,
    DecodeCost,
    RolloutModel,
    sample_lengths,
    sample_steps,
)

from ..cluster.forecast import MIN_GAIN, Forecast, rollout_model
from ..monitoring.metrics import handover_seconds, read_metrics
from ..records.run_config import stored_config
from ..records.run_dir import resolve_run
from ..records.run_reader import RunReader
from .fit_suggestions import (
    ENGINE_OPTIONS,
    Hardware,
    explain_memory_shortfall,
    fits_in_memory,
    format_overrides,
    is_refused,
    memory_warnings,
)
from .gpu_budget import (
    SamplerMemory,
    host_bytes_per_node,
    offloaded_bytes,
    sampler_memory,
)
from .kv_cache import KvCache, cache_element_bytes
from .layout import WIDTH, Layout, cheapest_split, layouts, num_gpus, splits
from .measured_costs import COMPILED_EFFICIENCY, host_token_seconds
from .measured_steps import sample_run
from .memory import FLOAT, HALF, Memory, has_compiled_layers, learner_memory
from .operations import learner_flops_per_token, micro_batches_per_update, recomputed_layers, trained_completions
from .shape import ModelShape
from .tradeoffs import (
    LengthLimit,
    Tradeoff,
    learning_slowdown,
    more_staleness,
    more_updates,
    select_tradeoffs,
    shorter_limit,
    smaller_cache,
)
from .traffic import step_traffic

DECODE_EFFICIENCY = 0.6
"""The fraction of the GPU's memory bandwidth at which decoding is assumed to read the weights."""
CACHE_EFFICIENCY = 0.9
"""The fraction at which it reads the KV cache, as vLLM's authors measured on an H100."""
FP8_CACHE_EFFICIENCY = CACHE_EFFICIENCY / (2 * 0.54)
"""The same for a cache of one byte per element, which they read in 54% of the time."""
LENGTH_QUANTILES = 32
"""The number of completion lengths over which the cost of reading the KV cache is averaged."""
PREFILL_EFFICIENCY = 0.5
"""The fraction of the GPU's peak FLOPS that prefill is assumed to reach."""
FP8_SPEEDUP = 2.0
"""The assumed best-case speedup of weight reads and matrix products in FP8. It does not apply to the KV cache."""
HOST_GROUP_SECONDS, HOST_SAMPLER_SECONDS = 1.2e-3, 45e-3
"""The time per prompt and per sampler for which the GPUs wait for the host, from `scripts.benchmarks.host_wait`."""
HOST_CALL_SECONDS = 0.3e-3
"""The time of one call from rank 0 to a colocated sampler, in the same benchmark. Each bucket of weights needs one."""
ALL_REDUCE_SECONDS = 15e-6
"""The assumed latency of one all-reduce. A tensor-parallel decode pass needs two for each layer."""
TENSOR_SECONDS = 0.7e-3
"""The time that vLLM spends per tensor when it loads new weights, regardless of the tensor's size.

It was measured on a CPU with a mixture-of-experts model.
"""
PUBLISH_SECONDS = 0.1
"""The assumed fixed overhead of one weight sync, for the Ray calls to the learner ranks and the samplers."""
ERROR_FACTOR = 1.5
"""Most published figures of other trainers are within this factor of the estimate from a data sheet."""


class Fitted(NamedTuple):
    """The constants that `scripts/published_runs.py --fit` fits to the published GPU runs of other trainers."""

    layer_seconds: float
    """The latency of one layer's kernels in a decode pass. Tensor parallelism does not divide it."""
    learner_efficiency: float
    """The fraction of the GPU's peak FLOPS that an update without compiled layers reaches."""
    expert_cost: float
    """The time of an operation in an expert relative to one in a dense layer, due to routing and small matrices."""
    load_bandwidth: float
    """The bytes per second at which new weights are packed and loaded into an engine."""


FITTED = Fitted(layer_seconds=64e-6, learner_efficiency=0.35, expert_cost=1.7, load_bandwidth=5.3e9)


class Rates(Section):
    """The throughput of one sampler and of one learner rank."""

    sampler_tokens_per_second: Annotated[float, Field(gt=0, allow_inf_nan=False)]
    """Completion tokens that one busy sampler generates per second, over all its tensor-parallel workers."""
    learner_tokens_per_second: Annotated[float, Field(gt=0, allow_inf_nan=False)]
    """Completion tokens that one rank trains on per second."""
    mean_completion_tokens: Annotated[float, Field(gt=0, allow_inf_nan=False)]
    sync_seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None
    """The time of one weight sync, with any sleep and wake. If None, it is estimated from the size of the weights."""
    pass_seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)] | None = None
    """The fixed time of a decode pass. If None, a sampler generates `sampler_tokens_per_second` at any batch size."""
    token_seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    """The time that each running completion adds to a decode pass."""
    prefill_seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    """The time to process one prompt."""
    max_running: Annotated[int, Field(ge=1)] | None = None
    """The most completions that one sampler runs at a time."""
    longest_completion_tokens: Annotated[float, Field(gt=0, allow_inf_nan=False)] | None = None
    """The typical length of a step's longest completion. If None, it follows from the assumed length distribution."""
    length_limit: LengthLimit | None = None
    """The length limit that would have kept nearly all winners of the measured votes."""
    tensor_parallel_size: Annotated[int, Field(ge=1)] | None = None
    """The number of GPUs of the measured sampler, if it is known. The sampler's rates hold only for this size."""
    source: str = "given"
    """A description of where the rates come from, printed in the plan."""

    @property
    def cost(self) -> DecodeCost | None:
        """The cost of a decode pass, or None if these rates do not give it."""
        if self.pass_seconds is None or not self.pass_seconds + self.token_seconds:
            return None
        return DecodeCost(self.pass_seconds, self.token_seconds, self.prefill_seconds, self.max_running or math.inf)

    def rollout_model(self, config: RunConfig) -> RolloutModel | None:
        """Return the cost model of the rollouts of `config`, or None if the cost of a decode pass is unknown."""
        if self.cost is None:
            return None
        return assumed_rollouts(config, self.cost, self.mean_completion_tokens, self.longest_completion_tokens)


def assumed_rollouts(config: RunConfig, cost: DecodeCost, mean: float, longest: float | None = None) -> RolloutModel:
    """Return the cost model for log-normal completion lengths with the given mean and, if known, maximum per step."""
    rollout = config.rollout
    prompts, k = rollout.prompts_per_step, rollout.completions_per_prompt
    limit = min(rollout.max_completion_tokens, longest or math.inf)
    size = sample_steps(prompts * k), prompts, k
    lengths = sample_lengths(size, mean, limit, prompt_share=MEASURED_PROMPT_VARIANCE_SHARE)
    if longest is not None:  # A measured tail can be longer than the assumed one.
        lengths = lengths.copy()
        by_step = lengths.reshape(len(lengths), -1)
        by_step[range(len(by_step)), by_step.argmax(axis=1)] = max(limit, mean)
    return rollout_model(rollout, cost, lengths, config.data.max_prompt_tokens / 2)


# ---- Rates estimated from a data sheet: a hardware limit times an assumed or fitted efficiency.


def estimate_rates(
    config: RunConfig, shape: ModelShape, hardware: Hardware, mean: float, fitted: Fitted = FITTED
) -> Rates:
    """Estimate the tokens per second of one sampler and of one learner rank from the GPU's specifications.

    `mean` is the mean completion length in tokens.

    A decode pass reads the weights once. Each running completion adds the time to read its KV cache and to compute its
    token, but at least the host's time per token. The learner needs time for its FLOPs and for ZeRO's traffic.
    """
    device, rollout, prompt = hardware.device, config.rollout, config.data.max_prompt_tokens / 2
    assert device is not None, "Time estimates need the GPU's data sheet."
    workers, width = rollout.tensor_parallel_size, FLOAT if rollout.dtype == "float32" else HALF
    sampler = sampler_memory(config, shape, device_bytes=hardware.gpu_bytes, mean_completion_tokens=mean)
    asked = (1 + rollout.max_off_policy_steps) * rollout.prompts_per_step * rollout.completions_per_prompt
    running = max(1, min(sampler.concurrent_mean, -(-asked // rollout.num_started)))
    speedup = FP8_SPEEDUP if _is_fp8(config) else 1.0
    bandwidth, all_reduces = device.bandwidth * DECODE_EFFICIENCY, 2 * shape.layers * (workers > 1)
    cache_efficiency = FP8_CACHE_EFFICIENCY if cache_element_bytes(config) == 1 else CACHE_EFFICIENCY
    reading = _cache_bytes_per_token(config, shape, mean) / (device.bandwidth * cache_efficiency)
    computing = 2 * shape.num_active / (workers * device.flops * speedup * PREFILL_EFFICIENCY)
    sending = all_reduces * 2 * (1 - 1 / workers) * width * shape.hidden / device.link
    gathering = (1 - 1 / workers) * FLOAT * shape.vocabulary / device.link  # Each worker receives all logits.
    latency = shape.layers * fitted.layer_seconds + all_reduces * ALL_REDUCE_SECONDS
    pass_seconds = width * shape.num_parameters / workers / speedup / bandwidth + latency
    on_host = host_token_seconds(config, shape, pass_seconds / running)
    cost = DecodeCost(
        pass_seconds=pass_seconds,
        token_seconds=max(reading + computing + sending + gathering, on_host),
        prefill_seconds=prompt * (computing + sending),
        max_running=max(1, sampler.concurrent_mean),
    )
    prefill = cost.prefill_seconds / rollout.completions_per_prompt
    recomputed, ranks = recomputed_layers(config, shape, hardware.gpu_bytes), config.learner.num_ranks
    flops = learner_flops_per_token(config, shape, mean, recomputed, fitted.expert_cost)
    sent = zero_bytes(config, shape, mean) / (trained_completions(config) * mean / ranks)
    efficiency = COMPILED_EFFICIENCY if has_compiled_layers(config.learner, shape) else fitted.learner_efficiency
    learning = flops / (efficiency * device.flops) + sent / hardware.link_between(ranks)
    return Rates(
        sampler_tokens_per_second=mean / (cost.seconds(mean / running, mean) + prefill),
        **asdict(cost),
        learner_tokens_per_second=1 / learning,
        mean_completion_tokens=mean,
        source=f"estimated from the data sheet of {device.name}: decoding at {DECODE_EFFICIENCY:.0%} of memory "
        f"bandwidth ({cache_efficiency:.0%} for the KV cache) with up to {running:,} concurrent completions, "
        f"updates at {efficiency:.0%} of peak FLOPS",
    )


def _cache_bytes_per_token(config: RunConfig, shape: ModelShape, mean: float) -> float:
    """Return the mean bytes of KV cache that generating one token reads, for completions of `mean` tokens on average.

    A token reads the cache of all earlier ones. Long completions have most of the tokens, so the typical token lies
    beyond half of the mean length.
    """
    kv = KvCache.of(config, shape.mixers)
    prompt = config.data.max_prompt_tokens / 2
    lengths = _typical_lengths(mean, config.rollout.max_completion_tokens)
    return sum(length * kv.sequence_bytes(prompt + length / 2) for length in lengths) / sum(lengths)


@cache
def _typical_lengths(mean: float, limit: int) -> tuple[float, ...]:
    """Return the mean length in each of `LENGTH_QUANTILES` equally large classes of the assumed lengths."""
    lengths = np.sort(sample_lengths((1, SAMPLE_COMPLETIONS, 1), mean, limit), axis=None)
    return tuple(lengths.reshape(LENGTH_QUANTILES, -1).mean(axis=1).tolist())


def zero_bytes(config: RunConfig, shape: ModelShape, mean: float) -> float:
    """Return the bytes that each learner rank sends in a step whose completions have `mean` tokens."""
    return step_traffic(config, shape, micro_batches_per_update(config, mean)).sent_bytes(config.learner.num_ranks)


def _is_fp8(config: RunConfig) -> bool:
    return str(config.rollout.engine.options.get("quantization")).startswith("fp8")


def sync_seconds(config: RunConfig, shape: ModelShape, hardware: Hardware, fitted: Fitted = FITTED) -> float:
    """Estimate the time of one weight sync from the bytes sent and loaded, and a fixed cost per tensor.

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
    moving = sent / hardware.link_between(num_gpus(config)) + whole / fitted.load_bandwidth
    offloading = 2 * offloaded_bytes(config, shape, hardware.gpu_bytes) / device.host_link
    return moving + PUBLISH_SECONDS + TENSOR_SECONDS * shape.num_published + offloading


def host_seconds(config: RunConfig, shape: ModelShape) -> float:
    """Estimate how long the GPUs wait in each step for the driver, the log, voting and the calls of the weight sync."""
    width = FLOAT if config.rollout.dtype == "float32" else HALF
    sends_buckets = config.cluster.colocate and config.sync.lora == "merged"
    num_buckets = math.ceil(width * shape.num_parameters / (config.sync.bucket_mib << 20)) if sends_buckets else 0
    num_calls = num_buckets * config.rollout.num_started
    for_groups = HOST_GROUP_SECONDS * config.rollout.prompts_per_step
    for_samplers = HOST_SAMPLER_SECONDS * config.rollout.num_started
    return for_groups + for_samplers + HOST_CALL_SECONDS * num_calls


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
    sample = sample_run(RunReader(path))
    return Rates(
        sampler_tokens_per_second=median(busy_rate(row, overlaps=overlaps) for row in rows),
        learner_tokens_per_second=median(row["learn/tokens_per_second"] / config.learner.num_ranks for row in rows),
        mean_completion_tokens=median(row["rollout/completion_tokens_mean"] for row in rows),
        sync_seconds=median(map(handover_seconds, rows)),
        source=f"measured by {path}: medians of {len(rows)} steps",
        length_limit=sample.length_limit(config) if sample else None,
        tensor_parallel_size=None if config.rollout.fleet else config.rollout.tensor_parallel_size,
        **measured_cost(rows),
    )


def measured_cost(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the fields of `Rates` that describe a decode pass and the tail, if the steps `rows` have logged them."""
    rows = [row for row in rows if row.get("rollout/pass_seconds") is not None]
    if not (longest := [length for row in rows if (length := row.get("rollout/completion_tokens_max"))]):
        return {}
    return {
        "pass_seconds": rows[-1]["rollout/pass_seconds"],  # Each fit covers the earlier steps too.
        "token_seconds": rows[-1]["rollout/token_seconds"],
        "longest_completion_tokens": median(longest),
    }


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
SPREAD = {"rollout.dispatch.split_groups": "spread"}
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
    seconds: float
    """The time of one step, including the weight sync and the wait for the host."""
    host_seconds: float = 0.0

    @property
    def limited_by(self) -> str:
        """The slower side of a step: "samplers" (generation) or "learner" (training)."""
        if self.overlaps:
            working = self.seconds - self.sync_seconds - self.host_seconds
            return "samplers" if working > (1 + MIN_GAIN) * self.learn_seconds else "learner"
        return "samplers" if self.rollout_seconds >= self.learn_seconds else "learner"


def expected_step(config: RunConfig, rates: Rates, sync: float) -> Step:
    """Estimate the step time for the configured numbers of samplers and ranks.

    The rollout time comes from the cost model. If `rates` lacks the cost of a decode pass, it is the step's tokens
    divided by the combined rate of all samplers. Voting overlaps with generation and is ignored.

    `rates` gives the throughput of one sampler and of one rank. `sync` is the duration of a weight sync in seconds, and
    is used only if `rates` has none.
    """
    rollout, num_ranks = config.rollout, config.learner.num_ranks
    tokens = rollout.prompts_per_step * rollout.completions_per_prompt * rates.mean_completion_tokens
    trained = trained_completions(config) * rates.mean_completion_tokens
    learning = trained / (num_ranks * rates.learner_tokens_per_second)
    sync = sync if rates.sync_seconds is None else rates.sync_seconds
    if (model := rates.rollout_model(config)) is None:
        generating = tokens / (rollout.num_started * rates.sampler_tokens_per_second)
        seconds = max(generating, learning) if rollout.max_off_policy_steps else generating + learning
    else:
        generating = float(model.rollout_seconds(rollout.num_started).mean())
        seconds = model.step_seconds(rollout.num_started, learning)
    return Step(
        num_samplers=rollout.num_started,
        num_ranks=num_ranks,
        gpus=num_gpus(config),
        rollout_seconds=generating,
        learn_seconds=learning,
        sync_seconds=sync,
        seconds=seconds + sync,
        overlaps=rollout.max_off_policy_steps > 0,
    )


TimedLayout = tuple[dict[str, Any], Step]
"""A division of the GPUs between samplers and learner, as (setting overrides, estimated step times)."""


@dataclass(frozen=True, slots=True)
class Planner:
    """Estimates step times for one model on fixed hardware, and searches for the fastest configuration."""

    shape: ModelShape
    hardware: Hardware
    given: Rates | None = None
    """Measured sampler and learner throughput. If None, throughput is estimated from the GPU's specifications."""
    mean_tokens: float | None = None
    """The expected mean completion length. If None, the measured mean or half of the maximum length is used."""
    fitted: Fitted = FITTED

    def rates(self, config: RunConfig) -> Rates:
        if self.given is not None:
            lengths = {"mean_completion_tokens": self.mean_tokens, "longest_completion_tokens": None}
            return changed(self.given, lengths) if self.mean_tokens else self.given
        mean = self.mean_tokens or MEAN_SHARE * config.rollout.max_completion_tokens
        return estimate_rates(config, self.shape, self.hardware, mean, self.fitted)

    def step(self, config: RunConfig) -> Step:
        """Estimate the duration of one training step, with the numbers of samplers and ranks that `config` sets."""
        step = expected_step(config, self.rates(config), sync_seconds(config, self.shape, self.hardware, self.fitted))
        if self.given is not None:  # Measured rates include most of the host's time.
            return step
        waiting = host_seconds(config, self.shape)
        return replace(step, seconds=step.seconds + waiting, host_seconds=waiting)

    def best_split(self, config: RunConfig) -> Step | None:
        """Find the numbers of samplers and learner ranks that give the shortest step and fit in memory.

        Return the estimate for that choice, or None if nothing fits. Of equally fast choices, the one with fewer ranks
        wins.
        """
        most = config.rollout.prompts_per_step * config.rollout.completions_per_prompt
        shape, hardware = self.shape, self.hardware
        found = [one for one in splits(config, hardware.gpus, hardware.gpus_per_node) if one.num_ranks <= most]
        # More ranks need less memory each, so a binary search finds the first split that fits.
        first = bisect_left(found, True, key=lambda one: fits_in_memory(one.apply(config), shape, hardware))
        step_of = cache(lambda layout: self.step(layout.apply(config)))
        return step_of(cheapest_split(found[first:], lambda one: step_of(one).seconds)) if found[first:] else None

    def balanced_layouts(self, config: RunConfig) -> Iterator[Layout]:
        """Yield the layout with the best split for each colocation and tensor parallel size. It need not fit."""
        for layout in layouts(config, self.shape, self.hardware.gpus):
            is_measured = not self.given or layout.width == config.rollout.tensor_parallel_size
            if layout.width > self.hardware.gpus_per_node or not is_measured:
                continue
            best = self.best_split(changed(config, layout.settings | SPREAD)) if config.run.mode == "train" else None
            yield layout._replace(num_samplers=best.num_samplers, num_ranks=best.num_ranks) if best else layout

    def fastest_layout(self, config: RunConfig) -> TimedLayout | None:
        """Return the fastest layout at the configured staleness that fits in memory, or None if no layout fits.

        The search covers colocation, the tensor parallel size, the split of the GPUs and spreading the groups. If the
        planner was given measured rates, it keeps the tensor parallel size, because the rates hold only for that size.
        Without NVLink, it raises that size only if nothing else fits.
        """
        found, hardware, problems = [], self.hardware, set(config.problems())
        for layout in self.balanced_layouts(config):
            split = layout.settings
            other = changed(config, split)
            is_valid = num_gpus(other) <= hardware.gpus and problems.issuperset(other.problems())
            if is_valid and fits_in_memory(other, self.shape, hardware):
                found += [(one, self.step(changed(config, one))) for one in (split, split | SPREAD)]

        def cost(layout: TimedLayout) -> tuple[bool, float]:
            width = layout[0][WIDTH]
            return width > config.rollout.tensor_parallel_size and not hardware.has_nvlink_for(width), layout[1].seconds

        return min(found, key=cost, default=None)

    def staler_layouts(self, config: RunConfig, seconds: float) -> Iterator[TimedLayout]:
        """Yield the fastest layout for each higher staleness, if it clearly beats `seconds` and any lower staleness."""
        for change in more_staleness(config):
            other = changed(config, change.values)
            if (best := self._after(config, other).fastest_layout(other)) is None:
                return
            if (1 + MIN_GAIN) * best[1].seconds < seconds:
                seconds = best[1].seconds
                yield {**change.values, **best[0]}, best[1]

    def tradeoffs(self, config: RunConfig, fastest: TimedLayout, staler: Sequence[TimedLayout]) -> list[Tradeoff]:
        """Return the changes to training that clearly beat the layout `fastest`, given the `staler_layouts`."""
        limit = self.given.length_limit if self.given and not self.mean_tokens else None
        timed = []
        caches = smaller_cache(config, self.shape, self.hardware.device)
        for change in (*more_updates(config), *shorter_limit(config, limit), *caches):
            other = changed(config, {**fastest[0], **change.values})
            if fits_in_memory(other, self.shape, self.hardware):
                step = self._after(config, other).step(other)
                timed.append((replace(change, layout=format_overrides(config, fastest[0])), step.seconds))
        for change, (values, step) in product(more_staleness(config), staler):
            if change.values.items() <= values.items():
                timed.append((replace(change, layout=format_overrides(config, values)), step.seconds))
        return select_tradeoffs(config, fastest[1].seconds, timed)

    def _after(self, config: RunConfig, other: RunConfig) -> Planner:
        """Return the planner for `other`, with the rates that were measured for `config` adjusted to it."""
        if (rates := self.given) is None:
            return self
        values = {"learner_tokens_per_second": rates.learner_tokens_per_second / learning_slowdown(config, other)}
        if rates.length_limit and other.rollout.max_completion_tokens < config.rollout.max_completion_tokens:
            values["mean_completion_tokens"] = rates.mean_completion_tokens * rates.length_limit.kept_token_share
        return replace(self, given=changed(rates, values))

    def advice(self, config: RunConfig) -> str | None:
        """Say why more samplers cannot help this run and which settings can. Return None if they help."""
        if config.run.mode == "train_only" or (model := self.rates(config).rollout_model(config)) is None:
            return None
        step = self.step(config)
        others = (step.learn_seconds, step.sync_seconds) if config.run.mode == "train" else (0.0, 0.0)
        best = self.best_split(config)
        can_add_ranks = best is None or best.num_ranks > step.num_ranks
        return Forecast(model, *others).advice(step.num_samplers, on_gpus=True, can_add_ranks=can_add_ranks)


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


class TimeAtLength(NamedTuple):
    """The duration of a run whose completions have a given mean length, and the limit that its pilot would choose."""

    mean_completion_tokens: float
    max_completion_tokens: int
    run_seconds: float
    num_steps: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Estimate:
    """The result of `quorum plan`: memory use, problems with their fixes, and step times for several GPU splits."""

    config: RunConfig
    planner: Planner
    learner: Memory
    sampler: SamplerMemory
    rates: Rates
    configured: Step
    recommended: Step | None
    """The fastest division of the GPUs between samplers and learner that fits in memory, or None if none fits."""
    problems: tuple[str, ...]
    """Messages that say why the run does not fit on the hardware and how to fix that. Empty if it fits."""
    warnings: tuple[str, ...]
    """Risks that do not prevent the run, such as activations that exceed the memory."""
    alternatives: tuple[tuple[str, Step], ...]
    """Configurations that are faster than `recommended`, as pairs (command-line overrides, estimated step times)."""
    fastest: tuple[str, Step] | None
    """The alternative that keeps the configured staleness, or None if no such layout beats `recommended`."""
    advice: str | None
    """Why more samplers cannot help and which settings can, or None if more samplers help."""
    fp8_note: str | None = None
    tradeoffs: Sequence[Tradeoff] = ()
    """Settings that change training and beat the fastest layout."""
    by_length: Sequence[TimeAtLength] = ()
    """The run's duration for other completion lengths, if its pilot chooses the limit."""

    @property
    def shape(self) -> ModelShape:
        return self.planner.shape

    @property
    def hardware(self) -> Hardware:
        return self.planner.hardware

    @property
    def is_measured(self) -> bool:
        """Whether `rates` was measured, and not estimated from a data sheet."""
        return self.planner.given is not None

    def seconds_range(self, step: Step) -> tuple[float, float] | None:
        """Return the range in which the step's real time is likely to lie, or None if the rates were measured."""
        return None if self.is_measured else (step.seconds / ERROR_FACTOR, step.seconds * ERROR_FACTOR)

    @property
    def zero_bytes(self) -> float:
        return zero_bytes(self.config, self.shape, self.rates.mean_completion_tokens)

    @property
    def offloaded_bytes(self) -> float:
        return offloaded_bytes(self.config, self.shape, self.hardware.gpu_bytes)

    @property
    def host_bytes_per_node(self) -> float:
        return host_bytes_per_node(self.config, self.shape, self.hardware.gpu_bytes, self.hardware.gpus_per_node)

    def prompts_per_hour(self, step: Step) -> float:
        """Return the rate of training, without the start, evaluations and checkpoints."""
        return 3600 * self.config.rollout.prompts_per_step / step.seconds

    def gpu_hours(self, step: Step) -> float:
        """Return the GPU-hours of one step, including idle GPUs."""
        return self.hardware.gpus * step.seconds / 3600


def make_estimate(config: RunConfig, planner: Planner) -> Estimate:
    """Estimate the memory and step time of a run, and search for faster layouts."""
    shape, hardware = planner.shape, planner.hardware
    rates, configured, recommended = planner.rates(config), planner.step(config), planner.best_split(config)
    too_large = explain_memory_shortfall(config, shape, hardware)
    problems = [too_large] if too_large and is_refused(config, shape, hardware) else []
    warnings = memory_warnings(config, shape, None if problems else too_large)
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
    seconds, fastest = math.inf if recommended is None else recommended.seconds, None
    if (layout := planner.fastest_layout(config)) is not None and layout[1].seconds < seconds:
        seconds, fastest = layout[1].seconds, (format_overrides(config, layout[0]), layout[1])
    staler_layouts = list(planner.staler_layouts(config, seconds))
    staler = [(format_overrides(config, values), step) for values, step in staler_layouts]
    return Estimate(
        config=config,
        planner=planner,
        learner=learner_memory(config, shape, on_gpu=True),
        sampler=sampler_memory(
            config, shape, device_bytes=hardware.gpu_bytes, mean_completion_tokens=rates.mean_completion_tokens
        ),
        rates=rates,
        configured=configured,
        recommended=recommended,
        problems=tuple(problems),
        warnings=tuple(warnings),
        alternatives=(fastest, *staler) if fastest else tuple(staler),
        fastest=fastest,
        advice=planner.advice(config),
        fp8_note=fp8_note(config, planner),
        tradeoffs=planner.tradeoffs(config, layout, staler_layouts) if layout and config.run.mode == "train" else (),
    )
