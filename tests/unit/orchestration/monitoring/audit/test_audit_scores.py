"""Tests of answer grading and of step and evaluation scores, checked against explicitly computed values."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from quorum.configs.schema import EvaluationSection, VotingSection
from quorum.errors import DataError
from quorum.orchestration.monitoring.audit.audit_scores import (
    Grader,
    add_greedy_scores,
    favored_by_reward,
    label_metrics,
    pass_at_k,
    pooled,
    score_table,
    summarize,
    threshold_curve,
    threshold_row,
)
from quorum.orchestration.monitoring.audit.transitions import transitions
from quorum.orchestration.monitoring.metrics import METRICS
from quorum.orchestration.setup.sampling import evaluation_sampling
from quorum.types import Role
from tests.support.run_builder import audited_run, make_run, make_score, prompt_id
from tests.support.worker_processes import left_after

# ---- Answers

MATH = VotingSection.model_validate({"equivalence": "math_verify", "labels": "vote"})


@pytest.fixture(scope="module")
def mathematical() -> Iterator[Grader]:
    with Grader(MATH) as grader:
        yield grader


@pytest.mark.slow
def test_grader_uses_the_configured_equivalence(mathematical: Grader) -> None:
    assert mathematical.grade("1/2", ["0.5", "\\frac{2}{4}", "2", None, ""]) == [True, True, False, False, False]
    with Grader(VotingSection.model_validate({"equivalence": "exact"})) as exact:
        assert exact.grade("1/2", ["1/2", " 1/2. ", "0.5", None, ""]) == [True, True, True, False, False]
        assert exact.grade("", ["", "1", None]) == [False, False, False]
        assert exact.grade("7", []) == []


@pytest.mark.slow
def test_grader_uses_math_verify_when_the_equivalence_is_raw() -> None:
    with Grader(VotingSection.model_validate({"equivalence": "raw"})) as grader:
        assert grader.grade("\\frac{1}{2}", ["\\dfrac12", " 0.5 ", "2"]) == [True, True, False]


def test_answer_that_times_out_is_wrong_and_does_not_affect_others(mathematical: Grader) -> None:
    assert mathematical.grade("7", ["7", "9^{9^{9^{9}}}", "7.0"]) == [True, False, True]


@pytest.mark.slow
def test_closing_the_grader_stops_its_worker_processes() -> None:
    grader = Grader(MATH)
    grader.grade("1/2", ["0.5"])
    pids = grader.pids
    assert pids
    grader.close()
    assert left_after(pids) == grader.pids == []


# ---- An evaluation


@pytest.mark.parametrize(("n", "c"), [(5, 0), (5, 2), (6, 5), (4, 4)])
def test_pass_at_k_equals_the_fraction_of_k_subsets_with_a_correct_completion(n: int, c: int) -> None:
    completions = [True] * c + [False] * (n - c)
    for k in range(1, n + 1):
        subsets = list(combinations(completions, k))
        assert pass_at_k(n, c, k) == pytest.approx(sum(any(subset) for subset in subsets) / len(subsets))


@pytest.mark.parametrize("is_correct", [False, True])
def test_no_stored_interval_has_zero_width_if_all_prompts_score_alike(is_correct: bool) -> None:
    scores = [make_score([is_correct] * 4, majority=is_correct, group_id=index) for index in range(30)]
    result = summarize(scores)
    add_greedy_scores(result, [], scores)
    for figures in (result["macro"], result["sources"]["a"]):
        intervals = [one for one in (*figures.values(), *figures["pass_accuracy"].values()) if isinstance(one, tuple)]
        assert len(intervals) == 7 and all(low <= value <= high > low + 0.1 for value, low, high in intervals)


def test_evaluation_summary_weights_data_sources_equally() -> None:
    scores = [
        make_score([True, True, True, False], majority=True),
        make_score([True, False, False, False], group_id=1),
        make_score([False] * 4, source="b"),
    ]
    result = summarize(scores)
    first = result["sources"]["a"]
    assert first["average_accuracy"].value == first["majority_accuracy"].value == 0.5
    assert first["pass_accuracy"]["2"].value == pytest.approx((1.0 + 0.5) / 2)
    assert result["eval/average_accuracy"] == 0.25 and result["eval/majority_accuracy"] == 0.25
    assert result["eval/pass_accuracy"] == 0.5 and result["eval/num_prompts"] == 3
    assert result["eval/completion_tokens_mean"] == 30 / 12
    assert {name: value for name, value in result.items() if "/" in name and name not in METRICS} == {
        f"eval/by_source/{source}/{statistic}_accuracy": value
        for source, values in {"a": (0.5, 0.5, 1.0), "b": (0.0, 0.0, 0.0)}.items()
        for statistic, value in zip(("average", "majority", "pass"), values, strict=True)
    }
    lines = score_table(result).splitlines()
    assert [line.split()[0] for line in lines] == ["data", "a", "b", "macro"]
    assert all(title in lines[0] for title in ("avg@4", "maj@4", "pass@2", "pass@4")) and "25.0" in lines[3]
    assert score_table(summarize([])) == "Accuracy is unknown because no prompt has a ground-truth answer."


def test_greedy_evaluation_generates_one_completion() -> None:
    greedy = evaluation_sampling(EvaluationSection(temperature=0, top_p=0.9), 64)
    assert (greedy.num_completions, greedy.temperature, greedy.top_p) == (1, 0.0, 1.0)
    drawn = evaluation_sampling(EvaluationSection(temperature=0.6, top_p=0.9, completions_per_prompt=8), 64, ("\n",))
    assert (drawn.num_completions, drawn.temperature, drawn.top_p, drawn.stop) == (8, 0.6, 0.9, ("\n",))


# ---- A training step


def test_soft_rewards_without_a_label_affect_only_reward_accuracy() -> None:
    values = label_metrics([make_score([True, True, False, False, False], rewards=[0.4, 0.4, 0.4, 0.4, 0.2])])
    assert values["audit/label_accuracy"] is None and values["audit/lucky_hit_share"] is None
    assert values["audit/reward_accuracy"] == 3 / 5


@pytest.mark.parametrize(
    ("rewards", "paid"),
    [
        ([1, 1, 0, 0], [True, True, False, False]),
        ([1, 1, 1], [True, True, True]),
        ([0, 0, 0], [False, False, False]),
        ([0.4, 0.4, 0.2, 0.2, 0.2], [True, True, False, False, False]),
        ([0.25] * 4, [False] * 4),
        ([1, -1, -1], [True, False, False]),
        ([3 / 8] * 3 + [2 / 8] * 2 + [1 / 8] * 3, [True] * 3 + [False] * 5),
        ([], []),
    ],
)
def test_reward_favors_completions_above_the_group_mean(rewards: list[float], paid: list[bool]) -> None:
    assert favored_by_reward(rewards) == paid


def at(curve: dict[str, list[float | None]], threshold: float) -> tuple[float | None, ...]:
    index = curve["threshold"].index(threshold)
    return tuple(curve[name][index] for name in ("kept_share", "majority_accuracy", "average_accuracy"))


def test_threshold_curve_matches_expected_values() -> None:
    scores = [
        make_score([True] * 9 + [False], majority=True, ratio=0.9),
        make_score([True] + [False] * 3, ratio=0.5),
        make_score([True] + [False] * 4, ratio=0.25),
        make_score([False], ratio=0.0, source="b"),
    ]
    curve = threshold_curve(scores)
    assert at(curve, 0.0) == (1.0, 1 / 4, pytest.approx(1.35 / 4))
    assert at(curve, 0.25) == (3 / 4, 1 / 3, pytest.approx(1.35 / 3))
    assert at(curve, 0.3) == at(curve, 0.5) == (2 / 4, 1 / 2, pytest.approx(1.15 / 2))
    assert at(curve, 0.55) == at(curve, 0.9) == (1 / 4, 1.0, 0.9)
    assert at(curve, 0.95) == at(curve, 1.0) == (0.0, None, None)
    row = threshold_row(scores)
    assert row.keys() - curve.keys() == {"sources"} and at(row["sources"]["b"], 0.0) == (1.0, 0.0, 0.0)
    whole = pooled([threshold_curve(scores[:1]), threshold_curve(scores[1:])])
    assert whole["num_prompts"] == 4
    for name in ("kept_share", "majority_accuracy", "average_accuracy"):
        assert whole[name] == [value if value is None else pytest.approx(value) for value in curve[name]]
    assert threshold_row([]) == label_metrics([]) == {}


# ---- Prompts between two points of a run

Answers = dict[int, list[str | None]]
EVALUATIONS: dict[int, Answers] = {
    0: {0: ["7", "7"], 1: ["8", "8"], 2: ["1", "1"]},
    2: {0: ["1", "1"], 1: ["8", "8"], 2: ["1", "9"]},
    4: {0: ["7", "7"], 1: ["1", "1"], 2: ["9", "9"]},
}


def matrix(config: Any, found: Any) -> list[list[int]]:
    """Return the data-file row numbers of the prompts in each of the four transition classes."""
    known = {prompt_id(config, index): index for index in range(3)}
    return [sorted(known[change.prompt_id] for change in part) for row in found.matrix for part in row]


def test_transitions_default_to_first_and_last_evaluation_and_count_ties_as_wrong(tmp_path: Path) -> None:
    run = tmp_path / "run"
    config = audited_run(run, EVALUATIONS)
    found = transitions(run)
    assert (found.before, found.after, found.role, found.num_prompts, found.num_unpaired) == (0, 4, Role.EVAL, 3, 0)
    assert matrix(config, found) == [[0], [1], [2], []]
    (lost,) = found.right_to_wrong
    assert (lost.was_correct, lost.is_correct, lost.reference, lost.data_source) == (True, False, "8", "sums")
    assert matrix(config, transitions(run, 0, 2)) == [[1], [0], [], [2]]
    assert transitions(run, before=2) == transitions(run, 2, 4)
    with pytest.raises(DataError, match="0, 2, 4"):
        transitions(run, 0, 3)
    for before, after in [(2, 2), (4, 0)]:
        with pytest.raises(DataError, match="two different scored steps"):
            transitions(run, before, after)


def test_transitions_fail_without_ground_truth_or_with_only_one_evaluation(tmp_path: Path) -> None:
    make_run(tmp_path / "empty")
    with pytest.raises(DataError, match="no prompt was scored"):
        transitions(tmp_path / "empty")
    audited_run(tmp_path / "single", {0: EVALUATIONS[0]})
    with pytest.raises(DataError, match="cannot compare step 0 with step 0"):
        transitions(tmp_path / "single")


@pytest.mark.slow
def test_training_transitions_compare_first_and_last_occurrence_of_each_prompt(tmp_path: Path) -> None:
    steps: dict[int, Answers] = {
        0: {0: ["7", "7"]},
        1: {1: ["1", "1"]},
        2: {0: ["1", "1"], 2: ["9", "9"]},
        3: {1: ["8", "8"]},
        4: {0: ["7", "7"]},
    }
    config = audited_run(tmp_path / "run", steps, Role.TRAIN)
    found = transitions(tmp_path / "run", role=Role.TRAIN)
    assert matrix(config, found) == [[0], [], [1], []] and found.num_unpaired == 1
    found = transitions(tmp_path / "run", 0, 3, Role.TRAIN)
    assert matrix(config, found) == [[], [0], [1], []]
    assert found.points == ("at the first occurrence from step 0 on", "at the last occurrence up to step 3")
