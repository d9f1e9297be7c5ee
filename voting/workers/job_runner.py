"""Runs slow voting jobs, such as comparing two formulas, in worker processes and caches their results.

Each job first runs with a very short CPU time limit, on a set of workers called the fast lane. A job that exceeds this
limit is rerun with the full limit on a second set of workers, the slow lane.

Each group of completions has its own time budget and its own limit on timeouts. A job that hangs therefore does not use
up the time of other groups.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Generator, Hashable
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import Any, Protocol, TypeVar


class JobStatus(StrEnum):
    """The way in which a worker job ended."""

    DONE = "done"
    TIMED_OUT = "timed_out"
    ERROR = "error"
    SLOW = "slow"
    """The job exceeded the short CPU limit of its first attempt and must be rerun with the full limit."""
    EXPIRED = "expired"
    """The caller's wall-clock budget ran out before the job finished."""


@dataclass(frozen=True, slots=True)
class JobResult:
    """The status and return value of one worker job."""

    status: JobStatus
    value: Any = None
    """The function's return value if the status is DONE, a description of the error if it is ERROR, or else None."""
    may_differ: bool = False
    """Whether a retry might give another result, in which case this result is not cached.

    This is True if the worker died, because the job may not have been the cause.
    """

    @property
    def is_late(self) -> bool:
        """Whether the job exceeded its CPU limit or the caller's wall-clock budget."""
        return self.status in (JobStatus.TIMED_OUT, JobStatus.EXPIRED)


@dataclass(frozen=True, slots=True)
class Ask:
    """A request to run one function on several argument tuples in worker processes.

    Voting functions are generators that never wait for a process themselves. Such a generator yields an `Ask`, and is
    sent back one `JobResult` for each argument tuple in `subjects`.
    """

    function: str
    """The function to run, as "module:function". Workers must be able to import it."""
    subjects: tuple[tuple[Any, ...], ...]
    """One tuple of JSON-serializable arguments per job. The tuple is also part of the job's cache key."""
    settings: tuple[Any, ...] = ()
    """Extra JSON-serializable arguments that are the same for all jobs. They follow each job's own arguments."""
    is_remembered: bool = True
    """Whether to cache the results. Set it to False for jobs that rarely repeat, such as those on whole texts."""
    is_slow: bool = False
    """Whether to skip the first attempt in the fast lane, where each job that runs out of time costs a process."""


@dataclass(slots=True)
class Budget:
    """Tracks the time left, and the number of timeouts so far, for the worker jobs that vote on one prompt."""

    seconds: float
    """The wall-clock time left. It decreases only while a worker process is running one of these jobs."""
    num_timeouts: int = 0


class Lane(IntEnum):
    """The set of workers that runs a job.

    FAST workers have a short CPU limit. SLOW workers have the full limit and run at a lower priority. Each enum value
    is the Unix niceness of those workers.
    """

    FAST = 0
    SLOW = 10


class JobPool(Protocol):
    """Runs a function on each tuple of arguments in worker processes. `WorkerPool` implements it."""

    async def run(self, function: str, arguments: list[Any], *, lane: Lane, budget: Budget) -> list[JobResult]: ...


T = TypeVar("T")
Steps = Generator[Ask, list[JobResult], T]
"""A voting computation, written as a generator so that it never waits for a worker process itself.

The generator yields an `Ask` to request worker jobs, is sent their results, and finally returns a value of type T.
"""

MAX_TIMEOUTS = 8
"""Once the answers to one prompt have caused this many worker timeouts, their slow jobs are no longer run.

A slow job is one that exceeds the short CPU limit of its first attempt. It is normally rerun with a longer limit. After
this many timeouts, it counts as timed out instead.
"""
_CACHE_ENTRIES = 1 << 16
_POLL_SECONDS = 1.0


def finish(steps: Steps[T]) -> T:
    """Run the generator `steps` to its end in this process, and return its return value.

    Raises:
        ValueError: The generator asked for a job in a worker process. Use `Phases.run` for such a generator.
    """
    try:
        ask = next(steps)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    raise ValueError(
        f"{ask.function} must run in a worker process, but none is available here. Use quorum.voting.phases.Phases, "
        "which starts worker processes, to run this voting step."
    )


class Asker:
    """Runs slow voting jobs, such as comparing two formulas, in worker processes, and caches their results.

    The jobs are requested by a generator, with one generator for each prompt's vote. All prompts share the cache, but
    it never changes a vote. After `MAX_TIMEOUTS` timeouts, a prompt gets neither new slow jobs nor cached results of
    slow jobs. Its vote would otherwise depend on which prompts ran before it.
    """

    def __init__(self, pool: JobPool) -> None:
        self._pool = pool
        self._known: OrderedDict[tuple[Lane, Hashable], JobResult] = OrderedDict()
        self._in_flight: dict[Hashable, asyncio.Future[None]] = {}

    async def run(self, steps: Steps[T], wall_seconds: float) -> T:
        """Execute the jobs that the generator `steps` yields in worker processes, and return its final value.

        All of these jobs share a budget of `wall_seconds`. Jobs that are unfinished when it runs out get the status
        EXPIRED. Time spent queued behind the jobs of other calls is not counted, so a long queue does not change a
        vote.

        Raises:
            VotingError: Worker processes could not be started.
        """
        budget = Budget(wall_seconds)
        try:
            ask = next(steps)
            while True:
                ask = steps.send(await self._answer(ask, budget))
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]

    async def _answer(self, ask: Ask, budget: Budget) -> list[JobResult]:
        """Run the worker jobs of one request and return their results in order.

        Slow jobs run one at a time, in request order, to keep the vote reproducible. A group may run no more slow jobs
        after `MAX_TIMEOUTS` timeouts, and the fixed order ensures that the same jobs are always skipped.
        """
        keys: list[Hashable] = [
            (ask.function, subject, ask.settings) if ask.is_remembered else object() for subject in ask.subjects
        ]
        results = [JobResult(JobStatus.SLOW) if ask.is_slow else self._known.get((Lane.FAST, key)) for key in keys]
        unknown = [i for i, result in enumerate(results) if result is None]
        if unknown:
            jobs = [(*ask.subjects[i], *ask.settings) for i in unknown]
            fresh = await self._pool.run(ask.function, jobs, lane=Lane.FAST, budget=budget)
            for i, result in zip(unknown, fresh, strict=True):
                results[i] = self._cache_result(ask, Lane.FAST, keys[i], result)
        answered = []
        for i, early in enumerate(results):
            assert early is not None
            is_slow = early.status is JobStatus.SLOW
            result = await self._run_in_slow_lane(ask, ask.subjects[i], keys[i], budget) if is_slow else early
            budget.num_timeouts += result.is_late
            answered.append(result)
        return answered

    async def _run_in_slow_lane(self, ask: Ask, subject: tuple[Any, ...], key: Hashable, budget: Budget) -> JobResult:
        if budget.num_timeouts >= MAX_TIMEOUTS:
            return JobResult(JobStatus.TIMED_OUT)
        if budget.seconds <= 0:
            return JobResult(JobStatus.EXPIRED)
        while (known := self._known.get((Lane.SLOW, key))) is None and key in self._in_flight:
            # Another group is already running this job. That group's time budget bounds this wait.
            await asyncio.wait([self._in_flight[key]], timeout=_POLL_SECONDS)
        if known is not None:
            return known
        answered = self._in_flight[key] = asyncio.get_running_loop().create_future()
        try:
            job = (*subject, *ask.settings)
            [result] = await self._pool.run(ask.function, [job], lane=Lane.SLOW, budget=budget)
            return self._cache_result(ask, Lane.SLOW, key, result)
        finally:
            del self._in_flight[key]
            answered.set_result(None)

    def _cache_result(self, ask: Ask, lane: Lane, key: Hashable, result: JobResult) -> JobResult:
        if ask.is_remembered and result.status is not JobStatus.EXPIRED and not result.may_differ:
            self._known[lane, key] = result
            if len(self._known) > _CACHE_ENTRIES:
                self._known.popitem(last=False)
        return result
