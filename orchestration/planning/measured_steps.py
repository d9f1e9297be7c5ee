"""Samples a run's stored steps, and predicts from their lengths and times what each trade-off would save."""

from __future__ import annotations

import json
import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import pyarrow.compute as pc
from numpy.typing import NDArray

from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import DataError
from quorum.rollout.cost import DecodeCost, Floats, sample_steps

from ..cluster.forecast import rollout_model
from ..records.group_table import GroupFile, row_groups
from ..records.run_dir import SAMPLE_FILE
from ..records.run_reader import RunReader
from ..records.stretches import read_stretches
from .fit_suggestions import format_overrides
from .tradeoffs import (
    LengthLimit,
    Tradeoff,
    learning_slowdown,
    more_staleness,
    more_updates,
    select_tradeoffs,
    shorter_limit,
)

MIN_STEPS = 3
"""The fewest undisturbed steps on which advice is based."""
KEPT_WINNERS = 0.99
MIN_WINNERS, MIN_PROMPTS = 300, 20
"""The fewest winners, and different prompts with a winner, from which the longest 1% can be estimated."""
LIMIT_MULTIPLE = 16
"""An advised length limit is rounded up to a multiple of this number of tokens."""
_RESOLUTION = 4096
"""The number of increments in which the cost model is matched to the measured step time."""


class GroupLengths(NamedTuple):
    """The token counts of one stored group."""

    prompt_id: str
    prompt: int
    completions: Floats
    """[k] The tokens that count against the length limit, which include tool output."""
    won: NDArray[np.bool_]
    """[k] Whether each completion matches the group's label."""


@dataclass(frozen=True, slots=True, eq=False)
class MeasuredSteps:
    """The metrics and the groups of some steps that ran with the same number of samplers."""

    rows: Sequence[Mapping[str, Any]]
    groups: Sequence[Sequence[GroupLengths]]
    num_prompts: int | None = None
    """The size of the training data, if the run recorded it."""

    def mean(self, metric: str) -> float:
        """Return a metric's mean. A missing value counts as 0."""
        return fmean(row.get(metric) or 0.0 for row in self.rows)

    def length_limit(self, config: RunConfig) -> LengthLimit | None:
        """Return the limit that keeps `KEPT_WINNERS` of the winners, or None if these steps cannot tell."""
        groups = [group for step in self.groups for group in step]
        winners = np.concatenate([group.completions[group.won] for group in groups])
        if len(winners) < MIN_WINNERS or len({group.prompt_id for group in groups if group.won.any()}) < MIN_PROMPTS:
            return None
        if config.rollout.stop_decided:  # Long completions were stopped before they could win.
            return None
        # The length penalty moves with the limit, and must not reach the kept winners.
        needed = np.quantile(winners, KEPT_WINNERS, method="higher") + config.learner.overlong.penalty_tokens
        tokens = LIMIT_MULTIPLE * math.ceil(needed / LIMIT_MULTIPLE)
        if not 0 < tokens < config.rollout.max_completion_tokens:
            return None
        lengths = np.concatenate([group.completions for group in groups])
        return LengthLimit(
            tokens=tokens,
            num_winners=len(winners),
            lost_share=float(np.mean(winners > tokens)),
            truncated_share=float(np.mean(lengths > tokens)),
            kept_token_share=float(np.minimum(lengths, tokens).sum() / lengths.sum()),
        )

    def tradeoffs(self, config: RunConfig, *, can_overlap: bool) -> list[Tradeoff]:
        """Return the advice for a run of `config`. `can_overlap` says whether its two sides have separate hardware."""
        changes = [*more_updates(config, self.num_prompts)]
        model = _StepModel(config, self)
        if can_overlap:  # An asynchronous run has another default layout, so the overrides keep the measured one.
            samplers = {} if config.rollout.fleet else {"rollout.num_samplers": model.num_samplers}
            split = {"cluster.colocate": False, "learner.num_ranks": config.learner.num_ranks, **samplers}
            layout = format_overrides(config, split)
            changes += [replace(change, layout=layout) for change in more_staleness(config)]
        changes += shorter_limit(config, self.length_limit(config))
        cost = model.calibrated_cost()
        timed = [(one, model.seconds(changed(config, one.values), cost, one.num_steps)) for one in changes]
        return select_tradeoffs(config, self.mean("time/step_seconds"), timed)


class _StepModel:
    """Replays measured completion lengths in the cost model, under other settings."""

    def __init__(self, config: RunConfig, steps: MeasuredSteps) -> None:
        self._config, self._steps = config, steps
        self.num_samplers = round(steps.mean("rollout/num_samplers")) or config.rollout.num_started
        groups = [group for step in steps.groups for group in step]
        self._prompt_tokens = max(1.0, fmean(group.prompt for group in groups))
        k = max(len(group.completions) for group in groups)
        self._lengths = np.zeros((len(steps.groups), max(map(len, steps.groups)), k))
        for padded, step in zip(self._lengths, steps.groups, strict=True):
            for row, group in zip(padded, step, strict=False):
                row[: len(group.completions)] = group.completions

    def seconds(self, config: RunConfig, cost: DecodeCost, num_steps: int = 1) -> float:
        """Predict the time of a step of `config` that has the prompts of `num_steps` measured steps."""
        step, rollout, learn, sync = (
            self._steps.mean(f"time/{part}_seconds") for part in ("step", "rollout", "learn", "sync")
        )
        lengths = np.minimum(self._lengths, config.rollout.max_completion_tokens)
        prompts = self._prompt_tokens * np.count_nonzero(lengths)
        work = float((prompts + lengths.sum()) / (prompts + self._lengths.sum()))
        others = max(0.0, step - rollout - learn - sync) + learn * work * learning_slowdown(self._config, config)
        merged = np.concatenate([np.roll(lengths, shift, axis=0) for shift in range(num_steps)], axis=1)
        model = rollout_model(config.rollout, cost, merged, self._prompt_tokens)
        return model.step_seconds(self.num_samplers, num_steps * others) + sync

    def calibrated_cost(self) -> DecodeCost:
        """Return the cost with which the model gives the measured step time.

        The run's fitted cost is scaled down if it is too high. Time that it leaves unexplained becomes a cost per
        prompt, which neither a larger batch nor a lower limit saves.
        """
        measured = self._steps.mean("time/step_seconds")
        most = measured * (1 + self._config.rollout.max_off_policy_steps) * self.num_samplers / self._lengths.shape[1]
        fit = self._fitted_cost(most)

        def cost_at(index: int) -> DecodeCost:
            scale, rest = min(1.0, index / _RESOLUTION), max(0.0, index / _RESOLUTION - 1)
            prefill = scale * fit.prefill_seconds + rest * most
            return DecodeCost(scale * fit.pass_seconds, scale * fit.token_seconds, prefill, fit.max_running)

        indices = range(1, 2 * _RESOLUTION)
        return cost_at(1 + bisect_left(indices, measured, key=lambda at: self.seconds(self._config, cost_at(at))))

    def _fitted_cost(self, most: float) -> DecodeCost:
        """Return the logged cost of a pass. Without one, divide `most` seconds evenly among a group's tokens."""
        if fits := [row for row in self._steps.rows if row.get("rollout/pass_seconds") is not None]:
            fill = max(self._steps.mean("rollout/batch_fill_share"), self._steps.mean("rollout/cache_used_share"))
            capacity = max(1.0, self._steps.mean("rollout/batch_size_mean") / fill) if fill else math.inf
            return DecodeCost(fits[-1]["rollout/pass_seconds"], fits[-1]["rollout/token_seconds"], 0.0, capacity)
        if self._config.rollout.tools:  # The time may have gone to the tools instead of the tokens.
            return DecodeCost(0.0, 0.0)
        per_token = most / (self._prompt_tokens + float(self._lengths.sum(axis=2).mean()))
        return DecodeCost(0.0, per_token, per_token * self._prompt_tokens)


def sample_run(run: RunReader, steps: range | None = None) -> MeasuredSteps | None:
    """Read evenly spaced steps of a run, or of the range `steps`. Return None if too few are usable.

    The sample spans the run, because lengths change during training. It omits the first step after each start, steps
    with failures, profiling or unreadable groups, and steps with other settings or samplers than the last one.
    """
    files, rollout = run.example_files(), run.config.rollout
    names = [name for name in run.metrics.column_names if "/" not in name or name.startswith(("time/", "rollout/"))]
    rows = [
        row
        for before, row in pairwise(run.metrics.select(names).to_pylist())
        if row["step"] in files and (steps is None or row["step"] in steps)
        if row["step"] not in run.config.report.profile_steps
        if row.get("time/step_seconds") and before["incarnation"] == row["incarnation"]
        if not (row.get("rollout/num_lost") or row.get("rollout/num_recovered"))
    ]
    first_attempt = max((stretch.incarnation for stretch in read_stretches(run.path) if stretch.changes), default=0)
    rows = [row for row in rows if row["incarnation"] >= first_attempt]
    rows = [row for row in rows if row.get("rollout/num_samplers") == rows[-1].get("rollout/num_samplers")]
    count = min(len(rows), max(MIN_STEPS, sample_steps(rollout.prompts_per_step * rollout.completions_per_prompt)))
    rows = [rows[round(index)] for index in np.linspace(0, len(rows) - 1, count)]
    found = [(row, groups) for row in rows if (groups := _read_lengths(files[row["step"]]))]
    if len(found) < MIN_STEPS:
        return None
    return MeasuredSteps([row for row, _ in found], [groups for _, groups in found], _count_prompts(run))


def _read_lengths(file: GroupFile) -> list[GroupLengths]:
    """Return the token counts of a step's groups, or an empty list if the file cannot be read."""
    columns = ("prompt_id", "prompt_token_ids", "cluster", "label_cluster", "observations")
    groups = []
    try:
        for part in row_groups(file.path, (*columns, "completions.token_ids")):
            for row, completions in zip(part.select(columns).to_pylist(), part["completions"], strict=True):
                lengths = pc.list_value_length(completions.values.field("token_ids")).to_numpy().astype(float)
                for index, observations in enumerate(row["observations"] or ()):
                    lengths[index] += sum(len(one["token_ids"]) for one in observations)
                won = np.array([0 <= one == row["label_cluster"] for one in row["cluster"] or [-1] * len(lengths)])
                groups.append(GroupLengths(row["prompt_id"], len(row["prompt_token_ids"]), lengths, won))
    except DataError:
        return []
    return [group for group in groups if group.completions.any()]


def _count_prompts(run: RunReader) -> int | None:
    try:
        return sum(int(count) for _, count in json.loads((run.path / SAMPLE_FILE).read_bytes())["sources"])
    except (OSError, ValueError, KeyError, TypeError):
        return None


def run_tradeoffs(run: RunReader) -> list[Tradeoff]:
    """Return the advice for a stored run."""
    if (steps := sample_run(run)) is None:
        return []
    cluster = run.config.cluster
    on_gpus = cluster.device == "cuda" or bool(run.series("learn/peak_memory_bytes") or run.series("learn/mfu_share"))
    return steps.tradeoffs(run.config, can_overlap=not cluster.colocate and (on_gpus or cluster.address != "local"))
