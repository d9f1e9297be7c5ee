"""Replay the default stop and label-free selection on published runs, and print a table that compares schedules.

    python scripts/replay_selection.py

An evaluation of a schedule is replaced by the nearest stored one. The published curves have no greedy answers, so the
replay lacks `eval/diversity`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import pyarrow.parquet as pq

from quorum.configs.schema import GuardSection, Plugin, doubling_steps
from quorum.orchestration.guard.guard import HEALTH
from quorum.orchestration.guard.replay import ACCURACY, accuracy_loss_step, replay_series
from quorum.orchestration.guard.selection import Candidates
from quorum.orchestration.setup.choosers.evaluation_schedule import MAX_EVALUATIONS, even_interval, first_evaluation
from quorum.orchestration.setup.choosers.selection import DETECTORS

RESULTS = Path(__file__).resolve().parents[1] / "docs/results"
PRETRAINED = ("methods",)
TOY = ("blind", "blind-slow", "blind-fine", "blind-jump", "ablations", "quiet", "live-vote", "live-vote-nines")
LOSS = 2
"""A model counts as a loss if its sampled accuracy is more than this many points below the base model's."""
Series = dict[str, dict[int, float]]
Schedule = Callable[[int], Iterable[float]]
"""Returns the steps at which a run of the given length evaluates, besides its first and last."""


class Outcome(NamedTuple):
    """The result of stopping and selecting in one run. A gain is in points of sampled accuracy over the base model."""

    has_collapsed: bool
    is_stopped: bool
    gain: float
    last_gain: float


def even(count: int) -> Schedule:
    return lambda num_steps: [num_steps * index / (count - 1) for index in range(count)]


def doubling(count: int) -> Schedule:
    return lambda num_steps: doubling_steps(first_evaluation(num_steps, count), num_steps)


def default(num_steps: int) -> list[float]:
    """Return the default schedule of a run whose evaluations are cheap."""
    interval = even_interval(num_steps, first_evaluation(num_steps, MAX_EVALUATIONS), math.inf)
    even_steps = even(round(num_steps / interval) + 1)(num_steps) if interval else []
    return [*doubling(MAX_EVALUATIONS)(num_steps), *even_steps]


SCHEDULES = {
    "7 doubling, and 10 even from 50 steps (default)": default,
    "11 even": even(11),
    "7 even": even(7),
    "7 doubling": doubling(MAX_EVALUATIONS),
    "5 even": even(5),
    "5 doubling": doubling(5),
}


def read_runs(experiment: str) -> list[Series]:
    """Return the metrics of each of an experiment's runs."""
    runs: dict[tuple[str, int], Series] = defaultdict(lambda: defaultdict(dict))
    for row in pq.read_table(RESULTS / f"{experiment}.parquet").to_pylist():
        for name, value in row.items():
            if "/" in name and value is not None:
                runs[row["arm"], row["seed"]][name][row["step"]] = value
    return list(runs.values())


def replay(series: Series, schedule: Schedule) -> Outcome:
    """Stop and select in one run, which sees only the evaluations of `schedule`."""
    accuracy = series[ACCURACY]
    stored = sorted(accuracy)
    last = stored[-1]
    steps = sorted({0, last, *(_nearest(stored, step) for step in schedule(last))})
    seen = dict(series)
    for name in filter(lambda name: name.startswith("eval/"), series):
        seen[name] = {step: value for step, value in series[name].items() if step in steps}
    guard = GuardSection(detectors=tuple(Plugin(name=name) for name in DETECTORS))
    stop = replay_series(seen, guard).alarm_step or last
    selection = Candidates({step: {HEALTH: series[HEALTH][step]} for step in steps if step <= stop}).select(steps)
    assert selection is not None
    return Outcome(
        has_collapsed=accuracy_loss_step(sorted(accuracy.items())) is not None,
        is_stopped=stop < last,
        gain=100 * (accuracy[selection.step] - accuracy[0]),
        last_gain=100 * (accuracy[last] - accuracy[0]),
    )


def _nearest(steps: list[int], wanted: float) -> int:
    return min(steps, key=lambda step: abs(step - wanted))


def describe_gains(gains: list[float], num_pretrained: int) -> list[str]:
    """Format the mean gains of all, the pretrained and the toy runs, the number of losses and the worst change."""
    means = [fmean(part) for part in (gains, gains[:num_pretrained], gains[num_pretrained:])]
    num_losses = sum(gain < -LOSS for gain in gains)
    return [*(f"{mean:+.1f}" for mean in means), str(num_losses), f"{min(gains):+.1f}"]


def describe_stops(outcomes: list[Outcome]) -> list[str]:
    """Format how many collapsed runs and how many other runs were stopped."""
    kinds = [[one.is_stopped for one in outcomes if one.has_collapsed == kind] for kind in (True, False)]
    return [f"{sum(stops)} of {len(stops)}" for stops in kinds]


def table() -> str:
    """Return the table in Markdown."""
    pretrained = [run for name in PRETRAINED for run in read_runs(name)]
    runs = pretrained + [run for name in TOY for run in read_runs(name)]
    header = ["Evaluations", "Mean gain", "Pretrained", "Toy", "Losses", "Worst", "Collapses stopped", "Others stopped"]
    rows = [header, ["---"] * len(header)]
    for name, schedule in SCHEDULES.items():
        outcomes = [replay(run, schedule) for run in runs]
        gains = [one.gain for one in outcomes]
        rows.append([name, *describe_gains(gains, len(pretrained)), *describe_stops(outcomes)])
    last_gains = [one.last_gain for one in outcomes]
    rows.append(["None: the last model", *describe_gains(last_gains, len(pretrained)), "", ""])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


if __name__ == "__main__":
    print(table())
