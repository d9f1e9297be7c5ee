"""Tests the exact, custom and mathematical equivalences."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorum.configs.schema import Plugin
from quorum.types import Outcome, Tally
from quorum.voting.answers.mathematics import is_comparable
from quorum.voting.answers.wording import normalize
from quorum.voting.equivalence import Pairwise, Relation, make_equivalence
from quorum.voting.tally import cluster
from quorum.voting.workers.job_runner import Asker, JobStatus, finish
from tests.support.rows import rows
from tests.support.votes import Pool, answer_all, pool_of, tally_of

ANSWERED, TIMED_OUT, ERROR = Outcome.ANSWERED, Outcome.TIMED_OUT, Outcome.ERROR


@pytest.mark.parametrize(("raw", "normal"), rows("answers/normalised"))
def test_normalization_removes_only_formatting(raw: str, normal: str) -> None:
    assert normalize(raw) == normal


@given(st.text(alphabet="$.\\()[] 7aA\n", max_size=12), st.booleans())
def test_normalisation_is_idempotent(text: str, ignore_case: bool) -> None:
    once = normalize(text, ignore_case=ignore_case)
    assert normalize(once, ignore_case=ignore_case) == once


def test_comparison_is_case_sensitive_by_default() -> None:
    assert normalize("Paris") != normalize("paris")
    assert normalize("Paris", ignore_case=True) == normalize("paris", ignore_case=True)
    ignoring = make_equivalence(Plugin(name="exact", options={"ignore_case": True}))
    assert tally_of(["Paris", "PARIS."], equivalence=ignoring).sizes == (2,)


# ---- Custom comparison functions, run without workers

_USERS = Pairwise("module:function")


def _related(keys: Sequence[str], verdict: Callable[[str, str], Any]) -> Relation:
    return answer_all(_USERS.relate(keys), verdict)


def test_match_in_either_direction_makes_answers_equivalent() -> None:
    assert _related(["a", "b", "c"], lambda one, other: one == other or (one, other) == ("c", "a")).pairs == {(0, 2)}
    assert _related(["a", "b", "c"], lambda one, other: (one, other) == ("a", "c")).pairs == {(0, 2)}


def test_answer_that_fails_self_comparison_abstains_and_is_not_compared() -> None:
    statuses = {"b": JobStatus.TIMED_OUT, "c": JobStatus.ERROR, "d": JobStatus.EXPIRED}
    asked: list[tuple[str, str]] = []

    def verdict(one: str, other: str) -> Any:
        asked.append((one, other))
        return statuses.get(one, True) if one == other else True

    relation = _related(["a", "b", "c", "d", "e"], verdict)
    assert relation.outcomes == (ANSWERED, TIMED_OUT, ERROR, TIMED_OUT, ANSWERED)
    assert relation.pairs == {(0, 4)}
    assert {pair for pair in asked if pair[0] != pair[1]} == {("a", "e"), ("e", "a")}


def test_failed_or_non_true_comparison_counts_as_unequal() -> None:
    for verdict in (JobStatus.TIMED_OUT, JobStatus.ERROR, False, None, 1, "yes"):
        relation = _related(["a", "b"], lambda one, other, verdict=verdict: one == other or verdict)
        assert relation == Relation((ANSWERED, ANSWERED), frozenset(), int(isinstance(verdict, JobStatus)))


# ---- math-verify in worker processes

MATH = make_equivalence(Plugin(name="math_verify"))


@pytest.fixture(scope="module")
def pool() -> Iterator[Pool]:
    with pool_of(num_workers=2, cpu_seconds=0.6, preload=MATH.preload) as made:
        yield made


def _clustered(pool: Pool, answers: Sequence[str], equivalence: Any = MATH) -> Tally:
    return pool.loop.run_until_complete(Asker(pool.workers).run(cluster(0, answers, equivalence), 60))


@pytest.mark.parametrize(("answers", "sizes"), rows("answers/clusters"))
def test_math_verify_clusters_mathematical_equals(pool: Pool, answers: list[str], sizes: list[int]) -> None:
    assert list(_clustered(pool, answers).sizes) == sizes


def test_unequal_numbers_do_not_merge_through_a_percentage(pool: Pool) -> None:
    made = _clustered(pool, ["0.5", r"50\%", "50", "50"])
    assert made.cluster == (0, 1, 1, 1)
    assert made.num_intransitive_merges == 0


def test_hostile_answers_neither_crash_nor_win_by_accident(pool: Pool) -> None:
    deep = ["(" * 900, "{" * 400 + "}" * 400, "9" * 999, "^" * 50, r"\frac" * 100]
    odd = ["\x00", "\ud800", "1e999999", "a" * 5000, "\u0663", "$", "__import__('os')._exit(1)"]
    made = _clustered(pool, [*deep, *odd, "7", "7"])
    assert max(made.sizes) == made.sizes[made.cluster[-1]] == 2


def test_long_answers_are_compared_as_text_without_workers() -> None:
    short = make_equivalence(Plugin(name="math_verify", options={"max_answer_characters": 2}))
    assert finish(cluster(0, ["1/2", "0.5", "1/2"], short)).sizes == (2, 1)


def test_single_distinct_answer_needs_no_worker() -> None:
    assert finish(cluster(0, ["a", " a ", None, " "], _USERS)).answers == ("a", "a", None, None)


@pytest.mark.slow
def test_is_comparable_rejects_dangerous_answers_and_accepts_ordinary_ones() -> None:
    assert not any(is_comparable(answer) for answer in ("}{", "{", "10^{10^{10}}", "(" * 99, "9" * 5000, "\x00"))
    assert all(is_comparable(answer) for answer in ("7", "xy", r"\frac{1}{2}", "x=3", "1,000", r"\{1\}", "listen"))
