"""Tests the scheduling and caching of worker jobs, using a fake pool that records them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorum.errors import VotingError
from quorum.voting.workers.job_runner import MAX_TIMEOUTS, Ask, Asker, Budget, JobResult, JobStatus, Lane, Steps, finish

DONE, SLOW, TIMED_OUT, EXPIRED = JobStatus.DONE, JobStatus.SLOW, JobStatus.TIMED_OUT, JobStatus.EXPIRED


class CountingPool:
    """A fake worker pool that records its jobs.

    The first letter of a job's subject sets its behavior: "q" is quick, "s" is slow, "h" hangs and "e" fails. In the
    slow lane, a slow job takes `slow_seconds` and a hanging job takes `hang_seconds`.
    """

    def __init__(self, slow_seconds: float = 0.0, hang_seconds: float = 0.0) -> None:
        self.seconds = {"s": slow_seconds, "h": hang_seconds}
        self.asked: list[tuple[Lane, str, tuple[Any, ...]]] = []
        self.is_broken = False

    async def run(
        self, function: str, arguments: Sequence[Sequence[Any]], *, lane: Lane, budget: Budget
    ) -> list[JobResult]:
        results = []
        for job in arguments:
            self.asked.append((lane, function, tuple(job)))
            if lane is Lane.SLOW:
                left = budget.seconds
                seconds = self.seconds.get(job[0][0], 0.0)
                await asyncio.sleep(min(seconds, max(0.0, left)))
                budget.seconds -= min(seconds, left)
                if self.is_broken:
                    raise VotingError("no worker is left")
                if seconds > left:
                    results.append(JobResult(EXPIRED))
                    continue
            results.append(self._result(job[0], lane))
        return results

    def _result(self, subject: str, lane: Lane) -> JobResult:
        if subject[0] in "sh" and lane is Lane.FAST:
            return JobResult(SLOW)
        if subject[0] == "h":
            return JobResult(TIMED_OUT)
        return JobResult(JobStatus.ERROR, "ValueError") if subject[0] == "e" else JobResult(DONE, subject)

    def num_asked(self, lane: Lane) -> int:
        return sum(asked[0] is lane for asked in self.asked)


def asking(*subjects: str, function: str = "f", settings: tuple[Any, ...] = (), **options: Any) -> Steps[list[Any]]:
    """Yield one request for the given subjects and return its results."""
    return (yield Ask(function, tuple((subject,) for subject in subjects), settings, **options))


def run(asker: Asker, *groups: Steps[Any], wall_seconds: float = 60.0) -> list[Any]:
    """Run the generators of several groups concurrently and return their values."""

    async def all_of_them() -> list[Any]:
        return list(await asyncio.gather(*(asker.run(group, wall_seconds) for group in groups)))

    return asyncio.run(all_of_them())


def statuses(results: list[JobResult]) -> list[JobStatus]:
    return [result.status for result in results]


def test_finish_rejects_a_generator_that_needs_workers() -> None:
    with pytest.raises(ValueError, match="Phases"):
        finish(asking("q"))


def test_results_keep_job_order_and_settings_are_appended() -> None:
    pool = CountingPool()
    [results] = run(Asker(pool), asking("q2", "q1", "e", settings=(True, 6)))
    assert results == [JobResult(DONE, "q2"), JobResult(DONE, "q1"), JobResult(JobStatus.ERROR, "ValueError")]
    assert pool.asked == [(Lane.FAST, "f", (subject, True, 6)) for subject in ("q2", "q1", "e")]


def test_results_are_cached_across_groups() -> None:
    pool = CountingPool()
    asker = Asker(pool)
    run(asker, asking("q1", "s1", "h1", "e1"))
    before = len(pool.asked)
    [results] = run(asker, asking("e1", "h1", "q1", "s1"))
    assert statuses(results) == [JobStatus.ERROR, TIMED_OUT, DONE, DONE]
    assert results[2:] == [JobResult(DONE, "q1"), JobResult(DONE, "s1")]
    assert len(pool.asked) == before == 6


def test_results_are_not_cached_when_caching_is_off() -> None:
    pool = CountingPool()
    asker = Asker(pool)
    for _ in range(2):
        assert statuses(run(asker, asking("q", "s", is_remembered=False))[0]) == [DONE, DONE]
    assert (pool.num_asked(Lane.FAST), pool.num_asked(Lane.SLOW)) == (4, 2)


def test_cache_is_bounded_and_evicts_the_oldest_entry() -> None:
    pool = CountingPool()
    asker = Asker(pool)
    run(asker, asking(*(f"q{i}" for i in range(70_000))))
    run(asker, asking("q69999"))
    assert len(pool.asked) == 70_000
    run(asker, asking("q0"))
    assert len(pool.asked) == 70_001


def test_concurrent_identical_slow_jobs_run_once() -> None:
    pool = CountingPool(slow_seconds=0.02, hang_seconds=0.02)
    subjects = ["s1", "h1", "s2", "h2"]
    groups = run(Asker(pool), *(asking(*subjects) for _ in range(5)))
    assert [statuses(results) for results in groups] == [[DONE, TIMED_OUT, DONE, TIMED_OUT]] * 5
    assert pool.num_asked(Lane.SLOW) == 4


def test_timeout_limit_skips_slow_jobs_but_not_fast_ones() -> None:
    pool = CountingPool()
    hanging = [f"h{i}" for i in range(20)]
    [results] = run(Asker(pool), asking("s1", *hanging, "s2", "q1", "e1"))
    assert statuses(results) == [DONE, *[TIMED_OUT] * 20, TIMED_OUT, DONE, JobStatus.ERROR]
    tried = [subject for lane, _, (subject,) in pool.asked if lane is Lane.SLOW]
    assert tried == ["s1", *hanging[:MAX_TIMEOUTS]]
    assert MAX_TIMEOUTS == 8


_MIXED = st.lists(st.sampled_from([f"{kind}{i}" for kind in "qshe" for i in range(4)]), max_size=8)
_SUBJECTS = st.tuples(_MIXED, st.integers(0, 9), _MIXED).map(
    lambda parts: [*parts[0], *(f"h{i}" for i in range(parts[1])), *parts[2]]
)


@settings(max_examples=50)
@given(st.lists(_SUBJECTS, min_size=1, max_size=4), st.booleans())
def test_results_of_a_group_do_not_depend_on_other_groups(groups: list[list[str]], at_once: bool) -> None:
    alone = [run(Asker(CountingPool()), asking(*subjects))[0] for subjects in groups]
    asker = Asker(CountingPool())
    if at_once:
        assert run(asker, *(asking(*subjects) for subjects in groups)) == alone
    else:
        assert [run(asker, asking(*subjects))[0] for subjects in groups] == alone


def test_time_budget_expires_one_group_and_expired_jobs_are_retried() -> None:
    pool = CountingPool(hang_seconds=30)
    asker = Asker(pool)

    async def two_groups() -> tuple[list[JobResult], list[JobResult]]:
        late = asyncio.ensure_future(asker.run(asking("h1", "q1", "s1"), 0.05))
        other = asyncio.ensure_future(asker.run(asking("s2", "q1"), 60))
        return await late, await other

    started = time.monotonic()
    late, other = asyncio.run(two_groups())
    assert time.monotonic() - started < 25, "the call must not wait for the 30 s job"
    assert statuses(late)[:2] == [EXPIRED, DONE]
    assert statuses(other) == [DONE, DONE]
    pool.seconds["h"] = 0.0
    assert statuses(run(asker, asking("h1"))[0]) == [TIMED_OUT]


def test_waiting_for_a_job_of_another_group_uses_no_budget() -> None:
    pool = CountingPool(slow_seconds=0.3)
    asker = Asker(pool)  # type: ignore[arg-type]

    async def two_groups() -> tuple[list[JobResult], list[JobResult]]:
        patient = asyncio.ensure_future(asker.run(asking("s1"), 60))
        await asyncio.sleep(0.01)
        return await asker.run(asking("s1"), 0.05), await patient

    hasty, patient = asyncio.run(two_groups())
    assert (statuses(hasty), statuses(patient)) == ([DONE], [DONE])
    assert [lane for lane, *_ in pool.asked].count(Lane.SLOW) == 1


def test_pool_failure_reaches_every_waiting_group() -> None:
    pool = CountingPool(slow_seconds=0.01)
    pool.is_broken = True
    asker = Asker(pool)

    async def three_groups() -> list[Any]:
        groups = [asker.run(asking("s1"), 60) for _ in range(3)]
        return list(await asyncio.gather(*groups, return_exceptions=True))

    assert [type(result) for result in asyncio.run(three_groups())] == [VotingError] * 3
    pool.is_broken = False
    assert statuses(run(asker, asking("s1"))[0]) == [DONE]
