"""The guard over stored metrics: a run's, or curves from anywhere. Accuracy is read to judge it, and never by it."""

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
from quorum.data.rows import csv_rows, text_of
from quorum.errors import ConfigError, DataError, listed
from quorum.orchestration.records.jsonl import current_rows, read_rows
from quorum.orchestration.records.run_dir import incomparable, read_config
from quorum.orchestration.records.run_reader import EVALUATIONS_FILE, METRICS_FILE
from quorum.orchestration.watch.guard.guard import DETECTORS, Guard, Rows, in_order, rows_of_run
from quorum.orchestration.watch.metrics import METRICS, check_names, share_noise
from quorum.text_files import read_text

ACCURACY = "eval/average_accuracy"
FILES = (".csv", ".tsv", ".json", ".jsonl")
"""What files of curves end in."""
LOST = 0.1
"""Share of its best so far that accuracy must lose to count as lost."""


@dataclass(frozen=True, slots=True)
class Replay:
    """What the guard made of a sequence of metrics."""

    num_steps: int
    alarm_step: int | None
    """Steps done when the alarm was raised; None: it was not."""
    reason: str
    first_trips: Mapping[str, int]
    """The same of each detector's first trip; those that never did are left out."""
    lost_step: float | None
    """Step at which accuracy had lost a tenth of its best so far (`lost_at`); None: never, or unknown."""
    peak_step: int | None
    """Of the accuracy's peak; None without any."""
    abstained: tuple[str, ...] = ()
    """Detectors that could read nothing: their metrics were missing, or too few."""

    @property
    def is_false_alarm(self) -> bool | None:
        """An alarm though accuracy never lost a tenth; None where accuracy is not known."""
        if self.peak_step is None:
            return None
        return self.alarm_step is not None and self.lost_step is None

    def lead(self, step: int | None) -> float | None:
        """Steps from `step` until accuracy was lost; negative: too late. None where either is not there."""
        return None if step is None or self.lost_step is None else self.lost_step - step

    def figures(self) -> dict[str, object]:
        """The RESULT line's keys."""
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
        """A line per detector, then the guard's own."""
        width = max(map(len, DETECTORS))
        lines = [f"{'detector':{width}}  first trip  lead in steps"]
        for name, step in sorted(self.first_trips.items(), key=lambda item: (item[1], item[0])):
            lead = self.lead(step)
            lines.append(f"{name:{width}}  {step:10,}  " + ("" if lead is None else f"{lead:+,.0f}"))
        if not self.first_trips:
            lines.append("none tripped")
        if self.abstained:
            lines.append(f"nothing to read, or too little so far, for: {', '.join(self.abstained)}")
        if self.peak_step is not None:
            lost = f"lost a tenth by step {self.lost_step:.0f}" if self.lost_step else "never lost a tenth of it"
            lines.append(f"accuracy: peak at step {self.peak_step}, {lost}")
        alarm = "no alarm" if self.alarm_step is None else f"alarm at step {self.alarm_step}: {self.reason}"
        return "\n".join([*lines, alarm])


def replay(
    rows: Rows, detectors: Sequence[Plugin] = (), alarm_at: float = 1.0, *, counts_from_0: bool = False
) -> Replay:
    """Give the rows to a fresh guard.

    Args:
        rows: in order; accuracy in them is kept from the guard.
        detectors: of the configuration; none: all, as they ship.
        alarm_at: score that raises the alarm.
        counts_from_0: a step's row has the number of steps done before it, as in a run, and not after it.
    """
    guard = Guard(detectors, alarm_at)
    alarm_step, reason = None, ""
    first: dict[str, int] = {}
    for step, row in rows:
        if row.keys() <= {ACCURACY}:
            continue
        verdict = guard.update(row, step)
        done = step + (counts_from_0 and _is_of_a_step(row))
        for name in verdict.tripped:
            first.setdefault(name, done)
        if verdict.is_new and alarm_step is None:
            alarm_step, reason = done, verdict.reason
    accuracy = sorted((step, row[ACCURACY]) for step, row in rows if ACCURACY in row)
    peak_step = max(accuracy, key=lambda point: (point[1], -point[0]), default=(None,))[0]
    num_steps = max((step + _is_of_a_step(row) for step, row in rows), default=0)
    return Replay(num_steps, alarm_step, reason, first, lost_at(accuracy), peak_step, guard.abstained())


def _is_of_a_step(row: Mapping[str, Any]) -> bool:
    """Whether a row holds anything that a training step measured; curves have both in one row."""
    return not all(name.startswith(("eval/", "guard/")) for name in row)


def lost_at(accuracy: Sequence[tuple[int, float]]) -> float | None:
    """First step at which a curve has lost a tenth of its highest value so far, and stays below at its next point.

    Linear between its points; one low evaluation between others is noise. A later recovery does not undo it.

    Example:
        >>> lost_at([(0, 0.5), (10, 1.0), (20, 0.8)])
        15.0
    """
    bound = 0.0
    for index, ((before, high), (after, low)) in enumerate(pairwise(accuracy)):
        bound = max(bound, high * (1.0 - LOST))
        if bound > 0 and all(value <= bound for _, value in accuracy[index + 1 : index + 3]):
            return after if high <= bound else before + (after - before) * (high - bound) / (high - low)
    return None


def read_source(source: Path, columns: Mapping[str, str]) -> Rows:
    """Rows of a run directory, a metrics.jsonl, or a CSV or JSONL file of curves.

    Args:
        source: what to read. Curves have a column `step`, in capitals or not; one that has fewer points than steps is
            read linearly between them, but for eval/* metrics, which an evaluation has or has not. A row between two
            points has the step of the later one, from which it was known.
        columns: registered metric by the name that the file has for it; columns that are registered names need none.

    Raises:
        DataError: nothing readable is there.
        ConfigError: a metric is not registered, or the file has no such column.
    """
    try:
        check_names(columns.values())
    except ValueError as error:
        raise ConfigError(f"--column: {error}") from error
    if source.is_dir():
        return _of_run(source)
    if not source.is_file():
        raise DataError(f"no metrics at {source}: expected a run directory, or a file of {', '.join(FILES)}")
    points: Sequence[Mapping[str, Any]]
    if source.suffix.lower() in (".csv", ".tsv"):
        with text_of(source) as text:
            points = [row for _, row in csv_rows(text, source, frozenset(("step", *columns)))]
    else:
        points = _json(source)
    if any("incarnation" in row for row in points):
        return in_order(points)
    curves = _curves(source, points, columns)
    logged = sorted({step for curve in curves.values() for step in curve})
    filled: dict[int, dict[str, float]] = {}
    for name, curve in curves.items():
        known = sorted(curve)
        steps = known if name.startswith("eval/") else range(known[0], known[-1] + 1)
        for step, value in zip(steps, np.interp(steps, known, [curve[at] for at in known]).tolist(), strict=True):
            filled.setdefault(step, {})[name] = value
    return [(logged[bisect_left(logged, step)], filled[step]) for step in sorted(filled)]


def _curves(
    source: Path, points: Sequence[Mapping[str, Any]], columns: Mapping[str, str]
) -> dict[str, dict[int, float]]:
    """Step -> value, by metric; empty cells are left out."""
    there = list(dict.fromkeys(name for row in points for name in row if name))
    if unknown := [name for name in columns if name not in there]:
        raise ConfigError(f"--column: {source} has no column {unknown[0]!r} (columns: {', '.join(there)})")
    steps = next((name for name in there if name.lower() == "step"), None)
    if steps is None:
        raise DataError(f"{source} has no column `step` (columns: {', '.join(there)})")
    curves: dict[str, dict[int, float]] = {}
    for number, row in enumerate(points, 1):
        for name, value in row.items():
            metric = columns.get(name, name)
            if metric not in METRICS or value is None:
                continue
            try:
                step, found = int(float(row[steps])), float(value)
            except (TypeError, ValueError) as error:
                raise DataError(f"{source}, row {number}, {name}: {error}; leave a missing value empty") from error
            if math.isfinite(found):
                curves.setdefault(metric, {})[step] = found
    if not curves:
        raise DataError(
            f"{source} has no column of a registered metric; name them with --column METRIC=COLUMN, for example "
            f"vote/reward_mean=reward (columns: {listed(there)})"
        )
    return curves


def replay_run(path: Path) -> Replay:
    """Replay a run with the detectors and the threshold of its own configuration. Raises DataError for no run."""
    section = read_config(path).guard
    return replay(_of_run(path), section.detectors, section.alarm_at, counts_from_0=True)


def replay_series(series: Mapping[str, Mapping[int, float]], section: GuardSection) -> Replay:
    """`replay_run` of a run's metrics, step -> value by name: an evaluation comes before the step of its number."""
    rows: dict[tuple[int, bool], dict[str, float]] = {}
    for name, values in series.items():
        for step, value in values.items() if not name.startswith("guard/") else ():
            rows.setdefault((step, not name.startswith("eval/")), {})[name] = value
    ordered = [(step, _with_noise(rows[step, is_step])) for step, is_step in sorted(rows)]
    return replay(ordered, section.detectors, section.alarm_at, counts_from_0=True)


def _of_run(path: Path) -> Rows:
    """A run's rows as its guard saw them, accuracies joined from the audit."""
    rows = rows_of_run(path)
    if not rows:
        raise DataError(f"{path} has no {METRICS_FILE}: it is no run, or none that made a step")
    left_out = incomparable(path)
    scored = current_rows(row for row in read_rows(path / EVALUATIONS_FILE) if row["incarnation"] not in left_out)
    known = {step for step, row in rows if ACCURACY in row}
    late = {step: found[-1] for step, found in scored.items() if step not in known}
    rows = [(step, _with_noise(row)) for step, row in rows]
    return rows + [(step, {ACCURACY: row[ACCURACY]}) for step, row in late.items() if ACCURACY in row]


def _with_noise(row: dict[str, float]) -> dict[str, float]:
    """With eval/supported_noise, which earlier releases did not log, where references tell the number of prompts."""
    share, of = row.get("eval/supported_share"), int(row.get("eval/num_prompts", 0))
    return row if share is None or not of else {"eval/supported_noise": share_noise(round(share * of), of)} | row


def _json(path: Path) -> list[dict[str, Any]]:
    """Rows, one a line, or those that Transformers' trainers keep in their `trainer_state.json`."""
    if path.suffix.lower() == ".json":
        try:
            held = json.loads(read_text(path))
        except ValueError:
            held = None
        if isinstance(held, dict) and isinstance(rows := held.get("log_history"), list):
            return [row for row in rows if isinstance(row, dict)]
    return read_rows(path)
