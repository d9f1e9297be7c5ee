"""Tests loading ground truth as people type it."""

from __future__ import annotations

import pytest

from quorum.configs.schema import ColumnNames, DataSource
from quorum.data.ground_truth.answer_forms import accepted_answers
from quorum.data.ground_truth.references import load_label_table, load_references
from quorum.data.sources.identity import row_ids
from quorum.data.sources.rows import read_rows
from tests.support.sample_data import write_jsonl, write_parquet


def loaded(tmp_path, cells):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "?", "answer": cell} for cell in cells])
    source = DataSource(path=str(path), columns=ColumnNames(answer="answer"))
    references = load_references([source])
    return [references.get(row_ids(row, source, "a.jsonl")[0]) for row in read_rows(source, None)]


@pytest.mark.parametrize(
    ("solution", "answer"),
    [
        ("6 * 7 + 1 = 43.\nFinal Answer: The final answer is $43$. I hope it is correct.", "$43$"),
        ("The final answer is 43. I hope it is correct.", "43"),
        ("The final answer is $\\frac{1}{2}$. I hope it is correct.\n", "$\\frac{1}{2}$"),
        ("The answer is Paris. Hope this helps!", "Paris"),
        ("The answer is B.\n\nLet me know if you have questions.", "B"),
        ("The answer is 3.5. That was easy.", "3.5"),
        ("So she has 8 + 12 = 20 apples. I hope it is correct.", "20"),
        ("Thus 5 - 12 = \u22127.", "\u22127"),
        ("8 + 12 = 20\n#### 20\nI hope it is correct.", "20"),
        ("43. I hope it is correct.", "43."),
        ("The answer is St. Louis.", "St. Louis"),
        ("The answer is J. K. Rowling.", "J. K. Rowling"),
        ("It was fine. Thank you.", "It was fine. Thank you."),
    ],
)
def test_closing_remark_is_not_part_of_the_answer(solution, answer):
    assert accepted_answers(solution) == (answer,)


def test_none_is_an_answer(tmp_path, caplog):
    assert loaded(tmp_path, ["None", "none", "Paris", None, "", ["N/A"]]) == [
        "None",
        "none",
        "Paris",
        None,
        None,
        "N/A",
    ]
    assert not caplog.records


@pytest.mark.parametrize(
    ("cells", "answers", "warning"),
    [
        (["7", "None"], ["7", None], "line 2: the ground truth is a word for a missing value"),
        (["None", "None"], [None, None], "Rows left out of all scores: 2."),
        (["N/A", "7"], [None, "7"], "line 1: the ground truth is a placeholder"),
        (["#DIV/0!", "7"], [None, "7"], "is a placeholder"),
        (
            ["(7)", "7-", "$ -", "($1,200)", "(1,200)", "(1, 2)"],
            [None] * 4 + ["(1,200)", "(1, 2)"],
            "zero as 0. Rows left out of all scores: 4.",
        ),
        (["1.23457E+11", "3-Apr"], [None, None], "export the file. Rows left out of all scores: 2."),
        (["3,5", "12.500"], ["3,5", None], "line 2: the ground truth may be a decimal"),
        (["We get 2 + 2 = 4. So there are 4 hens in 2 pens."], [None], "without a clear final answer"),
        (['{"width": 4, "height": 5}', "7"], [None, "7"], "is a record with the fields"),
    ],
)
def test_unreadable_ground_truth_is_left_out_and_counted(tmp_path, caplog, cells, answers, warning):
    assert loaded(tmp_path, cells) == answers
    [message] = caplog.messages
    assert warning in message


def test_label_table_may_store_numbers(tmp_path):
    labels = {"a": 43.0, "b": 0.5, "c": float("nan"), "d": None}
    rows = [{"prompt_id": key, "label": label, "agreement": 1.0} for key, label in labels.items()]
    table = load_label_table(str(write_parquet(tmp_path / "labels.parquet", rows)))
    assert [table.get(key) for key in labels] == ["43", "0.5", None, None]


def test_latex_that_a_published_table_has_damaged_is_restored():
    assert accepted_answers("\frac{5}{6}") == ("\\frac{5}{6}",)
