"""Compares two answers with the scoring function (scorer) of a task from the reasoning-gym library.

A scorer grades a candidate answer against a label. Two answers count as equal if each gets full marks when the other is
used as the label. The scorer never receives the question or its metadata, so the ground truth cannot leak into the
vote. Scorers run in worker processes with a timeout.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache, partial
from types import FunctionType, MethodType
from typing import Any

from quorum.errors import nearest
from quorum.utils.reasoning_gym_tasks import load_tasks

FULL_SCORE = 1.0 - 1e-9
"""The minimum score that counts as full marks, allowing for rounding."""
# Some scorers treat all unparsable texts as equal. An answer that gets full marks against this unparsable label is
# therefore unparsable too.
_NOT_AN_ANSWER = "~"
_ARITHMETIC = re.compile(r"(?:[0-9+*/^()\s-]|\.(?=[0-9])|(?<![A-Za-z0-9.])[A-Za-z](?![A-Za-z0-9]))*", re.ASCII)
"""Matches only digits, operators and single letters, so that evaluating the text cannot run arbitrary Python code."""

FAIR_TASKS: frozenset[str] = frozenset(
    """
    ab acre aiw arc_1d base_conversion basic_arithmetic bf binary_alternation binary_matrix caesar_cipher
    chain_sum circuit_logic codeio color_cube_rotation count_bits count_primes course_schedule decimal_chain_sum
    dice emoji_mystery family_relationships figlet_font game_of_life gcd gsm_symbolic isomorphic_strings
    knights_knaves largest_island lcm leg_counting letter_counting letter_jumble list_functions mahjong_puzzle
    manipulate_matrix maze modulo_grid needle_haystack number_filtering number_sequence path_star
    polynomial_equations polynomial_multiplication pool_matrix power_function prime_factorization products
    quantum_lock ransom_note rectangle_count rotate_matrix rotten_oranges self_reference sentence_reordering
    shortest_path simple_equations simple_geometry spell_backward spiral_matrix string_insertion
    string_manipulation string_splitting string_synthesis syllogism tsumego word_sequence_reversal
    """.split()
)
"""The reasoning-gym tasks whose scoring function can tell whether two answers are equal.

A task is listed if its function gives full marks to an answer that matches the label. The function must also reject a
slightly wrong answer and the answer to another prompt.

The tasks were tested with reasoning-gym 0.1.25 in their default configurations. Separate dataset objects generated the
prompts and scored the answers.

Most tasks compare only the text, but some have a tolerance. For example, `power_function` compares 3 significant
digits, and `pool_matrix` allows a difference of 1 percent.
"""
UNFAIR_TASKS: dict[str, str] = {
    "game_of_life_halting": "ignores_answer",
    "puzzle24": "ignores_answer",
    "coin_flip": "too_tolerant",
    "decimal_arithmetic": "too_tolerant",
    "composite": "not_generated",
    "zebra_puzzles": "not_generated",
    **dict.fromkeys(
        """
        advanced_geometry arc_agi bitwise_arithmetic boxnet calendar_arithmetic complex_arithmetic countdown
        cryptarithm fraction_simplification futoshiki graph_color group_anagrams intermediate_integration jugs
        kakurasu knight_swap mini_sudoku n_queens number_format number_sorting palindrome_generation
        palindrome_partitioning propositional_logic rearc rubiks_cube rush_hour simple_integration sokoban sudoku
        survo time_intervals tower_of_hanoi word_ladder word_sorting
        """.split(),
        "needs_metadata",
    ),
}
"""The reasoning-gym tasks whose scoring function cannot tell whether two answers are equal.

Each task name maps to a short reason code, such as "too_tolerant". `REASONS` explains each code.
"""
REASONS = {
    "needs_metadata": "it needs the prompt's metadata, which can reveal the ground truth",
    "ignores_answer": "it gives full marks regardless of the label",
    "too_tolerant": "it gives full marks to answers that differ from the label",
    "not_generated": "it has not been tested because no prompts could be generated",
}
"""Maps a reason code, such as "too_tolerant", to the text that explains it in an error message.

Each text says why the scoring function of a reasoning-gym task cannot compare two answers.
"""
_ALTERNATIVE = "use equivalence exact with extractor reasoning_gym."


def same_by_scorer(task: str, candidate: str, label: str) -> bool:
    """Return whether the scorer of a reasoning-gym task treats two answers as equal. This runs in a worker process.

    Each answer must get full marks when the other is used as the label. Both directions are checked because many
    scorers are lenient in one direction, so that a short answer would match every answer that starts with it. An answer
    that the scorer cannot parse equals nothing, not even itself.

    Args:
        task: The name of a reasoning-gym task that passes `check_task`.
        candidate: The first answer.
        label: The second answer.

    Raises:
        ImportError: reasoning-gym cannot be imported.
        KeyError: reasoning-gym has no such task.
    """
    return (
        earns_full_score(task, candidate, label)
        and earns_full_score(task, label, candidate)
        and not earns_full_score(task, candidate, _NOT_AN_ANSWER)
    )


def earns_full_score(task: str, candidate: str, label: str) -> bool:
    """Return whether the scoring function of a reasoning-gym task accepts the answer `candidate` as fully correct.

    The function receives `label` as the correct answer, and does not see the question. If it raises an exception, the
    result is False. It is never allowed to execute an answer as Python code.
    """
    scorer = _scorer(task)
    try:
        return bool(float(scorer(candidate, {"answer": label, "metadata": {}})) >= FULL_SCORE)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  (if the scorer fails, treat the answers as unequal)
        return False


def check_task(task: str) -> str | None:
    """Return an error message if a reasoning-gym task's scoring function cannot compare two answers, or else None.

    The message suggests a similar name for an unknown task, or explains why a known task is unsupported. This function
    does not import reasoning-gym.

    Example:
        >>> check_task("chain_sum") is None
        True
        >>> check_task("puzzle24").partition(". ")[0]
        "The scorer of 'puzzle24' cannot compare two answers because it gives full marks regardless of the label"
    """
    if task in FAIR_TASKS:
        return None
    if task in UNFAIR_TASKS:
        return (
            f"The scorer of {task!r} cannot compare two answers because {REASONS[UNFAIR_TASKS[task]]}. Instead, "
            f"{_ALTERNATIVE}"
        )
    near = nearest(task, sorted(FAIR_TASKS | UNFAIR_TASKS.keys()), 0.5)
    hint = f"did you mean {near!r}? Otherwise, " if near and near in FAIR_TASKS else ""
    if near and not hint:
        hint = f"the closest name is {near!r}, whose scorer cannot compare two answers. Instead, "
    return f"Unknown reasoning-gym task {task!r}; {hint}{_ALTERNATIVE}"


def warm_up() -> None:
    """Import reasoning-gym once, so that worker processes that are forked afterwards do not have to."""
    load_tasks()


@cache
def _scorer(task: str) -> Callable[[str, dict[str, Any]], Any]:
    """Return the scoring function of a reasoning-gym task, made safe so that it never runs an answer as Python code.

    The function is the `score_answer` method of the task in its default configuration.
    """
    data_set, configuration = load_tasks()[task]
    score: MethodType = data_set(configuration(seed=0, size=1)).score_answer
    names = score.__func__.__code__.co_names
    if "eval" in names:
        score = _without_eval(score)
    return partial(_score_arithmetic, score) if "parse_expr" in names else score


def _without_eval(method: MethodType) -> MethodType:
    """Return a copy of a scorer method in which Python's `eval` raises an error, so that answers never run as code.

    No scorer needs `eval` to award full marks.
    """
    function = method.__func__
    assert isinstance(function, FunctionType)
    names = {**function.__globals__, "eval": _refuse}
    copied = FunctionType(function.__code__, names, function.__name__, function.__defaults__, function.__closure__)
    return MethodType(copied, method.__self__)


def _refuse(text: str) -> None:
    raise ValueError("The scorer tried to evaluate an answer as Python code, which is not allowed.")


def _score_arithmetic(score: MethodType, candidate: str, entry: dict[str, Any]) -> Any:
    """Return `score(candidate, entry)`, or 0 unless `candidate` and the label `entry["answer"]` are plain arithmetic.

    The scoring function passes both to sympy's `parse_expr`, which would execute other text as Python code.
    """
    if not (_ARITHMETIC.fullmatch(candidate) and _ARITHMETIC.fullmatch(entry["answer"])):
        return 0.0
    return score(candidate, entry)
