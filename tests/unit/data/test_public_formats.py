"""Tests BFCL's prompts and ground truth, and class numbers as ground truth."""

from __future__ import annotations

import json

import pytest

from quorum.data.ground_truth.answer_kinds import allowed_calls
from quorum.data.sources.conversation import read_prompt
from quorum.errors import DataError
from tests.unit.orchestration.monitoring.audit.test_grader import evaluate

CHAT = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Rain?"}]


@pytest.mark.parametrize("store", [list, json.dumps, repr])
def test_list_that_holds_one_chat_is_that_chat(store) -> None:
    assert read_prompt(store([CHAT]), "row 1") == read_prompt(CHAT, "row 1")
    with pytest.raises(DataError, match="list of 2 chats"):
        read_prompt(store([CHAT, CHAT]), "row 1")


@pytest.mark.slow
def test_any_allowed_value_of_each_argument_is_correct(tmp_path) -> None:
    truth = [{"m.f": {"x": [1, [2, 3]], "box": [{"unit": ["cm", "mm"]}, ""]}}, {"g": {}}]
    right = ["[m.f(x=1), g()]", "[g(), m.f(x=[2, 3], box={'unit': 'mm'})]", "[m.f(x=1.0, box={'unit': 'cm'}), g()]"]
    texts = [*right, "[m.f(x=2), g()]", "m.f(x=1)"]
    assert evaluate(tmp_path, {"extractor": "tool_call"}, [{"ground_truth": truth}], texts)[0] == [0.6]


@pytest.mark.parametrize(
    "truth", ["f(x=[1])", '[{"name": "f", "arguments": {"x": [1]}}]', "[]", json.dumps([{"f": {"x": [1, 2]}}] * 40)]
)
def test_other_or_too_varied_ground_truth_is_not_expanded(truth: str) -> None:
    assert allowed_calls(truth) == (truth,)


@pytest.mark.parametrize(
    ("classes", "truth", "accuracies"),
    [(["bad", "good"], [0, "1", 1.0, -1], [0, 1, 1]), (["1", "good"], [1, 0], [0])],
)
def test_class_numbers_are_positions_unless_a_class_is_named_by_a_number(tmp_path, classes, truth, accuracies) -> None:
    voting = {"extractor": {"name": "label", "options": {"classes": classes}}}
    assert evaluate(tmp_path, voting, [{"answer": one} for one in truth], ["good"])[0] == accuracies


@pytest.mark.parametrize("field", ["reasoning_content", "thinking"])
def test_prefill_with_separate_reasoning_is_refused(field):
    ask, begun = {"role": "user", "content": "2 + 2?"}, {"role": "assistant", "content": "It is"}
    assert read_prompt([ask, begun | {field: None}], "row 1", is_continued=True).begun == "It is"
    with pytest.raises(DataError, match=f"row 1: the final assistant turn has the field '{field}'"):
        read_prompt([ask, begun | {field: "I add."}], "row 1", is_continued=True)
