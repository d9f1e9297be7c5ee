"""Replay the stop and the label-free selection of the preset `auto` on published runs, and print a table.

    python scripts/replay_selection.py methods quiet

The published curves have no greedy answers, so the replay lacks `eval/diversity`.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import pyarrow.parquet as pq

from quorum.configs.schema import GuardSection, Plugin
from quorum.orchestration.guard.guard import HEALTH
from quorum.orchestration.guard.replay import ACCURACY, accuracy_loss_step, replay_series
from quorum.orchestration.guard.selection import Candidates
from quorum.orchestration.setup.choosers.evaluation_schedule import DETECTORS, WANTED_EVALUATIONS

RESULTS = Path(__file__).resolve().parents[1] / "docs/results"
Series = dict[str, dict[int, float]]


class Outcome(NamedTuple):
    """The result of stopping and selecting in one run. The numbers are sampled accuracies."""

    has_collapsed: bool
    is_stopped: bool
    base: float
    best: float
    selected: float
    last: float


def read_runs(experiment: str) -> list[Series]:
    """Return the metrics of each of an experiment's runs."""
    runs: dict[tuple[str, int], Series] = defaultdict(lambda: defaultdict(dict))
    for row in pq.read_table(RESULTS / f"{experiment}.parquet").to_pylist():
        for name, value in row.items():
            if "/" in name and value is not None:
                runs[row["arm"], row["seed"]][name][row["step"]] = value
    return list(runs.values())


def replay(series: Series, *, is_sparse: bool) -> Outcome:
    """Stop and select in one run. A sparse replay hides the training metrics and all but a few evaluations."""
    accuracy = series[ACCURACY]
    steps = sorted(accuracy)
    if is_sparse:
        steps = sorted({*steps[:: math.ceil((len(steps) - 1) / (WANTED_EVALUATIONS - 1))], steps[-1]})
        evaluated = {name: values for name, values in series.items() if name.startswith("eval/")}
        series = {name: {at: values[at] for at in steps if at in values} for name, values in evaluated.items()}
    guard = GuardSection(detectors=tuple(Plugin(name=name) for name in DETECTORS))
    stop = replay_series(series, guard).alarm_step or steps[-1]
    selection = Candidates({at: {HEALTH: series[HEALTH][at]} for at in steps if at <= stop}).select(steps)
    assert selection is not None
    return Outcome(
        has_collapsed=accuracy_loss_step(sorted(accuracy.items())) is not None,
        is_stopped=stop < steps[-1],
        base=accuracy[0],
        best=max(accuracy.values()),
        selected=accuracy[selection.step],
        last=accuracy[steps[-1]],
    )


def describe(outcomes: list[Outcome]) -> str:
    """Format the table cells of one experiment."""
    stops = [[one.is_stopped for one in outcomes if one.has_collapsed == kind] for kind in (True, False)]
    gaps = [[one.best - one.selected for one in outcomes], [one.best - one.last for one in outcomes]]
    cells = [f"{sum(own)} of {len(own)}" for own in stops]
    cells += [f"{100 * fmean(own):.1f} ({100 * max(own):.1f})" for own in gaps]
    return " | ".join([*cells, f"{100 * min(one.selected - one.base for one in outcomes):+.1f}"])


if __name__ == "__main__":
    print("| Runs | Collapses stopped | Healthy runs stopped | Selected model | Last model | Worst change |")
    print("|---|---|---|---|---|---|")
    for name in sys.argv[1:]:
        for is_sparse in (False, True):
            outcomes = [replay(series, is_sparse=is_sparse) for series in read_runs(name)]
            print(f"| `{name}`{', sparse' * is_sparse} | {describe(outcomes)} |")
