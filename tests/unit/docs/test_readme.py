"""Tests that the README shows the published results, and that the manual's index is complete."""

from __future__ import annotations

from statistics import fmean

import pytest

from scripts.accuracy_chart import AVERAGE, CHART, CONTROLS, GREEDY, PANELS, SMALL_UPDATES, accuracies, description
from tests.unit.docs.pages import ROOT, read_page


def test_chart_shows_the_published_results() -> None:
    assert f">{description()}<" in CHART.read_text("utf-8"), "run: python scripts/accuracy_chart.py"


@pytest.mark.parametrize(("task", "experiment", "arm"), PANELS[SMALL_UPDATES])
def test_accuracy_table_shows_the_published_results(task: str, experiment: str, arm: str) -> None:
    [row] = [line for line in (ROOT / "README.md").read_text("utf-8").splitlines() if line.startswith(f"| {task} |")]
    first, last = zip(*accuracies(experiment, arm), strict=True)
    assert f"| {len(last)} | {first[0]:.1f}% | {min(last):.1f}% to {max(last):.1f}% |" in row
    controls = [f"{final:.1f}%" for control in CONTROLS for _, final in accuracies(experiment, control)]
    assert row.endswith(f"| {' and '.join(controls) or 'not run'} |")


@pytest.mark.parametrize("metric", [AVERAGE, GREEDY])
def test_first_screen_shows_the_published_gsm8k_results(metric: str) -> None:
    opening = " ".join((ROOT / "README.md").read_text("utf-8").partition("\n## ")[0].split())
    first, last = zip(*accuracies("gsm8k", "vote", metric), strict=True)
    assert f"from {fmean(first):.1f}% to {fmean(last):.1f}%" in opening
    for arm in ("format-only", "ground-truth"):
        [(_, accuracy)] = accuracies("gsm8k", arm, metric)
        assert f"{accuracy:.1f}%" in opening


def test_index_links_to_every_page() -> None:
    pages = {path.relative_to(ROOT / "docs").as_posix() for path in (ROOT / "docs").rglob("*.md")} - {"README.md"}
    assert sorted(page for page in pages if f"]({page})" not in read_page("README.md")) == []
