"""Replays the collapse guard on a saved run or on metric curves from another trainer.

If the true accuracy is available, it is used to judge how early the guard reacted. The guard itself never sees it.
"""

from __future__ import annotations

import json
import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from quorum.configs.schema import GuardSection, Plugin
from quorum.data.sources.columns import fold
from quorum.data.sources.csv_files import csv_rows
from quorum.data.sources.file_formats import text_of
from quorum.errors import ConfigError, DataError, join_names
from quorum.migration import migrated_metrics, with_supported_noise
from quorum.registry import built_in_name
from quorum.utils.text_files import read_text

from ..monitoring.metrics import METRICS, check_names
from ..records.evaluation_identity import incomparable_attempts
from ..records.jsonl import read_rows
from ..records.run_config import stored_config
from ..records.run_reader import EVALUATIONS_FILE, METRICS_FILE, RunReader
from .guard import DETECTORS, Guard, Rows, in_order, rows_of_run

ACCURACY = "eval/average_accuracy"
FILES = (".csv", ".tsv", ".json", ".jsonl")
"""The supported file extensions for metric curves."""
LOST = 0.1
"""Accuracy counts as collapsed when it has fallen by this fraction of its best value, for example from 0.50 to 0.45."""


@dataclass(frozen=True, slots=True)
class Replay:
    """The result of replaying the collapse guard on saved metrics."""

    num_steps: int
    alarm_step: int | None
    """The number of steps completed when the first alarm was raised, or None if there was no alarm."""
    reason: str
    first_trips: Mapping[str, int]
    """Maps each detector's name to the number of steps completed when it first reached its threshold.

    Detectors that never reached their threshold are omitted.
    """
    lost_step: float | None
    """The step at which accuracy fell to 90% of its best value so far. None if it never did, or accuracy is unknown."""
    peak_step: int | None
    """The step with the highest accuracy, or None if accuracy is unknown."""
    abstained: tuple[str, ...] = ()
    """The names of the detectors that could not judge the run, because their metric had too few values or none."""

    @property
    def is_false_alarm(self) -> bool | None:
        """Whether the guard raised an alarm although accuracy never collapsed. None if accuracy is unknown.

        Accuracy has collapsed if it fell to 90% of its best value so far and was still that low when next measured.
        """
        if self.peak_step is None:
            return None
        return self.alarm_step is not None and self.lost_step is None

    def lead(self, step: int | None) -> float | None:
        """Return how many steps of warning an alarm at `step` gave before accuracy collapsed (`lost_step`).

        A negative result means that the alarm came too late. The result is None if `step` or `lost_step` is None.
        """
        return None if step is None or self.lost_step is None else self.lost_step - step

    def figures(self) -> dict[str, object]:
        """Return the replay's results as JSON-compatible values. `quorum guard` prints them on its last line."""
        return {
            "num_steps": self.num_steps,
            "alarm_step": self.alarm_step,
            "lost_step": self.lost_step,
            "peak_step": self.peak_step,
            "lead_steps": self.lead(self.alarm_step),
            "is_false_alarm": self.is_false_alarm,
            "first_trips": dict(self.first_trips),
            "detector_lead_steps": {name: self.lead(step) for name, step in self.first_trips.items()},
        }

    def table(self) -> str:
        """Format the result as text, with one line per tripped detector and the guard's alarm last."""
        width = max(map(len, DETECTORS))
        lines = [f"{'detector':{width}}  first trip  lead in steps"]
        for name, step in sorted(self.first_trips.items(), key=lambda item: (item[1], item[0])):
            lead = self.lead(step)
            lines.append(f"{name:{width}}  {step:10,}  " + ("" if lead is None else f"{lead:+,.0f}"))
        if not self.first_trips:
            lines.append("No detector tripped.")
        if self.abstained:
            lines.append(f"Detectors with too little data: {', '.join(self.abstained)}")
        if any(built_in_name("detector", name) == "health" for name in self.abstained):
            lines.append("eval/health was not checked, because it is missing or comes from greedy evaluations.")
        if self.peak_step is not None:
            lost = (
                f"fell 10% below its best by step {self.lost_step:.0f}" if self.lost_step else "had no lasting 10% drop"
            )
            lines.append(f"Accuracy peaked at step {self.peak_step} and {lost}.")
        alarm = "No alarm." if self.alarm_step is None else f"Alarm at step {self.alarm_step}: {self.reason}"
        return "\n".join([*lines, alarm])


def replay(
    rows: Rows, detectors: Sequence[Plugin] = (), alarm_at: float = 1.0, *, counts_from_0: bool = False
) -> Replay:
    """Run the collapse guard on saved metrics, and report when each detector reached its threshold.

    Args:
        rows: (step, metrics) pairs in order. Accuracy values are hidden from the guard.
        detectors: the entries of `guard.detectors`. If empty, all detectors are used with their defaults.
        alarm_at: the score that raises the alarm.
        counts_from_0: whether training steps are numbered from 0, as in a Quorum run, instead of from 1.
    """
    guard = Guard(detectors, alarm_at)
    alarm_step, reason = None, ""
    first: dict[str, int] = {}
    for (step, _), row in zip(rows, migrated_metrics(row for _, row in rows), strict=True):
        if row.keys() <= {ACCURACY}:
            continue
        verdict = guard.update(row, step)
        done = step + (counts_from_0 and _has_training_metric(row))
        for name in verdict.tripped:
            first.setdefault(name, done)
        if verdict.is_new and alarm_step is None:
            alarm_step, reason = done, verdict.reason
    accuracy = sorted((step, row[ACCURACY]) for step, row in rows if ACCURACY in row)
    peak_step = max(accuracy, key=lambda point: (point[1], -point[0]), default=(None,))[0]
    num_steps = max((step + _has_training_metric(row) for step, row in rows), default=0)
    return Replay(num_steps, alarm_step, reason, first, accuracy_loss_step(accuracy), peak_step, guard.abstained())


def _has_training_metric(row: Mapping[str, Any]) -> bool:
    """Return whether a row has a metric outside eval/* and guard/*, which means that it describes a training step.

    A row imported from another trainer can hold both training and evaluation metrics.
    """
    return not all(name.startswith(("eval/", "guard/")) for name in row)


def accuracy_loss_step(accuracy: Sequence[tuple[int, float]]) -> float | None:
    """Return the step at which accuracy collapsed, or None if it did not.

    `accuracy` holds (step, accuracy) measurements. A collapse is the first fall to 90% of the best value so far. The
    next measurement, if there is one, must also be that low, so that a single dip is treated as noise. A recovery after
    that does not change the result. The step is interpolated linearly between measurements.

    Example:
        >>> accuracy_loss_step([(0, 0.5), (10, 1.0), (20, 0.8)])
        15.0
    """
    bound = 0.0
    for index, ((before, high), (after, low)) in enumerate(pairwise(accuracy)):
        bound = max(bound, high * (1.0 - LOST))
        if bound > 0 and all(value <= bound for _, value in accuracy[index + 1 : index + 3]):
            return after if high <= bound else before + (after - before) * (high - bound) / (high - low)
    return None


def read_source(source: Path, columns: Mapping[str, str]) -> Rows:
    """Read metric rows from a run directory, a metrics.jsonl file, or a table exported from another trainer.

    A table can be a CSV, TSV, JSON or JSONL file. It needs a column named `step`, in upper or lower case.

    If a table skips steps, the missing values are interpolated linearly, except for eval/* metrics. An interpolated row
    gets the number of the next logged step, because a live guard could not have known its values earlier.

    Args:
        source: the directory or file to read.
        columns: maps a column name in the file to a metric name. Columns that already have a metric's name need no
            entry.

    Raises:
        DataError: the source has no readable metrics.
        ConfigError: `columns` names an unregistered metric or a missing column.
    """
    try:
        check_names(columns.values())
    except ValueError as error:
        raise ConfigError(f"--column: {error}") from error
    if source.is_dir():
        return _read_run_rows(source)
    if not source.is_file():
        raise DataError(f"No metrics found at {source}. Pass a run directory or a file ending in {', '.join(FILES)}.")
    points: Sequence[Mapping[str, Any]]
    if source.suffix.lower() in (".csv", ".tsv"):
        with text_of(source) as text:
            points = [row for _, row in csv_rows(text, source, ("step", *map(fold, columns)))[1]]
    else:
        points = _read_json_rows(source)
    if any("incarnation" in row for row in points):
        return in_order(points)
    curves = _parse_curves(source, points, columns)
    logged = sorted({step for curve in curves.values() for step in curve})
    filled: dict[int, dict[str, float]] = {}
    for name, curve in curves.items():
        known = sorted(curve)
        steps = known if name.startswith("eval/") else range(known[0], known[-1] + 1)
        for step, value in zip(steps, np.interp(steps, known, [curve[at] for at in known]).tolist(), strict=True):
            filled.setdefault(step, {})[name] = value
    return [(logged[bisect_left(logged, step)], filled[step]) for step in sorted(filled)]


def _parse_curves(
    source: Path, points: Sequence[Mapping[str, Any]], columns: Mapping[str, str]
) -> dict[str, dict[int, float]]:
    """Convert the table rows in `points` to {metric name: {step: value}}, skipping empty cells.

    `columns` maps column names to metric names. `source` is the table's file, for error messages.
    """
    column_names = list(dict.fromkeys(name for row in points for name in row if name))
    if unknown := [name for name in columns if name not in column_names]:
        raise ConfigError(
            f"--column: {source} has no column {unknown[0]!r} (columns: {', '.join(column_names)}). "
            "Name one of these columns."
        )
    steps = next((name for name in column_names if name.lower() == "step"), None)
    if steps is None:
        raise DataError(
            f"{source} has no column `step` (columns: {', '.join(column_names)}). Add one with the step numbers."
        )
    curves: dict[str, dict[int, float]] = {}
    for number, row in enumerate(points, 1):
        for name, value in row.items():
            metric = columns.get(name, name)
            if metric not in METRICS or value is None:
                continue
            try:
                step, found = int(float(row[steps])), float(value)
            except (TypeError, ValueError) as error:
                raise DataError(
                    f"Row {number} of {source} does not have a number in column {name} or in the step column: "
                    f"{error}. Enter a number, or leave the metric's cell empty."
                ) from error
            if math.isfinite(found):
                curves.setdefault(metric, {})[step] = found
    if not curves:
        raise DataError(
            f"{source} has no column named after a Quorum metric (columns: {join_names(column_names)}). "
            "Map a column with "
            "--column METRIC=COLUMN, for example --column vote/reward_mean=reward."
        )
    return curves


def replay_run(path: Path) -> Replay:
    """Replay the collapse guard on a saved run, with that run's guard settings.

    Raise DataError if `path` is not a run directory.
    """
    section = stored_config(path).guard
    return replay(_read_run_rows(path), section.detectors, section.alarm_at, counts_from_0=True)


def replay_series(series: Mapping[str, Mapping[int, float]], section: GuardSection) -> Replay:
    """Replay the collapse guard on metrics given as a mapping from metric name to step to value.

    As in a live run, the guard sees the evaluation at step N before the training metrics of step N.
    """
    rows: dict[tuple[int, bool], dict[str, float]] = {}
    for name, values in series.items():
        for step, value in values.items() if not name.startswith("guard/") else ():
            rows.setdefault((step, not name.startswith("eval/")), {})[name] = value
    ordered = [(step, with_supported_noise(rows[step, is_step])) for step, is_step in sorted(rows)]
    return replay(ordered, section.detectors, section.alarm_at, counts_from_0=True)


def _read_run_rows(path: Path) -> Rows:
    """Return the metric rows that a run's collapse guard received, plus the true accuracies."""
    rows = rows_of_run(path)
    if not rows:
        raise DataError(f"{path} has no rows in {METRICS_FILE}. Pass a run that has completed at least one step.")
    left_out = incomparable_attempts(path)
    scored = RunReader(path).rows(EVALUATIONS_FILE)
    known = {step for step, row in rows if ACCURACY in row}
    late = {step: row for step, (*_, row) in scored.items() if step not in known and row["incarnation"] not in left_out}
    rows = [(step, with_supported_noise(row)) for step, row in rows]
    return rows + [(step, {ACCURACY: row[ACCURACY]}) for step, row in late.items() if ACCURACY in row]


def _read_json_rows(path: Path) -> list[dict[str, Any]]:
    """Read the rows of a JSONL file, or the `log_history` of a Transformers `trainer_state.json`."""
    if path.suffix.lower() == ".json":
        try:
            held = json.loads(read_text(path))
        except ValueError:
            held = None
        if isinstance(held, dict) and isinstance(rows := held.get("log_history"), list):
            return [row for row in rows if isinstance(row, dict)]
    return read_rows(path)
