"""Plots the accuracy page's chart, docs/images/accuracy.svg, from the published results in docs/results."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pyarrow.parquet as pq

if TYPE_CHECKING:
    from matplotlib.axes import Axes

DOCS = Path(__file__).parents[1] / "docs"
CHART = DOCS / "images/accuracy.svg"
GREEDY, AVERAGE = "eval/greedy_accuracy", "eval/average_accuracy"
SMALL_UPDATES = "SmolLM2, small updates"
PANELS = {
    "granite-4.0-350m, small updates": [("GSM8K", "gsm8k", "vote")],
    SMALL_UPDATES: [
        ("Sums in words", "stable", "vote"),
        ("SQL queries", "stable-queries", "vote"),
        ("JSON records", "stable-records", "vote"),
        ("Sums in symbols", "stable-sums", "vote"),
    ],
    "SmolLM2, higher learning rates": [
        ("Sums in words", "headline", "vote"),
        ("Sequences", "adaptive", "full"),
        ("SQL queries", "queries", "vote"),
        ("JSON records", "records", "vote"),
        ("Class labels", "sentiment", "vote"),
        ("Sums in symbols, batch 64", "batch-size", "srt-64"),
        ("Sums in symbols, batch 8", "batch-size", "srt-8"),
    ],
}
"""The rows of each panel, as (task, experiment, arm that trains on the majority vote)."""
MARKS = [
    ("Majority vote", "o", "#2563c9"),
    ("Control: any answer rewarded", "^", "#d9730d"),
    ("Control: random rewards", "s", "#667085"),
]
CONTROLS = ("format-only", "random")


def accuracies(experiment: str, arm: str, metric: str = GREEDY) -> list[tuple[float, float]]:
    """Return the first and last accuracy in percent for each seed of an arm. An absent arm gives an empty list."""
    table = pq.read_table(DOCS / f"results/{experiment}.parquet")
    if metric not in table.column_names:
        metric = AVERAGE  # The experiments in `PANELS` without a greedy pass evaluate at temperature 0.
    curves: dict[int, list[float]] = {}
    for row in table.select(["arm", "seed", "step", metric]).drop_null().sort_by("step").to_pylist():
        if row["arm"] == arm:
            curves.setdefault(row["seed"], []).append(100 * row[metric])
    return [(curve[0], curve[-1]) for curve in curves.values()]


def description() -> str:
    """List the plotted values as text for the image's metadata, where a test compares them with the results."""
    return "; ".join(
        f"{experiment}/{arm}: {first:.1f}% to {last:.1f}%"
        for rows in PANELS.values()
        for _, experiment, vote in rows
        for arm in (vote, *CONTROLS)
        for first, last in accuracies(experiment, arm)
    )


def _draw_panel(axes: Axes, title: str) -> None:
    rows = PANELS[title]
    for row, (_, experiment, vote) in enumerate(rows):
        for arm, (label, marker, color) in zip((vote, *CONTROLS), MARKS, strict=True):
            changes = [last - first for first, last in accuracies(experiment, arm)]
            heights = [row if arm == vote else row + 0.25] * len(changes)
            axes.plot(changes, heights, marker, color=color, alpha=0.75, label=None if row else label)
        if row % 2 == 0:
            axes.axhspan(row - 0.45, row + 0.55, color="#f2f4f7", zorder=0)
    axes.axvline(0, color="#344054", linewidth=0.8, zorder=1)
    axes.set_yticks(range(len(rows)), [task for task, _, _ in rows])
    axes.set_ylim(len(rows) - 0.45, -0.45)
    axes.set_title(title, loc="left", fontsize=10, fontweight="bold")
    axes.tick_params(length=0)
    axes.set_frame_on(False)


def draw() -> None:
    """Write the chart. The same results always give the same file."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 5.2), layout="constrained")
    panels = figure.subplots(len(PANELS), sharex=True, height_ratios=[len(rows) for rows in PANELS.values()])
    for axes, title in zip(panels, PANELS, strict=True):
        _draw_panel(axes, title)
    panels[-1].set_xlabel("Change in held-out greedy accuracy, in percentage points (one mark per run)")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper right", ncols=3, frameon=False)
    with rc_context({"svg.hashsalt": "quorum", "svg.fonttype": "none"}):
        figure.savefig(CHART, metadata={"Date": None, "Description": description()})


if __name__ == "__main__":
    draw()
