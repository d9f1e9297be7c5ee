"""Tests that a run's summary and report start with what matters, and that each figure is what its label says."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.analysis.charts import Series, line_chart, share
from quorum.analysis.evaluation import compare_evaluations
from quorum.analysis.report.report import story, write_report
from quorum.analysis.report.run_view import RunView
from quorum.analysis.report.summary import closing, sentences
from quorum.analysis.report.verdict import verdict
from quorum.orchestration.monitoring.trackers.fan_out import MetricsWriter
from quorum.orchestration.monitoring.vote_metrics import tied_chances, vote_metrics
from quorum.orchestration.records.selection_record import Selection, write_selection
from quorum.types import Role
from tests.support.run_builder import (
    audit,
    close_step,
    evaluate,
    make_run,
    make_tally,
    other_training_file,
    store_ties_as_wrong,
)
from tests.support.votes import decide


def finished(path: Path, labels: str = "77", truth: str | None = "7", **settings: object) -> Path:
    """Create a finished run of one step. `labels` has each prompt's pseudo-label. The base model's votes are tied."""
    config = make_run(path, [truth] * len(labels), **settings)
    (path / "run.json").write_text(json.dumps({"state": "done"}))
    close_step(path, config, 0, {index: [label] * 2 for index, label in enumerate(labels)}, Role.TRAIN)
    if config.evaluation.data:
        num_pairs = len(labels) // 2
        evaluate(config, 0, ["RRww"] * len(labels), "Rw" * num_pairs)
        evaluate(config, 1, ["RRRR", "wwww"] * num_pairs, "Rw" * num_pairs)
    audit(path, config)
    return path


def test_removing_ties_is_no_gain_in_majority_accuracy(tmp_path: Path) -> None:
    view = RunView(finished(tmp_path / "run"))
    assert view.series("eval/majority_accuracy") == {0: 0.5, 1: 0.5}
    assert compare_evaluations(view).change("majority").difference.value == 0
    assert "earlier release" not in story(view.path)
    store_ties_as_wrong(view.path)
    assert "Its maj@n counts a tied vote as wrong" in " ".join(story(view.path).split())


@pytest.mark.parametrize(
    ("sizes", "ineligible", "chances"),
    [
        ([2, 1], None, {}),
        ([0, 0], None, {}),
        ([2, 1], ["", ""], {"7": 0.5}),
        ([2, 2], ["", "", ""], {}),
        ([1, 1], ["", None], {"7": 1 / 3, "8": 1 / 3}),
    ],
)
def test_ineligible_answers_take_part_in_a_tie(sizes: list[int], ineligible: list | None, chances: dict) -> None:
    assert tied_chances({"sizes": sizes, "representatives": ["7", "8"], "ineligible": ineligible}) == chances


@pytest.mark.parametrize(
    ("labels", "rule", "warns"), [("7111", "majority", True), ("7711", "majority", False), ("7111", "random", False)]
)
def test_mostly_wrong_labels_come_first(tmp_path: Path, labels: str, rule: str, warns: bool) -> None:
    path = finished(tmp_path / "run", labels, voting={"extractor": "last_number", "rule": rule})
    warning = "Warning: most pseudo-labels were wrong (1 of 4 matched the ground truth)."
    assert (verdict(RunView(path)).sentences[0] == warning) is warns
    assert closing(path).splitlines()[1].strip().startswith(warning) is warns


@pytest.mark.parametrize(
    ("truth", "settings", "selected", "holds"),
    [
        ("7", {}, None, "the last model, after 1 step."),
        ("7", {}, 0, "the base model"),
        (None, {}, 1, "the model after 1 step"),
        (None, {}, 0, "the base model"),
        (None, {"checkpoint": {"export": "best"}}, None, "the last model, after 1 step, because no"),
        (None, {"evaluation": {"data": []}}, None, "the last model, after 1 step."),
    ],
)
def test_every_summary_names_the_export_and_whether_it_is_verified(tmp_path, truth, settings, selected, holds) -> None:
    path = finished(tmp_path / "run", "7" * 10, truth=truth, data=other_training_file(tmp_path / "run"), **settings)
    if selected is not None:
        write_selection(path, Selection(step=selected, basis="eval/health", candidates=[0, 1], ruled_out={}))
    page = write_report(path).read_text()
    for text in (" ".join(story(path).split()), " ".join(closing(path).split()), page):
        assert f"model/ holds {holds}" in text
        assert ("unverified" in text) == (f"quorum review {path}" in text) == (truth is None)
        assert ("--prompts FILE" in text) == ("evaluation" in settings)
    assert "`quorum" not in page


def test_scores_on_training_prompts_do_not_verify_the_export(tmp_path: Path) -> None:
    assert "unverified" in story(finished(tmp_path / "run"))


def test_free_text_labels_are_not_called_wrong(tmp_path: Path) -> None:
    path = finished(tmp_path / "run", "7111", voting={"extractor": "text", "rule": "consensus"})
    assert "pseudo-labels were wrong" not in " ".join(story(path).split())


def test_unfinished_run_claims_no_export(tmp_path: Path) -> None:
    path = finished(tmp_path / "run")
    (path / "run.json").write_text(json.dumps({"state": "stopped"}))
    assert sentences(RunView(path))[0] == "The run has not exported a model."


def test_agreement_ignores_ground_truth_labels(tmp_path: Path) -> None:
    tally = make_tally(0, ["1", "1", "7", None])
    given = replace(decide(tally), provenance="ground_truth", agreement=1.0, margin=1.0)
    values = vote_metrics([tally], [given], [])
    assert (values["vote/agreement_mean"], values["vote/margin_mean"]) == (0.5, 0.25)
    path = finished(tmp_path / "run")
    MetricsWriter(path).log(0, 0, 0, values | {"vote/agreement_mean": 1.0})  # Release 0.8 stored this value.
    assert "Agreement with the majority answer stayed at 50% during training." in sentences(RunView(path))


def test_legend_dates_a_line_that_ends_early_and_a_fraction_is_never_negative() -> None:
    chart = line_chart([Series("sampled", [0, 8], [0, 0]), Series("greedy", [0], [0])], shown=share)
    assert "sampled <b>0%</b></span>" in chart and "greedy <b>0%</b> at step 0" in chart
    assert ">-" not in chart and ">100%<" in chart
