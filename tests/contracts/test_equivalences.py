"""The contract that every registered equivalence must satisfy."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from quorum.configs.schema import Plugin
from quorum.types import Outcome, Tally
from quorum.voting.equivalence import EQUIVALENCES, Equivalence, make_equivalence
from quorum.voting.tally import cluster
from quorum.voting.workers.job_runner import Asker, Steps
from tests.support.votes import Pool, pool_of

_ANSWERS = ["7", " 7.", "$7$", "8", "1/2", "0.5", "50%", "50", "Paris", "x+1", "", r"\{1,2\}", "}{", "7", None]


_NEEDED = {"reasoning_gym": {"task": "chain_sum"}}
"""Values for required options that have no default."""

_NAMES = sorted(set(EQUIVALENCES) - {"sql"})
"""The equivalences that accept any text. `sql` needs queries and a database, and has its own tests."""


def _made(name: str) -> Equivalence:
    return make_equivalence(Plugin(name=name, options=_NEEDED.get(name, {})))


@pytest.fixture(scope="module")
def pool() -> Iterator[Pool]:
    preload = {spec for name in _NAMES for spec in _made(name).preload}
    with pool_of(num_workers=2, cpu_seconds=2.0, preload=sorted(preload)) as made:
        yield made


@pytest.fixture(scope="module")
def run(pool: Pool) -> Callable[[Steps[Any]], Any]:
    """Return a function that runs a voting generator with an empty cache."""
    return lambda steps: pool.loop.run_until_complete(Asker(pool.workers).run(steps, 60))


@pytest.fixture(params=_NAMES)
def equivalence(request: pytest.FixtureRequest) -> Equivalence:
    return _made(request.param)


def _keys(equivalence: Equivalence) -> list[str]:
    return sorted({equivalence.key(answer) for answer in _ANSWERS if answer is not None} - {None})


def test_keys_are_idempotent(equivalence: Equivalence) -> None:
    for key in _keys(equivalence):
        assert equivalence.key(key) == key


def test_an_answer_equals_itself_and_no_other_number(equivalence: Equivalence, run: Callable[..., Tally]) -> None:
    made = run(cluster(0, ["7", "8", "7", None, "8"], equivalence))
    assert made.cluster == (0, 1, 0, -1, 1)
    assert made.representatives == ("7", "8")


def test_clustering_ignores_the_order_of_answers(equivalence: Equivalence, run: Callable[..., Tally]) -> None:
    def clusters(answers: Sequence[str | None]) -> set[tuple[tuple[str, ...], str]]:
        made = run(cluster(0, answers, equivalence))
        assert all(o is Outcome.ANSWERED for o, a in zip(made.outcomes, made.answers, strict=True) if a is not None)
        members = list(zip(made.answers, made.cluster, strict=True))
        return {
            (tuple(sorted(a for a, c in members if a is not None and c == number)), name)
            for number, name in enumerate(made.representatives)
        }

    expected = clusters(_ANSWERS)
    for seed in range(3):
        assert clusters(random.Random(seed).sample(_ANSWERS, len(_ANSWERS))) == expected
