"""An experiment's finished runs in one small Parquet file: all that its tables and figures need, without the runs'
directories. So it goes on on another machine, and a later guard is judged on the same runs. See docs/formats.md."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from quorum.configs.identity import has_result_fields
from quorum.errors import DataError, first_line
from quorum.orchestration.experiments.figures import RunCurves, Runs
from quorum.orchestration.experiments.runner import ArmRun
from quorum.orchestration.watch.guard.replay import replay_series

KEYS = {"arm": pa.string(), "seed": pa.int32(), "step": pa.int32()}
NOTE = b"quorum.runs"
"""Key of the file's metadata: a JSON list with what is known of each run besides its curves."""
_AS_THEY_ARE = ("arm", "seed", "model", "last_scores", "best_scores", "seconds", "settings", "commit", "machine")
Stored = dict[tuple[str, int], RunCurves]
"""By arm and seed."""


def curves_table(runs: Runs) -> pa.Table:
    """Everything that the runs measured: a row per arm, seed and step, a column per metric, null where a step has
    none. Values are not rounded: shares of few prompts lie right on a detector's threshold."""
    rows, notes = [], []
    for run in chain.from_iterable(runs.values()):
        for step in sorted({step for values in run.series.values() for step in values}):
            there = {name: values[step] for name, values in run.series.items() if step in values}
            rows.append({"arm": run.arm, "seed": run.seed, "step": step} | there)
        ends = sorted(run.evaluations)
        sources = {step: run.evaluations[step].get("sources", {}) for step in ends[:1] + ends[-1:]}
        note = {name: getattr(run, name) for name in _AS_THEY_ARE}
        notes.append(note | {"interventions": run.interventions, "sources": sources})
    metrics = dict.fromkeys(sorted({name for row in rows for name in row} - KEYS.keys()), pa.float64())
    return pa.Table.from_pylist(rows, schema=pa.schema(KEYS | metrics, {NOTE: json.dumps(notes)}))


def stored_runs(path: Path, runs: Sequence[ArmRun]) -> Stored:
    """Those of `runs` that the file has, made with the same settings; none without a file, or of one with curves alone.

    Raises:
        DataError: it cannot be read.
    """
    if not path.is_file():
        return {}
    wanted = {(run.arm, run.seed): run for run in runs}
    try:
        table = pq.read_table(path)
        return {
            (run.arm, run.seed): _curves(table, note, run)
            for note in json.loads((table.schema.metadata or {}).get(NOTE, "[]"))
            if (run := wanted.get((note["arm"], note["seed"]))) and has_result_fields(run.config, note["settings"])
        }
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"{path} cannot be read: {first_line(error)}; restore it, or move it away to make its runs again"
        ) from error


def _curves(table: pa.Table, note: dict[str, Any], run: ArmRun) -> RunCurves:
    series: dict[str, dict[int, float]] = {}
    for row in table.filter((pc.field("arm") == run.arm) & (pc.field("seed") == run.seed)).to_pylist():
        for name, value in row.items():
            if name not in KEYS and value is not None:
                series.setdefault(name, {})[row["step"]] = value
    return RunCurves(
        series=series,
        evaluations={int(step): {"sources": sources} for step, sources in note["sources"].items()},
        guard=replay_series(series, run.config.guard),
        interventions=tuple(note["interventions"]),
        **{name: note[name] for name in _AS_THEY_ARE},
    )
