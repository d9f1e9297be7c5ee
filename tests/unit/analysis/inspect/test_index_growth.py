"""Tests that the index of `quorum inspect` reads no more of a long run than it needs."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pyarrow.parquet as pq
import pytest

from quorum.analysis.inspect import index as indexes
from quorum.analysis.inspect.index import RoleIndex, RunIndex, Selection
from quorum.orchestration.records import run_questions
from quorum.orchestration.records.group_table import read_groups
from quorum.types import Role
from tests.support.run_builder import close_step, make_run

GROUP_SIZES = [{0: 3, 1: 1}, {2: 5}, {0: 2, 1: 4}]
"""The number of completions of each prompt, by step. Completion i has i + 1 tokens."""
LONGEST_FIRST = [2, 4, 0, 3, 1]


@pytest.fixture
def run(tmp_path: Path) -> Path:
    path = tmp_path / "run"
    config = make_run(path)
    for step, sizes in enumerate(GROUP_SIZES):
        close_step(path, config, step, {prompt: ["7"] * size for prompt, size in sizes.items()}, Role.TRAIN)
    return path


def spy_on(name: str, monkeypatch: pytest.MonkeyPatch) -> Mock:
    spy = Mock(wraps=getattr(indexes, name))
    monkeypatch.setattr(indexes, name, spy)
    return spy


def test_group_file_stores_the_length_of_each_completion(run: Path) -> None:
    assert read_groups(run, 0)["completion_tokens"].to_pylist() == [[1, 2, 3], [1]]


def test_sorting_by_tokens_decodes_no_tokens(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counting = spy_on("_count_tokens", monkeypatch)
    assert Selection(sort="tokens").places(RunIndex(run).of(Role.TRAIN)).tolist() == LONGEST_FIRST
    counting.assert_not_called()


def test_tokens_are_counted_in_a_file_without_stored_lengths(run: Path) -> None:
    [file] = (run / "groups").glob("step-000002.*")
    pq.write_table(pq.read_table(file).drop_columns("completion_tokens"), file, row_group_size=1)
    index = RunIndex(run).of(Role.TRAIN)
    assert Selection(sort="tokens").places(index).tolist() == LONGEST_FIRST
    assert index.tokens(2).tolist() == [1.5, 2.5]


def test_search_combines_with_a_range_of_steps_and_a_sort(run: Path) -> None:
    index = RunIndex(run).of(Role.TRAIN)
    assert Selection(text="question 1", sort="tokens").places(index).tolist() == [4, 1]
    assert Selection(text="question 1", steps="1..").places(index).tolist() == [4]


def test_indexing_in_parts_lists_the_files_once(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = RunIndex(run).of(Role.TRAIN).table
    monkeypatch.setattr(indexes, "STEPS_AT_ONCE", 1)
    listing = spy_on("closed_files", monkeypatch)
    index = RoleIndex(run, Role.TRAIN)
    assert [index.refresh(is_limited=True) for _ in GROUP_SIZES] == [True, True, False]
    assert index.table.equals(whole)
    listing.assert_called_once()


def test_question_is_derived_once_per_distinct_prompt(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    removing = Mock(wraps=run_questions.hash_question)
    monkeypatch.setattr(run_questions, "hash_question", removing)
    RunIndex(run).of(Role.TRAIN)
    assert sorted(call.args[0][0] for call in removing.call_args_list) == ["question 0?", "question 1?", "question 2?"]
