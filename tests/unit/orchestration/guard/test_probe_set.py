"""Tests of the label-free evaluation metrics, the stored baseline, and the verdict of a trial run."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.configs.load import dump_config, load_config
from quorum.errors import StageError
from quorum.experiments.probe import TrialResult, outlook
from quorum.orchestration.guard.probe_set import (
    Answered,
    EvaluationAnswerLog,
    answered,
    consistency,
    majority_texts,
    matching_fraction,
    probe_metrics,
)
from quorum.orchestration.monitoring.audit.audit_scores import threshold_curve
from quorum.orchestration.monitoring.audit.protocol import THRESHOLDS_FILE
from quorum.orchestration.monitoring.metrics import METRICS
from quorum.orchestration.records.evaluation_identity import record_evaluation_settings
from quorum.types import Tally
from tests.support.builders import make_prompt
from tests.support.run_builder import make_score, make_tally

NOBODY: dict[str, frozenset[str]] = {}
NO_ANCHOR = Answered()


def tally(*answers: str | None) -> Tally:
    return make_tally(0, answers)


def test_majority_includes_all_spellings_and_is_empty_on_a_tie() -> None:
    assert majority_texts(tally("7:a", "7:b", "8")) == {"7:a", "7:b"}
    assert majority_texts(tally("7", "8")) == frozenset()
    assert majority_texts(tally(None, None)) == frozenset()


def test_any_shared_spelling_matches_the_baseline_answer() -> None:
    anchor = answered([tally("7:a", "7:a", "1")], ["p"])
    met = probe_metrics([tally("7:a", "7:b", "7:b", None)], ["p"], anchor, NOBODY)
    assert met["eval/anchor_agreement"] == 1.0
    assert met["eval/health"] == 0.75  # The whole cluster counts, although the baseline gave only one of its spellings.


def test_collapsed_policy_has_low_baseline_agreement_and_one_distinct_answer() -> None:
    names = ["p", "q", "r", "s"]
    base = [tally("1", "1"), tally("2", "2"), tally("3", "3"), tally("4", "5")]
    anchor = answered(base, names)
    values = probe_metrics([tally("1", "1")] * 4, names, anchor, anchor.majorities)
    assert values["eval/anchor_agreement"] == pytest.approx(1 / 3)  # Prompt s had a tie in the baseline.
    assert values["eval/supported_share"] == values["eval/health"] == 0.25
    assert values["eval/modal_answer_share"] == 1.0 and values["eval/distinct_answers"] == 1.0
    assert values["eval/label_flip_share"] == pytest.approx(2 / 3)
    assert values["eval/agreement_mean"] == 1.0
    assert set(values) <= METRICS.keys()


def test_health_accepts_answers_that_were_a_minority_in_the_baseline() -> None:
    anchor = answered([tally("1", "1", "1", "2", "2")] * 3, ["p", "q", "r"])
    better = probe_metrics([tally("2", "2", "2", "2", "1")] * 3, ["p", "q", "r"], anchor, NOBODY)
    assert better["eval/anchor_agreement"] == 0.0, "every majority has changed"
    assert better["eval/margin_mean"] == pytest.approx(3 / 5)
    assert (
        better["eval/supported_noise"] > 0
        and better["eval/supported_share"] == 1.0
        and better["eval/health"] == pytest.approx(0.8)
    )


def test_policy_without_answers_has_zero_baseline_agreement() -> None:
    anchor = answered([tally("1", "1")], ["p"])
    values = probe_metrics([tally(None, None)], ["p"], anchor, NOBODY)
    assert values["eval/anchor_agreement"] == 0.0
    assert values["eval/abstain_share"] == 1.0 and "eval/modal_answer_share" not in values
    assert values["eval/health"] == 0.0 and "eval/supported_share" not in values


def test_metrics_without_a_comparison_are_omitted() -> None:
    values = probe_metrics([tally("1", "1")], ["p"], NO_ANCHOR, NOBODY)
    assert not {"eval/anchor_agreement", "eval/health", "eval/label_flip_share"} & values.keys()
    assert probe_metrics([], [], NO_ANCHOR, NOBODY) == {} and matching_fraction({}, {}) is None


def test_consistency_is_the_fraction_of_prompts_with_the_same_majority_in_both_samples() -> None:
    assert consistency([tally("1", "1"), tally("2", "3")], [tally("1", "1", "2"), tally("2", "2")]) == 0.5
    assert consistency([tally("1")], [tally(None)]) is None


def test_baseline_survives_resume_and_rollback(tmp_path: Path) -> None:
    book = EvaluationAnswerLog(tmp_path)
    assert book.anchor() == NO_ANCHOR and book.before(5) == {}
    first, second, third = (answered([tally(*texts)], ["p"]) for texts in (["1:a", "1:b"], ["2", "2"], ["3", "3"]))
    book.write(0, 0, 0, first)
    book.write(10, 0, 0, second)
    book.write(10, 1, 1, third)  # after a rollback
    book.write(0, 1, 1, third)  # a rollback to step 0
    again = EvaluationAnswerLog(tmp_path)
    assert again.anchor() == first
    assert again.before(10) == again.before(20) == third.majorities and again.before(0) == {}


def test_baseline_with_few_answers_is_replaced_by_the_first_evaluation_with_enough(tmp_path: Path) -> None:
    texts = ["1", None, None], ["4", None, None], ["2", "2", None], ["3", "3", "3"]
    silent, still, speaking, later = (answered([tally(*group)], ["p"]) for group in texts)
    book = EvaluationAnswerLog(tmp_path)
    for step, found, anchor in (
        (0, silent, silent),
        (10, still, silent),
        (20, speaking, speaking),
        (30, later, speaking),
    ):
        book.write(step, 0, 0, found)
        assert book.anchor() == EvaluationAnswerLog(tmp_path).anchor() == anchor, step


def test_new_evaluation_prompts_get_a_new_baseline(tmp_path: Path) -> None:
    old, new = answered([tally("1", "1")], ["p"]), answered([tally("5", "5", "6", "6", "7")], ["q"])
    record_evaluation_settings(tmp_path, 0, [make_prompt(0)], {})
    EvaluationAnswerLog(tmp_path).write(0, 0, 0, old)
    record_evaluation_settings(tmp_path, 1, [make_prompt(1)], {})
    book = EvaluationAnswerLog(tmp_path)
    assert book.anchor() == NO_ANCHOR and book.before(10) == {}
    book.write(10, 0, 1, new)
    again = EvaluationAnswerLog(tmp_path)
    assert again.anchor() == book.anchor() == new and again.before(20) == new.majorities
    record_evaluation_settings(tmp_path, 2, [make_prompt(0)], {"completions_per_prompt": 8})
    assert EvaluationAnswerLog(tmp_path).anchor() == NO_ANCHOR
    record_evaluation_settings(tmp_path, 3, [make_prompt(0)], {})
    assert EvaluationAnswerLog(tmp_path).anchor() == old, "the original prompts must get their baseline back"


GOOD = TrialResult(
    answered=0.99, agreement=0.6, margin=0.4, num_steps=40, health=(0.6, 0.9), collapse_step=None, accuracy=(0.55, 0.9)
)


def test_trial_that_improves_without_collapse_has_no_objections() -> None:
    assert GOOD.objections == [] and GOOD.text().endswith("\npromising")
    assert GOOD.figures()["estimated_gain"] == pytest.approx(0.3)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"answered": 0.2}, "Only 20% .*voting.extractor"),
        ({"accuracy": (0.3, 0.25)}, "Majority-vote accuracy .25.0%.*nothing to teach"),
        ({"accuracy": (0.99, 1.0)}, "99.0% .*harder prompts"),
        ({"collapse_step": 12}, "after 12 steps, and it may not recover. Lower learner.learning_rate"),
        ({"health": (0.6, 0.61)}, "gained only 1.0 points"),
    ],
)
def test_each_objection_explains_the_problem(changes: dict[str, object], said: str) -> None:
    found = replace(GOOD, **changes)
    [objection] = found.objections
    assert re.search(said, objection) and found.figures()["go"] is False


def write_run(path: Path, healths: dict[int, float]) -> Path:
    path.mkdir()
    (path / "config.yaml").write_text(dump_config(load_config("demo")))
    before = {"eval/abstain_share": 0.1, "eval/agreement_mean": 0.6, "eval/margin_mean": 0.3}
    rows = [
        {"step": step, "branch": 0, "incarnation": 0, "eval/health": health, **before}
        for step, health in healths.items()
    ]
    (path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def test_outlook_is_computed_without_ground_truth(tmp_path: Path) -> None:
    found = outlook(write_run(tmp_path / "rising", {0: 0.5, 4: 0.7, 8: 0.69}))
    assert (found.health, found.collapse_step, found.accuracy) == ((0.5, 0.69), None, None)
    assert found.answered == pytest.approx(0.9) and found.objections == []
    assert outlook(write_run(tmp_path / "falling", {0: 0.5, 4: 0.7, 8: 0.6})).collapse_step == 8


def test_unparsed_answers_cause_an_objection_instead_of_an_error(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", {0: 0.0})
    row = {"step": 0, "branch": 0, "incarnation": 0, "eval/abstain_share": 1.0, "eval/agreement_mean": 0.0}
    (run / "metrics.jsonl").write_text(json.dumps(row | {"eval/margin_mean": 0.0}) + "\n")
    assert "Only 0% of the completions have an extractable answer" in outlook(run).objections[0]


def test_outlook_includes_accuracies_when_ground_truth_is_available(tmp_path: Path) -> None:
    run, place = write_run(tmp_path / "run", {0: 0.5, 4: 0.7}), {"step": 0, "branch": 0, "incarnation": 0}
    (run / "audit").mkdir()
    scores = {"eval/average_accuracy": 0.5, "eval/majority_accuracy": 0.75, "macro": {}, "sources": {}}
    groups = [make_score([True] * 4 + [False], majority=True, ratio=0.9), make_score([True] + [False] * 4, ratio=0.4)]
    curve = threshold_curve(groups)
    (run / "audit" / "eval.jsonl").write_text(json.dumps(place | scores) + "\n")
    (run / "audit" / THRESHOLDS_FILE).write_text(json.dumps(place | {"role": "eval"} | curve) + "\n")
    found = outlook(run)
    assert found.accuracy == (0.5, 0.75)
    assert re.search(r"80% +50% +100.0% +80.0%\n", found.text()), found.text()


def test_outlook_fails_without_an_evaluation_before_the_first_step(tmp_path: Path) -> None:
    with pytest.raises(StageError, match="not evaluated before its first step"):
        outlook(write_run(tmp_path / "late", {4: 0.7}))
