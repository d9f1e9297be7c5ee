"""Compares the `math_verify` equivalence with a corpus of labelled answer pairs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from quorum.configs.schema import Plugin
from quorum.voting.answers.mathematics import is_comparable
from quorum.voting.equivalence import make_equivalence
from quorum.voting.workers.job_runner import JobStatus
from tests.support.rows import rows
from tests.support.votes import pool_of

_SETTINGS = (True, 6, 15)
_KNOWN = {
    (r"\sin^{-1}\frac{1}{2}", r"30^\circ"),
    (r"2x > 6", r"x > 3"),
    (r"-1 \le x \le 1", r"|x| \le 1"),
    (r"\log(ab)", r"\log a + \log b"),
    (r"2\text{cis}\frac{\pi}{3}", r"2(\cos\frac{\pi}{3}+i\sin\frac{\pi}{3})"),
    (r"\textbf{(D)}\ 12", "12"),
    (r"17 \text{ (since } 17 \text{ is prime)}", "17"),
}
"""Pairs that are labelled as equal but known to be judged unequal. Changing this set means changing behavior."""
_NUMERALS = {("1011_2", "1011"), ("777_8", "777"), ("25_{6}", "25")}
"""Pairs that Quorum treats as equal by convention, because a numeral can be written with or without its base."""
_READER = {(row["first"], row["second"]): row["equal"] for row in rows("answer_pairs")}
"""The expected verdict for each pair in the corpus."""


def _verdicts(pairs: Sequence[tuple[str, str]]) -> list[bool]:
    """Return whether `math_verify` finds each pair equal, using a single worker."""
    same: Any = make_equivalence(Plugin(name="math_verify"))
    keys = [(same.key(first), same.key(second)) for first, second in pairs]
    asked = [(one, two) for one, two in keys if one != two and is_comparable(one) and is_comparable(two)]
    with pool_of(num_workers=1, cpu_seconds=2.0, preload=same.preload) as pool:
        results = pool.run(same.equal, [(*subject, *_SETTINGS) for subject in asked])
    assert {result.status for result in results} == {JobStatus.DONE}
    found = dict(zip(asked, (result.value for result in results), strict=True))
    return [one == two or found.get((one, two), False) for one, two in keys]


@pytest.fixture(scope="module")
def verdicts() -> list[bool]:
    return _verdicts(list(_READER))


@pytest.mark.slow
def test_only_known_pairs_are_misjudged(verdicts: list[bool]) -> None:
    wrong = {pair for pair, verdict in zip(_READER, verdicts, strict=True) if verdict != _READER[pair]}
    assert wrong == _KNOWN | _NUMERALS


@pytest.mark.slow
def test_comparison_is_symmetric(verdicts: list[bool]) -> None:
    other_way = _verdicts([(second, first) for first, second in _READER])
    judged = zip(_READER, verdicts, other_way, strict=True)
    assert [pair for pair, verdict, reverse in judged if verdict != reverse] == []
