"""Stores the curves of an experiment's finished runs in one small Parquet file (see docs/reference/formats.md).

The file holds everything that the report needs. An experiment can therefore continue on another machine without the run
directories, and new collapse detectors can be evaluated on the same runs.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from quorum.configs.identity import has_result_fields
from quorum.migration import migrated_experiment_run
from quorum.orchestration.guard.replay import replay_series

from ..analysis.grading import describe_extractors
from ..errors import DataError, first_line
from .figures import RunCurves, Runs
from .runner import ArmRun

KEYS = {"arm": pa.string(), "seed": pa.int32(), "step": pa.int32()}
NOTE = b"quorum.runs"
"""The key in the Parquet file's metadata under which the runs' settings and other details are stored as JSON."""
_METADATA_FIELDS = (
    *("arm", "seed", "model", "last_scores", "best_scores", "seconds", "settings", "commit", "machine"),
    *("prompt_sources", "caveat", "run_id", "parent_id", "last_greedy_scores", "counts_ties_as_wrong"),
    *("questions", "extractors"),
)
Stored = dict[tuple[str, int], RunCurves]
"""Stored run curves, keyed by (name of the experiment's configuration, seed)."""


def curves_table(runs: Runs) -> pa.Table:
    """Build a table with one row per training configuration, seed and step, and one column per metric.

    Missing values are null. Values are not rounded, because rounding could move one across a collapse detector's
    threshold.
    """
    rows, notes = [], []
    for run in chain.from_iterable(runs.values()):
        for step in sorted({step for values in run.series.values() for step in values}):
            there = {name: values[step] for name, values in run.series.items() if step in values}
            rows.append({"arm": run.arm, "seed": run.seed, "step": step} | there)
        ends = sorted(run.evaluations)
        sources = {step: run.evaluations[step].get("sources", {}) for step in ends[:1] + ends[-1:]}
        note = {name: getattr(run, name) for name in _METADATA_FIELDS}
        notes.append(note | {"interventions": run.interventions, "sources": sources})
    metrics = dict.fromkeys(sorted({name for row in rows for name in row} - KEYS.keys()), pa.float64())
    return pa.Table.from_pylist(rows, schema=pa.schema(KEYS | metrics, {NOTE: json.dumps(notes)}))


def stored_runs(path: Path, runs: Sequence[ArmRun]) -> Stored:
    """Load the curves of `runs` from the file. Skip any run that is absent or was stored with different settings.

    The result is empty if the file does not exist or has no run metadata.

    Raises:
        DataError: the file cannot be read.
    """
    if not path.is_file():
        return {}
    try:
        table = pq.read_table(path)
        written = json.loads((table.schema.metadata or {}).get(NOTE, "[]"))
        notes = {(note["arm"], note["seed"]): migrated_experiment_run(note) for note in written}
        return {
            (run.arm, run.seed): _curves(table, notes[run.arm, run.seed], run) for run in runs if _is_stored(run, notes)
        }
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"{path} cannot be read: {first_line(error)}. Restore the file, or remove it to repeat its runs."
        ) from error


def _is_stored(run: ArmRun, notes: Mapping[tuple[str, int], Any]) -> bool:
    """Return whether `run` and the runs that it starts from were all stored with their current settings."""
    note = notes.get((run.arm, run.seed))
    if note is None or not has_result_fields(run.config, note["settings"]):
        return False
    return run.parent is None or (run.has_parent_model(note["model"]) and _is_stored(run.parent, notes))


def _curves(table: pa.Table, note: dict[str, Any], run: ArmRun) -> RunCurves:
    series: dict[str, dict[int, float]] = {}
    for row in table.filter((pc.field("arm") == run.arm) & (pc.field("seed") == run.seed)).to_pylist():
        for name, value in row.items():
            if name not in KEYS and value is not None:
                series.setdefault(name, {})[row["step"]] = value
    if note["extractors"] is None:
        note = note | {"extractors": describe_extractors(run.config)}
    return RunCurves(
        series=series,
        evaluations={int(step): {"sources": sources} for step, sources in note["sources"].items()},
        guard=replay_series(series, run.config.guard),
        interventions=tuple(note["interventions"]),
        **{name: note[name] for name in _METADATA_FIELDS},
    )
