"""Tests reasoning-gym scorers as an equivalence, including that answers are never executed as code."""

from __future__ import annotations

import builtins
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from quorum.utils.reasoning_gym_tasks import load_tasks
from quorum.voting.answers.reasoning_gym_scorers import (
    FAIR_TASKS,
    REASONS,
    UNFAIR_TASKS,
    check_task,
    earns_full_score,
    same_by_scorer,
)
from tests.support.rows import rows
from tests.support.swapped_answers import verdict

pytest.importorskip("cellpylib", reason="reasoning-gym is part of the full stack")

ROOT = Path(__file__).parents[4]


@pytest.mark.parametrize(("task", "one", "other"), rows("answers/equal_by_scorer"))
def test_different_spellings_of_one_answer_are_equal(task: str, one: str, other: str) -> None:
    assert same_by_scorer(task, one, other)
    assert same_by_scorer(task, other, one)


@pytest.mark.parametrize(("task", "one", "other"), rows("answers/different_by_scorer"))
def test_different_or_unparsable_answers_are_unequal(task: str, one: str, other: str) -> None:
    assert not same_by_scorer(task, one, other)
    assert not same_by_scorer(task, other, one)


def test_unknown_task_raises_key_error() -> None:
    with pytest.raises(KeyError):
        same_by_scorer("chain_sums", "1", "1")


def test_no_answer_is_run_as_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(builtins, "answer_that_ran", False, raising=False)
    call = "setattr(__import__('builtins'), 'answer_that_ran', True)"
    for task, answer in product(sorted(FAIR_TASKS), (call, f"[{call}]", f"x + {call}")):
        same_by_scorer(task, answer, "1")
        same_by_scorer(task, "1", answer)
        assert builtins.answer_that_ran is False, f"{task} ran {answer}"  # type: ignore[attr-defined]


@pytest.mark.parametrize("text", ["ab", "eval(x)", "x.n", "x . n", "_", "'x'", "x[1]", "0x1f", "1e5", "\uff45\uff56"])
def test_an_expression_with_more_than_letters_and_operators_is_not_evaluated(text: str) -> None:
    assert not earns_full_score("polynomial_multiplication", text, text)


@pytest.mark.slow
@pytest.mark.parametrize(
    "task", ["ab", "chain_sum", "syllogism", "quantum_lock", "game_of_life_halting", "word_ladder", "boxnet"]
)
def test_swapped_answer_test_reproduces_the_task_classification(task: str) -> None:
    assert verdict(task) == UNFAIR_TASKS.get(task, "fair")


def test_every_task_of_the_package_is_either_fair_or_unfair_for_a_reason() -> None:
    assert load_tasks().keys() == FAIR_TASKS | UNFAIR_TASKS.keys()
    assert not FAIR_TASKS & UNFAIR_TASKS.keys()
    assert set(UNFAIR_TASKS.values()) == REASONS.keys()


def test_a_fair_task_passes_the_check() -> None:
    assert [task for task in FAIR_TASKS if check_task(task) is not None] == []


@pytest.mark.parametrize("task", sorted(UNFAIR_TASKS))
def test_unfair_task_is_rejected_with_reason_and_alternative(task: str) -> None:
    error = check_task(task)
    assert error is not None and "\n" not in error
    assert repr(task) in error and REASONS[UNFAIR_TASKS[task]] in error
    assert "exact" in error and "reasoning_gym" in error


def test_unknown_task_suggests_the_closest_name() -> None:
    assert "did you mean 'chain_sum'?" in str(check_task("chain_sums"))
    assert "the closest name is 'rubiks_cube', whose scorer cannot compare two answers" in str(check_task("rubiks_cub"))
    for task in ("chain_sums", "rubiks_cub", "quite another thing", ""):
        assert f"Unknown reasoning-gym task {task!r}" in str(check_task(task)) and "use equivalence exact" in str(
            check_task(task)
        )


def test_checking_a_task_imports_neither_reasoning_gym_nor_sympy() -> None:
    code = (
        "import sys; from quorum.voting.answers.reasoning_gym_scorers import check_task; "
        "check_task('chain_sum'); check_task('x'); "
        "print(sorted({'reasoning_gym', 'sympy', 'pycosat'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, cwd=ROOT, check=True
    )
    assert done.stdout.strip() == "[]"
