"""Tests that an experiment's verdict on two arms has its stated error rate, and that the report presents it."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from quorum.analysis.grading import Grading
from quorum.configs.experiment import ExperimentConfig
from quorum.configs.schema import Plugin
from quorum.experiments.comparison import RunScores, compare_runs
from quorum.experiments.figures import ACCURACY, RunCurves, decide, read_run
from quorum.experiments.report import Provenance, Results, markdown, read_offline, write
from quorum.experiments.runner import FOLDER
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from tests.support.run_builder import evaluate, make_run, store_ties_as_wrong

NUM_PROMPTS = 200
NAMES = [str(number) for number in range(NUM_PROMPTS)]


def simulated_outcomes(num_seeds: int, lead: float, deviation: float, collapse_rate: float = 0.0) -> Counter[str]:
    """Count the verdicts of 1,000 experiments, each with new prompts and one right or wrong answer per run and prompt.

    Prompts differ in difficulty, and some suit one arm. A seed shifts its run's accuracy by a normal `deviation`.
    A collapse costs a run 40 points. The key "method" counts the decided verdicts about the method.
    """
    random = np.random.default_rng(0)
    outcomes: Counter[str] = Counter()
    for _ in range(1000):
        difficulty = random.uniform(0.2, 0.7, NUM_PROMPTS)
        arms = []
        for level in (lead, 0.0):
            chances = difficulty + level + random.normal(0, 0.1, NUM_PROMPTS)
            chances = chances + random.normal(0, deviation, (num_seeds, 1))
            if collapse_rate:
                chances = chances - 0.4 * (random.random((num_seeds, 1)) < collapse_rate)
            is_right = random.random(chances.shape) < chances
            arms.append([RunScores(dict(zip(NAMES, row.tolist(), strict=True)), {}, {}) for row in is_right])
        found = compare_runs(*arms)
        outcomes[found.outcome] += 1
        outcomes["method"] += found.scope == "method" and found.outcome != "undecided"
    return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("deviation", [0.03, 0.15])
@pytest.mark.parametrize("num_seeds", [2, 3, 5])
def test_equal_arms_rarely_get_a_verdict(num_seeds: int, deviation: float) -> None:
    assert simulated_outcomes(num_seeds, 0.0, deviation)["undecided"] >= 930


@pytest.mark.slow
def test_five_seeds_usually_find_a_lead_of_ten_points() -> None:
    assert simulated_outcomes(5, 0.1, 0.03)["better"] >= 800


@pytest.mark.slow
@pytest.mark.parametrize("collapse_rate", [0.0, 0.5])
@pytest.mark.parametrize("num_seeds", [1, 2, 3, 4, 5])
def test_equal_arms_rarely_get_a_verdict_about_the_method(num_seeds: int, collapse_rate: float) -> None:
    assert simulated_outcomes(num_seeds, 0.0, 0.03, collapse_rate)["method"] <= 70


@pytest.mark.slow
def test_three_seeds_usually_find_a_lead_of_fifteen_points() -> None:
    assert simulated_outcomes(3, 0.15, 0.03)["better"] >= 800


def run(arm: str, seed: int, num_right: int) -> RunCurves:
    scores = {name: float(int(name) < num_right) for name in NAMES}
    series = {ACCURACY: {0: 0.1, 4: num_right / NUM_PROMPTS}}
    return RunCurves(arm, seed, series, last_scores=scores, last_greedy_scores=scores)


def results_of(**num_right: list[int]) -> Results:
    figures = {"margin": Plugin(name="ahead_of", options={"arm": [*num_right][-1], "of": [*num_right][0]})}
    fields = {"title": "Rules", "base": "demo", "arms": dict.fromkeys(num_right, ()), "figures": figures}
    runs = {arm: [run(arm, seed, count) for seed, count in enumerate(counts)] for arm, counts in num_right.items()}
    origin = Provenance("rules", "quorum experiment rules", "abc", "f00", "2 cores")
    return Results(ExperimentConfig.model_validate(fields), runs, decide(figures, runs), [], origin)


def test_report_compares_each_arm_with_the_first(tmp_path: Path) -> None:
    results = results_of(vote=[100, 102, 104], low=[40, 42, 44], erratic=[104, 130, 190], high=[160, 162, 164])
    outcomes = {arm: found["outcome"] for arm, found in results.verdicts.figures().items()}
    assert outcomes == {"low": "worse", "erratic": "undecided", "high": "better"}
    text = markdown(results)
    assert "high is better than vote: +30.0 points (95% interval: " in text and "the prompts and the seeds" in text
    assert "| high | better | greedy | 81% | 51% | +30.0 |" in text
    assert "| margin | 0.3000 | +30.0 points (95% interval: " in text
    _, page, picture = write(results, tmp_path)
    assert all("Greedy accuracy minus that of vote" in file.read_text() for file in (page, picture))


@pytest.mark.parametrize(("first", "said"), [([100], "only the prompts"), ([100, 104], "only the seeds of vote")])
def test_verdict_says_if_its_interval_omits_seeds(first: list[int], said: str) -> None:
    [sentence] = results_of(vote=first, mine=[160]).verdicts.sentences()
    assert said in sentence and sentence.startswith("The model of mine is") and "needs 3 seeds" in sentence


def test_arms_with_other_questions_under_the_same_ids_are_not_compared() -> None:
    results = results_of(vote=[100], other=[160])
    runs = {arm: [replace(one, questions={n: arm + n for n in NAMES})] for arm, [one] in results.runs.items()}
    assert "other cannot be compared with vote" in markdown(replace(results, runs=runs))


def test_earlier_distilled_model_is_graded_again(tmp_path: Path) -> None:
    assert read_offline(tmp_path, grading=None) is None
    config = make_run(tmp_path / FOLDER, ["7", "7"])
    evaluate(config, 0, ["RRww", "Rwx-"], "Rw")
    store_ties_as_wrong(tmp_path / FOLDER)
    assert read_offline(tmp_path, grading=None)[0]["eval/majority_accuracy"] == 0
    assert read_offline(tmp_path, grading=Grading(config.voting))[0]["eval/majority_accuracy"] == pytest.approx(5 / 12)


def test_earlier_run_is_graded_again_without_changing_it(tmp_path: Path) -> None:
    path = tmp_path / "run"
    config = make_run(path, ["7", "7"])
    for step in (0, 4):
        evaluate(config, step, ["RRww", "Rwx-"], "Rw")
    MetricsWriter(path).log(0, 0, 0, {"learn/grad_norm": 1.0})
    store_ties_as_wrong(path)
    before = {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}
    stored = read_run("vote", 0, path)
    rescored = read_run("vote", 0, path, grading=Grading(config.voting))
    assert stored.counts_ties_as_wrong and stored.series["eval/majority_accuracy"] == {0: 0, 4: 0}
    assert rescored.series["eval/majority_accuracy"] == pytest.approx({0: 5 / 12, 4: 5 / 12})
    assert not rescored.counts_ties_as_wrong and rescored.last_greedy_scores == stored.last_greedy_scores
    assert before == {file: file.read_bytes() for file in path.rglob("*") if file.is_file()}


def test_published_arms_that_were_read_differently_get_no_verdict() -> None:
    results = results_of(boxed=[100], auto=[160])
    runs = {arm: [replace(one, extractors=arm)] for arm, [one] in results.runs.items()}
    verdicts = replace(results, runs=runs).verdicts
    assert "they read answers differently" in verdicts.sentences()[0] and not verdicts.figures()
