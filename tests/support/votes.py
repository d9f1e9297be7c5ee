"""Shared helpers for voting tests, which build tallies and vote results and run a worker pool."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, TypeVar

from quorum.configs.schema import Plugin, VotingSection
from quorum.types import Resolution, RolloutGroup, ScoredGroup, Tally
from quorum.voting.equivalence import make_equivalence
from quorum.voting.extract import BoundExtractor, make_extractor
from quorum.voting.resolve import resolve
from quorum.voting.rewards.rewards import reward
from quorum.voting.tally import cluster, tally
from quorum.voting.workers.job_runner import Ask, JobResult, JobStatus, Steps, finish
from quorum.voting.workers.pool import WorkerPool
from tests.support.builders import make_group

T = TypeVar("T")
BOXED = make_extractor(Plugin(name="boxed"))
EXACT = make_equivalence(Plugin(name="exact"))
RAW = make_equivalence(Plugin(name="raw"))
CATASTROPHE = ("(a+)+$", "a" * 40 + "b")
"""A pattern and a text that cause catastrophic backtracking inside the C code of `re`."""


def default_extractor(name: str) -> BoundExtractor:
    """Build an extractor with its default options. The `label` extractor gets the classes "3" and "8"."""
    return make_extractor(Plugin(name=name, options={"classes": ["3", "8"]} if name == "label" else {}))


def section_of(**fields: Any) -> VotingSection:
    """Build voting settings from plain values, as in `section_of(rule="soft", elect={"tie": "first"})`."""
    return VotingSection.model_validate(fields)


def tally_of(
    answers: Sequence[str | None],
    *,
    jury: Sequence[str | None] = (),
    provenance: str = "",
    weights: Sequence[float] = (),
    group_id: int = 0,
    equivalence: Any = EXACT,
) -> Tally:
    """Tally answers and any external votes, using an equivalence that needs no worker processes."""
    steps = cluster(group_id, [*answers, *jury], equivalence, num_own=len(answers), jury_provenance=provenance)
    return replace(finish(steps), weights=tuple(weights))


def decide(tally: Tally, **fields: Any) -> Resolution:
    """Return the vote result of one group under the voting settings in `fields`."""
    return resolve([tally], section_of(**fields))[0]


def answer_all(steps: Steps[T], answer: Callable[..., Any]) -> T:
    """Run a voting generator without workers, computing each job's result as `answer(*subject)`.

    If `answer` returns a `JobStatus`, the job ends with that status.
    """

    def result(value: Any) -> JobResult:
        return JobResult(value) if isinstance(value, JobStatus) else JobResult(JobStatus.DONE, value)

    try:
        ask: Ask = next(steps)
        while True:
            ask = steps.send([result(answer(*subject)) for subject in ask.subjects])
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]


def boxed(answer: str | None) -> str:
    """Return a completion text with the answer in a box, or without a box if the answer is None."""
    return "no box" if answer is None else rf"so \boxed{{{answer}}}"


def boxed_group(answers: Sequence[str | None], group_id: int = 0) -> Any:
    """Build a group with one completion for each answer, written in a box."""
    return make_group([[1]] * len(answers), group_id=group_id, texts=list(map(boxed, answers)))


def vote_on(group: RolloutGroup, section: VotingSection) -> tuple[Resolution, ScoredGroup]:
    """Vote on a group of boxed answers and compute its rewards, using string equality in place of workers."""
    made = finish(tally(group, BOXED, EXACT))
    [decided] = resolve([made], section)
    return decided, answer_all(reward(group, made, decided, section), lambda label, text: text in (label, boxed(label)))


class Pool:
    """A synchronous wrapper around a worker pool and its event loop."""

    def __init__(self, **limits: Any) -> None:
        self.loop = asyncio.new_event_loop()
        self.workers = WorkerPool(**{"num_workers": 1, "cpu_seconds": 0.3, **limits})

    def run(self, function: str, arguments: Iterable[Sequence[Any]], **options: Any) -> list[JobResult]:
        return self.loop.run_until_complete(self.workers.run(function, arguments, **options))

    def statuses(self, function: str, arguments: Iterable[Sequence[Any]], **options: Any) -> list[JobStatus]:
        return [result.status for result in self.run(function, arguments, **options)]

    def values(self, function: str, arguments: Iterable[Sequence[Any]], **options: Any) -> list[Any]:
        return [result.value for result in self.run(function, arguments, **options)]

    @property
    def pids(self) -> list[int]:
        return self.workers.pids


@contextmanager
def pool_of(**limits: Any) -> Iterator[Pool]:
    """Yield a pool and always stop it afterwards."""
    pool = Pool(**limits)
    try:
        yield pool
    finally:
        pool.workers.stop()
        pool.loop.close()
