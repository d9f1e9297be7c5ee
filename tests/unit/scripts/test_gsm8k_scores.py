"""Tests the second grading and the tables of the GSM8K experiment."""

import json
from types import SimpleNamespace

import pyarrow.parquet as pq
import pytest

from scripts.benchmarks.gsm8k_scores import (
    MEASURES,
    SCORES,
    accuracy_rows,
    stored_tables,
    training_rows,
    verified_share,
)
from tests.unit.docs.pages import ROOT


def test_completions_are_graded_against_the_last_line_of_the_solution():
    texts = ["She earns $1,200.", r"\boxed{1200}", "The answer is 600.", "I do not know."]
    group = SimpleNamespace(completions=[SimpleNamespace(text=text) for text in texts])
    assert verified_share(group, "Half of it is 600.\n#### 1,200") == 0.5


def run_rows(arm, seed, num_right_before, num_right_after):
    return [
        {"arm": arm, "seed": seed, "step": step, "problem": problem} | dict.fromkeys(MEASURES, problem < num_right)
        for step, num_right in ((0, num_right_before), (32, num_right_after))
        for problem in range(100)
    ]


def test_differences_average_the_seeds_and_pair_the_problems():
    rows = run_rows("vote", 0, 30, 40) + run_rows("vote", 1, 30, 50) + run_rows("control", 0, 30, 30)[::-1]
    sampled = {name: cell for name, cell, *_ in accuracy_rows(rows)}
    assert sampled["vote, seed 1"] == "50.0%"
    assert sampled["vote minus base"].startswith("+15.0 (+")
    assert sampled["vote minus control"] == sampled["vote minus base"]
    assert sampled["control minus base"] == "+0.0 (-2.7 to +2.7)"


def test_another_evaluation_of_the_base_model_leaves_earlier_gains_unchanged():
    rows = run_rows("vote", 0, 30, 40) + run_rows("control", 0, 34, 40)
    sampled = {name: cell.split()[0] for name, cell, *_ in accuracy_rows(rows)}
    assert (sampled["base"], sampled["vote minus base"], sampled["control minus base"]) == ("32.0%", "+10.0", "+6.0")


def test_label_accuracy_weights_each_step_by_its_labels():
    names = ("rollout/completion_tokens_mean", "rollout/truncated_share", "audit/num_labels", "audit/label_accuracy")
    steps = [(100, 0.0, 2, 1.0), (200, 0.0, 8, 0.5), (300, 0.3, 0, None), (None, None, None, None)]
    curves = [dict(zip(names, one, strict=True), arm="vote", seed=0, step=step) for step, one in enumerate(steps)]
    assert list(training_rows(curves)) == [["vote, seed 0", "1 to 3", "200", "10.0%", "60% of 10"]]


def test_manual_shows_the_stored_results(monkeypatch):
    monkeypatch.chdir(ROOT)
    accuracy, _ = stored_tables()
    page = (ROOT / "docs/results/accuracy.md").read_text("utf-8")
    assert accuracy in page, "run: python -m scripts.benchmarks.gsm8k_scores"


@pytest.mark.parametrize(
    ("key", "difference", "measure"),
    [
        ("gsm8k_sampled_gain", "vote minus base", "sampled"),
        ("gsm8k_greedy_gain", "vote minus base", "greedy"),
        ("gsm8k_lead_over_control", "vote minus format-only", "sampled"),
    ],
)
def test_summary_agrees_with_the_scores_per_problem(key, difference, measure):
    summary = json.loads((ROOT / "docs/results/summary.json").read_text("utf-8"))
    rows = accuracy_rows(pq.read_table(ROOT / SCORES).to_pylist())
    table = {name: dict(zip(MEASURES, cells, strict=True)) for name, *cells in rows}
    assert table[difference][measure].startswith(f"{100 * summary[key]:+.1f} (")
