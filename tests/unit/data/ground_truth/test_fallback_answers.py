"""Tests when a column named `label` or `answers` counts as ground truth."""

from __future__ import annotations

import pytest

from quorum.configs.schema import DataSource, VotingSection
from quorum.data.ground_truth.references import load_references
from quorum.types import prompt_id_of
from tests.support.sample_data import write_jsonl


def source(path, name, values, **columns):
    return DataSource(path=str(write_jsonl(path, [{"prompt": "?", name: one} for one in values])), columns=columns)


@pytest.mark.parametrize(
    ("name", "values", "expected"),
    [
        ("Label", ["spam", "ham"], ("spam",)),
        ("label", [72, 5], ("72",)),
        ("answers", [{"text": ["Rome", "Roma"], "answer_start": [1, 9]}], ("Rome", "Roma")),
        ("label", [0, 2, 1], ()),
        ("label", [True, False], ()),
        ("label", [None, ""], ()),
    ],
)
def test_column_is_found_unless_it_holds_class_numbers(tmp_path, name, values, expected):
    references = load_references([source(tmp_path / "a.jsonl", name, values)])
    assert references.accepted(prompt_id_of("a.jsonl", "0")) == expected


def test_column_is_ignored_if_it_has_another_use_or_other_answers_exist(tmp_path):
    labeled = source(tmp_path / "a.jsonl", "label", ["x", "y"])
    assert len(load_references([labeled], VotingSection(columns=["label"]))) == 0
    assert len(load_references([source(tmp_path / "b.jsonl", "label", ["x"], data_source="label")])) == 0
    assert len(load_references([labeled, source(tmp_path / "c.jsonl", "answer", ["7"])])) == 1
