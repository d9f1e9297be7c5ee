"""Tests of the scores, the ranking and the export of a run whose ground truth changes before a resume."""

import json
from types import SimpleNamespace

import pytest

from quorum.orchestration.driver import training
from quorum.orchestration.driver.export_model import select_model
from quorum.orchestration.driver.rescoring import update_scores
from quorum.orchestration.monitoring.audit.auditor import discard_stale_scores
from quorum.orchestration.records.evaluation_identity import hash_of_prompts, record_evaluation_settings
from quorum.orchestration.records.jsonl import append_rows, read_rows
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.selection_record import read_selection, write_selection
from quorum.orchestration.records.stretches import Stretch
from quorum.types import Role
from tests.support.builders import make_prompt
from tests.support.run_builder import audit, close_step, make_run
from tests.support.settings_logs import log_stretch

PROMPTS = [make_prompt()]
HELD_OUT = hash_of_prompts(PROMPTS)
SELECTING = {"checkpoint": {"export": "best", "best_metric": "eval/majority_accuracy"}}


@pytest.fixture
def run(tmp_path):
    """Provide a scored run whose models answer "6", "7" and "8" after 0, 1 and 2 steps. The ground truth is "7"."""
    path = tmp_path / "run"
    config = with_answers(path, ["7", None])
    record_evaluation_settings(path, 0, PROMPTS, how=None)
    for step, answer in enumerate("678"):
        close_step(path, config, step, {0: [answer] * 2, 1: ["1"] * 2}, Role.EVAL)
        metrics = {"eval/agreement_mean": 1.0, "eval/majority_accuracy": float(answer == "7")}
        append_rows(path / "metrics.jsonl", [{"step": step, "branch": 0, "incarnation": 0, **metrics}])
    close_step(path, config, 0, {0: ["7", "7"]}, Role.TRAIN)
    for step in (1, 2):
        (path / f"checkpoints/step-00000{step}").mkdir(parents=True)
    (path / "checkpoints/latest").write_text("step-000002\n")
    audit(path, config)
    return path


def with_answers(path, answers):
    config = make_run(path, answers, **SELECTING)
    return config.model_copy(update={"checkpoint": config.checkpoint.model_copy(update={"keep_best": 1})})


def accuracies(path):
    return [row["eval/average_accuracy"] for row in RunReader(path).evaluations]


def test_corrected_answers_change_the_scores_the_ranking_and_the_selection(run, caplog):
    config = with_answers(run, ["8", None])
    assert select_model(run, config).step == 1
    update_scores(run, config, HELD_OUT)
    assert accuracies(run) == [0, 0, 1] and "scores 3 evaluations again" in caplog.text
    assert json.loads((run / "checkpoints/best").read_text())["checkpoints"] == {"step-000002": 1.0}
    assert select_model(run, config).step == 2
    audit(run, config)
    assert RunReader(run).series("audit/label_accuracy") == {0: 0.0}
    assert {row["reference"] for row in read_rows(run / "audit/prompts.jsonl")} == {"8"}
    assert len(read_rows(run / "audit/thresholds.jsonl")) == 4


@pytest.mark.parametrize(
    ("answers", "held_out", "is_stale"),
    [
        (["7", None], HELD_OUT, False),
        (["8", None], HELD_OUT, True),
        (["7", "1"], HELD_OUT, True),
        ([None, None], HELD_OUT, True),
        (["8", None], "other prompts", False),
    ],
)
def test_only_scores_of_the_same_prompts_with_other_answers_are_discarded(run, answers, held_out, is_stale):
    stored = read_rows(run / "audit/eval.jsonl")
    discard_stale_scores(run, with_answers(run, answers), held_out)
    assert accuracies(run) == ([] if is_stale else [0, 1, 0])
    assert read_rows(run / "audit/superseded/eval.jsonl") == (stored if is_stale else [])


def test_labels_of_trained_steps_are_scored_again_under_other_rules(run):
    config, stored = with_answers(run, ["7", None]), read_rows(run / "audit/labels.jsonl")
    log_stretch(run, Stretch(incarnation=1, step=2, earlier_rules=8))
    for _ in range(2):
        discard_stale_scores(run, config, HELD_OUT)
        audit(run, config)
        assert read_rows(run / "audit/labels.jsonl") == [row | {"grading": 1} for row in stored]
        assert read_rows(run / "audit/superseded/labels.jsonl") == stored


def test_better_export_stays_although_its_checkpoint_is_gone(run):
    config = with_answers(run, ["7", None])
    write_selection(run, select_model(run, config))
    (run / "model").mkdir()
    (run / "model/config.json").touch()
    (run / "checkpoints/step-000001").rmdir()
    loop = SimpleNamespace(run_dir=SimpleNamespace(path=run), config=config, stop_reason="")
    attempts = SimpleNamespace(display=SimpleNamespace(phase=lambda *_: None))
    training._export(attempts, loop)  # There is no learner that could write another model.
    assert read_selection(run).step == 1 and select_model(run, config).step == 0
