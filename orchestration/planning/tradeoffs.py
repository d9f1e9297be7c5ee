"""Advises on settings that save time but change training, for `quorum plan`, `quorum bench run` and the report.

This module chooses valid overrides and states their price. The caller predicts their step time, from a plan or from
measured steps. Nothing here changes a run.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from textwrap import wrap
from typing import Annotated, Any, TypedDict

from pydantic import Field, PositiveInt

from quorum.configs.choices import choices_of
from quorum.configs.schema import RunConfig
from quorum.configs.sections import Section, changed
from quorum.registry import built_in_name
from quorum.utils.terminal import counted

from .fit_suggestions import ENGINE_OPTIONS
from .shape import Device, ModelShape

HEADING = "Faster settings that change training"
CAUTION = "The savings are estimates and do not add up. Try one in a new run, and compare the accuracy."
MIN_SAVED_SHARE = 0.1
"""The fraction of the time that a change must save, also against a milder change of the same kind."""
MIN_SAVED_SECONDS = 60.0
"""The time that a change must save over the whole run."""
MAX_MINI_BATCHES = 4
"""The most mini-batches per rollout that are advised. Further ones save little and train on ever older completions."""
STALENESSES = (1, 2, 4)
"""The values of `rollout.max_off_policy_steps` that are tried."""
STEP_SIZE = (
    "rollout.prompts_per_step",
    "learner.updates_per_step",
    "run.num_steps",
    "checkpoint.every_steps",
    "guard.patience_steps",
)
"""The settings that Quorum chooses together. Advice that sets or depends on one of them must set all."""

Share = Annotated[float, Field(ge=0, le=1)]


class LengthLimit(Section):
    """A length limit that keeps nearly all of a run's winners, which are the completions that match the label."""

    tokens: PositiveInt
    num_winners: PositiveInt
    """The number of winners that were measured."""
    lost_share: Share
    """The fraction of the winners that are longer than the limit."""
    truncated_share: Share
    """The fraction of all completions that are longer than the limit."""
    kept_token_share: Annotated[float, Field(gt=0, le=1)]
    """The fraction of the completion tokens that remain."""


@dataclass(frozen=True, slots=True)
class Change:
    """Valid settings that change training and may save time."""

    kind: str
    title: str
    values: Mapping[str, Any]
    price: str
    num_steps: int = 1
    """The number of present steps whose prompts one changed step trains on."""
    layout: str = ""
    """The overrides of the layout for which the time is predicted."""

    @property
    def overrides(self) -> list[str]:
        values = dict(self.values)
        if options := values.pop(ENGINE_OPTIONS, None):  # No change touches the other options.
            values[f"{ENGINE_OPTIONS}.kv_cache_dtype"] = options["kv_cache_dtype"]
        words = [choice.override for choice in choices_of(values, self.title)]
        return list(dict.fromkeys([*words, *self.layout.split()]))


class Tradeoff(TypedDict):
    """A change that is worth advising, as it appears in JSON results."""

    kind: str
    """One of "updates", "staleness", "length" and "kv_cache"."""
    title: str
    overrides: list[str]
    seconds_before: float
    seconds: float
    """The predicted time for the prompts of one present step."""
    price: str


def more_updates(config: RunConfig, num_prompts: int | None = None) -> Iterator[Change]:
    """Yield the change that merges several steps into one rollout, if possible. The data has `num_prompts` prompts."""
    learner, prompts = config.learner, config.rollout.prompts_per_step
    factor = min(MAX_MINI_BATCHES * learner.epochs_per_step // learner.updates_per_step, config.run.num_steps)
    if num_prompts:
        factor = min(factor, num_prompts // prompts)
    # A loss without a probability ratio cannot correct for a step's earlier updates.
    if factor < 2 or config.run.mode != "train" or built_in_name("loss", learner.loss.name) == "policy_gradient":
        return
    updates = factor * learner.updates_per_step
    wanted: dict[str, float] = {"rollout.prompts_per_step": factor * prompts, "learner.updates_per_step": updates}
    for name in ("run.num_steps", "checkpoint.every_steps"):
        if (steps := attrgetter(name)(config)) > 1:
            wanted[name] = max(1, steps // factor)
    if config.run.is_open_ended:
        del wanted["run.num_steps"]
    if (steps := config.evaluation.every_steps) > 1:
        wanted["evaluation.every_steps"] = max(1, round(steps / factor, 2) if steps % factor else steps // factor)
    recompute: dict[str, Any] = {"learner.old_logprobs": "recompute"}
    if learner.importance.mode != "off":  # Setting old_logprobs turns off the default mode of quantized samplers.
        recompute["learner.importance.mode"] = learner.importance.mode
    if values := _first_valid(config, wanted, [{}, {"learner.old_logprobs": "rollout"}, recompute]):
        price = (
            f"{_describe_age(changed(config, values))} The collapse guard and schedules that count steps advance once "
            f"per {updates} updates. The saving shrinks if the larger batch overfills the KV cache."
        )
        yield Change("updates", f"{updates} updates per rollout", values, price, factor)


def more_staleness(config: RunConfig) -> Iterator[Change]:
    """Yield a change for each higher staleness that the other settings allow, in ascending order."""
    current = config.rollout.max_off_policy_steps
    needed: dict[str, Any] = {}
    costs = ""
    if not current:
        needed = {"cluster.colocate": False, "sync.kv_cache": "keep"}
        needed |= {"sync.backend": "auto"} if config.sync.backend == "ipc" else {}
        costs = " Some continue on the KV cache of older weights. The run is not bitwise reproducible."
    if config.learner.updates_per_step > 1:
        needed |= {name: attrgetter(name)(config) for name in STEP_SIZE}
    for staleness in (one for one in STALENESSES if one > current):
        wanted = {"rollout.max_off_policy_steps": staleness, **needed}
        if values := _first_valid(config, wanted, [{}, {"learner.importance.mode": "truncate"}]):
            title = f"Asynchronous training with a staleness of {counted(staleness, 'step')}"
            yield Change("staleness", title, values, _describe_age(changed(config, values)) + costs)


def shorter_limit(config: RunConfig, limit: LengthLimit | None) -> Iterator[Change]:
    """Yield the change to a lower length limit, if there is one. Evaluations and the loss's scale stay as they are."""
    current = config.rollout.max_completion_tokens
    if limit is None or limit.tokens >= current or config.run.mode == "train_only":
        return
    values = {"rollout.max_completion_tokens": limit.tokens}
    if config.evaluation.max_completion_tokens is None:
        values["evaluation.max_completion_tokens"] = current
    if config.learner.aggregation == "sequence_constant" and config.learner.aggregation_length is None:
        values["learner.aggregation_length"] = current
    price = (
        f"The limit truncates {limit.truncated_share:.1%} of the measured completions, and {limit.lost_share:.1%} of "
        f"the {limit.num_winners:,} that won their vote. Training then favors shorter reasoning."
    )
    yield Change("length", f"A length limit of {limit.tokens:,} tokens", values, price)


def smaller_cache(config: RunConfig, shape: ModelShape, device: Device | None) -> Iterator[Change]:
    """Yield the change to a KV cache in FP8 with an importance correction, if the run and the GPU allow one.

    Latent attention gets no such advice. Its prefill does not read the cache, so the weight check misses the rounding.
    """
    is_latent = any(mixer.is_latent for mixer, _ in shape.mixers)
    lacks_fp8 = device is not None and not device.has_fp8
    if config.rollout.has_quantized_cache or is_latent or lacks_fp8:
        return
    wanted: dict[str, Any] = {ENGINE_OPTIONS: {**config.rollout.engine.options, "kv_cache_dtype": "fp8"}}
    if config.learner.importance.mode == "off":
        wanted["learner.importance.mode"] = "truncate"
    if values := _first_valid(config, wanted, [{}, {"learner.old_logprobs": "recompute"}]):
        price = (
            "The samplers' probabilities then differ from the learner's, and importance weights correct for that. The "
            "rounding breaks some models, reportedly Qwen2.5. The run stops at its start if the difference is gross. "
            "Quorum has not tested this setting on a GPU."
        )
        yield Change("kv_cache", "An FP8 KV cache", values, price)


def _first_valid(
    config: RunConfig, values: Mapping[str, Any], additions: Iterable[Mapping[str, Any]]
) -> dict[str, Any] | None:
    """Return `values` with the first addition that leaves no conflict between settings, or None if there is none."""
    candidates = ({**values, **addition} for addition in additions)
    return next((one for one in candidates if not changed(config, one).problems()), None)


def _describe_age(config: RunConfig) -> str:
    age = (config.rollout.max_off_policy_steps + 1) * config.learner.updates_per_step - 1
    return f"Completions are up to {counted(age, 'update')} old when they are trained on."


def learning_slowdown(before: RunConfig, after: RunConfig) -> float:
    """Return the factor by which a measured update slows down if `after` needs an extra forward pass.

    A backward pass costs two forward passes, or one with LoRA. Other work is ignored, so the factor is an upper bound.
    """
    passes = (2 if before.learner.lora.rank else 3) * before.learner.epochs_per_step
    return (passes + after.has_policy_pass) / (passes + before.has_policy_pass)


def select_tradeoffs(config: RunConfig, seconds: float, timed: Iterable[tuple[Change, float]]) -> list[Tradeoff]:
    """Return the changes that clearly beat a step of `seconds`. `timed` pairs each change with its step time."""
    found: list[Tradeoff] = []
    best: dict[str, float] = {}
    for change, step_seconds in timed:
        after, to_beat = step_seconds / change.num_steps, best.get(change.kind, seconds)
        if to_beat - after >= max(MIN_SAVED_SHARE * to_beat, MIN_SAVED_SECONDS / config.run.num_steps):
            best[change.kind] = after
            found.append(
                Tradeoff(
                    kind=change.kind,
                    title=change.title,
                    overrides=change.overrides,
                    seconds_before=round(seconds, 4),
                    seconds=round(after, 4),
                    price=change.price,
                )
            )
    return found


def describe_saving(tradeoff: Tradeoff) -> str:
    """Return a sentence with the saved fraction of the time, and the times before and after."""
    before, after = tradeoff["seconds_before"], tradeoff["seconds"]
    digits = 1 if after >= 1 else 2
    return (
        f"About {1 - after / before:.0%} less time for the same prompts "
        f"({after:,.{digits}f} s instead of {before:,.{digits}f} s)."
    )


def tradeoff_lines(tradeoffs: Sequence[Tradeoff]) -> list[str]:
    """Format the advice for a terminal, starting with an empty line. Overrides stay on one line, for copying."""
    lines = ["", HEADING, "", f"  {CAUTION}"] if tradeoffs else []
    for one in tradeoffs:
        lines += ["", f"  {one['title']}", f"    Saving: {describe_saving(one)}"]
        lines += wrap(one["price"], 100, initial_indent="    Price:  ", subsequent_indent=12 * " ")
        lines.append(f"    Set:    {' '.join(one['overrides'])}")
    return lines
