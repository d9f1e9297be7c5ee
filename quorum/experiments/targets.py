"""Compares a run's metrics with the published results that its preset should reproduce.

Each published result is called a target, and is listed in `configs/paper_targets.yaml`. A target that the run did not
measure gets the status `not_measured` and never counts as met.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, TypeAdapter, ValidationError, model_validator

from quorum.configs.load import PRESET_DIR
from quorum.configs.sections import NonNegativeFloat, NonNegativeInt, Section
from quorum.configs.validation import describe
from quorum.configs.yaml_text import read_yaml
from quorum.orchestration.monitoring.metrics import check_names
from quorum.orchestration.records.run_reader import EVALUATIONS_FILE, RunReader

from ..errors import ConfigError

TARGETS_FILE = PRESET_DIR.parent / "paper_targets.yaml"
Status = Literal["met", "missed", "not_measured"]
# The metrics that are also reported for each data source separately.
_PER_SOURCE_METRICS = ("eval/average_accuracy", "eval/majority_accuracy", "eval/generation_verification_gap")


class Target(Section):
    """A published metric value or bound that a run should reach within a range of steps."""

    metric: str
    """The name of the metric to check, such as "eval/average_accuracy"."""
    sets: tuple[str, ...] = ()
    """The names of the data sets over which to average the metric, with equal weights.

    If empty, the metric is used as the run logged it. For an evaluation metric, that is the mean over all data sets.
    """
    steps: tuple[NonNegativeInt, NonNegativeInt]
    """The first and last step to check, both inclusive."""
    of: Literal["all", "any", "last", "max"] = "last"
    """Which values in the step range must meet the target: `all`, `any` one, the `last` one or the largest (`max`)."""
    about: float | None = None
    """The published value. The measured value may differ from it by up to `tolerance`."""
    at_least: float | None = None
    """A lower bound on the metric, applied without tolerance."""
    at_most: float | None = None
    """An upper bound on the metric, applied without tolerance."""
    tolerance: NonNegativeFloat | None = None
    """How far the measurement may be from the published value. If omitted, the default in the targets file applies."""
    variant: str | None = None
    """The training method that gave this published result, such as "sft". None means the run's own method.
    """
    source: Annotated[str, Field(alias="from", min_length=1)]
    """The figure or table of the paper that the target comes from."""

    @model_validator(mode="after")
    def _check(self) -> Target:
        if sum(value is not None for value in (self.about, self.at_least, self.at_most)) != 1:
            raise ValueError("A target needs exactly one of the fields `about`, `at_least` and `at_most`.")
        if self.tolerance is not None and self.about is None:
            raise ValueError(
                "The field `tolerance` needs the field `about`, but this target sets `at_least` or `at_most` instead. "
                "Remove `tolerance`."
            )
        if self.steps[0] > self.steps[1]:
            raise ValueError(f"steps must be [start, end] with start <= end, got {list(self.steps)}.")
        if self.sets and self.metric not in _PER_SOURCE_METRICS:
            raise ValueError(f"{self.metric} is not measured by data source. Remove `sets` from this target.")
        check_names([self.metric])
        return self

    def is_met_by(self, value: float) -> bool:
        """Return whether a measured value meets the target."""
        if self.at_least is not None:
            return value >= self.at_least
        if self.at_most is not None:
            return value <= self.at_most
        assert self.about is not None and self.tolerance is not None
        return abs(value - self.about) <= self.tolerance + 1e-9

    def wanted(self) -> str:
        """Describe the target value as text, such as "at least 0.5" or "0.4 +- 0.02"."""
        if self.at_least is not None:
            return f"at least {self.at_least:g}"
        if self.at_most is not None:
            return f"at most {self.at_most:g}"
        return f"{self.about:g} +- {self.tolerance:g}"


@dataclass(frozen=True, slots=True)
class Check:
    """The result of comparing a run's measurement with one published result (the target)."""

    target: Target
    status: Status
    value: float | None
    """The measured value that was compared with the target, or None if there is none."""
    step: int | None
    """The step at which `value` was measured."""

    @property
    def sentence(self) -> str:
        """A one-line report of the status, the target and the measured value."""
        target, (first, last) = self.target, self.target.steps
        where = f" ({', '.join(target.sets)})" if target.sets else ""
        span = f"step {first}" if first == last else f"steps {first} to {last} ({target.of})"
        of = f"{target.variant}: " if target.variant else ""
        wanted = f"{of}{target.metric}{where}, {span}: target {target.wanted()} [{target.source}]"
        if self.value is None:
            return f"not measured: {wanted}"
        return f"{self.status}: {wanted}; measured {self.value:.4g} at step {self.step}"


def check_targets(
    rows: Iterable[Mapping[str, Any]], targets: Sequence[Target], *, variant: str | None = None
) -> list[Check]:
    """Compare a run's metrics with a preset's published results (targets) for the model `variant`.

    Args:
        rows: metric rows, each with a `step` and values by metric name. Targets that name data sources also need
            `sources`, as in `audit/eval.jsonl`. Rows with the same step are merged.
        targets: one preset's targets, from `load_targets`.

    Returns:
        One result per applicable target, in order.
    """
    merged: dict[int, dict[str, Any]] = {}
    for row in rows:
        merged.setdefault(int(row["step"]), {}).update({key: value for key, value in row.items() if value is not None})
    return [_check_one(merged, target) for target in targets if target.variant == variant]


def _check_one(rows: Mapping[int, Mapping[str, Any]], target: Target) -> Check:
    first, last = target.steps
    found = [(step, _value(rows[step], target)) for step in sorted(rows) if first <= step <= last]
    measured = [(step, value) for step, value in found if value is not None]
    if not measured:
        return Check(target, "not_measured", None, None)
    choices: dict[str, Callable[[], tuple[int, float]]] = {
        "last": lambda: measured[-1],
        "max": lambda: max(measured, key=lambda pair: pair[1]),
        "all": lambda: next((pair for pair in measured if not target.is_met_by(pair[1])), measured[-1]),
        "any": lambda: next((pair for pair in measured if target.is_met_by(pair[1])), measured[-1]),
    }
    step, value = choices[target.of]()
    is_final = target.is_met_by(value) if target.of == "any" else target.of == "all" and not target.is_met_by(value)
    if max(rows) < last and not is_final:
        # The run has not reached the end of the step range, so the result could still change.
        return Check(target, "not_measured", value, step)
    return Check(target, "met" if target.is_met_by(value) else "missed", value, step)


def _value(row: Mapping[str, Any], target: Target) -> float | None:
    if not target.sets:
        value = row.get(target.metric)
        return None if value is None else float(value)
    sources = row.get("sources") or {}
    if any(name not in sources for name in target.sets):
        return None
    figure = target.metric.partition("/")[2]
    return sum(float(sources[name][figure][0]) for name in target.sets) / len(target.sets)


def load_targets(path: Path = TARGETS_FILE) -> dict[str, str | tuple[Target, ...]]:
    """Load the published results (targets) that each preset should reproduce.

    A preset without targets maps to a string that explains why it has none.

    Raises:
        ConfigError: the file is invalid. The error lists all problems.
    """
    tree: Any = read_yaml(path.read_text(encoding="utf-8"))
    for listed in tree["presets"].values():
        for target in listed if isinstance(listed, list) else ():
            if "about" in target:
                target.setdefault("tolerance", tree["tolerance"])
    try:
        return TypeAdapter(dict[str, str | tuple[Target, ...]]).validate_python(tree["presets"])
    except ValidationError as error:
        raise ConfigError([f"{path}: {problem}" for problem in describe(error, root=None)]) from error


def read_run_rows(run_dir: str | Path) -> list[dict[str, Any]]:
    """Read a run's metrics and evaluation scores as a list of rows, for comparison with published results."""
    run = RunReader(run_dir)
    scored = [(step, held[-1]) for step, held in run.rows(EVALUATIONS_FILE).items()]
    return [*run.metrics.to_pylist(), *({"step": step, "sources": row.get("sources")} for step, row in scored)]
