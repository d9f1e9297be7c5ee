"""Tests that the README shows the published results, and that the manual's index is complete."""

from __future__ import annotations

import json
from collections import defaultdict
from statistics import fmean

import pyarrow.parquet as pq
import pytest

from quorum.experiments.stored_runs import NOTE
from scripts.accuracy_chart import AVERAGE, CHART, GREEDY, PANELS, SMALL_UPDATES, accuracies, description
from tests.unit.docs.pages import ROOT, read_page


def test_chart_shows_the_published_results() -> None:
    assert f">{description()}<" in CHART.read_text("utf-8"), "run: python scripts/accuracy_chart.py"


@pytest.mark.parametrize(("task", "experiment", "arm"), PANELS[SMALL_UPDATES])
def test_accuracy_page_shows_the_published_results(task: str, experiment: str, arm: str) -> None:
    first, last = zip(*accuracies(experiment, arm), strict=True)
    cells = " | ".join(f"{value:.1f}%" for value in (first[0], *last))
    assert cells.replace(".0%", "%") in read_page("results/accuracy.md").replace(".0%", "%")


def test_first_screen_shows_the_published_results() -> None:
    opening = " ".join((ROOT / "README.md").read_text("utf-8").partition("\n## ")[0].split())
    first, last = zip(*accuracies("chain-sum", "vote"), strict=True)
    [(_, control)] = accuracies("chain-sum", "format-only")
    assert f"from {fmean(first):.1f}% to {fmean(last):.1f}%" in opening and f"fell to {control:.1f}%" in opening
    vote_gain, control_gain = (
        fmean(after - before for before, after in accuracies("gsm8k", arm, AVERAGE)) for arm in ("vote", "format-only")
    )
    assert "raised sampled accuracy, but **did not beat that control**" in opening
    assert 0 < vote_gain <= control_gain


@pytest.mark.parametrize("arm", ["vote", "format-only", "hint"])
def test_table_of_chained_sums_shows_the_published_results(arm: str) -> None:
    greedy, sampled = (
        ", ".join(f"{last:.1f}%" for _, last in accuracies("chain-sum", arm, metric)) for metric in (GREEDY, AVERAGE)
    )
    assert f"| {greedy} | {sampled} |" in read_page("results/accuracy.md")


@pytest.mark.parametrize("arm", ["untrained", "hint", "vote-4", "worked-4"])
def test_table_of_the_climb_shows_the_published_results(arm: str) -> None:
    runs = json.loads(pq.read_schema(ROOT / "docs/results/climb.parquet").metadata[NOTE])
    [run] = [run for run in runs if run["arm"] == arm]
    scores = defaultdict(list)
    for prompt, score in run["last_scores"].items():
        scores[run["prompt_sources"][prompt]].append(score)
    cells = " | ".join(f"{fmean(scores[level]):.1%}" for level in sorted(scores))
    assert f"| `{arm}` | {cells} |" in read_page("results/accuracy.md")


def test_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text("utf-8").split()) <= 900


def test_index_links_to_every_page() -> None:
    pages = {path.relative_to(ROOT / "docs").as_posix() for path in (ROOT / "docs").rglob("*.md")} - {"README.md"}
    assert sorted(page for page in pages if f"]({page})" not in read_page("README.md")) == []
