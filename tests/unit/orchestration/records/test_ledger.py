"""Tests for the ledger, superseded rows, step ranges and the record of evaluation settings."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from quorum.errors import ConfigError
from quorum.orchestration.records.evaluation_identity import (
    incomparable_attempts,
    record_evaluation_settings,
)
from quorum.orchestration.records.jsonl import (
    FILE_NAME,
    Ledger,
    LedgerRow,
    current_rows,
    quarantined_groups,
    read_ledger,
)
from quorum.orchestration.records.step_ranges import END, parse_steps, steps_text
from quorum.types import EndState, GroupKey, Role
from tests.support.builders import make_prompt


def row(group_id: int, *, step: int = 0, tokens: str = "aa") -> LedgerRow:
    return LedgerRow(
        branch=0,
        group_id=group_id,
        step=step,
        end_state=EndState.TRAINED,
        versions=(step,),
        tokens_hash=tokens,
        reward_hash="bb",
        prompt_id="cc",
    )


def test_a_later_incarnation_supersedes_the_rows_it_repeats(tmp_path: Path) -> None:
    Ledger(tmp_path, incarnation=0).append([row(0, tokens="old"), row(1, tokens="kept")])
    Ledger(tmp_path, incarnation=1).append([row(0, tokens="new")])
    assert [r.tokens_hash for r in read_ledger(tmp_path)] == ["new", "kept"]


def test_quarantined_groups_stay_quarantined_on_their_branch(tmp_path: Path) -> None:
    Ledger(tmp_path, 0).append([row(1), replace(row(2), end_state=EndState.QUARANTINED)])
    Ledger(tmp_path, 1).append([replace(row(3), end_state=EndState.QUARANTINED)])
    assert quarantined_groups(tmp_path, 0, 2) == [GroupKey(0, Role.TRAIN, 2), GroupKey(0, Role.TRAIN, 3)]
    assert quarantined_groups(tmp_path, 1, 2) == quarantined_groups(tmp_path / "none", 0, 2) == []


def test_fully_quarantined_step_is_generated_again(tmp_path: Path) -> None:
    lost = [replace(row(number, step=number // 2), end_state=EndState.QUARANTINED) for number in (0, 1, 2)]
    Ledger(tmp_path, 0).append([*lost, row(3, step=1)])
    assert quarantined_groups(tmp_path, 0, 2) == [GroupKey(0, Role.TRAIN, 2)]


def test_partial_last_line_is_ignored_and_truncated_by_the_next_writer(tmp_path: Path) -> None:
    Ledger(tmp_path, incarnation=0).append([row(0), row(1)])
    file = tmp_path / FILE_NAME
    file.write_text(file.read_text()[:-20])
    assert [r.group_id for r in read_ledger(tmp_path)] == [0]
    Ledger(tmp_path, incarnation=1).append([row(1), row(2)])
    assert [r.group_id for r in read_ledger(tmp_path)] == [0, 1, 2]


def test_rollback_supersedes_later_rows_of_the_old_branch() -> None:
    old = [{"step": step, "branch": 0, "incarnation": 0, "x": 0} for step in range(6)]
    new = [{"step": step, "branch": 1, "incarnation": 1, "x": 1} for step in (2, 3)]
    found = {step: rows[0]["x"] for step, rows in current_rows(old + new).items()}
    assert found == {0: 0, 1: 0, 2: 1, 3: 1}


def test_learner_restart_keeps_rows_of_steps_not_yet_repeated() -> None:
    rows = [{"step": 3, "branch": 0, "incarnation": 0}, {"step": 2, "branch": 0, "incarnation": 1}]
    assert list(current_rows(rows)) == [2, 3]


@pytest.mark.parametrize(
    ("text", "steps", "shown"),
    [("5", range(5, 6), "5..6"), ("2..6", range(2, 6), "2..6"), ("2..", range(2, END), "2.."), ("0", range(1), "0..1")],
)
def test_step_ranges_round_trip_through_text(text: str, steps: range, shown: str) -> None:
    assert parse_steps(text) == steps == parse_steps(shown)
    assert steps_text(steps) == shown


@pytest.mark.parametrize("text", ["", "5..5", "6..5", "a..b", "..5", "-1", "1..2..3", "1.5"])
def test_invalid_step_range_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="Give one step"):
        parse_steps(text)


BOTH = [make_prompt(0), make_prompt(1)]


def test_evaluations_are_comparable_only_with_the_same_prompts_and_settings(tmp_path: Path) -> None:
    assert incomparable_attempts(tmp_path) == frozenset()
    record_evaluation_settings(tmp_path, 0, BOTH, {"n": 4})
    record_evaluation_settings(tmp_path, 1, BOTH, {"n": 4})
    assert not incomparable_attempts(tmp_path)
    record_evaluation_settings(tmp_path, 2, BOTH, {"n": 5})
    record_evaluation_settings(tmp_path, 2, BOTH, {"n": 5})
    assert incomparable_attempts(tmp_path) == {0, 1}
    record_evaluation_settings(tmp_path, 3, BOTH[:1], {"n": 5})
    assert incomparable_attempts(tmp_path) == {0, 1, 2}
    record_evaluation_settings(tmp_path, 4, BOTH, {"n": 4})
    assert incomparable_attempts(tmp_path) == {2, 3}


def test_prompts_with_the_same_ids_but_different_content_are_not_comparable(tmp_path: Path) -> None:
    record_evaluation_settings(tmp_path, 3, BOTH[:1], {})
    assert not incomparable_attempts(tmp_path), "a run without earlier records can be resumed"
    record_evaluation_settings(tmp_path, 4, [make_prompt(0, token_ids=(9, 9))], {})
    assert incomparable_attempts(tmp_path) == {3}
