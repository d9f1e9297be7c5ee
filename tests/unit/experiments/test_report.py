"""Tests for the tables, plots and published summary of a synthetic experiment."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from quorum.configs.experiment import ExperimentConfig, ManifestSection
from quorum.configs.schema import Plugin
from quorum.errors import ConfigError, DataError
from quorum.experiments.figures import GREEDY, RunCurves, decide
from quorum.experiments.report import Provenance, Results, markdown, publish, write
from quorum.experiments.runner import cells_of, matrix_rows
from quorum.orchestration.guard.replay import Replay, accuracy_loss_step

EXPERIMENT = ExperimentConfig.model_validate(
    {"title": "Voting & gold", "base": {"preset": "demo"}, "arms": {"srt": [], "gold": []}, "seeds": 2}
)
FIGURES = {"srt_gain": 0.2, "share": None}


def scores(average: float, majority: float) -> dict[str, object]:
    return {"sources": {"sums": {"average_accuracy": [average, 0, 1], "majority_accuracy": [majority, 0, 1]}}}


def run(arm: str, seed: int, first: float, last: float) -> RunCurves:
    series = {
        "eval/average_accuracy": {0: first, 4: last},
        "eval/majority_accuracy": {0: first + 0.1, 4: last + 0.1},
        "vote/reward_mean": {step: 0.5 + 0.1 * step for step in range(4)},
    }
    return RunCurves(arm, seed, series, {0: scores(first, first + 0.1), 4: scores(last, last + 0.1)})


def results(**changes: object) -> Results:
    runs = {"srt": [run("srt", 0, 0.2, 0.3), run("srt", 1, 0.2, 0.5)], "gold": [run("gold", 0, 0.2, 0.6)]}
    cells = cells_of([one for held in runs.values() for one in held], 1.0)
    origin = Provenance("mine", "quorum experiment mine", "abc", "f00", "2 cores")
    made = {"experiment": EXPERIMENT, "runs": runs, "figures": FIGURES, "cells": cells, "origin": origin}
    return Results(**(made | changes))


def watched(arm: str, accuracy: dict[int, float], alarm: int | None, **trips: int) -> RunCurves:
    guard = Replay(
        8, alarm, "", trips, accuracy_loss_step(sorted(accuracy.items())), max(accuracy, key=accuracy.__getitem__)
    )
    return RunCurves(arm, 0, {"eval/average_accuracy": accuracy}, guard=guard)


def test_guard_tables_have_a_row_per_run_and_per_detector() -> None:
    falls, keeps = {0: 0.5, 4: 1.0, 8: 0.8}, {0: 0.5, 4: 1.0, 8: 0.95}
    runs = {
        "early": [watched("early", falls, 4, health=4, kl=8)],
        "late": [watched("late", falls, 8, health=8)],
        "kept": [watched("kept", keeps, 4, kl=4)],
    }
    text = markdown(results(runs=runs))
    assert "| early | 0 | 100% | 80% | 6.0 | 4 | +2.0 |  |" in text
    assert "| late | 0 | 100% | 80% | 6.0 | 8 | -2.0 |  |" in text
    assert "| kept | 0 | 100% | 95% | never | 4 |  |  |" in text
    assert "| detector | fired early (of 2 collapses) | fired late | median lead in steps |" in text
    assert "| health | 1 | 1 | +0.0 | 0 |\n| kl | 0 | 1 | -2.0 | 1 |" in text
    assert "| false alarms (of 1 stable runs) |" in text and "## Collapse detection" in text
    assert "Collapse detection" not in markdown(results()), "the section is omitted without guard results"


def test_rolled_back_run_is_not_shown_as_having_had_no_alarm() -> None:
    run = replace(watched("back", {0: 0.5, 8: 1.0}, None), interventions=("rollback after 4",))
    assert "| never | none after rollback |  | rollback after 4 |" in markdown(results(runs={"back": [run]}))


def test_the_summary_keeps_the_figures_of_other_experiments(tmp_path: Path) -> None:
    held = {"old": {"figures": {"other": 1.0, "open": 3.0}}, "mine": {"figures": {"share": 9.0, "renamed": 2.0}}}
    (tmp_path / "summary.json").write_text(json.dumps({"share": 9.0, "renamed": 2.0, "experiments": held}))
    publish(results(figures=FIGURES | {"open": None}), 3, tmp_path)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["other"], summary["open"], summary["srt_gain"]) == (1.0, 3.0, 0.2)
    assert not {"share", "renamed"} & set(summary), "metrics that are no longer computed are removed"
    assert list(summary["experiments"]) == ["old", "mine"]
    assert summary["mine_preset"] == "demo" and "old_preset" not in summary
    entry = summary["experiments"]["mine"]
    assert entry["commit"] == "abc" and entry["config_hash"] == "f00" and entry["figures"] == FIGURES | {"open": None}


def test_accuracy_is_plotted_against_a_cost_only_if_a_summary_metric_compares_that_cost(tmp_path: Path) -> None:
    plain = run("srt", 0, 0.2, 0.3)
    costs = {name: dict.fromkeys(range(4), 500.0) for name in ("rollout/num_generated_tokens", "time/step_seconds")}
    runs = {"srt": [replace(plain, series={**plain.series, **costs})]}
    figure = {"name": "times_as_cheap", "options": {"arm": "srt", "than": "gold", "cost": "tokens"}}
    experiment = ExperimentConfig.model_validate(EXPERIMENT.model_dump() | {"figures": {"saving": figure}})
    write(results(runs=runs, experiment=experiment), tmp_path)
    picture = (tmp_path / "mine.svg").read_text()
    assert "against training tokens" in picture and "2,000" in picture
    assert "against training seconds" not in picture


def test_the_band_of_an_accuracy_stays_between_0_and_100_percent(tmp_path: Path) -> None:
    write(results(), tmp_path)  # The t-interval of the final accuracies 0.3 and 0.5 spans -87% to 167%.
    ticks = [int(tick) for tick in re.findall(r">(-?\d+)%<", (tmp_path / "mine.svg").read_text())]
    assert (min(ticks), max(ticks)) == (0, 100)


def test_published_curves_keep_the_measured_values(tmp_path: Path) -> None:
    publish(results(), 3, tmp_path)
    rows = pq.read_table(tmp_path / "mine.parquet", filters=[("arm", "=", "srt"), ("seed", "=", 1)]).to_pylist()
    assert [row["step"] for row in rows] == [0, 1, 2, 3, 4]
    assert [row["eval/average_accuracy"] for row in rows] == [pytest.approx(0.2), None, None, None, 0.5]
    assert rows[2]["vote/reward_mean"] == pytest.approx(0.7)


def test_publishing_writes_and_updates_the_report_but_no_handwritten_page(tmp_path: Path, caplog) -> None:
    (tmp_path / "mine.md").write_text("Earlier text")
    publish(results(), 3, tmp_path)
    assert (tmp_path / "mine.md").read_text() == "Earlier text" and "would overwrite" in caplog.text
    (tmp_path / "mine.md").unlink()
    assert {"mine.md", "mine.svg"} <= {path.name for path in publish(results(figures={}), 3, tmp_path)}
    publish(results(), 3, tmp_path)
    assert (tmp_path / "mine.md").read_text() == markdown(results())


def test_publishing_fails_with_missing_runs_or_a_damaged_summary(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="3 of 4 runs are done"):
        publish(results(), 4, tmp_path)
    (tmp_path / "summary.json").write_text("[")
    with pytest.raises(DataError, match="cannot be read"):
        publish(results(), 3, tmp_path)


def test_each_arm_gets_a_separate_plot_when_arms_outnumber_colors(tmp_path: Path) -> None:
    runs = {f"arm-{number}": [run("x", 0, 0.2, 0.3), run("x", 1, 0.2, 0.5)] for number in range(9)}
    write(results(runs=runs), tmp_path)
    figure = (tmp_path / "mine.svg").read_text()
    assert all(f">{arm}</text>" in figure for arm in runs)
    assert figure.count(">100%</text>") == figure.count(">0%</text>") == len(runs), "all on one scale"


def test_the_table_has_intervals_over_prompts_and_the_median_step() -> None:
    made = run("srt", 0, 0.2, 0.5)
    series = {**made.series, "time/step_seconds": {0: 90.0, 1: 7.0, 2: 8.0}}
    last = {"a": 0.25, "b": 0.75}
    made = replace(made, series=series, last_scores=last, best_scores=dict.fromkeys(last, 0.5))
    assert "| 50% (17 to 83) | 50% (15 to 85) |  | 8 |" in markdown(results(runs={"srt": [made]}))


def test_accuracy_table_lists_the_base_model_once_and_each_final_model() -> None:
    head, rows = matrix_rows(results().cells)
    assert head == ["model", "sums, t=1"]
    assert rows == [["base", "20.0 / 30.0"], ["gold", "60.0 / 70.0"], ["srt", "40.0 / 50.0"]]
    assert matrix_rows([]) == (["model"], [])


def test_same_named_sets_from_different_presets_are_not_averaged() -> None:
    head, rows = matrix_rows(cells_of([run("srt", 0, 0.2, 0.3), run("other", 0, 0.6, 0.7)], 1.0, {"other": "mine"}))
    assert head[1:] == ["sums, t=1", "sums of mine, t=1"]
    assert rows[0] == ["base", "20.0 / 30.0", "60.0 / 70.0"]


def with_greedy(made: RunCurves, before: float, after: float) -> RunCurves:
    return replace(made, series={**made.series, GREEDY: {0: before, 4: after}})


def test_greedy_accuracy_is_shown_per_seed_where_known(tmp_path: Path) -> None:
    srt = [with_greedy(run("srt", 0, 0.2, 0.3), 0.67, 0.35), with_greedy(run("srt", 1, 0.2, 0.5), 0.67, 0.88)]
    made = results(runs={"srt": srt, "gold": [run("gold", 0, 0.2, 0.6)]})
    table = markdown(made).partition("## Greedy accuracy")[2].partition("\n## ")[0]
    assert "| srt | 0 | 67% | 35% | -32.0 |\n| srt | 1 | 67% | 88% | +21.0 |\n| srt | mean | 67% | 61.5% |" in table
    assert "gold" not in table and "Greedy accuracy" not in markdown(results())
    publish(made, 3, tmp_path)
    rows = pq.read_table(tmp_path / "mine.parquet", filters=[("arm", "=", "srt"), ("step", "=", 4)])
    assert rows[GREEDY].to_pylist() == [0.35, 0.88]


def test_summary_metrics_accept_greedy_accuracy() -> None:
    runs = {arm: [with_greedy(run(arm, 0, 0.2, 0.3), 0.5, last)] for arm, last in (("srt", 1.0), ("gold", 0.75))}
    wanted = {
        "won": Plugin(name="gain", options={"arm": "srt", "metric": GREEDY}),
        "lead": Plugin(name="ahead_of", options={"arm": "srt", "of": "gold", "metric": GREEDY}),
    }
    assert decide(wanted, runs) == {"won": 0.5, "lead": 0.25}


def test_offline_arm_does_not_inherit_the_greedy_accuracy_of_the_frozen_model() -> None:
    frozen = with_greedy(run("sft", 0, 0.2, 0.2), 0.5, 0.5)
    assert frozen.ending(4, {"eval/average_accuracy": 0.6}).first_and_last(GREEDY) is None
    assert frozen.ending(4, {GREEDY: 0.75}).first_and_last(GREEDY) == (0.5, 0.75)


def test_report_of_a_greedy_experiment_omits_what_needs_samples(tmp_path: Path) -> None:
    experiment = EXPERIMENT.model_copy(update={"evaluation": ManifestSection(completions=1, temperatures=(0,))})
    falling = with_greedy(run("srt", 0, 0.67, 0.35), 0.67, 0.35)
    series = {**falling.series, "eval/agreement_mean": {0: 1.0, 4: 1.0}}
    falling = replace(falling, series=series, guard=watched("srt", {0: 0.67, 4: 0.35}, None).guard)
    for path in write(results(experiment=experiment, runs={"srt": [falling]}), tmp_path):
        text = path.read_text().rpartition("</style>")[2]
        assert "Greedy accuracy" in text
        assert not re.search("maj@|avg@|estimated accuracy|agreement|ollapse|evaluation set|1 completions", text), path


def test_report_warns_first_and_gives_no_interval_of_zero_width() -> None:
    scores = dict.fromkeys(map(str, range(1000)), 0.0)
    srt = [replace(run("srt", seed, 0.2, 0.0), last_scores=scores) for seed in (0, 1)]
    lines = markdown(results(runs={"srt": [srt[0], replace(srt[1], caveat="no step had a signal")]})).splitlines()
    assert next(line for line in lines if line.startswith("- ")) == "- Warning: in srt seed 1, no step had a signal."
    assert "- Held-out prompts with ground truth per run: 1,000" in lines
    assert any("| 0% (0.0 to 0.5) |" in line and "| -20.0 |" in line for line in lines)


def test_interval_of_a_run_gives_its_evaluation_sets_equal_weight() -> None:
    sources = {str(number): "easy" if number < 20 else "hard" for number in range(200)}
    scores = {name: float(source == "easy") for name, source in sources.items()}
    made = replace(run("srt", 0, 0.2, 0.5), last_scores=scores, prompt_sources=sources)
    assert "| 50% (47 to 53) |" in markdown(results(runs={"srt": [made]}))
